//! Eviction for shards that are used as caches: measures the file, and picks the keys to evict (the *victims*).
//!
//! *Expiring* keys have a time to live, and *persistent* keys have none. Both kinds lose the same share of their bytes. Expiring keys go in
//! the order of their expiry, and persistent ones in the order in which they were written. No index has that order, so one selection reads
//! the whole file and picks many keys.
//!
//! A large collection keeps its elements in internal rows, its *pages* (`orphans.rs`). Their bytes count for the collection's key. Pages
//! whose collection is gone are *orphaned*, and do not count, because the garbage collector removes them.

use std::collections::{BTreeMap, BinaryHeap};

use rusqlite::Connection;

use super::Shard;
use super::orphans::Anchor;
use crate::collections::paged::ANCHORS_PREFIX;
use crate::store::sqlite::queries;
use crate::store::{Error, ROW_OVERHEAD_BYTES};
use crate::types::{Ballot, Key, Value};

/// The memory limit for the candidates of each kind.
const CANDIDATES_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// The size of a tombstone besides its key, which is stored in both the table and its index.
const TOMBSTONE_OVERHEAD_BYTES: u64 = 32;

/// How much space a shard's file uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Footprint {
    /// The size of the file, less the unused space in it.
    pub(crate) used_bytes: u64,
    /// The part of them that tombstones take up, about.
    pub(crate) tombstone_bytes: u64,
    pub(crate) oldest_tombstone: Option<Ballot>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Victim {
    pub(crate) key: Key,
    pub(crate) version: Ballot,
    /// What its deletion frees, about.
    pub(crate) bytes: u64,
}

/// The best candidates for eviction among one kind of keys: those with a time to live, or those without.
#[derive(Default)]
struct Candidates {
    /// The keys to evict first, with their expiry or time of writing. The heap's top is the latest, which is dropped when memory is
    /// full.
    earliest: BinaryHeap<(i64, Victim)>,
    memory_bytes: u64,
    /// The bytes of all keys of this kind.
    total_bytes: u64,
}

impl Candidates {
    /// Counts a key, and keeps it if its `time` is among the earliest.
    fn offer(&mut self, time: i64, key: &str, version: Ballot, bytes: u64) {
        let memory_for = |key: &str| 2 * ROW_OVERHEAD_BYTES + key.len() as u64;
        self.total_bytes += bytes;
        let is_full = self.memory_bytes + memory_for(key) > CANDIDATES_BYTES_MAX;
        if is_full && self.earliest.peek().is_some_and(|(last, _)| time >= *last) {
            return;
        }
        let Ok(parsed) = Key::parse_stored(key) else { return };
        self.earliest.push((time, Victim { key: parsed, version, bytes }));
        self.memory_bytes += memory_for(key);
        while self.memory_bytes > CANDIDATES_BYTES_MAX
            && let Some((_, last)) = self.earliest.pop()
        {
            self.memory_bytes -= memory_for(last.key.as_str());
        }
    }

    /// The earliest candidates that together make up `share` (0 to 1) of this kind's bytes, but no fewer than `at_least` keys.
    fn take(self, share: f64, at_least: usize) -> impl Iterator<Item = Victim> {
        let mut bytes_left = self.total_bytes as f64 * share;
        let sorted = self.earliest.into_sorted_vec().into_iter().map(|(_, victim)| victim).enumerate();
        // A key is taken if at least half of its bytes fall within the share.
        let is_within_share = move |(index, victim): &(usize, Victim)| {
            bytes_left -= victim.bytes as f64;
            *index < at_least || bytes_left + victim.bytes as f64 / 2.0 >= 0.0
        };
        sorted.take_while(is_within_share).map(|(_, victim)| victim)
    }
}

impl Shard {
    /// Measures the file, without the frames in memory. Blocking: it reads each tombstone.
    pub(crate) fn footprint(&self) -> Result<Footprint, Error> {
        self.query("sizing", footprint)
    }

    /// The keys to evict so that the file has at most this many bytes, not counting tombstones and orphaned pages. `None` if it is within
    /// that limit already. `is_exempt` gets a key and whether it expires, and returns true if the key must not be evicted. Blocking.
    pub(crate) fn victims(
        &self,
        bytes_max: u64,
        is_exempt: impl Fn(&str, bool) -> bool,
    ) -> Result<Option<Vec<Victim>>, Error> {
        self.check_usable()?;
        let reader = self.check_fatal(self.file()?.scanner())?;
        let victims = reader.run(|conn| {
            choose_victims(conn, bytes_max, is_exempt).map_err(Error::sqlite("evicting from", self.path()))
        });
        self.check_fatal(victims)
    }
}

fn footprint(conn: &Connection) -> rusqlite::Result<Footprint> {
    let sizes = "SELECT count(*), coalesce(sum(octet_length(key)), 0), CAST(min(coalesce(ballot, upd)) AS INTEGER) \
        FROM tombstone LEFT JOIN outrigger_ballot USING (key)";
    let (count, key_bytes, oldest): (i64, i64, Option<i64>) = conn.query_row(sizes, [], |row| row.try_into())?;
    let tombstone_bytes = count.unsigned_abs() * TOMBSTONE_OVERHEAD_BYTES + 2 * key_bytes.unsigned_abs();
    Ok(Footprint { used_bytes: queries::used_bytes(conn)?, tombstone_bytes, oldest_tombstone: oldest.map(Ballot) })
}

/// The selection behind `Shard::victims`. Keys from `char(1)` on are those of clients; internal ones begin with a NUL.
fn choose_victims(
    conn: &Connection,
    bytes_max: u64,
    is_exempt: impl Fn(&str, bool) -> bool,
) -> rusqlite::Result<Option<Vec<Victim>>> {
    let Footprint { used_bytes, tombstone_bytes, .. } = footprint(conn)?;
    let CollectionSizes { bytes_by_key, orphaned_bytes } = collection_sizes(conn)?;
    let live_bytes = used_bytes.saturating_sub(tombstone_bytes + orphaned_bytes);
    if live_bytes <= bytes_max {
        return Ok(None);
    }
    // Read every client key, and rank it by its expiry, or else by its version, which is its time of writing.
    let (mut expiring, mut persistent) = (Candidates::default(), Candidates::default());
    let mut all = conn.prepare(
        "SELECT kv.key, kv.upd, octet_length(kv.value), e.expires FROM kv NOT INDEXED \
         LEFT JOIN outrigger_expiry AS e ON e.key = kv.key AND e.upd = kv.upd WHERE kv.key >= char(1)",
    )?;
    let mut rows = all.query([])?;
    while let Some(row) = rows.next()? {
        // What another program has put there is left alone.
        let (Ok(key), Ok(version)) = (row.get_ref(0)?.as_str(), row.get::<_, i64>(1)) else { continue };
        let (value_bytes, expires) = (row.get::<_, i64>(2)?.unsigned_abs(), row.get::<_, Option<i64>>(3)?);
        if is_exempt(key, expires.is_some()) {
            continue;
        }
        let bytes = ROW_OVERHEAD_BYTES + key.len() as u64 + value_bytes + bytes_by_key.get(key).unwrap_or(&0);
        // A key that alone exceeds the limit goes first. Otherwise it would evict all others, and then be evicted too.
        let is_oversized = bytes > bytes_max && bytes_max > 0;
        if is_oversized && let Ok(key) = Key::parse_stored(key) {
            return Ok(Some(vec![Victim { key, version: Ballot(version), bytes }]));
        }
        let kind = if expires.is_some() { &mut expiring } else { &mut persistent };
        kind.offer(expires.unwrap_or(version), key, Ballot(version), bytes);
    }
    // The fraction of the bytes that has to go.
    let share = (live_bytes - bytes_max) as f64 / live_bytes as f64;
    // The larger kind gives up at least one key, so that each selection makes progress.
    let (expiring_min, persistent_min) = if expiring.total_bytes > persistent.total_bytes { (1, 0) } else { (0, 1) };
    Ok(Some(expiring.take(share, expiring_min).chain(persistent.take(share, persistent_min)).collect()))
}

/// The bytes in the pages of large collections.
#[derive(Default)]
struct CollectionSizes {
    bytes_by_key: BTreeMap<String, u64>,
    orphaned_bytes: u64,
}

/// Adds up the pages of each large collection. It finds them by their *anchors*, the rows that link a set of pages to its key.
fn collection_sizes(conn: &Connection) -> rusqlite::Result<CollectionSizes> {
    /// 1114111 is U+10FFFF, the highest character.
    const WITH_PREFIX: &str = "FROM kv WHERE key >= ?1 AND key < ?1 || char(1114111)";
    let mut sizes = CollectionSizes::default();
    let mut anchors = conn.prepare(&format!("SELECT key, CAST(value AS BLOB) {WITH_PREFIX}"))?;
    let mut size = conn.prepare(&format!("SELECT coalesce(sum(octet_length(value)), 0) {WITH_PREFIX}"))?;
    let mut rows = anchors.query([ANCHORS_PREFIX])?;
    while let Some(row) = rows.next()? {
        let key = row.get_ref(0)?.as_str().ok().and_then(|key| Key::parse_stored(key).ok());
        let value = Value::from(row.get::<_, Vec<u8>>(1)?);
        let Some(anchor) = key.and_then(|key| Anchor::parse(&key, &value)) else { continue };
        let bytes = size.query_row([anchor.generation.pages_prefix()], |row| row.get::<_, i64>(0))?.unsigned_abs();
        if anchor.is_used_by(queries::row_by_key(conn, &anchor.owner)?.as_ref()) {
            sizes.bytes_by_key.insert(anchor.owner.as_str().to_owned(), bytes);
        } else {
            sizes.orphaned_bytes += bytes;
        }
    }
    Ok(sizes)
}

#[cfg(test)]
mod tests {
    use crate::store::tests::opened;
    use crate::store::update::Update;
    use crate::types::{Expiry, Key, Value};

    #[tokio::test]
    async fn expiring_and_persistent_keys_lose_the_same_share_and_exempt_keys_stay() {
        let (_dir, store, shard) = opened();
        let value = Value::from(vec![0; 30_000]);
        shard.put("lock/oldest", "holder").await.unwrap();
        for n in 0..8 {
            let expires = Expiry(store.time() + (100 - n) * 3_600_000_000_000);
            for (name, value) in [("lasting", value.clone()), ("expiring", value.clone().expiring(Some(expires)))] {
                shard.update(&Key::parse(&format!("{name} {n}")).unwrap(), Update::put(value), None).await.unwrap();
            }
        }
        let used = shard.footprint().unwrap().used_bytes;
        let victims = |bytes_max| {
            let victims = shard.victims(bytes_max, |key, _| key.starts_with("lock/")).unwrap()?;
            Some(victims.iter().map(|victim| victim.key.as_str()).collect::<Vec<_>>().join(", "))
        };
        assert_eq!(victims(used), None);
        // One byte too many: only the larger kind gives up a key. That is the expiring kind, whose key names are longer, and of those keys
        // number 7 expires first.
        assert_eq!(victims(used - 1).unwrap(), "expiring 7", "the larger kind gives up its earliest key");
        assert_eq!(victims(used / 4 * 3).unwrap(), "expiring 7, expiring 6, lasting 0, lasting 1");
        assert_eq!(victims(0).unwrap().split(", ").count(), 16);
        shard.put("too large", vec![0; 900_000]).await.unwrap();
        assert_eq!(victims(used).unwrap(), "too large");
    }
}
