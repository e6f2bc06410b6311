//! Checks of a shard file's structure.
//!
//! The write-ahead log cannot be reused while a snapshot is open. SQLite's `integrity_check` holds one for as long as it takes to look
//! every row up in every index, which is minutes for a large file. So a scrub has SQLite check the pages and count the indexes' entries
//! (<https://www.sqlite.org/pragma.html#pragma_quick_check>), and makes those lookups itself, in steps.

use rusqlite::Connection;

/// The table, the name and the column of each index.
const INDEXES: [(&str, &str, &str); 6] = [
    ("kv", "sqlite_autoindex_kv_1", "key"),
    ("tombstone", "sqlite_autoindex_tombstone_1", "key"),
    ("outrigger_meta", "sqlite_autoindex_outrigger_meta_1", "key"),
    ("outrigger_ballot", "sqlite_autoindex_outrigger_ballot_1", "key"),
    ("outrigger_expiry", "sqlite_autoindex_outrigger_expiry_1", "key"),
    ("outrigger_expiry", "outrigger_expiry_due", "expires"),
];
/// The most rows that one step looks up.
const STEP_ROWS_MAX: i64 = if cfg!(test) { 500 } else { 4_096 };

/// The first thing that SQLite finds wrong with the file, if it finds anything.
pub(crate) fn integrity_check(conn: &Connection) -> rusqlite::Result<Option<String>> {
    first_problem(conn, "PRAGMA integrity_check(1)")
}

fn first_problem(conn: &Connection, pragma: &str) -> rusqlite::Result<Option<String>> {
    let found: String = conn.query_row(pragma, [], |row| row.get(0))?;
    Ok(Some(found).filter(|found| found != "ok"))
}

/// How far a check in steps has come. Each step has a snapshot of its own.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct IntegrityCheck {
    has_checked_pages: bool,
    /// A position in [`INDEXES`].
    index: usize,
    /// The rowids that are left of that index's table. `None` before its first step. Rows that are added later are not checked.
    left: Option<(i64, i64)>,
    pub(crate) rows_looked_up: u64,
}

impl IntegrityCheck {
    pub(crate) fn is_done(&self) -> bool {
        self.index == INDEXES.len()
    }

    /// Takes the next step, and returns what it has found wrong.
    pub(crate) fn step(&mut self, conn: &Connection) -> rusqlite::Result<Option<String>> {
        if !std::mem::replace(&mut self.has_checked_pages, true) {
            // Cached pages would hide what the disk has now.
            conn.execute_batch("PRAGMA shrink_memory")?;
            return first_problem(conn, "PRAGMA quick_check(1)");
        }
        let Some(&(table, index, column)) = INDEXES.get(self.index) else { return Ok(None) };
        let left = match self.left {
            None => rowids(conn, table, index, column)?,
            left => left,
        };
        let Some((first, last)) = left else {
            self.index += 1;
            return Ok(None);
        };
        let sql = format!(
            "SELECT count(*), max(id), min(id) FILTER (WHERE NOT is_indexed) FROM (\
                SELECT a.rowid AS id, \
                    EXISTS (SELECT 1 FROM {table} AS b INDEXED BY {index} WHERE b.{column} IS a.{column} AND b.rowid = a.rowid) AS is_indexed \
                FROM {table} AS a NOT INDEXED WHERE a.rowid BETWEEN ?1 AND ?2 ORDER BY a.rowid LIMIT {STEP_ROWS_MAX})"
        );
        let (rows, reached, missing): (i64, Option<i64>, Option<i64>) =
            conn.query_row(&sql, [first, last], |row| row.try_into())?;
        self.rows_looked_up += rows.unsigned_abs();
        self.left = reached.filter(|reached| *reached < last).map(|reached| (reached + 1, last));
        self.index += usize::from(self.left.is_none());
        Ok(missing.map(|rowid| format!("row {rowid} missing from index {index}")))
    }
}

/// The table's first and last rowid. `None` if it is empty, or if another program has created it without that index or without rowids.
fn rowids(conn: &Connection, table: &str, index: &str, column: &str) -> rusqlite::Result<Option<(i64, i64)>> {
    let has_index = "SELECT 1 FROM pragma_table_list(?1) AS t, pragma_index_info(?2) AS i WHERE NOT t.wr AND i.seqno = 0 AND i.name = ?3";
    if !conn.prepare(has_index)?.exists([table, index, column])? {
        return Ok(None);
    }
    let ends = format!("SELECT (SELECT min(rowid) FROM {table}), (SELECT max(rowid) FROM {table})");
    let (first, last): (Option<i64>, Option<i64>) = conn.query_row(&ends, [], |row| row.try_into())?;
    Ok(first.zip(last))
}
