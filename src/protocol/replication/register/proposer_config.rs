//! The settings of a proposer.

use std::time::Duration;

use crate::cluster::placement::ReplicaLookup;

/// How a proposer behaves.
#[derive(Debug, Clone)]
pub struct ProposerConfig {
    /// This node's own slot, which names it among the replicas.
    pub me: usize,
    /// Which replicas decide.
    pub electorate: ReplicaLookup,
    /// The largest value, in bytes.
    pub value_bytes_max: usize,
    /// How long a round waits for answers to a Read, Prepare or Accept before it starts over with a new ballot. It doubles with every try.
    pub step_timeout: Duration,
    /// How old the ballot of a *direct round* may be. Such a round skips the Prepare, because this node wrote the key last. Its ballot
    /// follows on the previous one, so it is as old as the last Prepare (rule 5 of docs/protocol.md).
    pub direct_age_max: Duration,
    /// The same limit while a replica is unreachable. That replica may take local writes, and the higher version wins, so a write with
    /// an old ballot would lose to an earlier local write (rule 9 of docs/protocol.md).
    pub direct_age_max_apart: Duration,
    /// The longest first back-off after losing a round. It doubles with every try, up to 64 times this.
    pub back_off: Duration,
    /// The most updates that one round evaluates and writes together.
    pub fold_max: usize,
    /// The most updates that may wait for one key. Further ones are rejected as busy.
    pub queue_max: usize,
    /// Seeds the back-off's randomness.
    pub seed: u64,
}

impl ProposerConfig {
    /// Defaults for the replica `me`.
    #[must_use]
    pub fn new(me: usize, electorate: impl Into<ReplicaLookup>, seed: u64) -> Self {
        Self {
            me,
            electorate: electorate.into(),
            value_bytes_max: 1 << 20,
            step_timeout: Duration::from_millis(400),
            direct_age_max: Duration::from_secs(30 * 60),
            direct_age_max_apart: Duration::from_millis(250),
            back_off: Duration::from_millis(3),
            fold_max: 256,
            queue_max: 4096,
            seed,
        }
    }
}
