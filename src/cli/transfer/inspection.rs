//! Reads an RDB file through before any of it is imported, to find whether it is damaged, old, empty, or only a part of the data.

use std::fs::File;
use std::io::{self, BufRead as _, Read as _};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use outrigger::collections::rdb::file::{
    CHECKSUM, CHECKSUM_VERSION_MIN, DecodeError, END_OF_FILE, FileEntry, RdbReader,
};

use super::record::OffsetReader;
use super::server::local_millis;
use crate::cli::failure::{Failure, cannot, print_error};
use crate::cli::output::count;

/// How much of what follows the snapshot's end is searched for more data.
const TRAILER_BYTES_MAX: u64 = 1024 * 1024;
const DAMAGED: &str = "its checksum is wrong or missing: it is damaged or cut short";
const LOAD_IT: &str = "load it into a server of its version, and import from that";

/// Refuses the file, or prints what the user should know of it. Blocking.
pub(super) fn inspect(path: &Path, file: &Arc<File>, bytes: u64, allows_stale: bool) -> Result<(), Failure> {
    let unreadable = |why: io::Error| cannot("read", path, why);
    let refused = |why: &str| cannot("import", path, format!("{why}. Nothing was written"));
    let Some(mut reader) = RdbReader::of_file(OffsetReader::buffered(file, 0)) else {
        return Err(cannot("read", path, "it is no RDB file, as SAVE and `redis-cli --rdb` write them"));
    };
    let (keys, has_checksum) = (count_keys(&mut reader), reader.version() >= CHECKSUM_VERSION_MIN);
    let end = if keys.is_ok() { reader.offset() + 8 * u64::from(has_checksum) } else { bytes };
    if end > bytes || has_checksum && !has_valid_checksum(file, end).map_err(unreadable)? {
        return Err(refused(DAMAGED));
    }
    let keys = keys.map_err(|why| refused(&format!("at byte {}, {why}; {LOAD_IT}", reader.offset())))?;
    let mut trailer = Vec::new();
    OffsetReader::buffered(file, end).take(TRAILER_BYTES_MAX).read_to_end(&mut trailer).map_err(unreadable)?;
    let (trailer, origin) = (String::from_utf8_lossy(&trailer), reader.origin());
    if trailer.contains("\r\n$") || origin.is_aof_base && !are_increments_empty(path) {
        let why = "it is the snapshot that an append-only file begins with, and lacks the writes that follow it";
        if !allows_stale {
            return Err(refused(&format!("{why}; {LOAD_IT}, or take the snapshot alone with --allow-stale")));
        }
        print_error(&format!("{}: {why}", path.display()));
    } else if trailer.contains("REDIS0") || trailer.contains("VALKEY0") {
        return Err(refused(&format!("another snapshot follows after byte {end}; import each from a file of its own")));
    }
    let hours = origin.created_at.and_then(|at| u64::try_from((local_millis() / 1000).saturating_sub(at) / 3600).ok());
    let age = hours
        .filter(|hours| *hours > 0)
        .map(|hours| if hours < 48 { count(hours, "hour") } else { count(hours / 24, "day") });
    let warnings = [
        (end < bytes).then(|| format!("has {} after its end, left unread", count(bytes - end, "byte"))),
        (keys == 0).then(|| "is empty: it has no keys".to_owned()),
        origin
            .is_of_cluster
            .then(|| "has only one primary's part of a Redis Cluster's keys: import the file of each".to_owned()),
        age.map(|age| format!("is {age} old, and lacks what was written since")),
    ];
    warnings.iter().flatten().for_each(|warning| print_error(&format!("{} {warning}", path.display())));
    Ok(())
}

fn count_keys(reader: &mut RdbReader<impl io::Read>) -> Result<u64, DecodeError> {
    let mut keys = 0;
    loop {
        match reader.next_entry()? {
            FileEntry::Key { form, .. } => {
                reader.read_timed_object(form, 0, &mut |_| ControlFlow::Continue(()))?;
                keys += 1;
            }
            FileEntry::Functions | FileEntry::ModuleData => {}
            FileEntry::End => return Ok(keys),
        }
    }
}

/// Whether the files with the writes that came after the base of an append-only file lie beside it, and are empty.
fn are_increments_empty(base: &Path) -> bool {
    let beside = std::fs::read_dir(base.with_file_name(".")).into_iter().flatten().flatten();
    let increments = beside.filter(|entry| entry.file_name().as_encoded_bytes().ends_with(b".incr.aof"));
    increments.map(|entry| entry.metadata().map_or(u64::MAX, |found| found.len())).max() == Some(0)
}

/// Whether the first `bytes` end with the end marker and the right checksum. Zeros pass too: a server with `rdbchecksum no` writes those.
fn has_valid_checksum(file: &Arc<File>, bytes: u64) -> io::Result<bool> {
    // The end-of-file marker, and a checksum of 8 bytes.
    let mut tail = [0; 9];
    file.read_exact_at(&mut tail, bytes.saturating_sub(9))?;
    let [last, sum @ ..] = tail;
    if last != END_OF_FILE || sum == [0; 8] {
        return Ok(last == END_OF_FILE);
    }
    let (mut reader, mut digest) = (OffsetReader::buffered(file, 0).take(bytes.saturating_sub(8)), CHECKSUM.digest());
    while let chunk @ [_, ..] = reader.fill_buf()? {
        let length = chunk.len();
        digest.update(chunk);
        reader.consume(length);
    }
    Ok(digest.finalize() == u64::from_le_bytes(sum))
}
