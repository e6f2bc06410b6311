//! The layout and the object types of a backup repository.
//!
//! ```text
//!   backups/<history>/<ended>-<backup>-<parent>   a manifest: each shard's chunks. Written last
//!   rows/<history>/<backup>/<number>              a chunk: rows of one shard in key order
//!   changes/<history>/<log>/<n / 1000>/<n>-<ms>   a segment: what changed, in slices of a tenth of a second
//! ```
//!
//! - A *history* is the backups of one cluster. Only that cluster writes to it.
//! - A backup reuses those chunks of its *parent*, the previous backup, whose rows are unchanged.
//! - A *log* is one node's uninterrupted series of segments, numbered `<n>`.
//! - A cluster can restore itself from another one's history, which then is an *ancestor* of its own. Manifests record this, so that a
//!   restore can tell which history is the newer one (`precedence.rs`), and old ones can be deleted (`retention.rs`).
//!
//! There are two kinds of time, both in milliseconds:
//!
//! - A *date* is Unix time from the system clocks, and is wrong if they were. `<ended>`, `<ms>` and the id of a history are dates.
//! - The cluster's *running time* starts as the date, advances by the monotonic clock, and is never adjusted. A cluster that restores
//!   itself from the repository inherits it. The ids of backups and logs hold it, and so they decide order and age.
//!
//! No name is used twice and no object is modified. So an object that no backup needs is never needed again, and a paused node that deletes
//! it late does no harm. Each object is MessagePack inside an envelope that detects damage, and may encrypt it (`seal.rs`).

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::clock::ClockOffset;
use crate::messagepack::at_most;
use crate::store::field_expiry::with_dates;
use crate::types::{Expiry, FieldTimes, Key, ShardId, Value, ValueType};

/// The format version of the repository: its names, its envelopes and their contents.
pub(super) const FORMAT: u8 = 1;
/// The format of an object that has pages or heads of large collections, or names chunks that do. Older builds cannot restore these.
pub(super) const FORMAT_PAGES: u8 = 2;
/// The same for streams.
pub(super) const FORMAT_STREAMS: u8 = 3;
/// The format of a segment with a flush. An older build would restore the flushed keys.
pub(super) const FORMAT_FLUSHES: u8 = 4;
/// The format of a chunk or segment with a hash whose fields expire. No release reads one of the two without the other.
const FORMAT_FIELD_EXPIRY: u8 = FORMAT_FLUSHES;

/// The most rows of a chunk.
pub(super) const CHUNK_ROWS_MAX: usize = 65_536;
/// The most shards of a backup.
pub(super) const SAVED_SHARDS_MAX: usize = 1 << 18;
const SEGMENTS_PER_FOLDER: u64 = 1000;
/// The latest time that a name can hold, in the year 2286.
const MILLIS_MAX: i64 = 9_999_999_999_999;

/// The id of a history, a backup or a log: its start time and a random number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct BackupId(i64, u32);

impl BackupId {
    pub(super) fn new(millis: i64, random: u32) -> Self {
        Self(millis.clamp(0, MILLIS_MAX), random)
    }

    /// The start time in the id of a history, which is a date.
    pub(super) fn date_ms(self) -> i64 {
        self.0
    }

    /// The start time in the id of a backup or a log, which is running time.
    pub(super) fn running_time_ms(self) -> i64 {
        self.0
    }

    /// The start time, of either kind.
    #[must_use]
    pub fn millis(self) -> i64 {
        self.0
    }

    /// Parses the displayed form.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (millis, random) = text.split_at_checked(13)?;
        let id = Self::new(millis.parse().ok()?, u32::from_str_radix(random, 16).ok()?);
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:013}{:08x}", self.0, self.1)
    }
}

/// Unix milliseconds as in `2027-01-31T12:00:00.000Z`.
#[must_use]
pub fn show_date(millis: i64) -> String {
    let since = Duration::from_millis(millis.clamp(0, MILLIS_MAX).unsigned_abs());
    humantime::format_rfc3339_millis(SystemTime::UNIX_EPOCH + since).to_string()
}

/// The name of a manifest. These structs sort by history, and then in the order in which the backups began. Their texts do not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    pub history: BackupId,
    /// The backup's own id.
    pub run: BackupId,
    /// The date at which the backup ended.
    pub ended: i64,
    /// The id of the parent backup, or the default id if there is none.
    pub(super) parent: BackupId,
}

impl BackupName {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let (history, rest) = name.strip_prefix("backups/")?.split_once('/')?;
        let (ended, rest) = rest.split_once('-')?;
        let (run, parent) = rest.split_once('-')?;
        let ended = ended.parse().ok().filter(|ended| (0..=MILLIS_MAX).contains(ended))?;
        let parsed = Self {
            history: BackupId::parse(history)?,
            ended,
            run: BackupId::parse(run)?,
            parent: BackupId::parse(parent)?,
        };
        (parsed.to_string() == name).then_some(parsed)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "backups/{}/{:013}-{}-{}", self.history, self.ended, self.run, self.parent)
    }
}

/// Splits sorted names into one slice per history.
pub(super) fn histories(names: &[BackupName]) -> impl DoubleEndedIterator<Item = &[BackupName]> {
    names.chunk_by(|a, b| a.history == b.history)
}

/// The name of a chunk within its history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct ChunkName {
    /// The backup that wrote the chunk.
    #[serde(rename = "run")]
    pub(super) backup_id: BackupId,
    pub(super) number: u64,
}

impl ChunkName {
    pub(super) fn folder(history: BackupId) -> String {
        format!("rows/{history}/")
    }

    /// The full name of the object.
    pub(super) fn object_name(self, history: BackupId) -> String {
        format!("{}{}/{:08}", Self::folder(history), self.backup_id, self.number)
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.rsplit('/');
        Some(Self { number: parts.next()?.parse().ok()?, backup_id: BackupId::parse(parts.next()?)? })
    }
}

/// Identifies a segment: its log, and its number within that log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SegmentId {
    #[serde(rename = "term")]
    pub(super) log_id: BackupId,
    pub(super) number: u64,
}

impl SegmentId {
    /// Stands in for the first segment in the manifest of a stopping node's final backup, which no segment follows.
    pub(super) const NEVER_WRITTEN: Self = Self { log_id: BackupId(0, 0), number: 0 };

    pub(super) fn next(self) -> Self {
        Self { number: self.number.saturating_add(1), ..self }
    }

    pub(super) fn in_next_folder(self) -> Self {
        Self { number: self.number.saturating_add(SEGMENTS_PER_FOLDER), ..self }
    }

    pub(super) fn folder(self, history: BackupId) -> String {
        format!("changes/{history}/{}/{:07}/", self.log_id, self.number / SEGMENTS_PER_FOLDER)
    }
}

/// The name of a segment within its history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SegmentName {
    pub(super) id: SegmentId,
    /// The date of its last slice.
    pub(super) date_ms: i64,
}

impl SegmentName {
    /// The full name of the object.
    pub(super) fn object_name(self, history: BackupId) -> String {
        format!("{}{:010}-{:013}", self.id.folder(history), self.id.number, self.date_ms)
    }

    pub(super) fn parse(name: &str) -> Option<Self> {
        let mut parts = name.rsplit('/');
        let (number, millis) = parts.next()?.split_once('-')?;
        let id = SegmentId { log_id: BackupId::parse(parts.nth(1)?)?, number: number.parse().ok()? };
        Some(Self { id, date_ms: millis.parse().ok().filter(|millis| (0..=MILLIS_MAX).contains(millis))? })
    }
}

/// An earlier history, which its successor deletes once it has expired.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct AncestorHistory {
    pub(super) history: BackupId,
    /// The ancestor's last known backup. If a later one appears, its cluster is still alive, and the history is not deleted.
    #[serde(rename = "run")]
    pub(super) last_backup_id: BackupId,
    /// Its retention period, the setting `backup.keep`, if its manifest records that.
    #[serde(rename = "keep")]
    pub(super) keep_ms: Option<i64>,
    /// None of its backups ever contained a row.
    #[serde(rename = "is_blank")]
    pub(super) was_always_empty: bool,
    /// The ancestor has another `cluster.id`, so this cluster may be only a copy of it. Its history is not deleted.
    #[serde(default, rename = "is_foreign")]
    pub(super) has_other_cluster_id: bool,
}

/// The manifest of one backup. The program's first version neither writes nor reads the fields marked `serde(default)`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BackupManifest {
    pub cluster: String,
    pub node: String,
    /// The version of the node's program.
    pub version: String,
    /// The org or shard that the backup is limited to. `None` if it has all shards.
    pub only: Option<String>,
    /// The storage ids (the random id of each data directory) that the cluster's members have had. A reinstalled cluster has the same
    /// `cluster`, but none of these.
    pub(super) disks: Vec<u64>,
    /// The storage ids of the clusters that this one restored itself from.
    #[serde(rename = "follows")]
    pub(super) restored_from_disks: Vec<u64>,
    /// The histories of those clusters, and earlier histories that never contained a row. Sorted.
    #[serde(default)]
    pub(super) ancestors: Vec<AncestorHistory>,
    /// When this backup began, these backups (each the last of its history) were dated in the future, because some clock was wrong. The
    /// list tells a restore that they are older than this backup, whatever their dates say.
    #[serde(default, rename = "misdated")]
    pub(super) future_dated_backups: Vec<BackupId>,
    /// The date at which the backup began, in Unix milliseconds.
    #[serde(default, rename = "began")]
    pub(super) began_ms: Option<i64>,
    /// The retention period, the setting `backup.keep`.
    #[serde(default, rename = "keep")]
    pub(super) keep_ms: Option<i64>,
    /// Neither this backup nor an earlier one of its history contains a row.
    #[serde(rename = "is_blank")]
    pub(super) was_always_empty: bool,
    /// The first segment that a restore replays on top of this backup. `None` for a manual backup, which has no log of changes.
    #[serde(rename = "changes")]
    pub(super) first_segment: Option<SegmentId>,
    #[serde(deserialize_with = "at_most::<_, _, SAVED_SHARDS_MAX>")]
    pub(super) shards: Vec<SavedShard>,
}

impl BackupManifest {
    /// Whether the cluster made the backup on its schedule, as opposed to a manual backup.
    #[must_use]
    pub fn is_scheduled(&self) -> bool {
        self.first_segment.is_some()
    }

    /// Whether this is the final backup of a node that stopped without a majority (`scheduler/stop.rs`).
    pub(super) fn is_from_stopping_node(&self) -> bool {
        self.first_segment == Some(SegmentId::NEVER_WRITTEN)
    }

    /// The date at which the backup began. The first version stored it in the backup's id.
    pub(super) fn start_date_ms(&self, name: BackupName) -> i64 {
        self.began_ms.unwrap_or(name.run.0)
    }

    /// Whether this backup's cluster descends from the history of `backup`, as of that backup or a later one.
    pub(super) fn descends_from(&self, backup: BackupName) -> bool {
        self.ancestors
            .iter()
            .any(|ancestor| ancestor.history == backup.history && backup.run <= ancestor.last_backup_id)
    }

    pub(super) fn chunks(&self) -> impl Iterator<Item = &SavedChunk> {
        self.shards.iter().flat_map(|shard| &shard.chunks)
    }

    pub(super) fn format(&self) -> u8 {
        self.chunks().map(|chunk| format_of(chunk.internal_rows > 0, chunk.streams > 0)).fold(FORMAT, u8::max)
    }

    /// How many keys it has, and what its chunks take up in bytes.
    #[must_use]
    pub fn key_and_byte_counts(&self) -> (u64, u64) {
        let add = |(keys, bytes): (u64, u64), chunk: &SavedChunk| {
            (keys.saturating_add(chunk.keys), bytes.saturating_add(chunk.bytes))
        };
        self.chunks().fold((0, 0), add)
    }
}

/// One shard as it was at one moment.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SavedShard {
    pub(super) shard: ShardId,
    /// A checksum of the keys and versions, if those were known. A shard that still has this checksum need not be read again.
    #[serde(rename = "sum")]
    pub(super) checksum: Option<u64>,
    /// A position in the logging node's change feed, which numbers the commits. The saved rows include all changes up to it. A restore
    /// replays only the later ones.
    pub(super) position: u64,
    pub(super) chunks: Vec<SavedChunk>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SavedChunk {
    pub(super) name: ChunkName,
    /// The hash of the chunk's rows.
    pub(super) hash: Bytes,
    /// The size of the chunk's object.
    pub(super) bytes: u64,
    pub(super) keys: u64,
    /// How many internal rows the chunk has in addition to `keys`: pages, and the rows that go with them.
    #[serde(default, skip_serializing_if = "is_zero", rename = "internal")]
    pub(super) internal_rows: u64,
    /// How many of its keys are streams.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) streams: u64,
}

fn format_of(has_pages: bool, has_streams: bool) -> u8 {
    match (has_pages, has_streams) {
        (_, true) => FORMAT_STREAMS,
        (true, false) => FORMAT_PAGES,
        (false, false) => FORMAT,
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// What a chunk holds.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct ChunkRows(#[serde(deserialize_with = "at_most::<_, _, CHUNK_ROWS_MAX>")] pub(super) Vec<SavedRow>);

/// One row. It is stored as an array, so its fields have no names: key, value, type, and the date at which it expires.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct SavedRow(pub(super) Key, pub(super) Option<Bytes>, pub(super) ValueType, pub(super) Option<Expiry>);

impl SavedRow {
    pub(super) fn new(key: Key, value: Option<Value>, clock_offset: ClockOffset) -> Self {
        let Some(value) = value else { return Self(key, None, ValueType::String, None) };
        let value = with_dates(value, clock_offset);
        let (value_type, expiry_date) = (value.value_type(), value.expires());
        Self(key, Some(value.into_bytes()), value_type, expiry_date)
    }

    pub(super) fn key(&self) -> &Key {
        &self.0
    }

    /// `None` for a deletion.
    pub(super) fn value(&self) -> Option<&Bytes> {
        self.1.as_ref()
    }

    pub(super) fn value_type(&self) -> ValueType {
        self.2
    }

    /// Whether the row is the head or a page of a large collection.
    pub(super) fn is_paged(&self) -> bool {
        let is_head = |bytes: &Bytes| Value::from(bytes.clone()).with_type(self.value_type()).is_paged();
        self.key().is_internal() || self.value().is_some_and(is_head)
    }

    /// The lowest format version of an object that contains this row.
    pub(super) fn format(&self) -> u8 {
        let has_field_times =
            |bytes: &Bytes| FieldTimes::of(&Value::from(bytes.clone()).with_type(self.value_type())).is_some();
        if self.value().is_some_and(has_field_times) {
            return FORMAT_FIELD_EXPIRY;
        }
        format_of(self.is_paged(), self.value_type() == ValueType::Stream)
    }

    /// The row's approximate size in an object.
    pub(super) fn bytes(&self) -> usize {
        const OVERHEAD_BYTES: usize = 16;
        self.key().as_str().len() + self.value().map_or(0, Bytes::len) + OVERHEAD_BYTES
    }
}

/// The changes since the previous slice. A segment is a list of slices.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ChangeSlice {
    /// All of the slice's changes happened after this date.
    #[serde(rename = "unchanged_until")]
    pub(super) after_ms: i64,
    /// All of the slice's changes had happened by this date.
    #[serde(rename = "millis")]
    pub(super) until_ms: i64,
    /// The latest change of each key, with its position in the change feed. A transaction is never split across slices.
    pub(super) shards: Vec<(ShardId, Vec<(u64, SavedRow)>)>,
    /// Shards whose changes have been held back for a while, as the node was catching up on them.
    #[serde(rename = "behind")]
    pub(super) lagging_shards: Vec<ShardId>,
    /// The shards whose keys were all deleted, each with that position in the change feed. Their changes in this slice came afterwards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) flushes: Vec<(ShardId, u64)>,
}

impl ChangeSlice {
    pub(super) fn format(&self) -> u8 {
        let lowest = if self.flushes.is_empty() { FORMAT } else { FORMAT_FLUSHES };
        self.shards.iter().flat_map(|(_, rows)| rows).map(|(_, row)| row.format()).fold(lowest, u8::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_round_trip_and_malformed_ones_are_rejected() {
        let (history, run) = (BackupId::new(1, 0xab), BackupId::new(1_800_000_000_000, u32::MAX));
        let backup = BackupName { history, ended: 7, run, parent: BackupId::default() };
        assert_eq!(BackupName::parse(&backup.to_string()), Some(backup));
        assert_eq!(BackupName::parse(&format!("{backup}.partial")), None);
        assert_eq!(BackupName::parse("backups/../x"), None);
        let chunk = ChunkName { backup_id: run, number: 3 };
        assert_eq!(ChunkName::parse(&chunk.object_name(history)), Some(chunk));
        let segment = SegmentName { id: SegmentId { log_id: run, number: 1234 }, date_ms: 9 };
        assert_eq!(segment.object_name(history), format!("changes/{history}/{run}/0000001/0000001234-0000000000009"));
        assert_eq!(SegmentName::parse(&segment.object_name(history)), Some(segment));
    }
}
