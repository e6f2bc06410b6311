//! A node dies for good while its clients write, and its last messages to one peer are lost. Within five seconds, every surviving copy
//! has all that was acknowledged.

use std::collections::BTreeMap;
use std::time::Duration;

use outrigger::transport::memory::KillMode;
use outrigger::types::NodeId;
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::clients::addresses;
use crate::program::Handle;
use crate::sometimes::sometimes;
use crate::story::{self, tell};
use crate::world::{Machine, World};

const WITHIN: Duration = Duration::from_secs(5);
/// Some are so long that the peer gives the node up before its last write.
const UNHEARD_MS: [u64; 4] = [100, 300, 800, 3_600];

/// For a world that is at rest, and can spare a node.
pub(crate) fn hold(world: &mut World) {
    let Some((dying, deaf)) = choose(world).filter(|_| !story::failed()) else { return };
    let [name, deaf] = [dying, deaf].map(|place| world.machines[place].host.name.clone());
    tell!("nothing passes from {name} to {deaf}");
    world.weather.quicken();
    world.weather.cut(&name, &deaf);
    world.log.with(|log| log.quiet = false);
    let unheard = UNHEARD_MS[world.random.random_range(0..UNHEARD_MS.len())];
    world.pass(Duration::from_millis(unheard), |_| false);
    let ending = if world.random.random_bool(0.5) { KillMode::Silent } else { KillMode::Reset };
    world.kill(dying, false, ending);
    // Later writes would hide what was missed.
    world.log.with(|log| log.quiet = true);
    let acknowledged = world.log.with(|log| log.anew.acknowledged.clone());
    let mut held = look(&world.sound_nodes(), &acknowledged);
    sometimes!(held.is_err(), "a node died for good, and a copy lacked writes");
    world.pass(WITHIN, |world| {
        held = look(&world.sound_nodes(), &acknowledged);
        held.is_ok()
    });
    if let Err(why) = held {
        story::fail(format!("{WITHIN:?} after {name} died for good, {why}"));
    }
}

/// A node without which every shard has a majority, and another with a sound disk.
fn choose(world: &mut World) -> Option<(usize, usize)> {
    let ready = |machine: &Machine| machine.shared.handle.lock().clone().filter(|node| node.view.ready().is_ok());
    let mut nodes: Vec<_> =
        world.machines.iter().enumerate().filter_map(|(place, at)| Some((place, ready(at)?))).collect();
    nodes.shuffle(&mut world.random);
    let (dying, _) = nodes.iter().find(|(_, dying)| {
        let membership = dying.view.membership();
        let survives = |name: &NodeId| *name != dying.node && nodes.iter().any(|(_, other)| other.node == *name);
        membership
            .has_majority_of_every_shard(|slot| membership.member(slot).is_some_and(|voter| survives(&voter.node)))
    })?;
    let (deaf, _) = nodes.iter().find(|(place, _)| place != dying && !world.machines[*place].harmed)?;
    Some((*dying, *deaf))
}

fn look(nodes: &BTreeMap<String, Handle>, acknowledged: &BTreeMap<String, i64>) -> Result<(), String> {
    let mut first_copies = BTreeMap::new();
    for (name, node) in nodes {
        let unreadable = |error| format!("{name}: {error}");
        for (key, at) in addresses().into_iter().filter(|(_, at)| node.holds(&at.shard)) {
            let Some(upd) = acknowledged.get(&key) else { continue };
            let stored = node.manager.open(&at.shard).and_then(|shard| shard.committed_row(&at.key));
            let stored = stored.map_err(unreadable)?;
            // On the log, a copy that was fetched later has neither the key's tombstone nor a floor. The summaries judge that.
            let may_be_dropped = stored.row.is_none() && !node.view.groups().is_empty();
            if stored.ballot().0 < *upd && !may_be_dropped {
                return Err(format!("{name} lacks @{upd} of {key}"));
            }
        }
        // This covers transactions and queues.
        for (shard, own) in node.manager.summaries().map_err(unreadable)?.into_iter().filter(|(id, _)| node.holds(id)) {
            let (first, theirs) = first_copies.entry(shard.clone()).or_insert((name, own));
            if !own.agrees(theirs) {
                return Err(format!("{name} and {first} differ in {shard}"));
            }
        }
    }
    Ok(())
}
