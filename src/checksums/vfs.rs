//! A [shim](https://www.sqlite.org/vfs.html#vfs_shims) over another VFS, which is SQLite's layer for files.
//!
//! It lets that VFS open each file, and then replaces four of the file's methods. SQLite itself sees every trailer as zeros.

#![allow(unsafe_code, reason = "a VFS is a table of C functions")]

use std::cell::Cell;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::path::Path;
use std::ptr::{null, null_mut};
use std::sync::Mutex;

use rusqlite::ffi::{self, sqlite3_file, sqlite3_io_methods, sqlite3_vfs};
use rusqlite::{Connection, OpenFlags};

use crate::page::{self, PAGE_BYTES, Page};

/// From [the WAL's format](https://www.sqlite.org/fileformat.html#wal_file_format). A *frame* is a header and a page.
const WAL_HEADER_BYTES: i64 = 32;
const FRAME_HEADER_BYTES: usize = 24;

#[repr(C)]
struct Shim {
    vfs: sqlite3_vfs,
    base: *mut sqlite3_vfs,
}

/// It lies behind the base's part of a file, whose `pMethods` points to it.
#[repr(C)]
struct FileHooks {
    methods: sqlite3_io_methods,
    base: *const sqlite3_io_methods,
    name: *const c_char,
    /// The connection's database file, which outlives its WAL. The next three fields count only in that file's hooks.
    database: *mut sqlite3_file,
    /// As the first page said when it was last read. SQLite reads that again after any other connection's commit.
    has_checksums: Cell<bool>,
    /// As the first page said when it was last read or written.
    file_bytes: Cell<i64>,
    /// A checkpoint may copy the pages of commits that this connection has not seen. So it leaves them as they are.
    is_in_checkpoint: Cell<bool>,
}

/// Opens a connection through the VFS of this name, or else SQLite's default.
pub fn open(path: &Path, flags: OpenFlags, base: Option<&str>) -> rusqlite::Result<Connection> {
    static REGISTERING: Mutex<()> = Mutex::new(());
    let name = CString::new(format!("checksums-{}", base.unwrap_or_default()))?;
    let base = base.map(CString::new).transpose()?;
    let registering = REGISTERING.lock();
    // SAFETY: both names are texts with an end, or null for the default. No VFS is ever unregistered.
    unsafe {
        if ffi::sqlite3_vfs_find(name.as_ptr()).is_null() {
            register(name.clone(), ffi::sqlite3_vfs_find(base.as_deref().map_or(null(), CStr::as_ptr)));
        }
    }
    drop(registering);
    Connection::open_with_flags_and_vfs(path, flags, name.as_c_str())
}

/// Without a `base` it does nothing, and opening the connection fails.
unsafe fn register(name: CString, base: *mut sqlite3_vfs) {
    if base.is_null() {
        return;
    }
    // SAFETY: the base lives for ever, and only its `pNext` ever changes. The shim and its name are never freed.
    unsafe {
        let file_bytes = (hooks_offset(base) + size_of::<FileHooks>()) as c_int;
        let vfs = sqlite3_vfs {
            szOsFile: file_bytes,
            pNext: null_mut(),
            zName: name.into_raw(),
            xOpen: Some(open_file),
            ..*base
        };
        ffi::sqlite3_vfs_register(Box::into_raw(Box::new(Shim { vfs, base })).cast(), 0);
    }
}

unsafe fn hooks_offset(base: *const sqlite3_vfs) -> usize {
    // SAFETY: the caller passes a registered VFS.
    (unsafe { (*base).szOsFile } as usize).next_multiple_of(align_of::<FileHooks>())
}

unsafe extern "C" fn open_file(
    shim: *mut sqlite3_vfs,
    name: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes what `register` gave it, and `szOsFile` bytes, aligned to eight, that stay until the file is closed.
    // It opens a WAL through the same VFS as its database file.
    unsafe {
        let base = (*shim.cast::<Shim>()).base;
        let code = (*base).xOpen.map_or(ffi::SQLITE_MISUSE, |open| open(base, name, file, flags, out_flags));
        let is_wal = flags & ffi::SQLITE_OPEN_WAL != 0;
        if code != ffi::SQLITE_OK || !(is_wal || flags & ffi::SQLITE_OPEN_MAIN_DB != 0) {
            return code;
        }
        let (hooks, base) = (file.byte_add(hooks_offset(base)).cast::<FileHooks>(), (*file).pMethods);
        let methods = sqlite3_io_methods {
            // Version 3 would map pages into memory, unread.
            iVersion: (*base).iVersion.min(2),
            xRead: Some(read),
            xWrite: Some(write),
            xFileControl: Some(file_control),
            xDeviceCharacteristics: Some(device_characteristics),
            ..*base
        };
        let database = if is_wal { ffi::sqlite3_database_file_object(name) } else { file };
        let (has_checksums, file_bytes, is_in_checkpoint) = Default::default();
        hooks.write(FileHooks { methods, base, name, database, has_checksums, file_bytes, is_in_checkpoint });
        (*file).pMethods = hooks.cast();
        code
    }
}

/// The file's own hooks, the base's methods, and the hooks of the database file.
unsafe fn parts<'a>(file: *mut sqlite3_file) -> (&'a FileHooks, &'a sqlite3_io_methods, &'a FileHooks) {
    // SAFETY: `open_file` has set these up, and one thread at a time uses a connection.
    unsafe {
        let hooks = &*(*file).pMethods.cast::<FileHooks>();
        (hooks, &*hooks.base, &*(*hooks.database).pMethods.cast::<FileHooks>())
    }
}

/// Whether SQLite reads or writes one page for its cache. In both files, all else has another length.
fn is_cached_page(database: &FileHooks, bytes: c_int) -> bool {
    bytes as usize == PAGE_BYTES && !database.is_in_checkpoint.get()
}

unsafe extern "C" fn read(file: *mut sqlite3_file, buffer: *mut c_void, bytes: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes an open file, and a buffer of so many bytes. A read fills it, be it with zeros after the file's end.
    unsafe {
        let (hooks, base, database) = parts(file);
        let code = base.xRead.map_or(ffi::SQLITE_MISUSE, |read| read(file, buffer, bytes, offset));
        if code == ffi::SQLITE_OK && bytes as usize == FRAME_HEADER_BYTES + PAGE_BYTES && file != hooks.database {
            return complete_frame(file, &mut *buffer.byte_add(FRAME_HEADER_BYTES).cast(), offset);
        }
        let is_filled = matches!(code, ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ);
        let offset_in_database = (file == hooks.database).then_some(offset);
        if !is_filled || !is_cached_page(database, bytes) || verify(&mut *buffer.cast(), offset_in_database, database) {
            return code;
        }
        let path = CStr::from_ptr(hooks.name).to_string_lossy();
        tracing::error!(%path, offset, "a page does not match its checksum: the disk or another program has changed it");
        ffi::SQLITE_CORRUPT
    }
}

fn verify(page: &mut Page, offset_in_database: Option<i64>, database: &FileHooks) -> bool {
    let is_first = page::is_first(page);
    if is_first {
        database.has_checksums.set(page::has_checksums(page));
        database.file_bytes.set(page::file_bytes(page));
    }
    // For a new table, SQLite may read the place of a page that no commit has written yet. It ignores what is there.
    let is_new = !is_first && offset_in_database.is_some_and(|offset| offset >= database.file_bytes.get());
    let is_sound = !database.has_checksums.get() || is_new || page::matches_checksum(page);
    if database.has_checksums.get() || is_first {
        page::remove_checksum(page);
    }
    is_sound
}

/// SQLite reads whole frames to recover a WAL, and takes one although a crash has left an earlier trailer in it. So that is replaced.
/// Whether the rest of the page is sound is for the WAL's own checksum to say.
unsafe fn complete_frame(wal: *mut sqlite3_file, page: &mut Page, offset: i64) -> c_int {
    // SAFETY: both files are open, and both buffers are of a page's length.
    unsafe {
        let (hooks, base, database) = parts(wal);
        if offset == WAL_HEADER_BYTES {
            let mut first = [0; PAGE_BYTES];
            let buffer = first.as_mut_ptr().cast();
            match (*database.base).xRead.map(|read| read(hooks.database, buffer, PAGE_BYTES as c_int, 0)) {
                Some(ffi::SQLITE_OK | ffi::SQLITE_IOERR_SHORT_READ) => {}
                code => return code.unwrap_or(ffi::SQLITE_MISUSE),
            }
            database.has_checksums.set(page::has_checksums(&first));
        }
        if page::is_first(page) {
            database.has_checksums.set(page::has_checksums(page));
        }
        if !database.has_checksums.get() || !page::has_cancelling_trailer(page) || page::matches_checksum(page) {
            return ffi::SQLITE_OK;
        }
        page::add_checksum(page);
        let at = offset + FRAME_HEADER_BYTES as i64;
        base.xWrite.map_or(ffi::SQLITE_MISUSE, |write| write(wal, page.as_ptr().cast(), PAGE_BYTES as c_int, at))
    }
}

unsafe extern "C" fn write(file: *mut sqlite3_file, buffer: *const c_void, bytes: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite passes an open file, and a buffer of so many bytes.
    unsafe {
        let (_, base, database) = parts(file);
        let write = |buffer| base.xWrite.map_or(ffi::SQLITE_MISUSE, |write| write(file, buffer, bytes, offset));
        if !(database.has_checksums.get() && is_cached_page(database, bytes)) {
            return write(buffer);
        }
        let mut page = *buffer.cast::<Page>();
        if page::is_first(&page) {
            database.file_bytes.set(page::file_bytes(&page));
        }
        page::add_checksum(&mut page);
        write(page.as_ptr().cast())
    }
}

unsafe extern "C" fn file_control(file: *mut sqlite3_file, operation: c_int, argument: *mut c_void) -> c_int {
    // SAFETY: SQLite passes an open file, and the argument that the operation takes.
    unsafe {
        let (_, base, database) = parts(file);
        if let ffi::SQLITE_FCNTL_CKPT_START | ffi::SQLITE_FCNTL_CKPT_DONE = operation {
            database.is_in_checkpoint.set(operation == ffi::SQLITE_FCNTL_CKPT_START);
        }
        base.xFileControl.map_or(ffi::SQLITE_NOTFOUND, |control| control(file, operation, argument))
    }
}

unsafe extern "C" fn device_characteristics(file: *mut sqlite3_file) -> c_int {
    // SAFETY: SQLite passes an open file.
    unsafe {
        let (_, base, database) = parts(file);
        let all = base.xDeviceCharacteristics.map_or(0, |characteristics| characteristics(file));
        // SQLite would read only parts of the pages of a large value.
        if database.has_checksums.get() { all & !ffi::SQLITE_IOCAP_SUBPAGE_READ } else { all }
    }
}
