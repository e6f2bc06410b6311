//! Protocol invariants that a node checks at run time, in every build. A broken one means a bug, and the node stops
//! voting so that the damage does not spread. The rule numbers are those of docs/protocol.md.

use super::bundles::{BundleBody, BundleMessage};
use super::message::{Address, Body, Message};
use super::record::Record;
use super::sealed::Lsn;
use crate::types::{Ballot, Key, KeyMap, ShardId};

/// A broken invariant. Its message is shown to all clients, so it does not name the key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BrokenRule {
    /// Two different records under one ballot (rule 3).
    #[error("two different records claim ballot {ballot}; this node stops rather than vote for both")]
    TwoRecords { address: Address, ballot: Ballot },
    /// Two different bundles under one ballot (rule 14).
    #[error("two different records over several keys claim ballot {ballot}; this node stops rather than vote for both")]
    TwoBundles {
        /// The shard of the two bundles.
        shard: ShardId,
        ballot: Ballot,
    },
    /// A ballot was about to be sent that a restart would not remember (rule 2).
    #[error("ballot {ballot} is above the durable ceiling {ceiling}; this node stops rather than let it out")]
    AboveCeiling {
        ballot: Ballot,
        /// The durable ceiling.
        ceiling: Ballot,
    },
    /// A vote was about to be reported that a crash would lose (rules 1, 3, 6 and 14).
    #[error("the vote for ballot {ballot} is not on the disk; this node stops rather than tell of it")]
    NotDurable { address: Address, ballot: Ballot },
    /// A promise at or below the promise floor, which an earlier, forgotten promise may forbid (rule 2).
    #[error("ballot {ballot} is not above the floor {floor}; this node stops rather than promise it")]
    BelowFloor { address: Address, ballot: Ballot, floor: Ballot },
}

/// Checks an outgoing message of a node with this durable ceiling. Any ballot that the message promises, accepts or
/// issues must not be above the ceiling, and any vote that it reports must be on disk. `is_unsynced` says whether the
/// vote with this key and ballot still waits for a sync.
pub(super) fn check_outgoing(
    message: &Message,
    ceiling: Ballot,
    is_unsynced: impl FnOnce(&Address, Ballot) -> bool,
) -> Result<(), BrokenRule> {
    let Message { address, body } = message;
    // `ballot` is compared with the ceiling, and `reported_vote` has to be on disk. `Held` answers a Read, and promises nothing.
    let (ballot, reported_vote) = match body {
        Body::Prepare { ballot, .. } | Body::Accept { record: Record { ballot, .. }, .. } => (*ballot, None),
        Body::Promised { ballot, vote } => (*ballot, Some(vote.ballot())),
        Body::Accepted { ballot, .. } => (*ballot, Some(*ballot)),
        Body::Held { vote, .. } => (Ballot::ZERO, Some(vote.ballot())),
        _ => return Ok(()),
    };
    if ballot > ceiling {
        return Err(BrokenRule::AboveCeiling { ballot, ceiling });
    }
    match reported_vote {
        Some(ballot) if is_unsynced(address, ballot) => {
            Err(BrokenRule::NotDurable { address: address.clone(), ballot })
        }
        _ => Ok(()),
    }
}

/// What a journal entry says of a bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum BundleEntry {
    Vote,
    /// That it is chosen.
    Note,
}

/// The entries about bundles that wait for a sync, by the bundle's ballot. Each has its journal position, and one of the bundle's keys.
pub(super) type UnsyncedBundleEntries = KeyMap<(Ballot, BundleEntry), (Lsn, Key)>;

/// Like [`check_outgoing`], for a message about several keys. The votes for bundles and the notes that it reports must be on disk.
pub(super) fn check_outgoing_bundle(
    message: &BundleMessage,
    ceiling: Ballot,
    unsynced: &UnsyncedBundleEntries,
) -> Result<(), BrokenRule> {
    if message.must_be_under_ceiling() && message.ballot() > ceiling {
        return Err(BrokenRule::AboveCeiling { ballot: message.ballot(), ceiling });
    }
    let check = |ballot, is_noted: bool| {
        let note = unsynced.get(&(ballot, BundleEntry::Note)).filter(|_| is_noted);
        let Some((_, key)) = note.or(unsynced.get(&(ballot, BundleEntry::Vote))) else { return Ok(()) };
        Err(BrokenRule::NotDurable { address: Address { shard: message.shard.clone(), key: key.clone() }, ballot })
    };
    match &message.body {
        BundleBody::Accepted(ballot) => check(*ballot, false),
        BundleBody::Noted(ballot) => check(*ballot, true),
        // A conditional Accept asks for a vote, and reports none.
        BundleBody::Promised { bundles, .. } if message.body.as_conditional_accept().is_none() => {
            bundles.iter().try_for_each(|(bundle, is_noted)| check(bundle.ballot, *is_noted))
        }
        _ => Ok(()),
    }
}
