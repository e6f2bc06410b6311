//! Begins a group's log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use outrigger_types::NodeId;
use tokio::sync::watch;

use super::Group;
use super::types::Member;
use super::voters::{Identity, identify};
use crate::stream::Network;
use crate::voters::Voters;

/// How often the voters are asked while a founding waits for them.
const ASK_EVERY: Duration = Duration::from_millis(50);

/// Waits until all these voters answer without entries, and returns their disks. `None` once any of them has entries.
async fn empty_disks(network: &dyn Network, voters: impl Fn() -> Vec<NodeId>) -> Option<BTreeMap<NodeId, u64>> {
    loop {
        let voters = voters();
        let identities = join_all(voters.iter().map(|voter| identify(network, voter))).await;
        if identities.iter().flatten().any(Identity::has_entries) {
            return None;
        }
        let disk = |(voter, identity): (_, Result<Identity, _>)| Some((voter, identity.ok()?.disk_id));
        if let Some(disks) = voters.into_iter().zip(identities).map(disk).collect() {
            return Some(disks);
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// Whether none of these voters has entries of the group. Waits until that is known.
pub async fn is_unfounded(network: &dyn Network, voters: impl Fn() -> Vec<NodeId>) -> bool {
    empty_disks(network, voters).await.is_some()
}

impl Group {
    /// The [founder](Voters::founder) founds the log once it may, and all voters answer, unless any of them has entries.
    pub(crate) async fn found(
        self,
        name: NodeId,
        mut wanted: watch::Receiver<Voters>,
        mut may_found: watch::Receiver<bool>,
        network: Arc<dyn Network>,
    ) {
        if may_found.wait_for(|may_found| *may_found).await.is_err() {
            return;
        }
        // Before the first epoch, these names may turn out to be those of a cluster that exists.
        let is_founder = |voters: &Voters| voters.epoch > 0 && voters.founder() == Some(&name);
        let (voters, disks) = loop {
            let Ok(voters) = wanted.wait_for(is_founder).await.map(|voters| voters.clone()) else { return };
            let Some(disks) = empty_disks(&*network, || wanted.borrow().old.iter().cloned().collect()).await else {
                return;
            };
            if *wanted.borrow() == voters {
                break (voters, disks);
            }
        };
        // A change that is under way has yet to be made.
        let epoch = voters.epoch.saturating_sub(voters.is_changing().into());
        let member = |(voter, disk): (NodeId, u64)| (disk, Member { name: voter.to_string(), epoch, recovered_in: 0 });
        if let Err(error) = self.raft.initialize(disks.into_iter().map(member).collect::<BTreeMap<_, _>>()).await {
            tracing::warn!(group = %self.id, %error, "this voter has not founded the log");
        }
    }
}
