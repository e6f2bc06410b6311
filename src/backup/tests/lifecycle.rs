//! A seeded random test of a backup repository's life cycle. Each step is a random event, such as a write, a backup, a reinstallation, a
//! new encryption key or wrong clocks. After each, restores must yield the states that the test has recorded. `tests/backups/test_life.py`
//! runs a shorter one on real nodes. The tests at the end use the same harness for fixed cases.
//!
//! - A *history* is the series of one cluster's backups, and a *segment* holds changes made after a backup.
//! - A `BackupTemplate` describes the cluster that makes a backup. It also finds that cluster's history in the repository.
//! - A reinstalled cluster has a new disk id and a new history. It lists the disks of the clusters that it was restored from, and their
//!   histories are its *ancestors*.
//!
//! All times are in milliseconds.

use std::os::unix::fs::PermissionsExt as _;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::backup::ancestry::BackupKind;

const MINUTE: i64 = 60_000;
/// The retention period, `backup.keep_ms`: how far back a restore must be able to go.
const KEEP: i64 = 12 * MINUTE;
/// How far wrong clocks are off: 60 days.
const CLOCK_ERROR: i64 = 60 * 24 * 60 * MINUTE;
const NAMESPACES: [&str; 2] = ["x", "xy"];

/// The value of the single key in each namespace that has one.
type State = BTreeMap<String, String>;

/// A state that a point-in-time restore must be able to return to.
struct PastState {
    /// The true date.
    date: i64,
    state: State,
    /// The number of the encryption key that was current then.
    key_number: usize,
}

#[derive(Debug, Clone, Copy)]
enum LifecycleEvent {
    Write,
    Delete,
    ScheduledBackup,
    ManualBackup,
    Restart,
    Reinstall,
    NewEncryptionKey,
    DropOldEncryptionKeys,
    SetClocks,
    Damage,
}

impl LifecycleEvent {
    const ALL: [Self; 10] = [
        Self::Write,
        Self::Delete,
        Self::ScheduledBackup,
        Self::ManualBackup,
        Self::Restart,
        Self::Reinstall,
        Self::NewEncryptionKey,
        Self::DropOldEncryptionKeys,
        Self::SetClocks,
        Self::Damage,
    ];
}

/// One run of the test: a repository, a simulated cluster that backs up to it, and the expected states.
struct Lifecycle {
    repo: TestRepository,
    rng: StdRng,
    /// The events so far, which are printed on a failure.
    events: Vec<String>,
    /// The true date, and by how much the clocks are off.
    now: i64,
    skew: i64,
    /// The clock that retention goes by. It starts as the date in an empty repository. From then on, wrong dates do not affect it.
    running_time: i64,
    /// The lines of the key file, newest first.
    encryption_keys: Vec<String>,
    template: BackupTemplate,
    /// The number of the next segment to write.
    next_segment: SegmentId,
    state: State,
    past_states: Vec<PastState>,
    /// The number of the current encryption key.
    key_number: usize,
}

fn shard_id(namespace: &str) -> ShardId {
    ShardId::parse("acme", namespace).unwrap()
}

/// Describes a cluster whose only member has the storage id `disk`. `only` limits its backups to one namespace.
fn new_template(disk: u64, only: Option<&str>) -> BackupTemplate {
    let only = only.map(|namespace| shard_id(namespace).to_string());
    BackupTemplate {
        manifest: BackupManifest { disks: vec![disk], only, keep_ms: Some(KEEP), ..Default::default() },
        ..BackupTemplate::default()
    }
}

impl Lifecycle {
    async fn new(seed: u64) -> Self {
        let mut lifecycle = Self {
            repo: TestRepository::new(),
            rng: StdRng::seed_from_u64(seed),
            events: vec![format!("seed {seed}")],
            now: 1_800_000_000_000,
            skew: 0,
            running_time: 0,
            encryption_keys: Vec::new(),
            template: new_template(1, None),
            next_segment: SegmentId::NEVER_WRITTEN,
            state: content(&[("x", "first")]),
            past_states: Vec::new(),
            key_number: 0,
        };
        lifecycle.change_key().await;
        lifecycle
    }

    /// Lets a little time pass, and reads the clocks.
    fn tick(&mut self) -> i64 {
        self.advance(10);
        self.now + self.skew
    }

    fn advance(&mut self, millis: i64) {
        (self.now, self.running_time) = (self.now + millis, self.running_time + millis);
    }

    /// Does what a node does when it takes over the backups: opens the repository, begins a new log of changes, and backs up.
    async fn restart(&mut self) {
        let (file, date) = (self.repo.dir.path().join("key"), self.tick());
        std::fs::write(&file, self.encryption_keys.join("\n")).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        self.repo.repository =
            Repository::open(&Location::Directory(self.repo.dir.path().into()), Some(&file)).unwrap();
        // A restarted node knows its ancestors only from the repository.
        self.template.manifest.ancestors.clear();
        self.template.find_history(&self.repo.repository, BackupKind::Scheduled, date).await.unwrap();
        let resumed = self.template.resume_point(&self.repo.repository).await.unwrap();
        self.running_time = self.running_time.max(resumed.running_time.unwrap_or(date));
        // A new log numbers its segments from 0.
        self.next_segment = SegmentId { log_id: BackupId::new(self.running_time, 0), number: 0 };
        self.back_up().await;
    }

    async fn change_key(&mut self) {
        self.key_number += 1;
        self.encryption_keys.insert(0, format!("{:064x}", self.key_number));
        self.restart().await;
    }

    /// Backs up the current state. `first_segment` is the first segment that follows the backup, or `None` for a manual one.
    async fn save(
        &mut self,
        template: BackupTemplate,
        only: Option<&str>,
        first_segment: Option<SegmentId>,
    ) -> BackupName {
        let date = self.tick();
        let run =
            BackupRun::begin(self.repo.repository.clone(), template, self.repo.dir.path().into(), date).await.unwrap();
        for (namespace, value) in self.state.iter().filter(|(namespace, _)| only.is_none_or(|only| only == *namespace))
        {
            let mut packer = run.packer(&shard_id(namespace));
            packer.push(Key::parse("k").unwrap(), value.clone().into_bytes().into()).unwrap();
            run.save(shard_id(namespace), packer).await.unwrap();
        }
        run.finish_with_log(first_segment, self.tick()).await.unwrap()
    }

    /// Makes a scheduled backup, and applies retention. Then writes one segment, because a real scheduled backup always has one.
    async fn back_up(&mut self) {
        let template = BackupTemplate { running_time: Some(self.running_time), ..self.template.clone() };
        let name = self.save(template, None, Some(self.next_segment)).await;
        let ancestors = &self.template.manifest.ancestors;
        self.repo.repository.delete_expired(name.history, ancestors, self.running_time, KEEP).await.unwrap();
        self.log_change("x").await;
    }

    /// Writes a segment with the namespace's current value, and records the moment as restorable if the clocks are right.
    async fn log_change(&mut self, namespace: &str) {
        let date = self.tick();
        let value = self.state.get(namespace).map(|value| value.clone().into_bytes().into());
        let row = SavedRow::new(Key::parse("k").unwrap(), value, ClockOffset::NONE);
        // The backups here include the change feed up to position 0, so a restore replays this change.
        let change = LoggedChange { shard: shard_id(namespace), position: 1, row, dates: date - 1..date };
        self.repo.write_segment(self.template.history.unwrap(), self.next_segment, change).await;
        self.next_segment = self.next_segment.next();
        if self.skew == 0 {
            self.past_states.push(PastState { date, state: self.state.clone(), key_number: self.key_number });
        }
    }

    /// Replaces the cluster by one on a new disk that has restored itself from the repository.
    async fn reinstall(&mut self) {
        let plan = self.repo.repository.choose(RestoreTarget::default()).await.unwrap();
        let date = self.tick();
        let history = self.repo.repository.successor_history_id(date).await.unwrap();
        let cluster = std::mem::take(&mut self.template.manifest.cluster);
        self.template = new_template(self.template.manifest.disks[0] + 1, None);
        self.template.manifest.cluster = cluster;
        // Like a real restored cluster, it begins a new history, and names the disks of the clusters that it descends from.
        self.template.history = Some(history);
        self.template.manifest.restored_from_disks = plan.source_cluster_disks();
        // The new cluster has no running time yet. `restart` continues that of the restored history.
        self.running_time = 0;
        self.restart().await;
    }

    /// Deletes or corrupts the last object in one folder of the current history. The next backup has to make up for it.
    async fn damage(&mut self) {
        let folder = ["rows", "changes", "backups"][self.rng.random_range(0..3)];
        let object_names = self.repo.object_names(&format!("{folder}/{}/", self.template.history.unwrap())).await;
        let path = self.repo.dir.path().join(object_names.last().unwrap());
        let mut bytes = std::fs::read(&path).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        // A manifest is only corrupted. The loss of one has a test of its own, at the end of this file.
        let deletes_object = folder != "backups" && self.rng.random();
        if deletes_object {
            std::fs::remove_file(path).unwrap();
        } else {
            std::fs::write(path, bytes).unwrap();
        }
        self.past_states.clear();
        self.back_up().await;
    }

    /// Restores `target`, and returns the state that it yields.
    async fn restore(&self, target: RestoreTarget) -> Result<State, BackupError> {
        let plan = self.repo.repository.choose(target).await?;
        let progress_percent = AtomicU64::new(0);
        let staged = StagedRows::read(&self.repo.repository, &plan, self.repo.dir.path(), &progress_percent).await?;
        let mut state = State::new();
        for (shard, _key_count) in &staged.shards {
            let (_key, value) = staged.rows_after(shard, None)?.remove(0);
            state.insert(shard.namespace.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned());
        }
        Ok(state)
    }

    /// Asserts that a restore to the date `at` (or the latest), of the namespace `only` (or all), yields the state `expected`.
    async fn assert_restores(&self, at: Option<i64>, only: Option<&str>, expected: &State) {
        let target = RestoreTarget { at, only: only.map(|only| shard_id(only).to_string()), ..Default::default() };
        let restored = self.restore(target).await.map_err(|error| error.to_string());
        let mut expected = expected.clone();
        expected.retain(|namespace, _| only.is_none_or(|only| only == namespace));
        assert_eq!(restored, Ok(expected), "at {at:?}, only {only:?}");
    }

    /// Carries out one random event. Then checks a restore of the latest state and of a random earlier one.
    async fn step(&mut self) {
        let event = LifecycleEvent::ALL[self.rng.random_range(0..10)];
        let namespace = NAMESPACES[self.rng.random_range(0..2)];
        let only = self.rng.random::<bool>().then_some(namespace);
        self.advance(MINUTE);
        self.events.push(format!("{} (clocks {:+}): {event:?} {namespace} {only:?}", self.now, self.skew));
        match event {
            LifecycleEvent::Write => {
                self.state.insert(namespace.to_owned(), self.now.to_string());
                self.log_change(namespace).await;
            }
            LifecycleEvent::ManualBackup => {
                // This write is not logged yet, so a restore finds it only if it prefers the manual backup.
                self.state.insert(namespace.to_owned(), self.now.to_string());
                self.save(new_template(self.template.manifest.disks[0], only), only, None).await;
                self.assert_restores(None, None, &self.state).await;
                self.assert_restores(None, Some(namespace), &self.state).await;
                self.log_change(namespace).await;
            }
            LifecycleEvent::Delete => {
                self.state.remove("xy");
                self.log_change("xy").await;
            }
            LifecycleEvent::ScheduledBackup => self.back_up().await,
            LifecycleEvent::Restart => self.restart().await,
            LifecycleEvent::Reinstall => self.reinstall().await,
            LifecycleEvent::NewEncryptionKey => self.change_key().await,
            LifecycleEvent::DropOldEncryptionKeys => {
                self.encryption_keys.truncate(1);
                self.past_states.retain(|past| past.key_number == self.key_number);
                self.restart().await;
            }
            LifecycleEvent::SetClocks => {
                self.skew = if self.skew == 0 { [CLOCK_ERROR, -CLOCK_ERROR][self.rng.random_range(0..2)] } else { 0 };
                self.restart().await;
            }
            LifecycleEvent::Damage => self.damage().await,
        }
        self.assert_restores(None, only, &self.state).await;
        self.past_states.retain(|past| past.date >= self.now - KEEP);
        if let Some(PastState { date, state, .. }) =
            self.past_states.get(self.rng.random_range(0..self.past_states.len().max(1)))
        {
            self.assert_restores(Some(*date), only, state).await;
        }
    }

    /// Checks retention. After two backups that are more than `KEEP` apart, only those two are left of the history, with their rows and one
    /// segment each.
    async fn check_retention(&mut self) {
        self.back_up().await;
        self.advance(KEEP + MINUTE);
        self.back_up().await;
        let own = self.template.history.unwrap();
        assert_eq!(self.repo.object_names(&format!("backups/{own}/")).await.len(), 2);
        assert_eq!(self.repo.object_names(&format!("rows/{own}/")).await.len(), self.state.len());
        assert_eq!(self.repo.object_names("changes/").await.len(), 2);
        self.assert_restores(None, None, &self.state).await;
    }
}

impl Drop for Lifecycle {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.events.join("\n"));
        }
    }
}

/// Runs the test for each seed. `SEED=7` runs only that seed.
async fn run_seeds(seeds: std::ops::Range<u64>) {
    for seed in std::env::var("SEED").map(|seed| seed.parse().unwrap()).map_or(seeds, |seed: u64| seed..seed + 1) {
        let mut lifecycle = Box::pin(Lifecycle::new(seed)).await;
        for _ in 0..30 {
            Box::pin(lifecycle.step()).await;
        }
        lifecycle.check_retention().await;
    }
}

#[tokio::test]
async fn every_restore_agrees_with_the_model() {
    run_seeds(0..6).await;
}

#[tokio::test]
#[ignore = "long"]
async fn every_restore_agrees_with_the_model_for_more_seeds() {
    run_seeds(6..20).await;
}

/// A restore must cope with more than 64 histories, and a key file with more than 64 lines.
#[tokio::test]
#[ignore = "long"]
async fn seventy_installations_and_keys_within_keep_are_restored_and_deleted() {
    let mut lifecycle = Box::pin(Lifecycle::new(0)).await;
    for number in 2..72 {
        lifecycle.encryption_keys.insert(0, format!("{number:064x}"));
        lifecycle.reinstall().await;
    }
    lifecycle.check_retention().await;
}

#[tokio::test]
async fn a_restored_cluster_keeps_the_backups_of_an_original_that_still_runs() {
    let mut lifecycle = Box::pin(Lifecycle::new(0)).await;
    let (mut original, mut next_segment) = (lifecycle.template.clone(), lifecycle.next_segment);
    lifecycle.reinstall().await;
    // `switch` alternates between acting as the restored cluster and as the original. The original ships a change after the restore, so its
    // one backup must survive the restored cluster's retention.
    let mut switch = |lifecycle: &mut Lifecycle| {
        std::mem::swap(&mut lifecycle.template, &mut original);
        std::mem::swap(&mut lifecycle.next_segment, &mut next_segment);
    };
    switch(&mut lifecycle);
    lifecycle.log_change("x").await;
    switch(&mut lifecycle);
    lifecycle.advance(2 * KEEP);
    lifecycle.back_up().await;
    assert_eq!(lifecycle.repo.object_names(&format!("backups/{}/", original.history.unwrap())).await.len(), 1);
}

/// A test copy must not delete the backups of the stopped cluster that it was restored from.
#[tokio::test]
async fn a_copy_with_another_id_deletes_only_its_own_histories() {
    let mut lifecycle = Box::pin(Lifecycle::new(0)).await;
    lifecycle.reinstall().await;
    let originals = lifecycle.repo.object_names("").await;
    lifecycle.template.manifest.cluster = "staging".to_owned();
    lifecycle.reinstall().await;
    let first_copy = lifecycle.template.history.unwrap();
    lifecycle.reinstall().await;
    lifecycle.advance(2 * KEEP);
    lifecycle.back_up().await;
    let left = lifecycle.repo.object_names("").await;
    assert!(originals.iter().all(|name| left.contains(name)), "{left:#?}");
    assert!(lifecycle.repo.object_names(&format!("backups/{first_copy}/")).await.is_empty());
}

/// An older state must not be restored without a warning.
#[tokio::test]
async fn a_restore_warns_if_the_last_manifest_or_its_changes_are_lost() {
    for (is_manual, folder, expected_warning) in [
        (false, "backups/", "lost its manifest"),
        (true, "backups/", "lost its manifest"),
        (false, "changes/", "nothing in changes/"),
    ] {
        let mut lifecycle = Box::pin(Lifecycle::new(0)).await;
        if is_manual {
            for value in ["second", "third"] {
                lifecycle.state = content(&[("x", value)]);
                lifecycle.save(new_template(1, None), None, None).await;
            }
        } else {
            lifecycle.restart().await;
        }
        let repository = &lifecycle.repo.repository;
        assert!(repository.choose(RestoreTarget::default()).await.unwrap().warnings.is_empty());
        repository.objects.delete(lifecycle.repo.object_names(folder).await.pop().unwrap()).await.unwrap();
        let warnings = repository.choose(RestoreTarget::default()).await.unwrap().warnings;
        assert!(warnings.concat().contains(expected_warning), "{folder}: {warnings:?}");
    }
}
