//! Randomized tests of transactions beside single-key rounds. A seed decides the clients' requests, the order, loss and duplication of
//! messages, and the crashes. The basic tests have three voters. The *extended* ones add a fourth node, changes of voters, garbage
//! collection and local writes.
//!
//! `bank.rs` has the workload, and checks every answer and the final state. It uses these keys:
//!
//! - Three *accounts*, whose sum shows a partial, duplicated or lost transfer.
//! - Two *exclusive keys*, of which at most one may be present. They show write skew.
//! - Two *ordered keys*, which are incremented one after the other. They show a read that sees the second write without the first.
//! - The *note*, a key that both transfers and local writes overwrite. Its version must never go back.

use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::{RngAlgorithm, TestError, TestRng, TestRunner};

use super::bank::{ACCOUNTS, Bank, EXCLUSIVE_KEYS, EXTENDED_NODES};
use super::tentative::READ_GONE_BACK;
use super::world::{Fault, MILLI_NANOS, VOTERS};
use crate::replication::register::OnConflict;

/// The sets of voters that the extended tests may change to. Bit n stands for node n.
const VOTER_SETS: [u8; 6] = [0b0111, 0b1011, 0b1110, 0b1111, 0b1100, 0b1000];

/// One random step of a test. A variant with a field `node` is a client's request to that node.
#[derive(Debug, Clone)]
pub(super) enum Event {
    /// A transaction moves an amount between two accounts.
    Transfer {
        node: usize,
        from: usize,
        to: usize,
    },
    /// A single-key write adds one to an account.
    Deposit {
        node: usize,
        account: usize,
    },
    /// A transaction writes one exclusive key if the other is absent.
    WriteExclusiveKey {
        node: usize,
        key_index: usize,
    },
    /// A single-key write deletes one exclusive key.
    DeleteExclusiveKey {
        node: usize,
        key_index: usize,
    },
    /// A transaction deletes all three.
    DeleteExclusiveKeysAndNote {
        node: usize,
    },
    /// A local write deletes one exclusive key.
    DeleteExclusiveKeyLocally {
        node: usize,
        key_index: usize,
    },
    /// A local write replaces the note.
    WriteNoteLocally {
        node: usize,
    },
    /// Once this is answered, the client increments the second ordered key.
    IncrementFirstOrderedKey {
        node: usize,
    },
    /// A read-only transaction reads all keys.
    Snapshot {
        node: usize,
    },
    /// Like `Snapshot`, in a transaction that might write, and so begins with a Prepare.
    SnapshotWithPrepare {
        node: usize,
    },
    /// The packet at this index, modulo the number of packets, arrives. The next two pick a packet in the same way.
    Deliver(usize),
    Duplicate(usize),
    Lose(usize),
    /// This node syncs its journal.
    Sync(usize),
    /// This node crashes and restarts.
    Crash(usize),
    AdvanceMillis(u64),
    /// Every node begins to settle its open votes.
    SettleOpenVotes,
    /// This node receives nothing, while the others deliver all their messages to each other.
    DeliverAllExcept(usize),
    /// Begins a change of voters to this set.
    ChangeVoters(u8),
    /// This node installs the latest epoch.
    InstallEpoch(usize),
    /// The change of voters takes a step. The number picks one of those that are possible.
    AdvanceVoterChange(usize),
    /// Node `to` begins to fetch the rows that it has missed.
    Repair {
        from: usize,
        to: usize,
    },
    /// Begins to collect the tombstones that are older than this.
    BeginGc {
        age_millis: i64,
    },
    /// The garbage collection takes a step.
    AdvanceGc,
}

/// The events of the basic tests. The number before each is its relative frequency.
pub(super) fn event(nodes: usize) -> impl Strategy<Value = Event> {
    let account = || 0..ACCOUNTS.len();
    let snapshot = |(node, with_prepare)| {
        if with_prepare { Event::SnapshotWithPrepare { node } } else { Event::Snapshot { node } }
    };
    prop_oneof![
        3 => (0..nodes, account(), account()).prop_map(|(node, from, to)| Event::Transfer { node, from, to }),
        1 => (0..nodes, account()).prop_map(|(node, account)| Event::Deposit { node, account }),
        1 => (0..nodes, 0..EXCLUSIVE_KEYS.len()).prop_map(|(node, key_index)| Event::WriteExclusiveKey { node, key_index }),
        1 => (0..nodes).prop_map(|node| Event::IncrementFirstOrderedKey { node }),
        2 => (0..nodes, any::<bool>()).prop_map(snapshot),
        40 => any::<usize>().prop_map(Event::Deliver),
        2 => any::<usize>().prop_map(Event::Duplicate),
        2 => any::<usize>().prop_map(Event::Lose),
        16 => (0..nodes).prop_map(Event::Sync),
        1 => (0..nodes).prop_map(Event::Crash),
        3 => (0_u64..600).prop_map(Event::AdvanceMillis),
        1 => Just(Event::SettleOpenVotes),
        1 => (0..nodes).prop_map(Event::DeliverAllExcept),
    ]
}

fn extended_event() -> impl Strategy<Value = Event> {
    let node = || 0..EXTENDED_NODES;
    // A deletion and a local write each have three equally likely forms. Forms 0 and 1 concern the exclusive key with that index.
    let deletion = |(node, form)| match form {
        key_index @ (0 | 1) => Event::DeleteExclusiveKey { node, key_index },
        _ => Event::DeleteExclusiveKeysAndNote { node },
    };
    let local_write = |(node, form)| match form {
        key_index @ (0 | 1) => Event::DeleteExclusiveKeyLocally { node, key_index },
        _ => Event::WriteNoteLocally { node },
    };
    prop_oneof![
        60 => event(EXTENDED_NODES),
        2 => (node(), 0..EXCLUSIVE_KEYS.len()).prop_map(|(node, key_index)| Event::WriteExclusiveKey { node, key_index }),
        3 => (node(), 0_usize..3).prop_map(deletion),
        1 => (node(), 0_usize..3).prop_map(local_write),
        1 => (0..VOTER_SETS.len()).prop_map(|index| Event::ChangeVoters(VOTER_SETS[index])),
        4 => node().prop_map(Event::InstallEpoch),
        6 => any::<usize>().prop_map(Event::AdvanceVoterChange),
        1 => (node(), node()).prop_map(|(from, to)| Event::Repair { from, to }),
        2 => (1_i64..300).prop_map(|age_millis| Event::BeginGc { age_millis }),
        8 => Just(Event::AdvanceGc),
        3 => node().prop_map(Event::DeliverAllExcept),
    ]
}

/// Lets the event happen, and checks the answers that clients get from it.
pub(super) fn apply(bank: &mut Bank, event: &Event) {
    match *event {
        Event::Transfer { node, from, to } => bank.transfer(node, from, to),
        Event::Deposit { node, account } => bank.deposit(node, account),
        Event::WriteExclusiveKey { node, key_index } => bank.write_exclusive_key(node, key_index),
        Event::DeleteExclusiveKey { node, key_index } => bank.delete_exclusive_key(node, key_index),
        Event::DeleteExclusiveKeysAndNote { node } => bank.delete_exclusive_keys_and_note(node),
        Event::DeleteExclusiveKeyLocally { node, key_index } => bank.delete_exclusive_key_locally(node, key_index),
        Event::WriteNoteLocally { node } => bank.write_note_locally(node),
        Event::IncrementFirstOrderedKey { node } => bank.increment_ordered_key(node, 0),
        Event::Snapshot { node } => bank.snapshot(node),
        Event::SnapshotWithPrepare { node } => bank.snapshot_with_prepare(node),
        Event::Deliver(index) => bank.world.deliver(index),
        Event::Duplicate(index) => bank.world.deliver_duplicate(index),
        Event::Lose(index) => {
            if let Some(index) = index.checked_rem(bank.world.network.len()) {
                bank.world.network.swap_remove(index);
            }
        }
        Event::Sync(node) => bank.world.sync(node),
        Event::Crash(node) => bank.world.crash(node),
        Event::AdvanceMillis(millis) => bank.world.tick(Duration::from_millis(millis)),
        Event::SettleOpenVotes => bank.world.settle_open_votes(),
        Event::DeliverAllExcept(node) => {
            let others: Vec<_> = (0..bank.world.nodes.len()).filter(|other| *other != node).collect();
            bank.world.deliver_among(&others);
        }
        Event::ChangeVoters(voters) => bank.world.change_voters(voters),
        Event::InstallEpoch(node) => bank.world.install_latest_epoch(node),
        Event::AdvanceVoterChange(choice) => bank.world.advance_voter_change(choice),
        Event::Repair { from, to } => bank.world.repair(from, to),
        Event::BeginGc { age_millis } => bank.world.begin_gc(age_millis * MILLI_NANOS),
        Event::AdvanceGc => bank.world.advance_gc(),
    }
    bank.process_answers();
    assert!(!bank.world.has_local_read_gone_back(), "{READ_GONE_BACK}");
}

/// Runs these events on a new cluster. Panics if a check fails.
fn run(nodes: usize, events: &[Event], fault: Option<Fault>) {
    let mut bank = Bank::new(nodes, fault);
    bank.world.value_loads = (fault == Some(Fault::OtherVersionLoaded)).then(Vec::new);
    events.iter().for_each(|event| apply(&mut bank, event));
    bank.heal_and_check();
}

/// Like `run`. Two transactions in three may have a conditional Accept, and then the last node is their learner. In half of the
/// runs, the replicas withhold the values of all rows.
fn run_with_conditional_accepts(nodes: usize, events: &[Event]) {
    let mut bank = Bank::new(nodes, None);
    (bank.world.has_conditional_accepts, bank.world.learners) = (true, Some([nodes - 1].into()));
    bank.world.value_loads = events.len().is_multiple_of(2).then(Vec::new);
    for (index, event) in events.iter().enumerate() {
        bank.world.on_conflict = if index % 3 == 0 { OnConflict::Retry } else { OnConflict::ReturnToCaller };
        apply(&mut bank, event);
        assert_eq!(bank.world.sent_reports.harm, None);
    }
    bank.world.on_conflict = OnConflict::Retry;
    bank.heal_and_check();
}

pub(super) fn cases(cases: u32) -> ProptestConfig {
    ProptestConfig { cases, max_shrink_iters: 20_000, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(cases(32))]

    #[test]
    fn a_few_random_runs_keep_the_invariants(
        basic in prop::collection::vec(event(VOTERS), 1..500),
        extended in prop::collection::vec(extended_event(), 1..700),
    ) {
        run(VOTERS, &basic, None);
        run(EXTENDED_NODES, &extended, None);
        run_with_conditional_accepts(EXTENDED_NODES, &extended);
    }
}

proptest! {
    #![proptest_config(cases(512))]

    #[test]
    #[ignore = "long"]
    fn transactions_are_atomic_and_count_once(events in prop::collection::vec(event(VOTERS), 1..500)) {
        run(VOTERS, &events, None);
        run_with_conditional_accepts(VOTERS, &events);
    }
}

proptest! {
    #![proptest_config(cases(256))]

    #[test]
    #[ignore = "long"]
    fn transactions_hold_through_changes_of_voters_and_gc(events in prop::collection::vec(extended_event(), 1..700)) {
        run(EXTENDED_NODES, &events, None);
        run_with_conditional_accepts(EXTENDED_NODES, &events);
    }
}

/// A seed with which every fault is caught early. Other seeds take up to a few thousand random runs.
const SEED: u8 = 5;

/// Makes random runs with `fault` injected until a check fails. Panics if none does.
fn assert_fault_is_caught(nodes: usize, event: impl Strategy<Value = Event>, fault: Fault) {
    let config =
        ProptestConfig { cases: 8_000, max_shrink_iters: 0, failure_persistence: None, ..ProptestConfig::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &[SEED; 32]));
    let runs = std::cell::Cell::new(0);
    let result = runner.run(&prop::collection::vec(event, 1..500), |events| {
        runs.set(runs.get() + 1);
        run(nodes, &events, Some(fault));
        Ok(())
    });
    let Err(TestError::Fail(why, _)) = result else { panic!("no check catches {fault:?}: {result:?}") };
    println!("{fault:?}, in run {}: {why}", runs.get());
}

/// Shows that the checks can find violations. Each `Fault` is a deliberate bug in the protocol.
#[test]
#[ignore = "long"]
fn faults_in_the_rule_of_bundles_are_caught() {
    for fault in [
        Fault::NotedByProposerOnly,
        Fault::IntentIgnored,
        Fault::OnlyFirstRecordStored,
        Fault::AbsentKeysLeftOut,
        Fault::OtherVersionLoaded,
    ] {
        assert_fault_is_caught(VOTERS, event(VOTERS), fault);
    }
}

/// Faults against the rules of epochs, garbage collection and local writes.
#[test]
#[ignore = "long"]
fn faults_in_epochs_gc_and_local_writes_are_caught() {
    for fault in [Fault::NoComparison, Fault::GcWithoutComparison, Fault::LocalWriteWithoutCondition] {
        assert_fault_is_caught(EXTENDED_NODES, extended_event(), fault);
    }
}
