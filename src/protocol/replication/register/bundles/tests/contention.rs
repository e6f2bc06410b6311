//! Tests of contention: three nodes whose clients keep writing the same keys, over links with a delay.
//!
//! They run on the `World` of `world.rs`. `world.network` has the packets in flight. `flush_local` syncs the disks and delivers what nodes
//! send to themselves. `deliver_among` delivers all messages between the given nodes. `adds_to` makes a transaction that adds one to each
//! key.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::adds_to;
use super::messages::Packet;
use super::world::{VOTERS, World, key};
use crate::replication::register::{BundleBody, OnConflict, OpId};
use crate::store::update::{Change, Update};
use crate::types::{Ballot, RoundKind};

const RUN_MILLIS: u64 = 20_000;
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
struct Run {
    /// How many writes each node got through.
    completed: [u64; VOTERS],
    /// A write that ends without an answer counts as [`TIMEOUT`].
    longest_wait: Duration,
    /// How often a client was told that the outcome of its write is unknown.
    unknown_outcomes: u64,
}

/// Runs one client on each node for `RUN_MILLIS`. It sends its next write once the last is answered or has timed out. A message between
/// nodes takes `delay` ms and up to `jitter` more. On average one write in `period` is a transaction, and the others have one key.
fn run(delay: u64, jitter: u64, period: u64) -> Run {
    let (mut world, mut run) = (World::three_voters(), Run::default());
    let mut rng = StdRng::seed_from_u64(delay);
    let mut on_the_way: BTreeMap<u64, Vec<Packet>> = BTreeMap::new();
    // When the last message on each link arrives, so that no message overtakes another.
    let mut last_due = [[0; VOTERS]; VOTERS];
    // Each node's write in flight, and when it began.
    let mut in_flight: [Option<(OpId, Duration)>; VOTERS] = [None; VOTERS];
    for millis in 0..RUN_MILLIS {
        for (n, in_flight) in in_flight.iter_mut().enumerate() {
            let is_answered =
                in_flight.is_some_and(|(id, _)| world.answers.iter().any(|(answered, _)| *answered == id));
            let waited = in_flight.map(|(_, since)| world.now.monotonic - since);
            run.completed[n] += u64::from(is_answered);
            run.longest_wait = run.longest_wait.max(waited.unwrap_or_default());
            if is_answered || waited.is_none_or(|waited| waited > TIMEOUT) {
                let id = match rng.random_range(0..period) {
                    0 => world.transact(n, adds_to(&["a", "b"]), TIMEOUT),
                    _ => world.propose(n, &key("a"), Update::always(Change::Add(1)), TIMEOUT),
                };
                *in_flight = Some((id, world.now.monotonic));
            }
        }
        world.answers.clear();
        for packet in on_the_way.remove(&millis).unwrap_or_default() {
            world.network.insert(0, packet);
            world.deliver_first();
        }
        world.tick(Duration::from_millis(1));
        world.flush_local();
        for packet in world.network.drain(..) {
            let due = &mut last_due[packet.from][packet.to];
            *due = (millis + delay + rng.random_range(0..=jitter)).max(*due);
            on_the_way.entry(*due).or_default().push(packet);
        }
    }
    Run { unknown_outcomes: world.unknown_outcomes, ..run }
}

#[test]
fn contended_transactions_get_through_however_long_a_step_takes() {
    for delay in [1, 5, 12, 25, 60] {
        let Run { completed, .. } = run(delay, 0, 1);
        // What one node would get through without contention: a transaction takes three round trips.
        let alone = RUN_MILLIS / (6 * delay);
        // No node may starve: each must reach a twentieth of that, and all together a third.
        let is_shared = completed.iter().all(|completed| *completed >= alone / 20);
        assert!(
            is_shared && completed.iter().sum::<u64>() >= alone / 3,
            "{delay} ms: {completed:?}, and {alone} without contention"
        );
    }
}

/// Regression: if a step took longer than a back-off, nodes completed the same bundle again and again, until no lineage showed
/// earlier tries.
#[test]
fn no_write_ends_as_unknown_or_outlasts_the_default_timeout_while_all_is_healthy() {
    for (delay, jitter) in [(1, 0), (1, 2), (2, 0), (2, 4), (3, 0), (5, 0)] {
        for period in [1, 2, 5] {
            let run = run(delay, jitter, period);
            println!("{delay} ms and up to {jitter} more, one transaction in {period}: {run:?}");
            assert!(run.unknown_outcomes == 0 && run.longest_wait < Duration::from_secs(2));
        }
    }
}

/// Regression: another node completed the bundle, and wrote more records than a lineage holds before the first node retried.
#[test]
fn a_transaction_completed_by_a_busy_node_still_gets_its_answer() {
    // Node 0's bundle is accepted but not settled. Node 1 completes it, and writes 20 times: a lineage holds only 16 ballots.
    let mut world = with_bundle_on(&[1, 2], &["a", "b"]);
    for _ in 0..20 {
        world.transact(1, adds_to(&["a", "b"]), TIMEOUT);
        world.deliver_among(&[0, 1, 2]);
    }
    assert_eq!(world.answers.len(), 20);
    while world.answers.len() == 20 && world.now.monotonic < TIMEOUT {
        world.tick(Duration::from_millis(10));
        world.deliver_among(&[0, 1, 2]);
    }
    // The 21st answer is node 0's, and it is not "unknown".
    assert_eq!((world.answers.len(), world.unknown_outcomes), (21, 0));
}

/// The write has lost to another node, and has not lacked a quorum.
/// Regression: it was answered `NOQUORUM`, with "3 of 3 in reach" as the reason.
#[test]
fn a_write_that_loses_until_its_deadline_is_rejected_as_busy() {
    for is_transaction in [true, false] {
        let (mut world, timeout) = (World::three_voters(), Duration::from_millis(50));
        match is_transaction {
            true => world.transact(0, adds_to(&["a", "b"]), timeout),
            false => world.propose(0, &key("a"), Update::always(Change::Add(1)), timeout),
        };
        world.flush_local();
        // Hold back node 0's Prepares until node 1 has outbid them.
        let late = std::mem::take(&mut world.network);
        world.tick(Duration::from_millis(1));
        world.transact(1, adds_to(&["a", "b"]), TIMEOUT);
        world.deliver_among(&[1, 2]);
        world.network = late;
        world.deliver_among(&[0, 1, 2]);
        world.tick(timeout);
        // Node 1's transaction was answered, and node 0's write was rejected as busy.
        assert_eq!((world.answers.len(), world.rejected_busy.len()), (1, 1), "{is_transaction}");
    }
}

/// Node 2 is dead, and node 1 refuses node 0's Prepare. Node 0 must retry soon, and not wait the full timeout for node 2's answer.
/// Regression: that wait happened when a hot key's home died, and the two other nodes then proposed their commands themselves.
#[test]
fn a_round_that_has_lost_at_one_replica_does_not_wait_long_for_a_dead_one() {
    for is_transaction in [true, false] {
        let mut world = World::three_voters();
        match is_transaction {
            true => world.transact(0, adds_to(&["a", "b"]), TIMEOUT),
            false => world.propose(0, &key("a"), Update::always(Change::Add(1)), TIMEOUT),
        };
        world.flush_local();
        // Hold back node 0's Prepares until node 1 has promised its own, higher ballot. Node 1's messages to the others are lost.
        let late = std::mem::take(&mut world.network);
        world.tick(Duration::from_millis(1));
        world.transact(1, adds_to(&["a", "b"]), TIMEOUT);
        world.flush_local();
        world.network = late;
        while world.answers.is_empty() && world.now.monotonic < TIMEOUT {
            world.deliver_among(&[0, 1]);
            world.tick(Duration::from_millis(1));
        }
        assert!(world.now.monotonic < Duration::from_millis(100), "{is_transaction}: {:?}", world.now.monotonic);
    }
}

/// Regression: with the intent on one survivor only, no step failed, and the write waited until that replica settled it by itself.
#[test]
fn a_write_settles_an_intent_that_a_dead_node_has_left_on_one_replica() {
    let mut world = with_bundle_on(&[2], &["a", "b"]);
    world.tick(Duration::from_millis(1));
    let write = world.propose(1, &key("a"), Update::del(), TIMEOUT);
    for _ in 0..20 {
        world.tick(Duration::from_millis(5));
        loop {
            (0..VOTERS).for_each(|n| world.sync(n));
            world.network.retain(|packet| packet.to != 0 && packet.from != 0);
            if world.network.is_empty() {
                break;
            }
            world.deliver_first();
        }
    }
    assert!(world.answers.iter().any(|(id, _)| *id == write));
}

/// Regression: the answer was `BUSY`, after which queue workers do not wait for the majority to return.
#[test]
fn a_write_behind_an_intent_blames_no_rival_if_no_majority_answers() {
    let mut world = with_bundle_on(&[1], &["a", "b"]);
    world.tick(Duration::from_millis(1));
    world.propose(1, &key("a"), Update::del(), Duration::from_secs(1));
    for _ in 0..300 {
        world.tick(Duration::from_millis(5));
        world.flush_local();
        world.network.clear();
    }
    assert_eq!((world.answers.len(), world.rejected_busy.len()), (0, 0));
}

/// Regression: on slow disks, five nodes took one bundle from each other for over twenty seconds.
#[test]
fn a_round_claims_the_keys_of_a_bundle_that_a_late_rival_has_failed_to_complete() {
    for (rival_after_millis, expected) in [(10, RoundKind::Bundle), (1_100, RoundKind::Claim)] {
        let mut world = with_bundle_on(&[1, 2], &["a", "b"]);
        world.crash(0);
        world.tick(Duration::from_millis(rival_after_millis));
        world.transact(1, adds_to(&["a", "b"]), TIMEOUT);
        assert_eq!(lose_next_learn(&mut world).kind(), RoundKind::Bundle);
        world.tick(Duration::from_millis(1));
        world.transact(2, adds_to(&["a", "c"]), TIMEOUT);
        assert_eq!(lose_next_learn(&mut world).kind(), expected);
    }
}

/// Regression: it prepared again, and outbid the node that had won.
#[test]
fn a_round_whose_try_is_ruled_out_while_it_backs_off_returns_without_another_prepare() {
    let mut world = World::three_voters();
    world.on_conflict = OnConflict::ReturnToCaller;
    let loser = world.transact(0, adds_to(&["a", "b"]), TIMEOUT);
    let mut accepts = Vec::new();
    while !world.network.is_empty() || accepts.is_empty() {
        (0..VOTERS).for_each(|n| world.sync(n));
        accepts.extend(world.network.extract_if(.., |packet| packet.is_bundle_accept()));
        if !world.network.is_empty() {
            world.deliver_first();
        }
    }
    // The winner has its promises before the loser's Accepts arrive, and its bundle is settled after they were refused.
    world.tick(Duration::from_millis(1));
    world.transact(1, adds_to(&["a", "c"]), TIMEOUT);
    world.network.extend(accepts);
    while !world.network.is_empty() {
        world.deliver_first();
        (0..VOTERS).for_each(|n| world.sync(n));
    }
    assert!(world.rejected_busy.is_empty(), "its try was open when it was refused");
    world.tick(Duration::from_millis(1));
    assert_eq!(world.rejected_busy, [loser]);
    assert!(world.network.is_empty());
}

/// Regression: it prepared again at once, and took the bundle from the winner, who then did the same.
#[test]
fn an_outbid_try_waits_for_the_winner_although_it_is_a_first_round_or_an_answer_is_late() {
    const ROUND_TRIP: Duration = Duration::from_millis(40);
    for answering in [&[0, 1, 2][..], &[0, 1]] {
        let mut world = World::three_voters();
        world.on_conflict = OnConflict::ReturnToCaller;
        world.transact(0, adds_to(&["a", "b"]), TIMEOUT);
        world.flush_local();
        while !world.network.iter().any(Packet::is_bundle_accept) {
            world.deliver_first();
            world.flush_local();
        }
        // Both other replicas have promised a rival's ballot when the Accepts arrive.
        let accepts = std::mem::take(&mut world.network);
        world.tick(ROUND_TRIP);
        for rival in [1, 2] {
            world.transact(rival, adds_to(&["a", "b"]), TIMEOUT);
        }
        world.flush_local();
        world.network = accepts;
        world.deliver_among(answering);
        world.network.clear();
        let refused_at = world.now.monotonic;
        while !world.network.iter().any(|packet| packet.from == 0) && world.now.monotonic < TIMEOUT {
            world.tick(Duration::from_millis(1));
            world.flush_local();
        }
        let waited = world.now.monotonic - refused_at;
        assert!((3 * ROUND_TRIP..8 * ROUND_TRIP).contains(&waited), "{answering:?}: {waited:?}");
    }
}

/// Delivers messages until a bundle is chosen, and returns the ballot of that round.
fn lose_next_learn(world: &mut World) -> Ballot {
    loop {
        (0..VOTERS).for_each(|n| world.sync(n));
        if let Some(BundleBody::Learn(bundle)) = world.network[0].bundle_body() {
            let ballot = bundle.ballot;
            world.network.clear();
            return ballot;
        }
        world.deliver_first();
    }
}

/// A world in which these nodes have accepted a transaction of the first node, which goes no further.
fn with_bundle_on(nodes: &[usize], names: &[&str]) -> World {
    let mut world = World::three_voters();
    world.transact(0, adds_to(names), TIMEOUT);
    let is_elsewhere = |packet: &Packet| packet.is_bundle_accept() && !nodes.contains(&packet.to);
    while nodes.iter().any(|n| world.nodes[*n].acceptor.bundle_count() == 0) {
        (0..VOTERS).for_each(|n| world.sync(n));
        world.network.retain(|packet| !is_elsewhere(packet));
        world.deliver_first();
    }
    world.network.clear();
    world
}
