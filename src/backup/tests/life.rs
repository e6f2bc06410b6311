//! A seeded random test of a backup repository's life cycle. Each step is a random event, such as a write, a backup, a reinstallation, a
//! new encryption key or wrong clocks. After each, restores must yield the states that the test has recorded. `tests/backups/test_life.py`
//! runs a shorter one on real nodes. The tests at the end use the same harness for fixed cases.
//!
//! A *history* is the series of one cluster's backups, and a *segment* holds changes made after a backup. A `Maker` describes the cluster
//! that makes a backup, and a `Site` is a repository in a temporary directory. All times are in milliseconds.

use std::os::unix::fs::PermissionsExt as _;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const MINUTE: i64 = 60_000;
/// The retention period, `backup.keep`: how far back a restore must be able to go.
const KEEP: i64 = 12 * MINUTE;
/// How far wrong clocks are off: 60 days.
const FAR: i64 = 60 * 24 * 60 * MINUTE;
const NAMESPACES: [&str; 2] = ["x", "xy"];

/// The value of the single key in each namespace that has one.
type State = BTreeMap<String, String>;

/// One run of the test: a repository, a simulated cluster that backs up to it, and the expected states.
struct Life {
    site: Site,
    rng: StdRng,
    /// The events so far, which are printed on a failure.
    events: Vec<String>,
    /// The true date, and by how much the clocks are off.
    now: i64,
    skew: i64,
    /// The cluster's own clock, which wrong dates do not affect. Retention goes by it.
    running_time: i64,
    /// The lines of the key file, newest first.
    keys: Vec<String>,
    maker: Maker,
    /// The number of the next segment to write.
    next: SegmentNumber,
    state: State,
    /// What must be restorable: true dates, each with the state and the number of the encryption key at that date.
    moments: Vec<(i64, State, usize)>,
    /// The number of the current encryption key.
    key_number: usize,
}

fn id(namespace: &str) -> ShardId {
    ShardId::parse("acme", namespace).unwrap()
}

/// Describes a cluster whose only member has the storage id `disk`. `only` limits its backups to one namespace.
fn maker(disk: u64, only: Option<&str>) -> Maker {
    let only = only.map(|namespace| id(namespace).to_string());
    Maker {
        manifest: BackupManifest { disks: vec![disk], only, keep: Some(KEEP), ..Default::default() },
        ..Maker::default()
    }
}

impl Life {
    async fn new(seed: u64) -> Self {
        let mut life = Self {
            site: Site::new(),
            rng: StdRng::seed_from_u64(seed),
            events: vec![format!("seed {seed}")],
            now: 1_800_000_000_000,
            skew: 0,
            running_time: 0,
            keys: Vec::new(),
            maker: maker(1, None),
            next: SegmentNumber::NONE,
            state: content(&[("x", "first")]),
            moments: Vec::new(),
            key_number: 0,
        };
        life.change_key().await;
        life
    }

    /// Lets a little time pass, and reads the clocks.
    fn date(&mut self) -> i64 {
        self.pass(10);
        self.now + self.skew
    }

    fn pass(&mut self, millis: i64) {
        (self.now, self.running_time) = (self.now + millis, self.running_time + millis);
    }

    /// Does what a node does when it takes over the backups: opens the repository, begins a new log of changes, and backs up.
    async fn restart(&mut self) {
        let (file, date) = (self.site.dir.path().join("key"), self.date());
        std::fs::write(&file, self.keys.join("\n")).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        self.site.repository =
            Repository::open(&Location::Directory(self.site.dir.path().into()), Some(&file), false).unwrap();
        self.maker.manifest.ancestors.clear();
        // Find the history of this cluster's scheduled (`true`) backups, and continue from the running time that it had reached.
        self.maker.locate(&self.site.repository, true, date).await.unwrap();
        let (_, reached) = self.maker.resume(&self.site.repository).await.unwrap();
        self.running_time = self.running_time.max(reached.unwrap_or(date));
        self.next = SegmentNumber { term: BackupId::new(self.running_time, 0), number: 0 };
        self.back_up().await;
    }

    async fn change_key(&mut self) {
        self.key_number += 1;
        self.keys.insert(0, format!("{:064x}", self.key_number));
        self.restart().await;
    }

    /// Backs up the current state. `changes` is the first segment that follows the backup, or `None` for a manual one.
    async fn save(&mut self, maker: Maker, only: Option<&str>, changes: Option<SegmentNumber>) -> BackupName {
        let date = self.date();
        let run =
            BackupRun::begin(self.site.repository.clone(), maker, self.site.dir.path().into(), date).await.unwrap();
        for (namespace, value) in self.state.iter().filter(|(namespace, _)| only.is_none_or(|only| only == *namespace))
        {
            let mut packer = run.packer(&id(namespace));
            packer.push(Key::parse("k").unwrap(), value.clone().into_bytes().into()).unwrap();
            run.save(id(namespace), packer).await.unwrap();
        }
        run.finish_before(changes, self.date()).await.unwrap()
    }

    async fn back_up(&mut self) {
        let maker = Maker { running_time: Some(self.running_time), ..self.maker.clone() };
        let name = self.save(maker, None, Some(self.next)).await;
        let ancestors = &self.maker.manifest.ancestors;
        self.site.repository.delete_expired(name.history, ancestors, self.running_time, KEEP).await.unwrap();
        self.ship("x").await;
    }

    /// Writes a segment with the namespace's current value, and records the moment as restorable if the clocks are right.
    async fn ship(&mut self, namespace: &str) {
        let (millis, value) = (self.date(), self.state.get(namespace).map(|value| value.clone().into_bytes().into()));
        let shards =
            vec![(id(namespace), vec![(1, SavedRow::new(Key::parse("k").unwrap(), value, ClockOffset::NONE))])];
        let slices = vec![ChangeSlice { unchanged_until: millis - 1, millis, shards, behind: Vec::new() }];
        let name = SegmentName { place: self.next, millis }.within(self.maker.history.unwrap());
        self.site.repository.write(name, slices, super::super::format::FORMAT).await.unwrap();
        self.next = self.next.next();
        self.moments.extend((self.skew == 0).then(|| (millis, self.state.clone(), self.key_number)));
    }

    /// Replaces the cluster by one on a new disk that has restored itself from the repository.
    async fn install_anew(&mut self) {
        let plan = self.site.repository.choose(RestoreTarget::default()).await.unwrap();
        let date = self.date();
        let history = self.site.repository.successor(date).await.unwrap();
        let cluster = std::mem::take(&mut self.maker.manifest.cluster);
        self.maker = maker(self.maker.manifest.disks[0] + 1, None);
        self.maker.manifest.cluster = cluster;
        (self.maker.history, self.maker.manifest.follows) = (Some(history), plan.disks());
        self.running_time = 0;
        self.restart().await;
    }

    /// Deletes or corrupts the last object in one folder of the current history. The next backup has to make up for it.
    async fn damage(&mut self) {
        let folder = ["rows", "changes", "backups"][self.rng.random_range(0..3)];
        let names = self.site.names(&format!("{folder}/{}/", self.maker.history.unwrap())).await;
        let path = self.site.dir.path().join(names.last().unwrap());
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        if folder != "backups" && self.rng.random() { std::fs::remove_file(path) } else { std::fs::write(path, bytes) }
            .unwrap();
        self.moments.clear();
        self.back_up().await;
    }

    /// Asserts that a restore to the date `at` (or the latest), of the namespace `only` (or all), yields the state `expected`.
    async fn check(&self, at: Option<i64>, only: Option<&str>, expected: &State) {
        let (repository, mut expected) = (&self.site.repository, expected.clone());
        let target = RestoreTarget { at, only: only.map(|only| id(only).to_string()), ..Default::default() };
        // Choose the backups to restore from, and read their rows. The last argument is a progress counter.
        let staged = async {
            Staged::read(repository, &repository.choose(target).await?, self.site.dir.path(), &0.into()).await
        };
        let found = staged.await.map_err(|error| error.to_string()).map(|staged| {
            let value = |shard| String::from_utf8_lossy(staged.page(shard, None).unwrap()[0].1.as_bytes()).into_owned();
            staged.shards.iter().map(|(shard, _)| (shard.namespace.to_string(), value(shard))).collect()
        });
        expected.retain(|namespace, _| only.is_none_or(|only| only == namespace));
        assert_eq!(found, Ok(expected), "at {at:?}, only {only:?}");
    }

    /// Carries out one random event ("by hand" is a manual backup). Then checks a restore of the latest state and of a random earlier one.
    async fn step(&mut self) {
        const EVENTS: [&str; 10] =
            ["write", "delete", "backup", "by hand", "restart", "install", "key", "drop keys", "clocks", "damage"];
        let (event, namespace) = (EVENTS[self.rng.random_range(0..10)], NAMESPACES[self.rng.random_range(0..2)]);
        let only = self.rng.random::<bool>().then_some(namespace);
        self.pass(MINUTE);
        self.events.push(format!("{} (clocks {:+}): {event} {namespace} {only:?}", self.now, self.skew));
        match event {
            "write" | "by hand" => {
                self.state.insert(namespace.to_owned(), self.now.to_string());
                if event == "by hand" {
                    self.save(maker(self.maker.manifest.disks[0], only), only, None).await;
                    self.check(None, None, &self.state).await;
                    self.check(None, Some(namespace), &self.state).await;
                }
                self.ship(namespace).await;
            }
            "delete" => {
                self.state.remove("xy");
                self.ship("xy").await;
            }
            "backup" => self.back_up().await,
            "restart" => self.restart().await,
            "install" => self.install_anew().await,
            "key" => self.change_key().await,
            "drop keys" => {
                self.keys.truncate(1);
                self.moments.retain(|(.., key)| *key == self.key_number);
                self.restart().await;
            }
            "clocks" => {
                self.skew = if self.skew == 0 { [FAR, -FAR][self.rng.random_range(0..2)] } else { 0 };
                self.restart().await;
            }
            _ => self.damage().await,
        }
        self.check(None, only, &self.state).await;
        self.moments.retain(|(date, ..)| *date >= self.now - KEEP);
        if let Some((date, state, _)) = self.moments.get(self.rng.random_range(0..self.moments.len().max(1))) {
            self.check(Some(*date), only, state).await;
        }
    }

    /// Checks retention. After two backups that are more than `KEEP` apart, only those two are left of the history, with their rows and one
    /// segment each.
    async fn check_cleared(&mut self) {
        self.back_up().await;
        self.pass(KEEP + MINUTE);
        self.back_up().await;
        let own = self.maker.history.unwrap();
        assert_eq!(self.site.names(&format!("backups/{own}/")).await.len(), 2);
        assert_eq!(self.site.names(&format!("rows/{own}/")).await.len(), self.state.len());
        assert_eq!(self.site.names("changes/").await.len(), 2);
        self.check(None, None, &self.state).await;
    }
}

impl Drop for Life {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.events.join("\n"));
        }
    }
}

/// Runs the test for each seed. `SEED=7` runs only that seed.
async fn play(seeds: std::ops::Range<u64>) {
    for seed in std::env::var("SEED").map(|seed| seed.parse().unwrap()).map_or(seeds, |seed: u64| seed..seed + 1) {
        let mut life = Box::pin(Life::new(seed)).await;
        for _ in 0..30 {
            Box::pin(life.step()).await;
        }
        life.check_cleared().await;
    }
}

#[tokio::test]
async fn every_restore_agrees_with_the_model() {
    play(0..6).await;
}

#[tokio::test]
#[ignore = "long"]
async fn every_restore_agrees_with_the_model_for_more_seeds() {
    play(6..20).await;
}

/// A restore must cope with more than 64 histories, and a key file with more than 64 lines.
#[tokio::test]
#[ignore = "long"]
async fn seventy_installations_and_keys_within_keep_are_restored_and_cleared() {
    let mut life = Box::pin(Life::new(0)).await;
    for number in 2..72 {
        life.keys.insert(0, format!("{number:064x}"));
        life.install_anew().await;
    }
    life.check_cleared().await;
}

#[tokio::test]
async fn a_restored_cluster_keeps_the_backups_of_an_original_that_still_runs() {
    let mut life = Box::pin(Life::new(0)).await;
    let (mut original, mut next) = (life.maker.clone(), life.next);
    life.install_anew().await;
    // `switch` alternates between acting as the restored cluster and as the original. The original ships a change after the restore, so its
    // one backup must survive the restored cluster's retention.
    let mut switch = |life: &mut Life| {
        std::mem::swap(&mut life.maker, &mut original);
        std::mem::swap(&mut life.next, &mut next);
    };
    switch(&mut life);
    life.ship("x").await;
    switch(&mut life);
    life.pass(2 * KEEP);
    life.back_up().await;
    assert_eq!(life.site.names(&format!("backups/{}/", original.history.unwrap())).await.len(), 1);
}

/// A test copy must not delete the backups of the stopped cluster that it was restored from.
#[tokio::test]
async fn a_copy_with_another_id_clears_only_its_own_histories() {
    let mut life = Box::pin(Life::new(0)).await;
    life.install_anew().await;
    let originals = life.site.names("").await;
    life.maker.manifest.cluster = "staging".to_owned();
    life.install_anew().await;
    let first_copy = life.maker.history.unwrap();
    life.install_anew().await;
    life.pass(2 * KEEP);
    life.back_up().await;
    let left = life.site.names("").await;
    assert!(originals.iter().all(|name| left.contains(name)), "{left:#?}");
    assert!(life.site.names(&format!("backups/{first_copy}/")).await.is_empty());
}

/// An older state must not be restored without a warning.
#[tokio::test]
async fn a_restore_warns_if_the_last_manifest_or_its_changes_are_lost() {
    for (is_by_hand, folder, words) in [
        (false, "backups/", "lost its manifest"),
        (true, "backups/", "lost its manifest"),
        (false, "changes/", "nothing in changes/"),
    ] {
        let mut life = Box::pin(Life::new(0)).await;
        if is_by_hand {
            for value in ["second", "third"] {
                life.state = content(&[("x", value)]);
                life.save(maker(1, None), None, None).await;
            }
        } else {
            life.restart().await;
        }
        let repository = &life.site.repository;
        assert!(repository.choose(RestoreTarget::default()).await.unwrap().passed_over.is_empty());
        repository.objects.delete(life.site.names(folder).await.pop().unwrap()).await.unwrap();
        // `passed_over` holds the restore's warnings. There were none until the last object of the folder was deleted.
        let notes = repository.choose(RestoreTarget::default()).await.unwrap().passed_over;
        assert!(notes.concat().contains(words), "{folder}: {notes:?}");
    }
}
