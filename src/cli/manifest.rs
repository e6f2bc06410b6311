//! The manifest of a plain backup directory: `_manifest.json`. It is written last, so a directory without one is an incomplete backup.
//!
//! ```text
//!   DIR/_manifest.json           sizes, hashes, where from and when
//!   DIR/manifest.json            the same, for scripts and earlier builds; omitted if an org has that name
//!   DIR/<org>/<namespace>.db     one SQLite database per shard
//! ```
//!
//! The directory also holds one directory per org, so an org could be named `manifest.json`. No org can be named `_manifest.json`, as no
//! name but `_` itself begins with `_`. This file also has the helpers that verify and read the backup's shard files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use outrigger::disk::{self, Disk as _, OsDisk};
use outrigger::types::{Ballot, Flaw, Namespace, Org, ShardId};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::digest;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags};
use serde::{Deserialize, Serialize};

use super::failure::{Failure, cannot};

/// The file's name.
pub(super) const MANIFEST: &str = "_manifest.json";
/// The manifest's second name, and its only one before 0.1. An org may have this name, so a directory of this name is not a manifest.
const LEGACY_MANIFEST: &str = "manifest.json";
/// The format version of a backup that has only strings.
const FORMAT: u32 = 1;
/// The format in [`LEGACY_MANIFEST`] if the backup has values that expire. Builds without expiry would restore these as permanent. They
/// read only that file, and so refuse the backup. Builds with expiry read [`MANIFEST`].
const FORMAT_EXPIRING: u32 = 2;
/// The format in both manifests if the backup has a collection, which older builds would restore as a string.
const FORMAT_TYPED: u32 = 3;
/// The format in both manifests if the backup has pages of large collections, which older builds cannot assemble.
const FORMAT_PAGES: u32 = 4;
/// The format in both manifests if the backup has a stream.
const FORMAT_STREAMS: u32 = 5;
/// The format in both manifests if the backup has a hash whose fields expire. A higher format is refused.
const FORMAT_FIELD_EXPIRY: u32 = 6;
/// The end of an SQL query, after `FROM`, that selects the rows of internal keys, which begin with a NUL.
const INTERNAL_ROWS: &str = "kv WHERE key >= char(0) AND key < char(1)";
/// The largest manifest, in bytes: a few hundred for each of a hundred thousand shards.
const MANIFEST_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// How much of a file is read at once.
const CHUNK_BYTES: usize = 256 * 1024;
/// The characters that are escaped in the path of a SQLite URI: all except letters, digits and these four. Slashes are escaped
/// too, because two at the start of a path would name a host.
const URI_ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The manifest of a finished backup.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) format: u32,
    /// The version of the node that was asked.
    pub(super) version: String,
    pub(super) cluster: String,
    pub(super) node: String,
    /// RFC 3339. The backup has every write that was acknowledged before this time.
    pub(super) began: String,
    pub(super) ended: String,
    /// `quorum`: with all that any node had acknowledged; `local`: that node's copy as it was.
    pub(super) consistency: String,
    pub(super) shards: Vec<Entry>,
    /// The shards that are missing. Only a local backup leaves any out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) left_out: Vec<LeftOut>,
}

/// A shard that the node could not provide.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct LeftOut {
    pub(super) org: Org,
    pub(super) namespace: Namespace,
    pub(super) why: String,
}

/// One shard in the backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) org: Org,
    pub(super) namespace: Namespace,
    /// The path relative to the manifest's directory.
    pub(super) file: String,
    pub(super) bytes: u64,
    pub(super) sha256: String,
    pub(super) keys: u64,
    /// The highest version (`upd`) in the file, deletions included.
    pub(super) last_upd: Ballot,
    /// Why the copy may lack rows, if it may.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) flaw: Option<Flaw>,
}

impl Entry {
    pub(super) fn shard(&self) -> ShardId {
        ShardId { org: self.org.clone(), namespace: self.namespace.clone() }
    }

    pub(super) fn path(&self, directory: &Path) -> PathBuf {
        directory.join(file_of(&self.shard()))
    }
}

/// The path of a shard's file within a backup.
pub(super) fn file_of(shard: &ShardId) -> String {
    format!("{}/{}.db", shard.org, shard.namespace)
}

impl Manifest {
    pub(super) fn new(version: String, cluster: String, node: String, consistency: &str) -> Self {
        Self { format: FORMAT, version, cluster, node, consistency: consistency.to_owned(), ..Self::default() }
    }

    /// A line for each shard that is left out or flawed.
    pub(super) fn warnings(&self) -> Vec<String> {
        let flawed =
            |entry: &Entry| Some(format!("shard {} ({} keys saved): {}", entry.shard(), entry.keys, entry.flaw?));
        let left_out =
            |LeftOut { org, namespace, why }: &LeftOut| format!("shard {org}/{namespace} is left out: {why}");
        self.shards.iter().filter_map(flawed).chain(self.left_out.iter().map(left_out)).collect()
    }

    /// Durably writes the manifest, which completes the backup. The shard files in `directory` must be synced already.
    pub(super) fn write(&self, directory: &Path) -> Result<(), Failure> {
        let orgs: BTreeSet<_> = self.shards.iter().map(|entry| directory.join(entry.org.as_str())).collect();
        for org in &orgs {
            OsDisk.sync_directory(org).map_err(|error| cannot("write", org, error))?;
        }
        // Use the lowest format that covers the contents, so that as many older builds as possible can restore the backup.
        let format = if self.has_rows_in(directory, "outrigger_field_expiry", "true")? {
            FORMAT_FIELD_EXPIRY
        } else if self.has_rows_in(directory, "outrigger_type", "type = 'stream'")? {
            FORMAT_STREAMS
        } else if self.has_any(directory, |file| file.prepare(&format!("SELECT 1 FROM {INTERNAL_ROWS}"))?.exists([]))? {
            FORMAT_PAGES
        } else if self.has_rows_in(directory, "outrigger_type", "true")? {
            FORMAT_TYPED
        } else {
            self.format
        };
        let manifest = Self { format, ..self.clone() };
        if !directory.join(LEGACY_MANIFEST).is_dir() {
            Self::write_as(&manifest.to_legacy_json(directory)?, directory, LEGACY_MANIFEST)?;
        }
        Self::write_as(&manifest, directory, MANIFEST)
    }

    /// The manifest in the form that readers of [`LEGACY_MANIFEST`] expect, with each `last_upd` as a JSON number instead of a string.
    fn to_legacy_json(&self, directory: &Path) -> Result<serde_json::Value, Failure> {
        let format = if self.format == FORMAT && self.has_rows_in(directory, "outrigger_expiry", "true")? {
            FORMAT_EXPIRING
        } else {
            self.format
        };
        let mut json = serde_json::to_value(Self { format, ..self.clone() }).map_err(Failure::other)?;
        for (index, entry) in self.shards.iter().enumerate() {
            if let Some(version) = json.pointer_mut(&format!("/shards/{index}/last_upd")) {
                *version = entry.last_upd.0.into();
            }
        }
        Ok(json)
    }

    /// Whether a value in one of its files has a row in `table` that meets the `condition`. Types and expiry times are in such side tables,
    /// whose rows count only if their `upd`, the version, is that of the value.
    fn has_rows_in(&self, directory: &Path, table: &str, condition: &str) -> Result<bool, Failure> {
        let any =
            format!("SELECT 1 FROM {table} AS t WHERE {condition} AND upd = (SELECT upd FROM kv WHERE kv.key = t.key)");
        self.has_any(directory, |file| Ok(has_table(file, table)? && file.prepare(&any)?.exists([])?))
    }

    /// Whether `has` is true for any of the backup's shard files.
    fn has_any(&self, directory: &Path, has: impl Fn(&Connection) -> rusqlite::Result<bool>) -> Result<bool, Failure> {
        for path in self.shards.iter().map(|entry| entry.path(directory)) {
            let found = open(&path).and_then(|file| has(&file));
            if found.map_err(|why| cannot("read", &path, why))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn write_as(manifest: &impl Serialize, directory: &Path, name: &str) -> Result<(), Failure> {
        let (path, unfinished) = (directory.join(name), directory.join(format!("{MANIFEST}.partial")));
        let mut text = serde_json::to_vec_pretty(manifest).map_err(Failure::other)?;
        text.push(b'\n');
        disk::replace_file(&path, &unfinished, &text).map_err(|error| cannot("write", &path, error))
    }

    /// Reads the manifest of the backup in `directory`.
    pub(super) fn read(directory: &Path) -> Result<Self, Failure> {
        let before = directory.join(LEGACY_MANIFEST);
        let path = match directory.join(MANIFEST) {
            path if !path.exists() && before.is_file() => before,
            path => path,
        };
        let shown = directory.display();
        if !fs::metadata(directory).map_err(|error| cannot("look at", directory, error))?.is_dir() {
            return Err(Failure::Other(format!("{shown} is not a directory, so no backup")));
        }
        let text = match fs::metadata(&path) {
            Ok(found) if found.len() > MANIFEST_BYTES_MAX => {
                return Err(Failure::Other(format!("{} has more than {MANIFEST_BYTES_MAX} bytes", path.display())));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let why = "it is no backup, or one that was not finished";
                return Err(Failure::Other(format!("{shown} has no {MANIFEST}: {why}")));
            }
            _ => fs::read(&path).map_err(|error| cannot("read", &path, error))?,
        };
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let unreadable = |why: serde_json::Error| Failure::Other(format!("{} cannot be read: {why}", path.display()));
        let Head { format } = serde_json::from_slice(&text).map_err(unreadable)?;
        let known = [FORMAT, FORMAT_TYPED, FORMAT_PAGES, FORMAT_STREAMS, FORMAT_FIELD_EXPIRY].contains(&format)
            || (format == FORMAT_EXPIRING && path.ends_with(LEGACY_MANIFEST));
        if !known {
            let why = format!(
                "is of format {format}, and this version reads {FORMAT}, {FORMAT_TYPED}, {FORMAT_PAGES}, {FORMAT_STREAMS} and {FORMAT_FIELD_EXPIRY}: restore with the version that wrote it"
            );
            return Err(Failure::Other(format!("{} {why}", path.display())));
        }
        let manifest: Self = serde_json::from_slice(&text).map_err(unreadable)?;
        for entry in &manifest.shards {
            let (shard, file) = (entry.shard(), &entry.file);
            if *file != file_of(&shard) {
                let why = format!("the file of {shard} should be {}, not {file:?}", file_of(&shard));
                return Err(Failure::Other(format!("{}: {why}", path.display())));
            }
        }
        Ok(manifest)
    }
}

/// Checks a file against its manifest entry. `read` is called with the number of bytes read.
pub(super) fn verify(directory: &Path, entry: &Entry, read: impl Fn(u64)) -> Result<(), Failure> {
    let path = entry.path(directory);
    let damaged = |what: String| {
        Failure::Other(format!("{} {what}: the backup is damaged, nothing was restored", path.display()))
    };
    let mut file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(damaged("is missing".to_owned())),
        opened => opened.map_err(|error| cannot("open", &path, error))?,
    };
    let (mut hash, mut piece, mut bytes) = (Hash::new(), vec![0; CHUNK_BYTES], 0);
    loop {
        let count = file.read(&mut piece).map_err(|error| cannot("read", &path, error))?;
        let Some(some) = piece.get(..count).filter(|some| !some.is_empty()) else { break };
        hash.update(some);
        bytes += count as u64;
        read(count as u64);
    }
    if bytes != entry.bytes {
        return Err(damaged(format!("has {bytes} bytes, and the manifest says {}", entry.bytes)));
    }
    let found = hash.finish();
    if found != entry.sha256 {
        return Err(damaged(format!("has another hash than the manifest says ({found}, not {})", entry.sha256)));
    }
    match open(&path).and_then(|file| count(&file)) {
        Ok((keys, _)) if keys == entry.keys => Ok(()),
        Ok((keys, _)) => Err(damaged(format!("has {keys} keys, and the manifest says {}", entry.keys))),
        Err(error) => Err(damaged(format!("cannot be read as a shard ({error})"))),
    }
}

/// SHA-256, as hexadecimal digits.
pub(super) struct Hash(digest::Context);

impl Hash {
    pub(super) fn new() -> Self {
        Self(digest::Context::new(&digest::SHA256))
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(super) fn finish(self) -> String {
        self.0.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

/// Opens a file of a backup read-only, without creating any file next to it.
pub(super) fn open(path: &Path) -> rusqlite::Result<Connection> {
    let path = path.to_str().ok_or_else(|| rusqlite::Error::InvalidPath(path.to_owned()))?;
    let uri = format!("file:{}?immutable=1", utf8_percent_encode(path, URI_ESCAPED));
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    Connection::open_with_flags(uri, flags)
}

/// Whether the table exists. Files of earlier versions lack some tables.
fn has_table(file: &Connection, table: &str) -> rusqlite::Result<bool> {
    file.prepare("SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = ?1")?.exists([table])
}

/// The SQL that selects all rows: key, value, expiry and type.
pub(super) fn select_rows_sql(file: &Connection) -> rusqlite::Result<String> {
    let beside = |table, column| {
        let select = format!("(SELECT {column} FROM {table} AS t WHERE t.key = kv.key AND t.upd = kv.upd)");
        has_table(file, table).map(|has| if has { select } else { "NULL".to_owned() })
    };
    let (expires, kind) = (beside("outrigger_expiry", "expires")?, beside("outrigger_type", "type")?);
    Ok(format!("SELECT key, value, {expires} AS expires, {kind} FROM kv ORDER BY key"))
}

/// A value as nodes read it, even if another program has stored something other than a blob.
pub(super) fn value(stored: ValueRef<'_>) -> Vec<u8> {
    match stored {
        ValueRef::Blob(bytes) | ValueRef::Text(bytes) => bytes.to_vec(),
        ValueRef::Integer(number) => number.to_string().into_bytes(),
        ValueRef::Real(number) => number.to_string().into_bytes(),
        ValueRef::Null => Vec::new(),
    }
}

/// The number of live client keys in a file, and its latest version, deletions included.
pub(super) fn count(file: &Connection) -> rusqlite::Result<(u64, Ballot)> {
    let one = |sql: &str| file.query_row(sql, [], |row| row.get::<_, i64>(0));
    let keys = one("SELECT count(*) FROM kv")? - one(&format!("SELECT count(*) FROM {INTERNAL_ROWS}"))?;
    let last =
        one("SELECT max(coalesce((SELECT max(upd) FROM kv), 0), coalesce((SELECT max(upd) FROM tombstone), 0))")?;
    Ok((u64::try_from(keys).unwrap_or(0), Ballot(last)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_begins_with_two_slashes_is_opened() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("shard.db");
        Connection::open(&path).unwrap().execute_batch("CREATE TABLE kv (key)").unwrap();
        let file = open(Path::new(&format!("/{}", path.display()))).unwrap();
        assert!(has_table(&file, "kv").unwrap());
    }
}
