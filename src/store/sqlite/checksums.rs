//! Gives a file [checksums](outrigger_checksums) on its pages. SQLite has to leave room for them, so an existing file is written anew.

use std::io;
use std::path::Path;

use outrigger_checksums::{PAGE_BYTES, add_checksum, has_checksums};
use rusqlite::{Connection, OpenFlags};

use super::schema;
use crate::disk::{Disk, File};
use crate::store::directory::files;
use crate::store::error::Error;

/// How much of a new file is in memory while it gets its checksums.
const STEP_BYTES: usize = 256 * PAGE_BYTES;

/// The file must have no connection, whose locks this would drop.
pub(crate) fn are_in(disk: &dyn Disk, path: &Path) -> Result<bool, Error> {
    let mut first = [0; PAGE_BYTES];
    match disk.open(path).and_then(|file| file.read_at(&mut first, 0)) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| has_checksums(&first)).map_err(|source| Error::io("reading", path, source)),
    }
}

/// Replaces the file by a copy with checksums. It must have no connection, and stays as it is after an error or a crash.
pub(crate) fn add_to(disk: &dyn Disk, root: &Path, path: &Path) -> Result<(), Error> {
    let (conn, _) = schema::open_writer(disk, root, path, false)?;
    if schema::has_foreign_tables(&conn).map_err(Error::sqlite("reading", path))? {
        let why = "it has another program's tables, whose changes would count as damage";
        return Err(Error::io("keeping", path, io::Error::other(why)));
    }
    // This empties the WAL into the file, and fails while another program has that open.
    conn.execute_batch("PRAGMA journal_mode = DELETE")
        .map_err(Error::sqlite("waiting for other programs to close", path))?;
    let new = schema::new_path(path);
    let written = write_copy(disk, conn, &new).and_then(|()| {
        files::remove_companions(disk, path)?;
        files::sync_directory(disk, path.parent().unwrap_or(root))?;
        disk.rename(&new, path).map_err(|source| Error::io("replacing", path, source))
    });
    written.inspect_err(|_| drop(disk.remove(&new)))?;
    files::sync_directory(disk, path.parent().unwrap_or(root))
}

fn write_copy(disk: &dyn Disk, conn: Connection, new: &Path) -> Result<(), Error> {
    disk.create(new).map_err(|source| Error::io("creating", new, source))?;
    let copy = || {
        conn.execute_batch("PRAGMA auto_vacuum = INCREMENTAL; PRAGMA synchronous = OFF")?;
        schema::reserve_trailers(&conn)?;
        conn.execute("VACUUM INTO CAST(?1 AS TEXT)", [new.as_os_str().as_encoded_bytes()])?;
        conn.close().map_err(|(_, error)| error)?;
        let copy = schema::open_on(disk, new, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        copy.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")?;
        schema::raise_format(&copy, schema::FORMAT_CHECKSUMS)?;
        copy.close().map_err(|(_, error)| error)
    };
    copy().map_err(Error::sqlite("copying a shard to", new))?;
    disk.open(new).and_then(|file| finish_copy(&*file)).map_err(|source| Error::io("writing", new, source))
}

fn finish_copy(file: &dyn File) -> io::Result<()> {
    let (length, mut step) = (file.bytes()?, Vec::new());
    for at in (0..length).step_by(STEP_BYTES) {
        step.resize(STEP_BYTES.min(usize::try_from(length - at).unwrap_or(STEP_BYTES)), 0);
        file.read_at(&mut step, at)?;
        if at == 0 {
            schema::set_wal_mode(&mut step);
        }
        step.as_chunks_mut().0.iter_mut().for_each(add_checksum);
        file.write_at(&step, at)?;
    }
    file.sync()
}
