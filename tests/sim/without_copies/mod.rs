//! Worlds whose pods have no copy of the shard, and follow a script: what their commands wait for, and what their clients survive.
//! A few episodes count the same for pods with a copy.
//!
//! Every link has the same lag and nothing else takes time, so the time that a command takes is its number of round trips.

mod busy_queues;
mod copies;
mod costs;
mod events;
mod flushes;
mod garbage;
mod large_values;
mod long_commands;
mod messages;
mod outage;
mod queues;
mod tracking;
mod writes;

use std::ops::Range;
use std::time::Duration;

use crate::counters;
use crate::pods::{Client, Pods, Settings};
use crate::redis::Said;
use crate::story::{self, tell};

const VOTERS: usize = 3;
const POD: usize = VOTERS;
const OTHER_POD: usize = POD + 1;
const LAG: Duration = Duration::from_millis(20);
/// The most round trips of a small write.
const WRITE_TRIPS: u128 = 2;

type Episode = (&'static str, fn(&mut Pods));

/// These count, and nothing in them depends on the seed.
const COSTS: [Episode; 39] = [
    ("every read takes two round trips", costs::every_read),
    ("many keys take two round trips", costs::many_keys),
    ("reads spread over the replicas", costs::reads_spread),
    ("a write is sent as it came", costs::writes),
    ("every write takes two round trips", writes::take_two_round_trips),
    ("every write takes two syncs", writes::take_two_syncs),
    ("a first write needs no other before it", writes::need_no_receipt_first),
    ("a bundle takes four syncs in all", writes::take_four_syncs_in_all),
    ("a write is read at once", writes::are_read_at_once),
    ("an answered write outlives its home", writes::outlive_their_home),
    ("a busy queue commits in each round trip", busy_queues::commit_in_each_round_trip),
    ("a busy queue serves pods in turn", busy_queues::serve_pods_in_turn),
    ("a busy queue is read without a vote", busy_queues::are_read_without_a_vote),
    ("a key that keeps changing is read in one round trip", busy_queues::are_polled_without_a_check),
    ("two busy queues are read together", busy_queues::are_read_together),
    ("large values stay where they are", large_values::stay_where_they_are),
    ("large values come from one replica", large_values::come_from_one_replica),
    ("large values outlast a stalled replica", large_values::outlast_a_stalled_replica),
    ("a long command is sent as it came", long_commands::run_on_a_replica),
    ("a large write is waited for", long_commands::outlast_a_pause),
    ("a large write is not taken for an outage", long_commands::are_no_outage),
    ("a large write is answered once it is settled", long_commands::are_answered_once_settled),
    ("a pop waits where the push runs", queues::pop_waits_at_home),
    ("many workers are served as soon as few", queues::many_workers_are_served_as_soon_as_few),
    ("a pop's keys keep their priority", queues::keys_keep_their_priority),
    ("readers of a stream wait where it is written", queues::readers_wait_at_home),
    ("readers that come and go starve nobody", queues::readers_come_and_go),
    ("an unblocked worker takes nothing", queues::unblocked_worker),
    ("idle workers share their tries", queues::idle_workers_share_tries),
    ("no worker times out beside a job", queues::no_timeout_beside_jobs),
    ("a tracked script misses no change", tracking::script_misses_no_change),
    ("a message follows the write of a pod that is ahead", messages::follow_forwarded_writes),
    ("a mass expiry is told in time", garbage::expiry_is_told_in_time),
    ("the expiry of large values is told in time", garbage::large_values_expire_in_time),
    ("a flush hides all keys at once", flushes::hide_all_keys_at_once),
    ("a flush of a few keys changes no epoch", flushes::of_a_few_keys_change_no_epoch),
    ("a scan stays on its replica", costs::scan),
    ("a forwarded transaction keeps its meaning", costs::transactions),
    ("a lapsed lease answers nothing in an outage", outage::lapsed_leases_answer_nothing),
];

const COSTS_WITH_COPIES: [Episode; 15] = [
    ("with copies, every write takes two round trips", writes::take_two_round_trips),
    ("with copies, every write takes two syncs", copies::writes_take_two_syncs),
    ("with copies, a voter's write of a hot key takes two round trips", copies::voters_learn_early),
    ("with copies, a busy queue serves pods in turn", busy_queues::serve_pods_in_turn),
    ("with copies, a seldom job shares its write with the pop", copies::seldom_jobs_take_one_write),
    ("with copies, an acknowledged write outlives its pod", copies::writes_outlive_their_pod),
    ("with copies, large values stay where they are", large_values::stay_where_they_are),
    ("with copies, a mass expiry is told in time", garbage::expiry_is_told_in_time),
    ("with copies, a flush hides all keys at once", flushes::hide_all_keys_at_once),
    ("with copies, a write that has failed holds nothing up", copies::failed_writes_are_dropped),
    ("with copies, a message follows the write of a node that lost its file", messages::follow_writes_without_a_file),
    ("with copies, a message follows its write past a voter that lost its file", messages::pass_a_voter_without_a_file),
    ("with copies, a message of a transaction with an unknown outcome is not sent", messages::are_dropped_if_unknown),
    ("with copies, a message follows a flush", flushes::come_before_later_messages),
    ("with copies, an old receipt prolongs no wait", outage::old_receipt_prolongs_no_wait),
];

const COSTS_WITH_FIVE_VOTERS: [Episode; 1] =
    [("with copies and five voters, a seldom job takes a plain write and a bundle", copies::jobs_beside_five_replicas)];

const FAULTS_WITH_COPIES: [Episode; 2] = [
    ("with copies, a dead home is waited for once", outage::dead_home_is_waited_for_once),
    ("with copies, a flush reaches nodes that were away", flushes::reach_nodes_that_were_away),
];

const FAULTS: [Episode; 13] = [
    ("a dead home is waited for once", outage::dead_home_is_waited_for_once),
    ("a busy queue outlives its home", busy_queues::lose_and_double_nothing),
    ("a busy queue outlasts a stall", busy_queues::outlast_a_stall),
    ("a long command outlives its home", long_commands::run_once),
    ("a pop's home loses its majority", queues::home_loses_its_majority),
    ("a pop of a group is woken by any change", queues::consumers_are_woken),
    ("a pop's client, pod or home goes", queues::nothing_is_lost_or_doubled),
    ("a pop is cut off from its home", queues::pod_is_cut_off),
    ("a flush comes between two writes", flushes::come_between_two_writes),
    ("a flush outlives its node", flushes::outlive_their_node),
    ("subscribers outlive a rolling restart", events::rolling_restart),
    ("subscribers outlive crashes", events::crashes),
    ("no event is older than its subscription", events::none_before_subscribing),
];

/// `EPISODE` picks those whose name contains it.
pub(crate) fn hold(seeds: Range<u64>, with_costs: bool) -> bool {
    counters::install();
    let wanted = std::env::var("EPISODE").unwrap_or_default();
    let (no_copies, copies) = (Some(0), None);
    let once = seeds.start..seeds.start + u64::from(with_costs);
    let mut all_hold = true;
    for (episodes, seeds, voters, copy_size_max) in [
        (&COSTS[..], &once, VOTERS, no_copies),
        (&COSTS_WITH_COPIES, &once, VOTERS, copies),
        (&COSTS_WITH_FIVE_VOTERS, &once, 5, copies),
        (&FAULTS, &seeds, VOTERS, no_copies),
        (&FAULTS_WITH_COPIES, &seeds, VOTERS, copies),
    ] {
        for episode in episodes.iter().filter(|(name, _)| name.contains(&wanted)) {
            seeds.clone().for_each(|seed| all_hold &= holds(seed, settings(voters, copy_size_max), episode));
        }
    }
    all_hold
}

fn holds(seed: u64, settings: Settings, (name, episode): &Episode) -> bool {
    let holds = Pods::live(seed, settings, |world| {
        for pod in world.settings.voters..world.pods.len() {
            expect(world, &mut world.connect(pod), "GET warm", &[]);
        }
        episode(world);
    });
    if !holds {
        println!("seed {seed} FAILED: {name}");
    }
    holds
}

fn settings(voters: usize, copy_size_max: Option<u64>) -> Settings {
    Settings {
        voters,
        observers: 2,
        turn: Duration::from_millis(2),
        segment_bytes: 16 << 20,
        configure: Box::new(|_| {}),
        backups: None,
        copy_size_max,
    }
}

fn slow_links(world: &mut Pods) {
    set_links(world, LAG);
}

fn set_links(world: &mut Pods, lag: Duration) {
    world.weather.steady();
    for one in 0..world.pods.len() {
        world.pods[one].disk.set_sync_takes(Duration::ZERO, Duration::ZERO);
        (0..one).for_each(|other| world.weather.link(&world.name(one), &world.name(other), lag));
    }
    // The nodes measure their round trips anew.
    world.pass(Duration::from_secs(2));
}

fn round_trips(time: Duration) -> u128 {
    time.as_millis() / (2 * LAG.as_millis())
}

/// Whether a write has taken a message more than its round trips have.
fn is_late_write(time: Duration) -> bool {
    round_trips(time + LAG) > WRITE_TRIPS
}

/// The words of the replies to these lines, of which none may be an error.
fn ask(world: &mut Pods, client: &mut Client, lines: &str) -> (Duration, Vec<String>) {
    let began = story::now();
    client.send(lines);
    let (ended, replies) = world.hear(client, lines.lines().count(), lines);
    tell!("{:.80} took {:?}", lines.lines().next().unwrap_or_default(), ended.saturating_sub(began));
    (ended.saturating_sub(began), replies.into_iter().flat_map(|said| words(lines, said)).collect())
}

fn words(what: &str, said: Said) -> Vec<String> {
    match said {
        Said::Words(words) => words,
        Said::Refused(why) | Said::Unknown(why) => {
            story::fail(format!("{what:.80}: {why}"));
            Vec::new()
        }
    }
}

fn expect(world: &mut Pods, client: &mut Client, lines: &str, expected: &[&str]) {
    let (_, said) = ask(world, client, lines);
    check(said == expected, || format!("{lines:.80}: {said:?}, not {expected:?}"));
}

fn check(is_so: bool, otherwise: impl FnOnce() -> String) {
    if !is_so {
        story::fail(otherwise());
    }
}
