//! One *fetch*: the steps by which a node's copy of a shard gets all that one peer had when the fetch began, deletions included.
//!
//! ```text
//!   snapshot ─► recent changes ─► all keys of ─► higher floor ─► mark, compare again, ─► drop old ─► adopt the floor
//!   (new copy)        ▲           the rest       on the peer?    list deleted rows        votes              │
//!                     └─────────────────────────────┼────────────────────────────────────────────────────────┘
//!                                                   ▼ no
//!                                confirm that the peer still has the same file and floor ─► end
//! ```
//!
//! A *pass* narrows the difference down by ever more of the peer's recent changes (rule 22), and lists the keys of the buckets that stay
//! unexplained. Checksums speak for themselves, but an answer that *lacks* something does not: the peer may have collected a tombstone
//! meanwhile, or lost its file. So the peer is asked again before a listing or a missing row counts.
//!
//! The caller carries out each [`FetchStep`], and passes its result to the method that the step names. That returns the next step. A fetch may
//! be abandoned after any step.

use super::queue::{Priority, Work};
use crate::store::digest::Buckets;
use crate::store::old_rows::{OldRowsMark, ShardFileId};
use crate::store::recent::Difference;
use crate::types::{Ballot, Key};

/// The most rows in one list of changes. No node's change log holds as many.
pub const LISTED_ROWS_MAX: usize = 1 << 18;
/// Up to this depth, which covers commits in flight, one checksum is compared. Beyond it digests are, which may have to read rows.
const SHALLOW_DEPTH_MAX: usize = 4_096;
/// How many of its last changes a peer is asked for, until they explain the difference.
const DEPTHS: [usize; 5] = [256, SHALLOW_DEPTH_MAX, 2 * SHALLOW_DEPTH_MAX, 32_768, LISTED_ROWS_MAX];

/// Why a node fetches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum FetchPurpose {
    /// A list, a backup or a first copy needs every acknowledged write.
    Read,
    /// A garbage collection gives each replica the others' rows, if recent changes suffice for that.
    Collection,
    /// The shard's file was lost.
    Restore,
    /// A change of voters, a founding, a recovery or a scrub needs this very peer's rows.
    Transfer,
    /// The node has not caught up with a majority yet, and the peer is a voter.
    CatchUp,
    /// Any other comparison with a connected peer.
    Routine,
}

impl FetchPurpose {
    /// A collection counts as a client, because the writers of a full cache wait for it.
    #[must_use]
    pub fn priority(self) -> Priority {
        match self {
            Self::Read | Self::Collection => Priority::Client,
            Self::Restore | Self::Transfer | Self::CatchUp => Priority::Node,
            Self::Routine => Priority::Background,
        }
    }

    /// Whether the records that the peer has only voted for are needed too.
    fn needs_open_votes(self) -> bool {
        matches!(self, Self::Read | Self::Collection | Self::Restore)
    }
}

/// Which file a copy was, and how far its tombstones were collected, when it was looked at.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct CopyMark {
    /// `None` if a peer has no file, or is of a release before 0.5.0.
    pub file: Option<ShardFileId>,
    /// Its GC floor.
    pub floor: Ballot,
}

impl CopyMark {
    /// Whether the copy has kept all that it had at the `earlier` moment, but for tombstones.
    #[must_use]
    pub fn continues(self, earlier: Self) -> bool {
        self.floor >= earlier.floor && earlier.file.is_none_or(|file| self.file == Some(file))
    }
}

/// What is known when a fetch begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Situation {
    /// This node's file of the shard.
    pub file: ShardFileId,
    /// This node's copy is new or being restored, and may lack most rows.
    pub is_filling: bool,
    /// The peer replicates the shard.
    pub is_peer_replica: bool,
}

/// The result of [`FetchStep::Compare`].
#[derive(Debug)]
pub struct Compared {
    /// How the copies differ.
    pub difference: Difference,
    /// The peer has listed all changes that it knows of.
    pub is_all: bool,
    /// The peer has not caught up with a majority yet.
    pub is_peer_behind: bool,
    /// The peer's copy at its answer.
    pub peer: CopyMark,
    /// This node's copy after the comparison.
    pub own: CopyMark,
}

/// What the caller does next.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum FetchStep {
    /// Give up any earlier turn, wait for the shard's turn for this work, and keep that. Then call [`ShardFetch::on_turn`].
    AwaitTurn(Work),
    /// Find out whether a snapshot would save work. Then call [`ShardFetch::on_snapshot_probed`].
    ProbeSnapshot,
    /// Load it, or its rest. Then call [`ShardFetch::on_snapshot_loaded`].
    LoadSnapshot,
    /// Compare by the peer's last changes. Then call [`ShardFetch::on_compared`].
    Compare {
        /// How many changes the peer lists at most.
        depth: usize,
        /// Compare each of these buckets by itself, instead of one checksum of all rows.
        buckets: Option<Buckets>,
        /// The peer first waits until its open votes on the shard are decided.
        settle: bool,
    },
    /// Durably fetch those of these keys that are not here in these versions by now. Then call [`ShardFetch::on_rows_fetched`].
    FetchRows(Vec<(Key, Ballot)>),
    /// List the peer's keys in these buckets, and durably fetch the newer rows. Then call [`ShardFetch::on_newer_listed`].
    ListNewer(Buckets),
    /// Find out whether the copy has rows of a snapshot that are not durable yet. Then call [`ShardFetch::on_durability_checked`].
    CheckDurability,
    /// Make those rows durable. Then call [`ShardFetch::on_synced`].
    SyncSnapshot,
    /// Durably fetch the rows that were chosen again at a higher ballot. Then call [`ShardFetch::on_ballots_fetched`].
    FetchRaisedBallots,
    /// Ask for the peer's [`CopyMark`]. Then call [`ShardFetch::on_confirmed`].
    Confirm,
    /// Call [`OldRows::mark`](super::OldRows::mark) for this floor, and then [`ShardFetch::on_marked`].
    MarkOldRows(Ballot),
    /// Find the local rows for which [`is_deleted_below`](super::is_deleted_below) holds. Then call [`ShardFetch::on_deleted_listed`].
    ListDeleted {
        /// Where they may be.
        buckets: Buckets,
        /// The peer's GC floor.
        floor: Ballot,
    },
    /// Durably refuse all ballots up to this floor, and drop the open votes among them. Then call [`ShardFetch::on_votes_dropped`].
    DropVotes(Ballot),
    /// Write the floor and remove these rows at once, unless an old row has entered since the mark. Then call [`ShardFetch::on_adopted`].
    AdoptFloor {
        /// The peer's GC floor.
        floor: Ballot,
        /// The keys that the peer has deleted.
        deleted: Vec<Key>,
        /// From [`FetchStep::MarkOldRows`].
        mark: OldRowsMark,
    },
    /// The fetch is over.
    End(Result<FetchEnd, Unfinished>),
}

impl FetchStep {
    /// No two fetches of a shard may take such steps at once.
    fn works_on_snapshot(&self) -> bool {
        matches!(self, Self::LoadSnapshot | Self::SyncSnapshot)
    }
}

/// What a finished fetch has found, beside rows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct FetchEnd {
    /// The buckets in which the peer may lack rows.
    pub differing: Buckets,
    /// Keys whose rows differ below the GC floor that both copies have. Only a majority of the replicas can say which copy is right.
    pub disputed: Vec<Key>,
}

/// Why a fetch has ended early. The rows that it has brought stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub enum Unfinished {
    /// All that the peer still lacks would look like a difference to be searched for.
    #[error("the peer is still catching up")]
    PeerIsBehind,
    /// Earlier answers or rows count no more.
    #[error("the shard's file was replaced meanwhile, here or on the peer")]
    FileReplaced,
    /// A collection does not read all keys.
    #[error("recent changes do not explain how the replicas differ")]
    Unexplained,
}

/// What a pass looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Goal {
    NewerRows,
    /// The rows that adopting this floor has to remove.
    Adoption(Ballot, OldRowsMark),
    /// The rows that are here alone, below this floor of both copies. Builds before 0.5.0 could leave such rows.
    Audit(Ballot),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Pass {
    goal: Goal,
    /// Of the last list of changes; zero before the first.
    depth: usize,
    is_all: bool,
    unexplained: Buckets,
    /// The peer's GC floor at its first answer.
    peer_floor: Option<Ballot>,
    /// The pass relies on what an answer did not contain.
    needs_confirmation: bool,
    /// The peer has yet to catch up, so the pass ends with the rows that its last answer has named.
    leaves_peer_alone: bool,
    /// The keys that a listing has found.
    listed: Option<Vec<Key>>,
}

impl Pass {
    fn new(goal: Goal) -> Self {
        let unexplained = Buckets::all();
        Self {
            goal,
            depth: 0,
            is_all: false,
            unexplained,
            peer_floor: None,
            needs_confirmation: false,
            leaves_peer_alone: false,
            listed: None,
        }
    }
}

/// The state of one fetch.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ShardFetch {
    purpose: FetchPurpose,
    situation: Situation,
    /// The turn that it has or waits for.
    turn: Option<Work>,
    /// The step that waits for the turn.
    deferred: Option<FetchStep>,
    /// The peer's copy at its last answer.
    peer: Option<CopyMark>,
    own_floor: Ballot,
    pass: Pass,
    end: FetchEnd,
}

impl ShardFetch {
    /// A new fetch, and its first step.
    #[must_use]
    pub fn begin(purpose: FetchPurpose, situation: Situation) -> (Self, FetchStep) {
        let mut fetch = Self {
            purpose,
            situation,
            turn: None,
            deferred: None,
            peer: None,
            own_floor: Ballot::ZERO,
            pass: Pass::new(Goal::NewerRows),
            end: FetchEnd::default(),
        };
        let step = match purpose {
            _ if !situation.is_filling => fetch.narrow_down(),
            // A copy without a floor takes any deleted row of an outdated one, and would have to list all keys to get rid of it.
            FetchPurpose::CatchUp | FetchPurpose::Routine if !situation.is_peer_replica => fetch.finish(),
            FetchPurpose::Collection => fetch.narrow_down(),
            _ => FetchStep::ProbeSnapshot,
        };
        (fetch, step)
    }

    /// If the fetch `has_waited`, others have changed the copy, and the pass begins again.
    pub fn on_turn(&mut self, has_waited: bool) -> FetchStep {
        match (self.deferred.take(), self.pass.goal) {
            (Some(step), _) if !has_waited || step.works_on_snapshot() => step,
            (_, Goal::Adoption(floor, _)) => FetchStep::MarkOldRows(floor),
            (_, goal) => self.begin_pass(goal),
        }
    }

    /// `is_due` if a snapshot would save work.
    pub fn on_snapshot_probed(&mut self, is_due: bool) -> FetchStep {
        if is_due { self.in_turn(FetchStep::LoadSnapshot) } else { self.narrow_down() }
    }

    /// The snapshot's rows are of no single moment, and it may have broken off. The comparison makes up for both.
    pub fn on_snapshot_loaded(&mut self) -> FetchStep {
        self.narrow_down()
    }

    /// Takes the result of [`FetchStep::Compare`].
    pub fn on_compared(&mut self, compared: Compared) -> FetchStep {
        let Compared { difference: Difference { missed, ahead, unexplained }, is_all, is_peer_behind, peer, own } =
            compared;
        if !self.note_copies(peer, own) {
            return FetchStep::End(Err(Unfinished::FileReplaced));
        }
        // Only a node that has caught up waits, and only for one that has not. So no two wait for each other.
        self.pass.leaves_peer_alone =
            self.purpose == FetchPurpose::Routine && is_peer_behind && !(ahead.is_empty() && unexplained.is_empty());
        // If the peer has raised its floor since, this answer leaves out tombstones that the earlier one counted.
        self.pass.needs_confirmation |= *self.pass.peer_floor.get_or_insert(peer.floor) != peer.floor;
        (self.pass.unexplained, self.pass.is_all) = (unexplained, is_all);
        if self.pass.goal != Goal::NewerRows {
            return self.narrow_down();
        }
        self.end.differing = self.end.differing.or(&ahead);
        if missed.is_empty() {
            self.narrow_down()
        } else if self.purpose.priority() == Priority::Client && self.pass.depth <= SHALLOW_DEPTH_MAX {
            FetchStep::FetchRows(missed)
        } else {
            self.in_turn(FetchStep::FetchRows(missed))
        }
    }

    /// `have_all_come` unless the peer had no row of a key that it was asked for.
    pub fn on_rows_fetched(&mut self, have_all_come: bool) -> FetchStep {
        self.pass.needs_confirmation |= !have_all_come;
        self.narrow_down()
    }

    /// `old_keys` have no row here, and a version up to this copy's GC floor on the peer.
    pub fn on_newer_listed(&mut self, old_keys: Vec<Key>) -> FetchStep {
        (self.pass.listed, self.pass.needs_confirmation) = (Some(old_keys), true);
        FetchStep::CheckDurability
    }

    /// The comparison may have counted on rows that another fetch has loaded, or is still loading.
    pub fn on_durability_checked(&mut self, is_durable: bool, own_file: ShardFileId) -> FetchStep {
        if is_durable { self.on_synced(own_file) } else { self.in_turn(FetchStep::SyncSnapshot) }
    }

    /// The copy now durably has the peer's newer rows, unless its file is no longer the one that they went into.
    pub fn on_synced(&mut self, own_file: ShardFileId) -> FetchStep {
        if own_file != self.situation.file {
            return FetchStep::End(Err(Unfinished::FileReplaced));
        }
        match self.pass.peer_floor.filter(|floor| *floor > self.own_floor) {
            Some(_) if self.purpose == FetchPurpose::Collection => FetchStep::End(Err(Unfinished::Unexplained)),
            Some(floor) => FetchStep::MarkOldRows(floor),
            // Checksums cover only versions, but a row that was chosen again outranks the votes in between (rule 13).
            None if self.purpose == FetchPurpose::Restore => FetchStep::FetchRaisedBallots,
            None if self.pass.needs_confirmation => FetchStep::Confirm,
            None => self.finish(),
        }
    }

    /// Takes the end of [`FetchStep::FetchRaisedBallots`].
    pub fn on_ballots_fetched(&mut self) -> FetchStep {
        FetchStep::Confirm
    }

    /// Takes both copies as they are after the peer's last answer.
    pub fn on_confirmed(&mut self, peer: CopyMark, own: CopyMark) -> FetchStep {
        if !self.note_copies(peer, own) {
            return FetchStep::End(Err(Unfinished::FileReplaced));
        }
        if let Goal::Adoption(floor, _) = self.pass.goal {
            return FetchStep::DropVotes(floor);
        }
        // The peer has collected tombstones meanwhile, perhaps before this pass got to them.
        if peer.floor > own.floor {
            return self.begin_pass(Goal::NewerRows);
        }
        let may_audit = self.purpose == FetchPurpose::Routine;
        let may_be_disputed = may_audit && peer.floor == own.floor && own.floor > Ballot::ZERO;
        match self.pass.listed.take().filter(|_| may_be_disputed) {
            Some(old_keys) => {
                self.end.disputed = old_keys;
                self.begin_pass(Goal::Audit(own.floor))
            }
            None => self.finish(),
        }
    }

    /// Takes the result of [`FetchStep::MarkOldRows`].
    pub fn on_marked(&mut self, floor: Ballot, mark: OldRowsMark) -> FetchStep {
        self.begin_pass(Goal::Adoption(floor, mark))
    }

    /// Takes the result of [`FetchStep::ListDeleted`].
    pub fn on_deleted_listed(&mut self, keys: Vec<Key>) -> FetchStep {
        if let Goal::Audit(_) = self.pass.goal {
            self.end.disputed.extend(keys);
            return self.finish();
        }
        self.pass.listed = Some(keys);
        FetchStep::Confirm
    }

    /// No vote up to the floor has to be waited for. Every replica had settled those when the floor was set, so a record that was chosen
    /// is among the rows that have been fetched, or was overwritten. No other can still be chosen.
    pub fn on_votes_dropped(&mut self) -> FetchStep {
        let Goal::Adoption(floor, mark) = self.pass.goal else { return self.begin_pass(Goal::NewerRows) };
        FetchStep::AdoptFloor { floor, deleted: self.pass.listed.take().unwrap_or_default(), mark }
    }

    /// Tombstones are compared only between equal floors, so another pass follows an adoption.
    pub fn on_adopted(&mut self, is_adopted: bool) -> FetchStep {
        match self.pass.goal {
            Goal::Adoption(floor, _) if !is_adopted => FetchStep::MarkOldRows(floor),
            _ => self.begin_pass(Goal::NewerRows),
        }
    }

    /// Returns whether both copies still have what this fetch has seen of them.
    fn note_copies(&mut self, peer: CopyMark, own: CopyMark) -> bool {
        self.own_floor = own.floor;
        let is_same_peer = self.peer.replace(peer).is_none_or(|earlier| peer.continues(earlier));
        is_same_peer && own.file == Some(self.situation.file)
    }

    fn in_turn(&mut self, step: FetchStep) -> FetchStep {
        let work = if matches!(step, FetchStep::ListNewer(_) | FetchStep::ListDeleted { .. }) {
            Work::Listing
        } else {
            Work::Rows
        };
        if self.turn == Some(work) || (self.turn > Some(work) && !step.works_on_snapshot()) {
            return step;
        }
        (self.turn, self.deferred) = (Some(work), Some(step));
        FetchStep::AwaitTurn(work)
    }

    fn begin_pass(&mut self, goal: Goal) -> FetchStep {
        if goal == Goal::NewerRows {
            self.end.differing = Buckets::default();
        }
        self.pass = Pass::new(goal);
        self.narrow_down()
    }

    /// The next list of changes, or what follows the last.
    fn narrow_down(&mut self) -> FetchStep {
        if self.pass.leaves_peer_alone {
            return FetchStep::End(Err(Unfinished::PeerIsBehind));
        }
        let Pass { goal, depth: last_depth, is_all, ref unexplained, .. } = self.pass;
        let buckets = unexplained.clone();
        // If the peer knows no earlier changes, the last depth may still find that this node has some which the peer lacks.
        let may_help = |depth: &usize| *depth > last_depth && (!is_all || *depth == LISTED_ROWS_MAX);
        if let Some(depth) = DEPTHS.into_iter().find(may_help).filter(|_| !buckets.is_empty()) {
            self.pass.depth = depth;
            let settle = self.purpose.needs_open_votes() && self.peer.is_none();
            if depth <= SHALLOW_DEPTH_MAX {
                return FetchStep::Compare { depth, buckets: None, settle };
            }
            return self.in_turn(FetchStep::Compare { depth, buckets: Some(buckets), settle });
        }
        match goal {
            Goal::NewerRows if buckets.is_empty() => FetchStep::CheckDurability,
            Goal::NewerRows if self.purpose == FetchPurpose::Collection => FetchStep::End(Err(Unfinished::Unexplained)),
            Goal::NewerRows => {
                self.end.differing = self.end.differing.or(&buckets);
                self.in_turn(FetchStep::ListNewer(buckets))
            }
            Goal::Adoption(floor, _) if buckets.is_empty() => FetchStep::DropVotes(floor),
            Goal::Audit(_) if buckets.is_empty() => self.finish(),
            Goal::Adoption(floor, _) | Goal::Audit(floor) => self.in_turn(FetchStep::ListDeleted { buckets, floor }),
        }
    }

    fn finish(&mut self) -> FetchStep {
        FetchStep::End(Ok(std::mem::take(&mut self.end)))
    }
}
