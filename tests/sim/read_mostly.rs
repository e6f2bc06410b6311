//! Worlds for read leases (rule 20 of docs/protocol.md). Voters and observers read a few keys all the time, under the plain URL.
//!
//! A lease outlives a fault by 200 ms at most, which random events seldom hit. So here each *episode* has one fault, and writes that
//! begin with it. The world then also knows which nodes lack a majority, and since when. No other node may refuse a read.

use std::time::Duration;

use outrigger::cluster::change::VoterChange;
use outrigger::transport::memory::KillMode;
use outrigger::types::NodeId;
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::counters::{self, BY_LEASE, BY_MAJORITY};
use crate::network::IDLE_LIMIT;
use crate::pipelines;
use crate::sometimes::sometimes;
use crate::story::{self, tell};
use crate::time::TICK;
use crate::world::World;

/// One world in so many is of this kind.
const ONE_IN: u64 = 8;
pub(crate) const OBSERVERS: usize = 2;
/// The half second without a majority, less the time for which a lost answer may have been under way.
const FALLBACK_AFTER: Duration = Duration::from_millis(480);
/// A node that is connected hears from its majority within this time.
const HEARS_WITHIN: Duration = Duration::from_millis(250);
const CONNECTED_WITHIN: Duration = Duration::from_secs(30);
const WRITES_FOR: Duration = Duration::from_millis(300);
/// After this long without a write, every key is leased again.
const LEASED_WITHIN: Duration = Duration::from_millis(1_800);
/// Voters look for a joint epoch to end at this interval from their start. Only a change begun just before can end within a term.
const POLL_MS: u128 = 250;
const CHANGE_AT_MS: u128 = 205;
/// So many episodes share their keys.
const EPISODES_PER_BURST: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Episode {
    OnlyWrites,
    HolderPaused,
    /// In one direction or both.
    HolderCutOff,
    HolderRestarted,
    /// These two happen while a holder is cut off, so that it does not notice.
    VotersRestarted,
    VoterReplaced,
}

/// The number of voters, if the world of this seed is of this kind. With a single one, no other replica's leases cover up a mistake.
pub(crate) fn voters(seed: u64) -> Option<usize> {
    (seed % ONE_IN == 3).then_some(if (seed / ONE_IN).is_multiple_of(2) { 3 } else { 1 })
}

pub(crate) fn live(world: &mut World) {
    use Episode::*;
    world.weather.calm();
    world.weather.quicken();
    // Addresses are given in the order of joining.
    world.pass(Duration::from_secs(1), |_| false);
    (world.first_voters..world.machines.len()).for_each(|place| world.boot(place));
    world.pass(CONNECTED_WITHIN, |world| is_whole(world));
    let mut episodes = [HolderPaused, HolderCutOff, VotersRestarted].repeat(2);
    episodes.extend([OnlyWrites, HolderRestarted]);
    episodes.shuffle(&mut world.random);
    // These come first, while no holder has lost its terms for confirming slowly.
    let changes = std::iter::repeat_n(VoterReplaced, if world.first_voters == 1 { 3 } else { 1 });
    for (number, episode) in changes.chain(episodes).enumerate() {
        world.log.with(|log| log.pipelines.directed_burst = Some((number / EPISODES_PER_BURST) as u64));
        pass(world, LEASED_WITHIN, &[]);
        while episode == VoterReplaced && story::now().as_millis() % POLL_MS != CHANGE_AT_MS && !story::failed() {
            pass(world, TICK, &[]);
        }
        if !story::failed() {
            befall(world, episode);
        }
    }
    for node in world
        .sound_nodes()
        .values()
        .filter(|node| !node.holds(&pipelines::shard()) && !node.is_remote(&pipelines::shard()))
    {
        story::fail(format!("{} reads all the time, and has not fetched a copy", node.node));
    }
    world.log.with(|log| log.quiet = true);
    pass(world, IDLE_LIMIT, &[]);
}

/// Leases must have answered many reads on every node. One that was slow to confirm a recall goes without for ten seconds.
pub(crate) fn require_leased_reads(world: &World) {
    let all = |by| names(world).iter().map(|name| counters::of(name, by)).collect::<Vec<_>>();
    let (leased, checked) = (all(BY_LEASE), all(BY_MAJORITY));
    tell!("keys read by lease: {leased:?}; by a majority: {checked:?}");
    if leased.contains(&0) || 3 * leased.iter().sum::<u64>() < checked.iter().sum() {
        story::fail(format!("leases have answered for only {leased:?} keys, and majorities for {checked:?}"));
    }
}

fn names(world: &World) -> Vec<NodeId> {
    world.machines.iter().map(|machine| machine.host.name.clone()).collect()
}

/// Whether all nodes are ready, in one epoch, and connected to its voters.
fn is_whole(world: &World) -> bool {
    let nodes = world.sound_nodes();
    let ready: Vec<_> =
        nodes.values().filter(|node| node.view.ready().is_ok()).map(|node| node.view.cluster()).collect();
    ready.len() == world.machines.len()
        && ready.iter().all(|status| {
            let is_live = |voter: &NodeId| status.nodes.iter().any(|node| node.node == *voter && node.live);
            !status.joint && status.epoch == ready[0].epoch && status.voters.iter().all(is_live)
        })
}

/// Lets time pass, in which only the `excused` machines may take their majority for lost.
fn pass(world: &mut World, time: Duration, excused: &[usize]) {
    let before: Vec<_> = names(world).into_iter().map(|name| (counters::without_majority(&name), name)).collect();
    let until = excused.iter().map(|place| (before[*place].1.clone(), story::now() + time));
    world.log.with(|log| log.pipelines.excused_until.extend(until));
    world.pass(time, |_| false);
    for (place, (before, name)) in before.into_iter().enumerate() {
        if counters::without_majority(&name) > before && !excused.contains(&place) {
            story::fail(format!("{name} refused a read, but had not been without a majority for half a second"));
        }
    }
}

fn befall(world: &mut World, episode: Episode) {
    let (names, mut places) = (names(world), (0..world.machines.len()).collect::<Vec<_>>());
    let before = world.sound_nodes().values().next().expect("a node").view.cluster();
    places.shuffle(&mut world.random);
    let (voters, observers): (Vec<usize>, Vec<usize>) =
        places.iter().partition(|place| before.voters.contains(&names[**place]));
    let hits_voters = matches!(episode, Episode::VotersRestarted | Episode::VoterReplaced);
    let holder = match episode {
        // A former voter, whose copy is not marked as complete.
        Episode::HolderRestarted => *observers.iter().min().expect("an observer"),
        _ if hits_voters || voters.len() == 1 => observers[0],
        _ => places[0],
    };
    tell!("{episode:?}, with {} as the holder", names[holder]);
    world.faults += 1;

    let mut without_majority = Vec::new();
    if hits_voters || episode == Episode::HolderCutOff {
        let (is_deaf, is_mute) =
            [(true, true), (true, false), (false, true)][if hits_voters { 0 } else { world.random.random_range(0..3) }];
        for other in names.iter().filter(|other| **other != names[holder]) {
            let directions = [(is_deaf, other, &names[holder]), (is_mute, &names[holder], other)];
            directions.into_iter().filter(|(is_cut, ..)| *is_cut).for_each(|(_, from, to)| world.weather.cut(from, to));
        }
        without_majority.push(holder);
    }
    match episode {
        Episode::OnlyWrites | Episode::HolderCutOff => {}
        Episode::HolderPaused => world.machines[holder].host.stop(),
        Episode::HolderRestarted => restart(world, holder),
        Episode::VotersRestarted => {
            let restarted = &voters[..world.random.random_range(1..=voters.len())];
            restarted.iter().for_each(|voter| restart(world, *voter));
            if 2 * restarted.len() > voters.len() {
                without_majority.extend(&places);
            }
        }
        Episode::VoterReplaced => {
            let change =
                VoterChange::Replace { node: names[voters[0]].clone(), with: Some(names[observers[1]].clone()) };
            world.machines[voters[0]].shared.order(change);
        }
    }

    let leased_before = counters::of(&names[holder], BY_LEASE);
    let writers = places.iter().filter(|place| **place != holder).take(2).map(|place| names[*place].clone());
    world.log.with(|log| log.pipelines.writers = writers.collect());
    pass(world, WRITES_FOR, &[]);
    world.log.with(|log| log.pipelines.writers.clear());
    let has_read = counters::of(&names[holder], BY_LEASE) > leased_before;
    sometimes!(has_read && episode == Episode::HolderCutOff, "leases answered on a node that was cut off");
    sometimes!(has_read && episode == Episode::VotersRestarted, "leases outlived their replica's process");

    pass(world, FALLBACK_AFTER - WRITES_FOR, &[]);
    let longer = TICK * world.random.random_range(0..700);
    pass(world, longer, &without_majority);
    tell!("the fault is over");
    world.weather.mend();
    if episode == Episode::HolderPaused {
        world.wake(holder);
    }
    let deadline = story::now() + CONNECTED_WITHIN;
    while !is_whole(world) && !story::failed() {
        pass(world, HEARS_WITHIN, &without_majority);
        if story::now() > deadline {
            story::fail(format!("{CONNECTED_WITHIN:?} after {episode:?}, not all nodes are ready and connected"));
        }
    }
    pass(world, HEARS_WITHIN, &without_majority);
    let has_changed = world.sound_nodes().values().all(|node| node.view.cluster().voters != before.voters);
    sometimes!(has_read && has_changed, "a voter was replaced under its leases");
}

fn restart(world: &mut World, place: usize) {
    world.kill(place, false, KillMode::Reset);
    // A start waits until the date has passed the ceiling, which would outlast the terms. So the date is set ahead.
    let wall = &world.machines[place].host.wall;
    wall.set_off(wall.set_off(0) + 1_000_000_000);
    world.boot(place);
}
