//! Tests on a simulated cluster (`world.rs`) whose clients increment and read one counter. A seed decides the order, loss and duplication
//! of messages, and the crashes. At the end, no acknowledged increment may be lost, and none may count twice. The last tests follow a fixed
//! script instead.

use proptest::prelude::*;

use super::world::World;
use super::*;

/// One random step. `Deliver`, `Duplicate` and `Lose` take a number that picks a message, `Tick` milliseconds, and the others a node.
#[derive(Debug, Clone)]
enum Event {
    Increment(usize),
    Read(usize),
    Deliver(usize),
    Duplicate(usize),
    Lose(usize),
    Sync(usize),
    Crash(usize),
    Tick(u64),
}

fn event(voters: usize) -> impl Strategy<Value = Event> {
    prop_oneof![
        3 => (0..voters).prop_map(Event::Increment),
        1 => (0..voters).prop_map(Event::Read),
        24 => any::<usize>().prop_map(Event::Deliver),
        2 => any::<usize>().prop_map(Event::Duplicate),
        2 => any::<usize>().prop_map(Event::Lose),
        8 => (0..voters).prop_map(Event::Sync),
        1 => (0..voters).prop_map(Event::Crash),
        3 => (0_u64..600).prop_map(Event::Tick),
    ]
}

/// Plays the events. Then every node must read a count between the acknowledged and the attempted increments.
fn run(voters: usize, events: &[Event]) {
    let mut world = World::new(voters);
    for event in events {
        match *event {
            Event::Increment(n) => drop(world.propose(n, Update::always(Change::Add(1)))),
            Event::Read(n) => drop(world.propose(n, Update::read())),
            Event::Deliver(pick) => world.deliver(pick),
            Event::Duplicate(pick) => world.deliver_duplicate(pick),
            Event::Lose(pick) => world.lose_message(pick),
            Event::Sync(n) => world.sync(n),
            Event::Crash(n) => world.crash(n),
            Event::Tick(ms) => world.tick(Duration::from_millis(ms)),
        }
    }
    for n in 0..voters {
        let read = world.read(n);
        assert!(read >= world.acknowledged, "{} increments acknowledged, {read} found", world.acknowledged);
        assert!(read <= world.attempted, "{} increments asked for, {read} counted", world.attempted);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    #[test]
    fn no_acknowledged_write_is_lost_and_none_counts_twice(events in prop::collection::vec(event(3), 1..400)) {
        run(3, &events);
    }

    #[test]
    #[ignore = "long"]
    fn five_voters(events in prop::collection::vec(event(5), 1..300)) {
        run(5, &events);
    }
}

#[test]
fn a_lone_node_agrees_with_itself() {
    run(1, &[Event::Increment(0), Event::Crash(0), Event::Increment(0), Event::Sync(0), Event::Deliver(0)]);
}

/// A node that wrote the key last can skip the Prepare. Such a round is called *direct*.
#[test]
fn a_key_rewritten_by_one_node_costs_one_round_trip() {
    let mut world = World::new(3);
    for expected in 1..=3 {
        world.propose(0, Update::always(Change::Add(1)));
        assert_eq!(world.read(0), expected);
    }
    assert!(world.proposer_counts(0).direct >= 1, "{:?}", world.proposer_counts(0));
}

/// Regression: two writes folded into one round had the same version. The first writer's conditional write then
/// overwrote the second's value unseen.
#[test]
fn a_write_that_another_overwrote_in_the_same_round_has_a_version_of_its_own() {
    let mut world = World::new(3);
    world.propose(0, Update::put(Value::from("10")));
    // These three wait for the first write's round, and then share the next one.
    let folded: Vec<_> = ["20", "30"].map(|value| world.propose(0, Update::put(Value::from(value)))).into();
    let read = world.propose(0, Update::read());
    world.run_until_idle();
    let [first, second] = [folded[0], folded[1]].map(|id| match &world.decided[&id] {
        Decision::Accept(outcome) => outcome.after.clone().unwrap(),
        other => panic!("{other:?}"),
    });
    assert!(first.upd < second.upd, "{first:?} {second:?}");
    // A write on the condition that the key still has the first of the two versions must fail.
    let swap = Update { condition: Condition::UpdIs(first.upd), change: Change::Put(Value::from("40")) };
    let swap = world.propose(1, swap);
    world.run_until_idle();
    let Decision::Accept(outcome) = &world.decided[&swap] else { panic!("{:?}", world.decided[&swap]) };
    assert_eq!((&outcome.verdict, outcome.before.as_ref()), (&Verdict::ConditionFailed, Some(&second)));
    let Decision::Accept(outcome) = &world.decided[&read] else { panic!("{:?}", world.decided[&read]) };
    assert_eq!(outcome.after.as_ref(), Some(&second));
}
