//! How a node becomes a member, and so gets a *slot*, its number in the configuration.
//!
//! - In a new cluster, one of the initial voters writes the first configuration (`found_cluster`).
//! - Otherwise the node asks a voter for a slot (`request_slot`), and that voter grants it (`grant_slot`).
//!
//! The configuration is the value of a Paxos register, which `register.rs` reads and writes. A disk that it lists is *registered*.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::register::{install_without_vote, unavailable};
use super::registrar::{self, Registrar};
use crate::cluster::change::ChangeError;
use crate::cluster::founding::Founding;
use crate::cluster::hello::Refusal;
use crate::cluster::membership::{Membership, majority};
use crate::cluster::observers::MemberChange;
use crate::replication::quorum::catch_up::comparison::fetch_all;
use crate::replication::quorum::handles::Handles;
use crate::replication::quorum::peer_client::PeerClient;
use crate::timers::{CONFIGURATION_ROUND_TIMEOUT, REGISTRAR_CALL_TIMEOUT, VOTER_CALL_TIMEOUT};
use crate::types::{NodeId, ShardId, StorageId};

/// The time in the ballot of the first configuration. Every later write is above it.
const FOUNDING_TIME: i64 = 0;

/// Tries to found the cluster, that is, to write its first configuration. Every initial voter on a new disk calls this.
///
/// Each of them first fetches the system shards from its peers, because a peer may have a configuration already: then the cluster exists.
/// Only the voter whose state is `Founding::Found`, which means "found it now", goes on to write one. No node votes without a
/// configuration, so the first one is installed without a vote.
pub(super) async fn found_cluster(handles: &Handles, membership: &Membership) {
    let (state_before, me) = (handles.handshake.founding(), handles.handshake.node());
    let voters: Vec<_> = match &state_before {
        // Ask all other initial voters, even one that disconnected a moment ago.
        Some(Founding::Found(initial)) => initial.voter_names().into_iter().filter(|voter| *voter != me).collect(),
        // An observer may have outlived its cluster. Later voters send their configuration unasked.
        _ => connected_voters(handles, membership).into_iter().filter(|peer| membership.has_vote(peer)).collect(),
    };
    let fetches = voters.into_iter().map(async |peer| {
        let error = match tokio::time::timeout(VOTER_CALL_TIMEOUT, fetch_all(handles, &peer, ShardId::is_system)).await
        {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => error.to_string(),
            Err(timed_out) => timed_out.to_string(),
        };
        tracing::debug!(%peer, error, "asking for the configuration");
        false
    });
    let all_have_answered = join_all(fetches).await.into_iter().all(|has_answered| has_answered);
    // The state changes if a node has connected meanwhile, and that node has not been asked.
    let state = handles.handshake.founding();
    if !all_have_answered || state != state_before {
        return;
    }
    let Some(Founding::Found(initial)) = state else { return };
    tracing::info!(voters = ?initial.voter_names(), "all first voters are there, on new disks: a new cluster");
    if let Err(error) = install_without_vote(handles, &initial, FOUNDING_TIME).await {
        tracing::warn!(%error, "writing down the first configuration; it is tried again");
    }
}

/// The connected voters, or all connected nodes if no voter is connected.
fn connected_voters(handles: &Handles, membership: &Membership) -> Vec<NodeId> {
    let links: BTreeSet<NodeId> = handles.transport.links().into_iter().map(|link| link.node).collect();
    let voters: Vec<_> = membership.voter_names().into_iter().filter(|voter| links.contains(voter)).collect();
    if voters.is_empty() { links.into_iter().collect() } else { voters }
}

/// Asks the voters for a slot.
pub(super) async fn request_slot(handles: &Handles, membership: &Membership) {
    let disk = handles.handshake.disk_id();
    let ask = async |peer: NodeId| {
        let why =
            match tokio::time::timeout(CONFIGURATION_ROUND_TIMEOUT, PeerClient::new(&peer, handles).request_slot(disk))
                .await
            {
                Ok(Ok(())) => return Some(peer),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "it took too long".to_owned(),
            };
        tracing::debug!(%peer, why, "registering as a member");
        handles.handshake.set_why_no_slot(Some(format!("{peer} was asked: {why}")));
        None
    };
    if let Some(peer) = registrar::ask_any_voter(membership, || connected_voters(handles, membership), ask).await {
        handles.handshake.set_why_no_slot(None);
        tracing::info!(%peer, "registered as a member");
    }
}

/// Gives another node's disk a slot, by queueing the request for the `registrar`, the task that writes it into the configuration.
pub(in crate::replication::quorum) async fn grant_slot(
    handles: &Handles,
    registrar: &Registrar,
    node: &NodeId,
    disk: StorageId,
) -> Result<(), ChangeError> {
    refuse_duplicate(handles, node, disk).await?;
    registrar::submit(registrar, MemberChange::Join(node.clone(), disk)).await
}

/// Fails if another voter is connected to a second process named `node`, whose disk has precedence over `disk`. Otherwise the two
/// processes would keep replacing each other. A majority is asked, because two processes cannot each have one to themselves. A voter
/// that does not answer counts as knowing no such process.
async fn refuse_duplicate(handles: &Handles, node: &NodeId, disk: StorageId) -> Result<(), ChangeError> {
    let membership = handles.membership.borrow().clone();
    // The other disk has precedence if it is the registered one, if none is registered, or if its id is lower. The ids break the tie
    // between two unregistered disks in the same way on every voter.
    let has_precedence = |other_disk: StorageId| {
        let is_registered_or_none_is = membership.newest_disk(node).is_none_or(|registered| registered == other_disk);
        other_disk != disk && (is_registered_or_none_is || other_disk < disk)
    };
    let voters = connected_voters(handles, &membership).into_iter().filter(|voter| voter != node);
    let requests = voters.map(async |voter| {
        let answer = tokio::time::timeout(REGISTRAR_CALL_TIMEOUT, PeerClient::new(&voter, handles).disk_of(node)).await;
        Some((voter, answer.ok()?.ok()?))
    });
    let others_needed =
        majority(membership.voter_names().len()) - usize::from(membership.has_vote(&handles.handshake.node()));
    let mut answers = requests.collect::<FuturesUnordered<_>>().filter_map(std::future::ready).take(others_needed);
    while let Some((voter, connected_disk)) = answers.next().await {
        if connected_disk.is_some_and(has_precedence) {
            // Reuse the text with which that voter's handshake would refuse a second node of this name.
            let duplicate_name = Refusal::Twin { node: node.clone(), us: voter };
            return Err(unavailable(duplicate_name));
        }
    }
    Ok(())
}
