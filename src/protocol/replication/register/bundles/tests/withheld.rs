//! Rule 30 in the simulated cluster: what a round does if a withheld value is gone by the time it is loaded.

use super::world::{World, key};
use super::{TEST_TIMEOUT, adds_to};
use crate::types::RoundKind;

#[test]
fn a_round_that_has_missed_a_value_claims_its_keys_and_loads_only_that_one_again() {
    let mut world = World { value_loads: Some(Vec::new()), ..World::three_voters() };
    world.transact(1, adds_to(&["busy", "quiet"]), TEST_TIMEOUT);
    world.run_until_idle();
    world.transact(0, adds_to(&["busy", "quiet"]), TEST_TIMEOUT);
    let next_load = |world: &mut World| {
        for _ in 0..1_000 {
            if let Some((_, wanted)) = world.value_loads.as_mut().unwrap().pop() {
                return wanted;
            }
            (0..3).for_each(|n| world.sync(n));
            if world.network.is_empty() { world.tick(TEST_TIMEOUT / 1_000) } else { world.deliver_first() }
        }
        panic!("no value is wanted");
    };
    let first = next_load(&mut world);
    assert_eq!((first.ballot.kind(), first.versions.len()), (RoundKind::Bundle, 2));
    let (now, quiet) = (world.now(0), world.stored(0, &key("quiet")).row.unwrap().into_row().unwrap());
    world.nodes[0].proposer.on_values(now, first.ballot, vec![(key("quiet"), quiet)]);
    let second = next_load(&mut world);
    assert_eq!((second.ballot.kind(), second.versions.into_keys().collect()), (RoundKind::Claim, vec![key("busy")]));
}
