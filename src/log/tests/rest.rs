//! A leader's and a follower's decisions to rest, beside an origin whose commands come at random. No follower may miss a leader that is
//! well, and a command must not wait for one that has died.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::raft::rest::{NEED_EVERY, Rest};

const STEP: Duration = Duration::from_millis(10);
/// A follower campaigns when it has missed its leader for this long.
const PATIENCE: Duration = Duration::from_millis(230);
/// How much later than the follower the leader may hear of a need.
const DELAY_STEPS_MAX: u32 = 10;

/// A fault that the check has to find.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    None,
    FollowerIsNotTold,
    NeedIsToldOnce,
    SilenceOfRestCounts,
    LeaderRestsFirst,
}

fn holds(seed: u64, fault: Fault) -> bool {
    let mut random = SmallRng::seed_from_u64(seed);
    let (mut leader, mut follower) = (Rest::new(Duration::ZERO), Rest::new(Duration::ZERO));
    let (mut heard, mut told, mut on_its_way) = (Duration::ZERO, None, None);
    let (dies, mut waits_since, mut is_needed) = (STEP * random.random_range(0..6_000), None, false);
    let commands_one_in = [30, 300, 1_000][seed as usize % 3];
    for now in (0..).map(|step| STEP * step) {
        if random.random_ratio(1, commands_one_in) {
            (is_needed, waits_since) = (true, waits_since.or((now >= dies).then_some(now)));
        }
        let may_tell = told.is_none_or(|told| now >= told + NEED_EVERY && fault != Fault::NeedIsToldOnce);
        if may_tell && (std::mem::take(&mut is_needed) || waits_since.is_some()) {
            (told, on_its_way) = (Some(now), Some(now + STEP * random.random_range(0..=DELAY_STEPS_MAX)));
            if fault != Fault::FollowerIsNotTold {
                follower.on_need(now);
            }
        }
        if on_its_way.take_if(|arrives| *arrives <= now).is_some() {
            leader.on_need(now);
        }
        let is_awake = match fault {
            Fault::LeaderRestsFirst => leader.missed_for(now + 2 * PATIENCE, Duration::ZERO).is_some(),
            _ => leader.heartbeats_left(now).is_some(),
        };
        if is_awake && now < dies {
            heard = now;
        }
        let missed_for = follower.missed_for(now, now - heard);
        let missed_for =
            missed_for.map(|missed| if fault == Fault::SilenceOfRestCounts { now - heard } else { missed });
        if missed_for.is_some_and(|missed| missed >= PATIENCE) {
            return now >= dies;
        }
        if waits_since.is_some_and(|since| now > since + PATIENCE) {
            return false;
        }
    }
    unreachable!()
}

#[test]
fn a_rest_causes_no_election_and_delays_none() {
    assert_eq!((0..300).find(|seed| !holds(*seed, Fault::None)), None);
}

#[test]
fn planted_faults_are_found() {
    use Fault::*;
    for fault in [FollowerIsNotTold, NeedIsToldOnce, SilenceOfRestCounts, LeaderRestsFirst] {
        assert!((0..300).any(|seed| !holds(seed, fault)), "{fault:?}");
    }
}
