//! What befalls a world: each fault in a line of the table, with what it does to one machine, or to all.

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrigger::disk::{Disk, Kind};
use outrigger::transport::memory::KillMode;
use rand::RngExt;
use rand::rngs::StdRng;
use rusqlite::{Connection, OpenFlags};

use crate::disk::Class;
use crate::program::DATA_DIR;
use crate::sometimes::sometimes;
use crate::story::tell;
use crate::world::World;

/// How wrong a clock may be set.
const CLOCK_OFF_MS_MAX: i64 = 120_000;
const SKEW_LIMIT_MS: i64 = 10_000;
/// The same where voters change: so little that it is believed.
const CLOCK_OFF_BELIEVED_MS_MAX: i64 = 9_000;
/// How wrong the clocks of a majority may be: an hour either way, a year, a day, and not at all.
const CLOCKS_OFF_SECONDS: [i64; 6] = [3_600, -3_600, 31_536_000, 86_400, 0, 0];
/// Bytes that a full disk has left.
const ROOM_LEFT_MAX: u64 = 60_000;
/// A disk may be cut off after so many changes: in the middle of something.
const CHANGES_MAX: u64 = 40;
const SLOW_MS_MAX: u64 = 30;

/// What does not keep a node from voting for good: the world may have any number of them.
const PASSING: [fn(&mut World, usize); 12] =
    [kill, lose_power, cut_power_soon, lose_power_everywhere, pause, part, mend, jump, mislead, fill, slow_down, visit];
/// What costs a disk its vote: a minority of a world's disks, at most.
const HARMING: [fn(&mut World, usize); 6] = [fail_sync, fail_write, rot, roll_back, empty, lie];
/// The log does not notice a changed byte in every file, and no protocol can always notice a disk that lies.
const HARMING_ON_LOG: [fn(&mut World, usize); 4] = [fail_sync, fail_write, roll_back, empty];
/// What another program does to a file that it opens.
const DEEDS: [&str; 4] = ["SELECT count(*) FROM kv", "PRAGMA wal_checkpoint(TRUNCATE)", "VACUUM", "REINDEX"];
/// To a file with checksums, a `REINDEX` is damage.
const DEEDS_ON_LOG: [&str; 4] = [DEEDS[0], DEEDS[1], DEEDS[2], "ANALYZE"];
/// One event in so many is a harming one.
const HARM_ONE_IN: u32 = 15;

/// Something happens to the machine.
pub(crate) fn befall(world: &mut World, machine: usize) {
    world.faults += 1;
    if world.random.random_ratio(1, HARM_ONE_IN) && world.may_harm(machine) {
        let harming = if world.log.with(|log| log.uses_log) { &HARMING_ON_LOG[..] } else { &HARMING };
        return harming[world.random.random_range(0..harming.len())](world, machine);
    }
    if !world.machines[machine].host.is_up() {
        sometimes!("a host was started again");
        return world.boot(machine);
    }
    let which = world.random.random_range(0..=PASSING.len());
    match PASSING.get(which) {
        Some(fault) => fault(world, machine),
        None => world.machines[machine].shared.leave.notify_one(),
    }
}

fn ending(random: &mut StdRng) -> KillMode {
    let ending = if random.random_bool(0.5) { KillMode::Reset } else { KillMode::Silent };
    sometimes!(ending == KillMode::Reset, "a host was killed and its peers were told");
    sometimes!(ending == KillMode::Silent, "a host was killed in silence");
    ending
}

fn kill(world: &mut World, machine: usize) {
    let ending = ending(&mut world.random);
    world.kill(machine, false, ending);
}

fn lose_power(world: &mut World, machine: usize) {
    sometimes!("the power failed");
    let ending = ending(&mut world.random);
    world.kill(machine, true, ending);
}

fn cut_power_soon(world: &mut World, machine: usize) {
    let changes = world.random.random_range(0..CHANGES_MAX);
    tell!("the power of {} will fail in {changes} changes of its disk", world.machines[machine].host.name);
    world.machines[machine].disk.cut_after(changes);
}

fn lose_power_everywhere(world: &mut World, _: usize) {
    // As often as all others together would have no time left.
    if world.random.random_bool(0.6) {
        return;
    }
    if world.random.random_bool(0.5) {
        tell!("the power will fail everywhere when the next write is acknowledged");
        return world.set_trap();
    }
    sometimes!("the power failed everywhere");
    world.lose_power();
}

fn pause(world: &mut World, machine: usize) {
    if world.machines[machine].host.is_stopped() {
        world.wake(machine);
    } else {
        tell!("{} stands still", world.machines[machine].host.name);
        world.machines[machine].host.stop();
    }
}

fn part(world: &mut World, machine: usize) {
    let count = world.machines.len();
    let other = (machine + world.random.random_range(1..count)) % count;
    let (name, other) = (world.machines[machine].host.name.clone(), world.machines[other].host.name.clone());
    tell!("nothing passes from {name} to {other}");
    sometimes!("a direction was cut");
    world.weather.cut(&name, &other);
    if world.random.random_bool(0.5) {
        world.weather.cut(&other, &name);
    }
}

fn mend(world: &mut World, _: usize) {
    tell!("the network is mended");
    world.weather.mend();
}

fn jump(world: &mut World, machine: usize) {
    let most = if world.is_changing { CLOCK_OFF_BELIEVED_MS_MAX } else { CLOCK_OFF_MS_MAX };
    let to = world.random.random_range(-most..=most);
    tell!("the clock of {} is set, wrong by {to} ms", world.machines[machine].host.name);
    let before = world.machines[machine].host.wall.set_off(to * 1_000_000);
    sometimes!(to * 1_000_000 < before, "a clock was set back");
    sometimes!(to > SKEW_LIMIT_MS, "a clock ran ahead by more than the limit");
    if world.log.with(|log| log.local > 0.0) {
        // What one node numbered alone by a wrong clock waits until that time has come.
        world.slack = 2 * Duration::from_millis(most as u64);
    }
}

/// The clocks of a majority are wrong together, by whatever: a hypervisor's, or hardware clocks in local time. Or right again.
fn mislead(world: &mut World, machine: usize) {
    if world.is_changing || world.log.with(|log| log.local > 0.0) {
        // A local write numbered by such a clock would wait for a year.
        return jump(world, machine);
    }
    let most = world.first_voters;
    let count = world.random.random_range(most / 2 + 1..=most);
    let off = CLOCKS_OFF_SECONDS[world.random.random_range(0..CLOCKS_OFF_SECONDS.len())];
    tell!("the clocks of {count} machines are wrong by {off} s");
    sometimes!(off > 0, "the clocks of a majority were ahead together");
    world.misled = true;
    for n in 0..count {
        world.machines[(machine + n) % most].host.wall.set_off(off * 1_000_000_000);
    }
    if world.random.random_bool(0.4) {
        sometimes!("a majority was started with wrong clocks");
        world.lose_power();
    }
}

fn fill(world: &mut World, machine: usize) {
    let left = world.random.random_range(0..ROOM_LEFT_MAX);
    tell!("the disk of {} has {left} bytes left", world.machines[machine].host.name);
    sometimes!("a disk was full");
    world.machines[machine].disk.set_free(left);
    world.relieve_later(machine);
}

fn slow_down(world: &mut World, machine: usize) {
    let by = Duration::from_millis(world.random.random_range(1..=SLOW_MS_MAX));
    tell!("the disk of {} takes {by:?} more for everything", world.machines[machine].host.name);
    sometimes!("a disk was slow");
    world.machines[machine].disk.slow(by);
    world.relieve_later(machine);
}

/// Another program opens a shard's file, as an operator does with `sqlite3`.
fn visit(world: &mut World, machine: usize) {
    let disk = world.machines[machine].disk.mount();
    let files = databases(&*disk, Path::new(DATA_DIR));
    let deeds = if world.log.with(|log| log.uses_log) { DEEDS_ON_LOG } else { DEEDS };
    let deed = deeds[world.random.random_range(0..deeds.len())];
    let Some(file) = files.get(world.random.random_range(0..files.len().max(1))) else { return };
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let visited = Connection::open_with_flags_and_vfs(file, flags, disk.sqlite_vfs().unwrap())
        .and_then(|theirs| theirs.execute_batch(deed));
    tell!("another program does {deed:?} to {} of {}: {visited:?}", file.display(), world.machines[machine].host.name);
    sometimes!(visited.is_ok(), "another program was in a shard's file");
}

/// The shard files below a directory, in order.
fn databases(disk: &dyn Disk, directory: &Path) -> Vec<PathBuf> {
    let mut names = disk.names(directory).unwrap_or_default();
    names.sort();
    let paths = names.iter().map(|name| directory.join(name));
    paths
        .flat_map(|path| match disk.kind(&path) {
            Ok(Some(Kind::Directory)) => databases(disk, &path),
            Ok(Some(Kind::File(_))) if path.extension().is_some_and(|extension| extension == "db") => vec![path],
            _ => Vec::new(),
        })
        .collect()
}

fn fail_sync(world: &mut World, machine: usize) {
    sometimes!("a sync failed");
    world.harm(machine, "its next sync fails");
    world.machines[machine].disk.fail_syncs(1);
}

fn fail_write(world: &mut World, machine: usize) {
    sometimes!("a write failed");
    world.harm(machine, "its next write fails");
    world.machines[machine].disk.fail_writes(1);
}

fn rot(world: &mut World, machine: usize) {
    let class = [Class::Segment, Class::Header, Class::Database, Class::Wal][world.random.random_range(0..4)];
    world.kill(machine, false, KillMode::Reset);
    if let Some(what) = world.machines[machine].disk.rot(class) {
        sometimes!("a bit rotted");
        world.harm(machine, &what);
    }
}

fn roll_back(world: &mut World, machine: usize) {
    let Some(then) = world.machines[machine].snapshot.take() else { return };
    sometimes!("a disk was rolled back");
    world.kill(machine, true, KillMode::Reset);
    world.harm(machine, "it goes back to what it was");
    (world.machines[machine].forgets, world.machines[machine].is_new) = (true, false);
    world.machines[machine].disk.restore(&then);
}

fn empty(world: &mut World, machine: usize) {
    sometimes!("a disk was emptied");
    world.kill(machine, true, KillMode::Reset);
    world.lose(machine, "it is emptied");
    world.may_blink(machine);
}

fn lie(world: &mut World, machine: usize) {
    sometimes!("a disk lied");
    world.harm(machine, "from now on it says that it syncs, and does not");
    world.machines[machine].forgets = true;
    world.machines[machine].disk.lie(true);
}
