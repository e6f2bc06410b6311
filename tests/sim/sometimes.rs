//! States that a run of many seeds must have seen: a world in which nothing ever goes wrong proves nothing.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// All that must be seen at least once in a whole run; nothing else may be counted.
pub(crate) const DECLARED: &[&str] = &[
    "a message was lost",
    "a message came twice",
    "a message was heard on another node",
    "a message went as a patch",
    "a node lacked the base of a patch",
    "a direction was cut",
    "a clock was set back",
    "a host stood still until its peers gave it up",
    "a host was killed and its peers were told",
    "a host was killed in silence",
    "a host was started again",
    "a node died for good, and a copy lacked writes",
    "a node left in good order",
    "the power failed",
    "the power failed everywhere",
    "the power failed everywhere as a write was acknowledged",
    "the power failed in the middle of the node's work",
    "a disk was full",
    "a disk was slow",
    "another program was in a shard's file",
    "a sync failed",
    "a write failed",
    "a bit rotted",
    "a value was changed in a file",
    "a disk was rolled back",
    "a disk was ahead of time beside one that forgot",
    "a disk was emptied",
    "a disk lied",
    "a clock ran ahead by more than the limit",
    "the clocks of a majority were ahead together",
    "a majority was started with wrong clocks",
    "all were started with right clocks after a majority's had been wrong",
    "five nodes",
    "a write was refused for want of a quorum",
    "a write was refused by a full disk",
    "the fate of a write was unknown",
    "a condition failed",
    "a shard was read without a copy",
    "a local write was accepted",
    "a lease was taken",
    "a lease was another client's",
    "a lease was found expired",
    "a local write was overtaken",
    "a restart found local writes",
    "a harmed node stopped voting",
    "nodes of different versions ran side by side",
    "a node was upgraded",
    "a node was downgraded",
    "a hello held what only a later version knows",
    "a message held what only a later version knows",
    "a request held what only a later version knows",
    "an answer held what only a later version knows",
    "a disk was lost while voters changed",
    "a lost disk was replaced",
    "a new disk was read",
    "a new disk was ready",
    "a node was restarted soon after its disk was lost",
    "a node started over as another disk",
    "a change of voters was under way",
    "a change of voters was refused",
    "a node died that had been asked for a change of voters",
    "there were more voters than at first",
    "a newcomer voted",
    "not every voter replicated everything",
    "a shard was moved",
    "a node held no copy of a shard that others had",
    "a watch went on from an id",
    "a watch outlived its node's process",
    "deletions were forgotten",
    "a voter answered a pipeline",
    "an observer answered a pipeline",
    "the fate of a pipelined command was unknown",
    "a lease answered a read",
    "a majority answered a plain read",
    "a read was refused for want of a majority",
    "leases answered on a node that was cut off",
    "leases outlived their replica's process",
    "a voter was replaced under its leases",
    "a transfer was made",
    "an account had changed before it was exchanged",
    "a job was moved to another list",
    "a blocked client got a job",
    "a field of a hash was counted up",
    "a consumer got an entry of a stream",
    "a collection lay in pages",
    "a home ran another node's commands",
    "a shipment was taken back",
];

static SEEN: Mutex<BTreeMap<&'static str, u64>> = Mutex::new(BTreeMap::new());

/// Counts `state`, which is a declared one.
pub(crate) fn seen(state: &'static str) {
    assert!(DECLARED.contains(&state), "{state:?} is not declared in sometimes.rs");
    *SEEN.lock().entry(state).or_default() += 1;
}

/// `sometimes!("the log was full")`: this was seen; with a condition before it, only if that holds.
macro_rules! sometimes {
    ($state:literal) => {
        $crate::sometimes::seen($state)
    };
    ($condition:expr, $state:literal) => {
        if $condition {
            $crate::sometimes::seen($state);
        }
    };
}
pub(crate) use sometimes;

/// How often each state was seen.
pub(crate) fn counted() -> BTreeMap<String, u64> {
    SEEN.lock().iter().map(|(state, times)| ((*state).to_owned(), *times)).collect()
}
