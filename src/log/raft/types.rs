//! The types with which openraft is used. A Raft node's id is that of its disk, so a voter that has lost its disk is another node.

use openraft::EntryPayload;
use openraft::type_config::alias::{EntryOf, LogIdOf, SnapshotMetaOf, VoteOf};
use outrigger_types::Ballot;
use serde::{Deserialize, Serialize};

use crate::entry::EncodedEffects;
use crate::kept::KeptReplies;

openraft::declare_raft_types!(pub(crate) Types: D = EncodedEffects, R = (), Node = Member);

/// What the membership says of a disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    /// That of its node.
    pub(super) name: String,
    /// That of the last change of [voters](crate::Voters).
    pub(super) epoch: u64,
    /// The term with which the last [recovery](super::Recovery) has begun the log anew, or 0. All members have the same.
    pub(super) recovered_in: u64,
}

pub(super) type Entry = EntryOf<Types>;
pub(super) type Payload = openraft::type_config::alias::EntryPayloadOf<Types>;
pub(super) type LogId = LogIdOf<Types>;
pub(super) type Membership = openraft::Membership<u64, Member>;
pub(super) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(super) type Vote = VoteOf<Types>;

pub(super) fn members_of(entry: Entry) -> Option<Membership> {
    if let EntryPayload::Membership(members) = entry.payload { Some(members) } else { None }
}

/// What the applied entries have left beside the shards' rows.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Remembered {
    /// That of the last entry.
    pub(super) version: Ballot,
    pub(super) replies: KeptReplies,
}

/// The state up to some entry. As a snapshot, it says that the shards' files have all rows up to that entry. They may have later ones too.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    pub(super) meta: SnapshotMetaOf<Types>,
    pub(super) remembered: Remembered,
}

impl Checkpoint {
    /// Takes in the next entry, in one step: a snapshot may be sent at any moment.
    pub(super) fn advance(
        &mut self,
        entry: LogId,
        written: Option<(Ballot, KeptReplies)>,
        members: Option<Membership>,
    ) {
        if let Some((version, replies)) = written {
            self.remembered.version = self.remembered.version.max(version);
            self.remembered.replies.add(replies);
        }
        if let Some(members) = members {
            self.meta.last_membership = StoredMembership::new(Some(entry), members);
        }
        self.meta.last_log_id = Some(entry);
    }
}
