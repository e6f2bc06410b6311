//! Eviction for shards that are used as caches: picks the keys to evict (the *victims*).
//!
//! The least recently used keys go first. If a key's last use is unknown, its version stands in, which is no later than its last write.
//! No index has that order. So a sample of the rows gives a *cutoff*, and one pass over the file takes the keys up to it, until enough is
//! freed. The rows that are read for each victim do not grow with the cache.
//!
//! A large collection keeps its elements in internal rows, its *pages* (`orphans.rs`). Their bytes count for the collection's key. Pages
//! whose collection is gone are *orphaned*, and do not count, because the garbage collector removes them.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use rusqlite::Connection;
use rusqlite::types::Value as SqlValue;

use super::Shard;
use super::orphans::Anchor;
use crate::collections::paged::ANCHORS_PREFIX;
use crate::store::sqlite::queries;
use crate::store::{COUNTED_BYTES_PER_ROW, Error, is_flushed};
use crate::types::{Ballot, Key, Value};

/// About how many rows a sample has.
const SAMPLE_ROWS: u64 = if cfg!(test) { 256 } else { 4_096 };
/// The most rows that one step of the pass reads.
const STEP_ROWS_MAX: usize = if cfg!(test) { 100 } else { 4_096 };

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Victim {
    pub(crate) key: Key,
    pub(crate) version: Ballot,
    /// What its deletion frees.
    pub(crate) bytes: u64,
}

/// A key that may be evicted.
struct Candidate {
    victim: Victim,
    /// The lowest goes first.
    rank: i64,
}

/// The rank up to which keys make up at least `share` (0 to 1) of the bytes. `sample` has ranks, and the bytes that each stands for.
/// An empty one spares no key.
fn cutoff(mut sample: Vec<(i64, u64)>, share: f64) -> i64 {
    let mut bytes_left = sample.iter().map(|(_, bytes)| bytes).sum::<u64>() as f64 * share;
    sample.sort_unstable();
    let last = sample.into_iter().find(|(_, bytes)| {
        bytes_left -= *bytes as f64;
        bytes_left <= 0.0
    });
    last.map_or(i64::MAX, |(rank, _)| rank)
}

/// Gives the time at which a key was last used, if that is known.
type LastUse = Box<dyn Fn(&str) -> Option<i64> + Send>;

/// Reads candidates from a file.
struct CandidateReader {
    /// Gets a key and whether it expires, and returns true if the key must not be evicted.
    is_exempt: fn(&str, bool) -> bool,
    last_use: LastUse,
    time: i64,
    flush_version: Ballot,
    page_bytes_by_key: BTreeMap<String, u64>,
}

impl CandidateReader {
    /// Visits the rows in the order of `column`, from the value `from` on. Returns that column of the row at which `visit` broke off.
    fn walk(
        &self,
        conn: &Connection,
        column: &str,
        from: &SqlValue,
        mut visit: impl FnMut(Option<Candidate>) -> ControlFlow<()>,
    ) -> rusqlite::Result<Option<SqlValue>> {
        let mut statement = conn.prepare_cached(&format!(
            "SELECT key, upd, octet_length(value), expires, kv.{column} FROM kv \
             LEFT JOIN outrigger_expiry INDEXED BY sqlite_autoindex_outrigger_expiry_1 USING (key, upd) \
             WHERE kv.{column} >= ?1 ORDER BY kv.{column}"
        ))?;
        let mut rows = statement.query([from])?;
        while let Some(row) = rows.next()? {
            if visit(self.decode(row)).is_break() {
                return row.get(4).map(Some);
            }
        }
        Ok(None)
    }

    /// The first row from `from` on: its `column`, and whether it is a candidate.
    fn seek(
        &self,
        conn: &Connection,
        column: &str,
        from: &SqlValue,
    ) -> rusqlite::Result<(Option<SqlValue>, Option<Candidate>)> {
        let mut found = None;
        let at = self.walk(conn, column, from, |candidate| {
            found = candidate;
            ControlFlow::Break(())
        })?;
        Ok((at, found))
    }

    /// `None` for an internal, exempt, expired or flushed row, and for what another program has put there.
    fn decode(&self, row: &rusqlite::Row<'_>) -> Option<Candidate> {
        let name = row.get_ref(0).ok()?.as_str().ok()?;
        let (version, value_bytes, expiry): (i64, u32, Option<i64>) =
            (row.get(1).ok()?, row.get(2).ok()?, row.get(3).ok()?);
        let key = Key::parse_stored(name).ok()?;
        let is_gone = expiry.is_some_and(|at| at <= self.time) || is_flushed(Ballot(version), self.flush_version);
        if key.is_internal() || (self.is_exempt)(name, expiry.is_some()) || is_gone {
            return None;
        }
        let page_bytes = self.page_bytes_by_key.get(name).unwrap_or(&0);
        let bytes = COUNTED_BYTES_PER_ROW + name.len() as u64 + u64::from(value_bytes) + page_bytes;
        let victim = Victim { key, version: Ballot(version), bytes };
        Some(Candidate { victim, rank: (self.last_use)(name).map_or(version, |time| time.max(version)) })
    }

    /// Visits every large collection, and one in `stride` of the other keys, each with the number of keys that it stands for.
    fn sample(
        &self,
        conn: &Connection,
        column: &str,
        stride: u64,
        mut visit: impl FnMut(Candidate, u64),
    ) -> rusqlite::Result<()> {
        for name in self.page_bytes_by_key.keys() {
            self.seek(conn, "key", &name.clone().into())?.1.into_iter().for_each(|collection| visit(collection, 1));
        }
        let mut take = |found: Option<Candidate>| {
            let small = found.filter(|found| !self.page_bytes_by_key.contains_key(found.victim.key.as_str()));
            small.into_iter().for_each(|found| visit(found, stride));
        };
        if column != "rowid" {
            let mut is_taken = (0..stride).cycle().map(|n| n == 0);
            let each = |found: Option<Candidate>| {
                take(found.filter(|_| is_taken.next() == Some(true)));
                ControlFlow::Continue(())
            };
            return self.walk(conn, column, &first_position(column), each).map(drop);
        }
        // Take the rowids that are multiples of the stride. Taking the next row instead would favour those after gaps.
        let (mut from, stride) = (Some(i64::MIN), stride.cast_signed());
        while let Some(least) = from
            && let (Some(SqlValue::Integer(rowid)), found) = self.seek(conn, column, &least.into())?
        {
            take(found.filter(|_| rowid % stride == 0));
            from = rowid.checked_add(stride - rowid.rem_euclid(stride));
        }
        Ok(())
    }
}

/// One pass over a cache's file.
pub(crate) struct Eviction {
    reader: CandidateReader,
    /// `rowid`, or `key` if another program has created the table without rowids.
    column: &'static str,
    /// Where the pass goes on. `None` at its end.
    position: Option<SqlValue>,
    cutoff: i64,
    bytes_to_free: u64,
    /// A key that alone exceeds what is to be left. It goes alone, or it would evict all others, and then be evicted too.
    oversized: Option<Victim>,
}

impl Eviction {
    /// Whether the sample has shown keys that may be evicted.
    pub(crate) fn has_candidates(&self) -> bool {
        self.cutoff < i64::MAX
    }
}

impl Shard {
    /// Plans an eviction down to `target_bytes`. `None` unless the file has more than `full_bytes`, not counting expired or flushed values and
    /// orphaned pages. Blocking.
    pub(crate) fn plan_eviction(
        &self,
        full_bytes: u64,
        target_bytes: u64,
        is_exempt: fn(&str, bool) -> bool,
        last_use: LastUse,
    ) -> Result<Option<Eviction>, Error> {
        let (time, flush_version) = (self.check_usable()?.time(), self.flush_version());
        self.read_for_eviction(|conn| {
            let counts = queries::visible_counts(conn, time, flush_version)?.current;
            let CollectionSizes { bytes_by_key, orphaned_bytes } = collection_sizes(conn, time, flush_version)?;
            let live_bytes = counts.bytes().saturating_sub(orphaned_bytes);
            if live_bytes <= full_bytes {
                return Ok(None);
            }
            let reader = CandidateReader { is_exempt, last_use, time, flush_version, page_bytes_by_key: bytes_by_key };
            let column = if queries::has_rowids(conn)? { "rowid" } else { "key" };
            // A sample could miss an oversized string, but only a small cache can have one.
            let is_small = target_bytes <= (self.config().key_bytes_max + self.config().value_bytes_max) as u64;
            let stride = if is_small { 1 } else { (counts.keys() / SAMPLE_ROWS) | 1 };
            let (mut sample, mut oversized) = (Vec::new(), None);
            reader.sample(conn, column, stride, |Candidate { victim, rank }, weight| {
                sample.push((rank, victim.bytes * weight));
                if victim.bytes > target_bytes {
                    oversized = Some(victim);
                }
            })?;
            let bytes_to_free = live_bytes.saturating_sub(target_bytes);
            // Exempt keys are not in the sample, so the others have to free their share too.
            let candidate_bytes = sample.iter().map(|(_, bytes)| bytes).sum::<u64>().min(live_bytes).max(1);
            Ok(Some(Eviction {
                reader,
                column,
                position: oversized.is_none().then(|| first_position(column)),
                cutoff: cutoff(sample, bytes_to_free as f64 / candidate_bytes as f64),
                bytes_to_free,
                oversized,
            }))
        })
    }

    /// The victims among the next rows of the pass. `None` at its end. Blocking.
    pub(crate) fn next_victims(&self, eviction: &mut Eviction) -> Result<Option<Vec<Victim>>, Error> {
        let Some(from) = eviction.position.take().filter(|_| eviction.bytes_to_free > 0) else {
            return Ok(eviction.oversized.take().map(|victim| vec![victim]));
        };
        let (mut victims, mut rows_read) = (Vec::new(), 0);
        let visit = |found: Option<Candidate>| {
            if rows_read == STEP_ROWS_MAX || eviction.bytes_to_free == 0 {
                return ControlFlow::Break(());
            }
            rows_read += 1;
            if let Some(Candidate { victim, rank }) = found
                && rank <= eviction.cutoff
            {
                eviction.bytes_to_free = eviction.bytes_to_free.saturating_sub(victim.bytes);
                victims.push(victim);
            }
            ControlFlow::Continue(())
        };
        eviction.position = self.read_for_eviction(|conn| eviction.reader.walk(conn, eviction.column, &from, visit))?;
        Ok(Some(victims))
    }

    fn read_for_eviction<T>(&self, read: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> Result<T, Error> {
        let reader = self.check_fatal(self.file()?.scanner())?;
        self.check_fatal(reader.run(|conn| {
            conn.unchecked_transaction()
                .and_then(|snapshot| read(&snapshot))
                .map_err(Error::sqlite("evicting from", self.path()))
        }))
    }
}

fn first_position(column: &str) -> SqlValue {
    if column == "rowid" { i64::MIN.into() } else { String::new().into() }
}

/// The bytes in the pages of large collections.
#[derive(Default)]
struct CollectionSizes {
    bytes_by_key: BTreeMap<String, u64>,
    orphaned_bytes: u64,
}

/// Adds up the pages of each large collection. It finds them by their *anchors*, the rows that link a set of pages to its key.
/// The pages of a collection that has expired at `time` count as orphaned. Those from before a flush do not count at all.
fn collection_sizes(conn: &Connection, time: i64, flush_version: Ballot) -> rusqlite::Result<CollectionSizes> {
    /// 1114111 is U+10FFFF, the highest character.
    const WITH_PREFIX: &str = "FROM kv WHERE key >= ?1 AND key < ?1 || char(1114111)";
    let mut sizes = CollectionSizes::default();
    let mut anchors = conn.prepare(&format!("SELECT key, CAST(value AS BLOB) {WITH_PREFIX}"))?;
    let row_bytes = format!("{COUNTED_BYTES_PER_ROW} + octet_length(key) + octet_length(value)");
    let mut size = conn.prepare(&format!("SELECT coalesce(sum({row_bytes}), 0) {WITH_PREFIX} AND upd > ?2"))?;
    let mut rows = anchors.query([ANCHORS_PREFIX])?;
    while let Some(row) = rows.next()? {
        let key = row.get_ref(0)?.as_str().ok().and_then(|key| Key::parse_stored(key).ok());
        let value = Value::from(row.get::<_, Vec<u8>>(1)?);
        let Some(anchor) = key.and_then(|key| Anchor::parse(&key, &value)) else { continue };
        let bytes = size
            .query_row((anchor.generation.pages_prefix(), flush_version.0), |row| row.get::<_, i64>(0))?
            .unsigned_abs();
        let owner = queries::row_by_key(conn, &anchor.owner)?;
        let owner = owner.filter(|row| row.op.value().is_some_and(|value| !value.has_expired(time)));
        if anchor.is_used_by(owner.as_ref()) {
            sizes.bytes_by_key.insert(anchor.owner.as_str().to_owned(), bytes);
        } else {
            sizes.orphaned_bytes += bytes;
        }
    }
    Ok(sizes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Frame;
    use crate::store::tests::opened;
    use crate::store::update::{Op, Update};
    use crate::types::Expiry;

    /// The victims of each step of an eviction.
    fn steps(shard: &Shard, bytes_max: u64) -> Option<Vec<Vec<String>>> {
        let last_use = Box::new(|key: &str| (key == "expiring 0").then_some(i64::MAX));
        let mut eviction =
            shard.plan_eviction(bytes_max, bytes_max, |key, _| key.starts_with("lock/"), last_use).unwrap()?;
        let steps = std::iter::from_fn(|| shard.next_victims(&mut eviction).unwrap());
        Some(steps.map(|victims| victims.iter().map(|victim| victim.key.to_string()).collect()).collect())
    }

    #[test]
    fn a_sample_finds_the_oldest_keys_and_the_pass_ends_when_it_has_enough() {
        let (_dir, _store, shard) = opened();
        // Every seventh key has been written again.
        let frames = (1..=4_000).map(|n| {
            let (key, upd) = (Key::parse(&format!("{n:04}")).unwrap(), Ballot(if n % 7 == 0 { 9_000 } else { n }));
            Frame { shard: shard.id().clone(), seq: 0, key, op: Op::Put(vec![0; 464].into()), upd, ballot: upd }
        });
        shard.commit(&frames.collect::<Vec<_>>());
        shard.flush().unwrap();
        let steps = steps(&shard, 3_000 * 500).unwrap();
        let victims: Vec<u32> = steps.concat().iter().map(|key| key.parse().unwrap()).collect();
        assert!(victims.iter().all(|n| n % 7 != 0 && *n < 1_200));
        assert_eq!((victims.len(), steps.len()), (1_000, 12));
    }

    #[tokio::test]
    async fn the_least_recently_used_keys_go_and_exempt_keys_stay() {
        let (_dir, store, shard) = opened();
        let value = Value::from(vec![0; 30_000]);
        shard.put("lock/oldest", "holder").await.unwrap();
        for n in 0..8 {
            let expires = Expiry(store.time() + (100 - n) * 3_600_000_000_000);
            for (name, value) in [("lasting", value.clone()), ("expiring", value.clone().expiring(Some(expires)))] {
                shard.update(&Key::parse(&format!("{name} {n}")).unwrap(), Update::put(value), None).await.unwrap();
            }
        }
        let used = shard.counts().unwrap().current.bytes();
        shard
            .update(&Key::parse("expired").unwrap(), Update::put(value.expiring(Some(Expiry(store.time() + 1)))), None)
            .await
            .unwrap();
        let victims = |bytes_max| Some(steps(&shard, bytes_max)?.concat().join(", "));
        assert_eq!(victims(used), None);
        assert_eq!(victims(used - 1).unwrap(), "lasting 0");
        assert_eq!(victims(used / 100 * 76).unwrap(), "lasting 0, lasting 1, expiring 1, lasting 2");
        assert_eq!(victims(31_000).unwrap().split(", ").count(), 15);
        // Every key is used again between the sample and the pass.
        let uses = std::sync::atomic::AtomicI64::new(i64::MAX / 2);
        let last_use = Box::new(move |_: &str| Some(uses.fetch_add(1, std::sync::atomic::Ordering::Relaxed)));
        let mut overtaken = shard.plan_eviction(used - 1, used - 1, |_, _| false, last_use).unwrap().unwrap();
        assert!(shard.next_victims(&mut overtaken).unwrap().unwrap().is_empty() && overtaken.has_candidates());
        shard.put("too large", vec![0; 900_000]).await.unwrap();
        assert_eq!(victims(used).unwrap(), "too large");
    }
}
