//! The timers by which a node decides that a peer or a round has failed, and when to try again. Each group ends with what must hold between its
//! values, which the compiler checks. Timers that only pace work stay with their code, and those of Paxos rounds follow the measured round
//! trip (`protocol/replication/register/timing.rs`).
//!
//! No timer decides what is stored. A wrong one costs time, or makes a node avoid a peer that is well.

use std::time::Duration;

const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Asserts that the durations before `<` add up to less than the one after it.
macro_rules! shorter {
    ($first:ident $(+ $more:ident)* < $longer:ident) => {
        const _: () = assert!($first.as_nanos() $(+ $more.as_nanos())* < $longer.as_nanos());
    };
}

// The driver's slow tick, on which most of the timers below are looked at.

/// While the node is busy.
pub(crate) const SLOW_TICK: Duration = millis(100);
pub(crate) const VOTER_IDLE_TICK: Duration = millis(500);
pub(crate) const OBSERVER_IDLE_TICK: Duration = secs(2);

// Connections. A peer without one is gone for all purposes.

/// After this long without a packet either way, the peer is pinged until it answers.
pub(crate) const KEEP_ALIVE: Duration = millis(700);
/// A peer that acknowledges nothing for this long is gone. It begins with the first ping, so a silent peer is noticed after up to 3.7 s.
pub(crate) const IDLE_TIMEOUT: Duration = secs(3);
/// A peer that wrote this shortly before its connection ended may have left a commit half announced.
pub(crate) const DISCONNECT_NOTICED_WITHIN: Duration = secs(10);
/// How long the TLS handshake may take.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = secs(3);
/// How long the hellos may take after that.
pub(crate) const HELLO_TIMEOUT: Duration = secs(3);
/// The first pause after a failed attempt to connect. It doubles with each further one.
pub(crate) const REDIAL_MIN: Duration = millis(100);
/// The longest such pause, and the pause after a refusal.
pub(crate) const REDIAL_MAX: Duration = secs(5);
/// A node that has met no majority this long after its start answers from its copy.
pub(crate) const CONNECT_WITHIN: Duration = secs(2);
/// How long a recovery waits for a peer that answers, but is not connected. That peer may still be connected to this node's last process.
pub(crate) const MEET_WITHIN: Duration = secs(10);

shorter!(KEEP_ALIVE < IDLE_TIMEOUT);
shorter!(KEEP_ALIVE + IDLE_TIMEOUT < DISCONNECT_NOTICED_WITHIN);
shorter!(KEEP_ALIVE + IDLE_TIMEOUT + REDIAL_MAX < MEET_WITHIN);
shorter!(REDIAL_MIN < CONNECT_WITHIN);
shorter!(REDIAL_MIN < REDIAL_MAX);

// This node's own pauses, after which its peers may have disconnected.

/// A task notes at this interval that the process is running.
pub(crate) const OWN_HEARTBEAT_EVERY: Duration = secs(1);
/// A longer gap between two such notes is a pause. No shorter pause ends a connection, even if it began just before a keep-alive was due.
/// The last 50 ms are for that keep-alive's way to the peer.
pub(crate) const OWN_PAUSE_MAX: Duration = IDLE_TIMEOUT.saturating_sub(KEEP_ALIVE).saturating_sub(millis(50));
/// For this long after a pause, a connection that the peer has closed can look alive.
pub(crate) const SUSPECT_AFTER_PAUSE: Duration = IDLE_TIMEOUT;

shorter!(OWN_HEARTBEAT_EVERY < OWN_PAUSE_MAX);

// Calls to a connected peer (`replication/quorum/liveness.rs`).

/// How long a caller waits for the next part of an answer before it takes the peer for silent. Two round trips are added.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Patience {
    /// How often a peer that works on the call says so. Peers of earlier releases count on the same value.
    pub(crate) heartbeat: Duration,
    pub(crate) missed_max: u32,
}

impl Patience {
    pub(crate) const fn total(self) -> Duration {
        self.heartbeat.saturating_mul(self.missed_max)
    }

    /// Adds the time that a request of this size takes on the slowest link that nodes allow for.
    pub(crate) fn with_transfer_of(self, bytes: usize) -> Self {
        const SLOWEST_BYTES_PER_SECOND: f64 = (1 << 20) as f64;
        let heartbeats = bytes as f64 / SLOWEST_BYTES_PER_SECOND / self.heartbeat.as_secs_f64();
        Self { missed_max: self.missed_max + heartbeats as u32, ..self }
    }
}

/// For forwarded commands and reads: twice the period for which a container's CPU limit can stop the home.
pub(crate) const HOME_PATIENCE: Patience = Patience { heartbeat: millis(25), missed_max: 8 };
/// For the lists and counts that a node without a copy asks of a replica.
pub(crate) const REPLICA_PATIENCE: Patience = Patience { heartbeat: millis(100), missed_max: 10 };
/// For the pops that wait at a home. Idle workers cost these heartbeats and nothing else.
pub(crate) const STANDING_PATIENCE: Patience = Patience { heartbeat: millis(500), missed_max: 2 };
/// For its subscription to changes, whose loss makes watchers start over.
pub(crate) const POLL_PATIENCE: Patience = Patience { missed_max: 30, ..REPLICA_PATIENCE };
/// For a long request, and for a home that has announced a large write. Its steps can keep a node with one thread from sending anything.
pub(crate) const LARGE_PATIENCE: Patience = Patience { missed_max: 100, ..REPLICA_PATIENCE };
/// For the question whether another replica can delete its share of the garbage. The answer has no heartbeats.
pub(crate) const GARBAGE_PATIENCE: Patience = REPLICA_PATIENCE;
/// For how long a peer that answers, but cannot serve, is avoided.
pub(crate) const UNFIT_FOR: Duration = secs(1);
/// The longest pause between two polls of a subscription.
pub(crate) const POLL_EVERY: Duration = secs(1);
/// The pause after no replica has answered a poll.
pub(crate) const POLL_RETRY: Duration = millis(100);
/// A replica ends a subscription that is not polled for this long.
pub(crate) const UNPOLLED_MAX: Duration = secs(10);
/// What is watched for another node stays watched for this long after its last waiter, since a worker blocks again after each job.
pub(crate) const WATCH_LINGER: Duration = secs(5);
/// How long a node may take to catch up before a subscription begins or moves.
pub(crate) const EVENTS_CATCH_UP_TIMEOUT: Duration = secs(2);
/// How long a replica that stops waits for its subscriptions to move to another.
pub(crate) const HANDOVER_WITHIN: Duration = secs(5);
/// How long a call's request may take to arrive.
pub(crate) const CALL_REQUEST_TIMEOUT: Duration = secs(10);
/// How long one chunk of a large message may take.
pub(crate) const CHUNK_TIMEOUT: Duration = secs(30);

const HOME_SILENT_AFTER: Duration = HOME_PATIENCE.total();
const REPLICA_SILENT_AFTER: Duration = REPLICA_PATIENCE.total();
const POLL_SILENT_AFTER: Duration = POLL_PATIENCE.total();
const LARGE_SILENT_AFTER: Duration = LARGE_PATIENCE.total();
// A home that dies during a large write is found by the end of its connection.
shorter!(IDLE_TIMEOUT < LARGE_SILENT_AFTER);
// Callers turn to another replica well before the connection to a dead one ends.
shorter!(HOME_SILENT_AFTER < REPLICA_SILENT_AFTER);
shorter!(REPLICA_SILENT_AFTER < IDLE_TIMEOUT);
// Both replicas of a handover catch up.
shorter!(EVENTS_CATCH_UP_TIMEOUT + EVENTS_CATCH_UP_TIMEOUT < HANDOVER_WITHIN);
shorter!(HANDOVER_WITHIN < UNPOLLED_MAX);
// A subscription outlasts the slowest poll that still counts as answered.
shorter!(POLL_EVERY + POLL_SILENT_AFTER < UNPOLLED_MAX);

// Votes of a connected replica.

/// A replica that has not answered for this long may be dead. It is no relay, and a round without a receipt begins with a Prepare, so that
/// its client is told for sure that nothing was written if the replicas are gone.
pub(crate) const ANSWERED_LATELY: Duration = millis(100);
/// A read that waits has the voters probed at this interval.
pub(crate) const PROBE_EVERY: Duration = millis(40);
/// A voter that answers no probe for this long, plus the usual round trip, is silent. A read that may fall back does not wait for it.
pub(crate) const VOTER_SILENT_AFTER: Duration = millis(500);
/// Of the time between two looks at that, only this much counts. In a longer gap this node has stood still, and answers may be waiting.
pub(crate) const COUNTED_GAP_MAX: Duration = millis(50);
/// For so long after its vote for a bundle, a replica lets requests about those keys wait for it to be settled.
pub(crate) const SETTLED_SOON: Duration = millis(150);
/// How long a bundle's proposer waits for the note of the replica that has voted first, before it asks the spare one too.
pub(crate) const SPARE_LEARN_DELAY: Duration = millis(10);
/// How old an undecided vote gets before this node settles it, because its proposer may be gone. It is longer than the term of a lease
/// (`replication/quorum/core/leases.rs`).
pub(crate) const VOTE_STALE_AFTER: Duration = secs(1);
/// How long one such round may take.
pub(crate) const SETTLE_ROUND_TIMEOUT: Duration = secs(2);
/// A copy that brings no withheld value for so long is passed over, if another is left to ask (rule 30 of docs/protocol.md).
pub(crate) const VALUE_SOURCE_STALL: Duration = secs(1);
/// How long a helper waits for the undecided votes of a shard.
pub(crate) const SETTLED_WITHIN: Duration = secs(10);

shorter!(SPARE_LEARN_DELAY < SETTLED_SOON);
// The origin of a dead home's bundle cancels it without that wait.
shorter!(SETTLED_SOON < HOME_SILENT_AFTER);
shorter!(PROBE_EVERY + COUNTED_GAP_MAX < VOTER_SILENT_AFTER);
// A helper outlasts a round that fails, and the next one.
shorter!(VOTE_STALE_AFTER + SETTLE_ROUND_TIMEOUT + VOTE_STALE_AFTER + SETTLE_ROUND_TIMEOUT < SETTLED_WITHIN);

// What peers say of themselves, and for how long it is believed.

pub(crate) const DISK_FULL_VALID_FOR: Duration = millis(500);
pub(crate) const BACKLOG_VALID_FOR: Duration = millis(300);
/// A voter that dies in a long step is silent this much later, which is still before a read's default timeout.
pub(crate) const LONG_STEP_VALID_FOR: Duration = millis(1_250);
/// A node whose watchers wait for a backlog of expired values says so again after each scan.
pub(crate) const EXPIRY_AWAITED_FOR: Duration = secs(10);
/// How often a voter sends the other voters its time, however idle the cluster is.
pub(crate) const CLOCK_EVERY: Duration = secs(1);
/// The same between a voter and an observer.
pub(crate) const OBSERVER_CLOCK_EVERY: Duration = millis(2_500);
/// How long a reading of a peer's clock stays valid. The clock may have been set since.
pub(crate) const READING_VALID_FOR: Duration = secs(5);

// The two notices are repeated on each slow tick, and one may be late.
shorter!(SLOW_TICK + SLOW_TICK < DISK_FULL_VALID_FOR);
shorter!(SLOW_TICK + SLOW_TICK < BACKLOG_VALID_FOR);
shorter!(OBSERVER_IDLE_TICK + OBSERVER_IDLE_TICK < EXPIRY_AWAITED_FOR);
// A reading is renewed before it lapses, even if that is done a tick late.
shorter!(VOTER_IDLE_TICK < CLOCK_EVERY);
shorter!(CLOCK_EVERY + VOTER_IDLE_TICK < READING_VALID_FOR);
shorter!(OBSERVER_CLOCK_EVERY + OBSERVER_IDLE_TICK < READING_VALID_FOR);

// Commits that a copy has missed.

/// The longest pause between two batches of announcements to an observer.
pub(crate) const ANNOUNCEMENT_PAUSE_MAX: Duration = millis(100);
/// How long a copy that holds part of a transaction waits for the rest before it fetches.
pub(crate) const GAP_ARRIVAL_WAIT: Duration = millis(200);
/// The first pause after such a fetch has failed. It doubles with each further one.
pub(crate) const GAP_RETRY_MIN: Duration = millis(100);
pub(crate) const GAP_RETRY_MAX: Duration = secs(3);
/// How long after a failed comparison of rows the next is tried.
pub(crate) const COMPARISON_RETRY: Duration = secs(1);
/// How long a peer may take to answer the periodic question whether anything differs.
pub(crate) const ROOT_CALL_TIMEOUT: Duration = secs(5);
/// The pause after an attempt to restore a lost file has failed.
pub(crate) const RESTORE_RETRY: Duration = secs(1);
/// How long replicas may take to tell a shard's size, and a peer to note which shards this node follows.
pub(crate) const COPY_CALL_TIMEOUT: Duration = secs(10);
/// How long one attempt at a first copy may take, so that it cannot keep others waiting for ever. The next keeps the rows fetched so far.
pub(crate) const FIRST_COPY_TIMEOUT: Duration = secs(600);

// A peer that has vanished loses its connection first, and that error names the cause.
shorter!(KEEP_ALIVE + IDLE_TIMEOUT < COPY_CALL_TIMEOUT);
shorter!(ANNOUNCEMENT_PAUSE_MAX < GAP_ARRIVAL_WAIT);
shorter!(GAP_RETRY_MIN < GAP_RETRY_MAX);

// The configuration, and changes of voters.

/// How long one read or write of the configuration may take, a request for a slot, and the wait for a configuration that a peer has.
pub(crate) const CONFIGURATION_ROUND_TIMEOUT: Duration = secs(5);
/// How long a voter may take to answer a node that joins, changes the voters or recovers the cluster.
pub(crate) const VOTER_CALL_TIMEOUT: Duration = secs(5);
/// How long it may take to say who is connected and with which disk, or to remove an observer that leaves.
pub(crate) const REGISTRAR_CALL_TIMEOUT: Duration = secs(1);
/// How long it has for an observer's request before the next voter is asked too. Voters that write at once get in each other's way.
pub(crate) const ASK_NEXT_VOTER_AFTER: Duration = millis(200);
/// How long it may take to report its peers' versions. A client may be waiting meanwhile.
pub(crate) const SURVEY_TIMEOUT: Duration = secs(1);
/// How long a flush waits for the reports of all replicas, each of which may wait 250 ms for its leases. One that is later fails the
/// writes of its open direct rounds.
pub(crate) const FLUSH_AWAITS_ALL_FOR: Duration = millis(350);
/// A flush that is pending for this long has lost its node, and the first voter finishes it.
pub(crate) const FLUSH_OVERDUE_AFTER: Duration = millis(600);
/// Each further voter waits this much longer.
pub(crate) const FLUSH_STAGGER: Duration = millis(200);
/// The pause after a new voter's comparison of rows has failed.
pub(crate) const VOTER_CHANGE_RETRY: Duration = millis(500);
/// The pause after an attempt to give the cluster its id has failed.
pub(crate) const FOUNDING_ID_RETRY: Duration = secs(1);
/// The pause after an attempt to raise the protocol level has failed. No event says that a lost answer would now arrive.
pub(crate) const RAISE_LEVEL_RETRY: Duration = secs(5);

shorter!(ASK_NEXT_VOTER_AFTER < REGISTRAR_CALL_TIMEOUT);

// Clients.

/// The pause after a watch has asked in vain for the changes that it has missed. A leader may refuse at once, as when it is short of memory.
pub(crate) const HISTORY_RETRY: Duration = millis(100);
/// How long after its deadline the driver answers a proposal "unknown", whatever is delaying the decision.
pub(crate) const PROPOSAL_GRACE: Duration = millis(100);
/// How long after that deadline `api/` stops waiting for the driver.
pub(crate) const REPLICATOR_TIMEOUT_MARGIN: Duration = millis(500);
/// The pause before a read asks a majority again. A node that has just started reaches none for a moment.
pub(crate) const MAJORITY_RETRY: Duration = millis(10);
/// How long one proposal of a local write may take. Its client has been answered, so the write is simply proposed again.
pub(crate) const OUTBOX_PROPOSAL_TIMEOUT: Duration = secs(2);
/// The pause before a local write is sent again that the log's leader could not take, as on a full disk.
pub(crate) const OUTBOX_RETRY: Duration = millis(500);
/// The longest that a command of a queue's worker waits for a majority. Other commands may queue for the same keys for longer.
pub(crate) const OUTAGE_WAIT: Duration = secs(30);
/// The pause between two of its attempts.
pub(crate) const OUTAGE_BACK_OFF: Duration = millis(50);
/// The longest that a command which may have taken a job waits for the outcome of its write. A receipt is kept no longer.
pub(crate) const OUTCOME_WAIT: Duration = secs(600);

// The driver answers first, because it knows whether anything was written.
shorter!(PROPOSAL_GRACE + SLOW_TICK < REPLICATOR_TIMEOUT_MARGIN);
shorter!(MAJORITY_RETRY < CONNECT_WITHIN);
// Workers outlast a voter that vanishes and is dialled again.
shorter!(KEEP_ALIVE + IDLE_TIMEOUT + REDIAL_MAX + HANDSHAKE_TIMEOUT + HELLO_TIMEOUT < OUTAGE_WAIT);
