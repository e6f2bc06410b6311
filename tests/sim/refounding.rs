//! A world in which all voters lose their disks under running observers. The cluster has to restore itself from its backups, and the
//! observers have to join it without their old rows, also if they are killed while they set those aside.
//!
//! The repository and the backups' scratch files are real files, so the simulated data directories have the path of a real one.

use std::path::Path;
use std::time::Duration;

use outrigger::config::{Environment, Overrides, Setup};
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::pods::{Pods, Settings};
use crate::story;

/// More than it takes to ship a change.
const SHIPPED_WITHIN: Duration = Duration::from_secs(15);

pub(crate) fn holds(seed: u64) -> bool {
    let directory = tempfile::Builder::new().prefix(&format!("sim-{}-", std::process::id())).tempdir().unwrap();
    for made in ["data/.outrigger", "backups"] {
        std::fs::create_dir_all(directory.path().join(made)).unwrap();
    }
    let overrides = Overrides::default()
        .text("backup.to", Some(directory.path().join("backups").display().to_string()))
        .text("backup.restore_if_new", Some("true".to_owned()));
    let data_dir = directory.path().join("data");
    let settings = Settings {
        voters: if seed % 3 == 1 { 1 } else { 3 },
        observers: 3,
        turn: Duration::from_millis(10),
        segment_bytes: 256 * 1024,
        configure: Box::new(move |config| config.node.data_dir.clone_from(&data_dir)),
        backups: Setup::load(None, &Environment::default(), overrides).unwrap().backup,
        copy_size_max: None,
    };
    Pods::live(seed, settings, |world| refound(world, directory.path()))
}

fn refound(world: &mut Pods, directory: &Path) {
    let (voters, all) = (world.settings.voters, world.pods.len());
    world.expect(0, "SET saved yes", &["OK"]);
    world.pass(SHIPPED_WITHIN);
    // What follows is lost with the voters, and stays on the observers alone.
    copy_tree(&directory.join("backups"), &directory.join("shipped"));
    for place in voters..all {
        world.expect(place, "SET unsaved yes", &["OK"]);
        world.expect(place, "DBSIZE", &["2"]);
    }
    for place in 0..voters {
        world.kill(place);
        world.pods[place].disk.wipe();
    }
    std::fs::remove_dir_all(directory.join("backups")).unwrap();
    std::fs::rename(directory.join("shipped"), directory.join("backups")).unwrap();
    // One observer meets each voter as it starts, one sleeps until the new cluster serves, and one is down until then.
    world.pods[all - 2].host.stop();
    world.kill(all - 1);
    let mut order: Vec<_> = (0..voters).collect();
    order.shuffle(&mut world.random);
    for place in order {
        world.boot(place);
        let pause = world.random.random_range(0..8_000);
        world.pass(Duration::from_millis(pause));
    }
    world.until_ready(voters);
    world.pods[all - 2].host.wake();
    world.boot(all - 1);
    world.until("all observers have joined", |world| {
        world.pods[0].handle().is_some_and(|node| node.view.membership().members().len() == all)
    });
    world.until_ready(all);
    for place in 0..all {
        world.expect(place, "KEYS *saved", &["saved"]);
        world.expect(place, "INCR pods", &[&(place + 1).to_string()]);
    }
    let aside = directory.join("data/.outrigger/former-1").join(outrigger::SENTINEL_ORG).join("default.db");
    for (place, pod) in world.pods.iter().enumerate() {
        if pod.disk.mount().kind(&aside).unwrap().is_some() != (place >= voters) {
            story::fail(format!("{}: observers, and they alone, set their files aside", pod.host.name));
        }
    }
}

fn copy_tree(from: &Path, to: &Path) {
    if from.is_file() {
        std::fs::copy(from, to).unwrap();
        return;
    }
    std::fs::create_dir(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        copy_tree(&entry.path(), &to.join(entry.file_name()));
    }
}
