//! Checksums for the pages of an SQLite file and of its write-ahead log (WAL). Any other SQLite still reads the file, and may checkpoint it.
//!
//! A connection from [`open`] gives each page that it writes a checksum, and reports one that does not match as `SQLITE_CORRUPT`.
//! It does so only in a file that [has checksums](has_checksums), and is an ordinary connection in any other.
//!
//! SQLite's own `cksumvfs` is in no crate. It also leaves the pages in the WAL without checksums, so another program's checkpoint
//! would look like damage.

mod page;
#[cfg(test)]
mod tests;
mod vfs;

pub use page::{PAGE_BYTES, Page, TRAILER_BYTES, add_checksum, has_checksums};
pub use vfs::open;
