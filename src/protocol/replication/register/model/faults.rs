//! The *faults*: deliberate bugs, one for each way to break a rule of docs/protocol.md. A model check that cannot catch them proves
//! nothing. The register's own code stays unchanged. The model injects the faults of epochs in `voter_change.rs`, those of rule 10 in
//! `gc.rs`, of rule 13 in `lost_file.rs`, of rule 9 in `local.rs`, of rule 31 in `flush.rs`, and most others in `tampering.rs`.
//!
//! - A *try* is one evaluation of a client's update that was sent out for votes, under one ballot or several.
//! - The *base* is the highest record that a majority reported. Its *lineage* lists the ballots that it was built on.
//! - A *direct round* skips the Prepare. It must follow a record of the same node, and use the ballot right after that record's.
//! - A vote is *open* until it is known to be chosen.

/// A broken rule, with its number in docs/protocol.md.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Fault {
    /// Rule 1: a Prepare is answered with what the disk holds while an accept is on its way there.
    OldValueWhileUnflushed,
    /// Rule 2: the ceiling is made durable after the promise has left.
    CeilingAfterTheReply,
    /// Rule 2: a restart forgets promises and refuses nothing.
    NoFloorAfterRestart,
    /// Rule 2: old promises are dropped without raising the promise floor, up to which every ballot is refused.
    PromisesEvictedWithoutFloor,
    /// Rule 4: a retry evaluates its update again, whatever the base shows.
    RetryAlwaysReapplies,
    /// Rule 4: a retry looks for its ballot only in the base itself, not in the base's lineage.
    LineageIgnored,
    /// Rule 4: a retry looks only for the last ballot that it sent out.
    OnlyLastBallotChecked,
    /// Rule 4: a retry forgets all tries but its last, although another proposer may still find an earlier one on a minority.
    EarlierTriesForgotten,
    /// Rule 4: an answer is given on a base that may not be chosen.
    AnswerFromUnchosenBase,
    /// Rule 5: a node uses the same ballot for two direct rounds.
    DirectBallotReused,
    /// Rule 5: a direct round follows another node's record.
    DirectAfterOtherNode,
    /// Rule 5: a direct round uses a later ballot than the one right after the previous record's.
    DirectAtLaterBallot,
    /// Rule 6: a Read is answered with what is not yet on disk.
    UnflushedRead,
    /// Rule 6: a Read's highest vote is answered without completing it.
    ReadFromUnchosenVote,
    /// Rule 8: a record not known to be chosen is copied, and counts as a vote.
    UnchosenRecordCopiedAsVote,
    /// Rule 9: a local write is taken for a vote of its node, regardless of the node's promises and votes.
    LocalWriteStoredAsVote,
    /// Rule 9: a local write is proposed without the condition that the key's current version is lower.
    LocalWriteWithoutCondition,
    /// Rule 9: a write after a local write uses a direct round whose ballot is below that local write's version.
    DirectBelowLocalWrite,
    /// Rule 13: a disk goes on voting without its shard's file.
    VotesWithoutFile,
    /// Rule 13: a disk that lost its file counts itself towards the quorum that restores it.
    RestoredWithoutQuorum,
    /// Rule 13: a replica sends rows to the node that lost its file before its own open votes are settled.
    RestoredWithOpenVotes,
    /// Rule 13: the node that lost its file votes again before the restored rows are on its disk.
    VotesBeforeRestoreIsSynced,
    /// Rule 15: an expired value is answered as absent, and its deletion is not written.
    ExpiryNotWritten,
    /// Rule 15: the background deletion of an expired value is unconditional, so it may remove a newer value.
    UnconditionalExpiryDelete,
    /// Epochs: the new voters take the old ones' place at once.
    NoJointEpoch,
    /// Epochs: the new epoch follows the joint one although the new voters have not compared their rows with the old ones.
    NoComparison,
    /// Epochs: an old voter's rows are compared before it has installed the joint epoch.
    CompareBeforeInstalling,
    /// Epochs: an old voter's rows are compared while its votes of the old epoch are open.
    CompareBeforeSettling,
    /// Epochs: reads ask the old majority alone while the change is under way.
    ReadsOnTheOldMajority,
    /// Rule 10: a tombstone is dropped as soon as it is known to be chosen.
    TombstoneDroppedOnceChosen,
    /// Rule 10: tombstones are dropped, and the GC floor stays where it is.
    GcWithoutFloor,
    /// Rule 10: when the answers to a Prepare are compared, "no record" ranks below every record, instead of ranking as the GC floor.
    AbsentIgnoresGcFloor,
    /// Rule 10: the GC floor is raised on a replica that lacks something chosen up to it.
    GcWithoutComparison,
    /// Rule 10: the replicas skip the step in which they refuse all ballots up to the new GC floor.
    GcWithoutRefusing,
    /// Rule 10: a replica's rows are compared while it has open votes up to the new GC floor.
    GcCompareBeforeSettling,
    /// Rule 10: a tombstone's version is compared with the GC floor, instead of its ballot. So it is dropped although a round above the GC
    /// floor has chosen it again.
    GcByVersion,
    /// Rule 31: rounds go on writing while a flush is pending.
    WritesWhileFlushIsPending,
    /// Rule 31: the flush's version is the time on the flusher's clock.
    FlushVersionFromClock,
    /// Rule 31: the flush's version comes from fewer than a majority.
    FlushVersionFromOneReplica,
    /// Rule 31: a replica reports its highest ballot before it has the epoch in which the flush is pending.
    ReportBeforeInstalling,
    /// Rule 31: acceptors do not refuse the ballots up to a flush's version.
    FlushedBallotsAccepted,
    /// Rule 31: they refuse them only until they restart.
    FlushedBallotsAcceptedAfterRestart,
    /// Rule 31: the flush is answered before a majority has it in force.
    FlushAnsweredByOneReplica,
    /// Rule 31: the flush is forgotten although a flushed value is left.
    FlushForgottenWithValuesLeft,
    /// Rule 31: the flush is forgotten before the GC floor has passed it.
    FlushForgottenAboveGcFloor,
    /// Rule 31: a replica that has not reported for a flush goes on with its direct round.
    DirectRoundOutlastsMissedFlush,
}

impl Fault {
    /// Each fault, with the rule that it breaks and a title for the printed table.
    pub(super) const ALL: [(Self, &str, &str); 46] = [
        (Self::OldValueWhileUnflushed, "1", "answering the old value while an accept is unflushed"),
        (Self::CeilingAfterTheReply, "2", "the ceiling made durable after the reply"),
        (Self::NoFloorAfterRestart, "2", "no floor after a restart"),
        (Self::PromisesEvictedWithoutFloor, "2", "forgetting old promises silently"),
        (Self::RetryAlwaysReapplies, "4", "always applying again"),
        (Self::LineageIgnored, "4", "looking at the base alone"),
        (Self::OnlyLastBallotChecked, "4", "looking for the last ballot alone"),
        (Self::EarlierTriesForgotten, "4", "earlier tries forgotten"),
        (Self::AnswerFromUnchosenBase, "4", "answering on an unproven base"),
        (Self::DirectBallotReused, "5", "a direct round's ballot used twice"),
        (Self::DirectAfterOtherNode, "5", "a direct round after another node's record"),
        (Self::DirectAtLaterBallot, "5", "a direct round at a later ballot"),
        (Self::UnflushedRead, "6", "exposing an unflushed accept in a read"),
        (Self::ReadFromUnchosenVote, "6", "answering the highest vote without completing it"),
        (Self::UnchosenRecordCopiedAsVote, "8", "copying an unchosen record as a vote"),
        (Self::LocalWriteStoredAsVote, "9", "merging local writes past promises"),
        (Self::LocalWriteWithoutCondition, "9", "proposing local writes without their condition"),
        (Self::DirectBelowLocalWrite, "9", "a direct round numbered below a local write"),
        (Self::NoJointEpoch, "epochs", "voters swapped without a joint epoch"),
        (Self::NoComparison, "epochs", "a joint epoch without a comparison of rows"),
        (Self::CompareBeforeInstalling, "epochs", "rows compared before the joint epoch is installed"),
        (Self::CompareBeforeSettling, "epochs", "rows compared while old votes are open"),
        (Self::ReadsOnTheOldMajority, "epochs", "reads on the old majority alone"),
        (Self::TombstoneDroppedOnceChosen, "10", "dropping a tombstone once chosen"),
        (Self::GcWithoutFloor, "10", "dropping tombstones without a floor"),
        (Self::AbsentIgnoresGcFloor, "10", "absent ranking lowest"),
        (Self::GcWithoutComparison, "10", "raising a floor on a replica that is not complete"),
        (Self::GcWithoutRefusing, "10", "collecting without refusals"),
        (Self::GcCompareBeforeSettling, "10", "comparing while old votes are open"),
        (Self::GcByVersion, "10", "dropping a tombstone that was chosen again above the floor"),
        (Self::VotesWithoutFile, "13", "voting without the shard's file"),
        (Self::RestoredWithoutQuorum, "13", "restoring from one other replica"),
        (Self::RestoredWithOpenVotes, "13", "restoring rows while old votes are open"),
        (Self::VotesBeforeRestoreIsSynced, "13", "voting again before the restored rows are on the disk"),
        (Self::ExpiryNotWritten, "15", "answering that a value has expired without writing its deletion"),
        (Self::UnconditionalExpiryDelete, "15", "deleting an expired value whatever is there by now"),
        (Self::WritesWhileFlushIsPending, "31", "writing while a flush is pending"),
        (Self::FlushVersionFromClock, "31", "a flush's version from one clock"),
        (Self::FlushVersionFromOneReplica, "31", "a flush's version from one replica"),
        (Self::ReportBeforeInstalling, "31", "reporting for a flush before installing it"),
        (Self::FlushedBallotsAccepted, "31", "accepting ballots below a flush"),
        (Self::FlushedBallotsAcceptedAfterRestart, "31", "accepting ballots below a flush after a restart"),
        (Self::FlushAnsweredByOneReplica, "31", "answering a flush before a majority has it"),
        (Self::FlushForgottenWithValuesLeft, "31", "forgetting a flush whose values are left"),
        (Self::FlushForgottenAboveGcFloor, "31", "forgetting a flush above the GC floor"),
        (Self::DirectRoundOutlastsMissedFlush, "31", "completing a direct round after a missed flush"),
    ];

    /// Whether, with this fault, an acceptor may later accept what it refuses now. If so, `dead_messages.rs`, which drops messages that
    /// can no longer have an effect, must keep refused requests in the network.
    pub(super) fn may_accept_later(self) -> bool {
        matches!(
            self,
            Self::NoFloorAfterRestart
                | Self::CeilingAfterTheReply
                | Self::PromisesEvictedWithoutFloor
                | Self::TombstoneDroppedOnceChosen
                | Self::GcWithoutFloor
                | Self::AbsentIgnoresGcFloor
                | Self::GcByVersion
                | Self::VotesWithoutFile
        )
    }

    /// Whether clients are answered from a record that may not be chosen.
    pub(super) fn answers_early(self) -> bool {
        matches!(self, Self::AnswerFromUnchosenBase | Self::ReadFromUnchosenVote)
    }
}
