//! A worker of an import or export. It has a connection to the source and one to the target, and copies or compares batches of keys.
//!
//! With `--follow`, keys that change on the source are queued in the *backlog*, to be copied again. A worker *claims* a key there while it
//! copies it, so that no two workers copy one key at once.

use std::cell::RefCell;
use std::sync::Arc;

use outrigger::clock::Clock;
use outrigger::collections::rdb::file::read_timed_dump;

use super::backlog::Backlog;
use super::fetch::{DUMPS_BYTES_MAX, Fetched, Fetcher};
use super::health::ServerHealth;
use super::link::{Link, StepFailure};
use super::record::{Encoded, PartSink, Record};
use super::server::Server;
use super::tally::describe_key;
use super::writer::{Destination, Writer};
use super::{fingerprint, pages};
use crate::cli::failure::Failure;
use crate::cli::wire::{Frame, Pipeline};

/// How many times a large value is read if it keeps changing. With `--follow`, a notification queues it again instead.
const LARGE_READS_MAX: usize = 3;
const UNKNOWN_ENCODINGS: &str = "this program knows the values of Redis up to 8.8 and Valkey up to 9.1, and reads later ones by \
    ordinary commands; what those do not show, such as the times at which a set's members expire, is not copied";

/// A transfer between two servers.
pub(super) struct Endpoints {
    pub(super) source: Server,
    pub(super) target: Destination,
    /// The one database that is moved, if not all are.
    pub(super) database: Option<u64>,
    /// `--allow-empty`.
    pub(super) allows_empty: bool,
    /// `--allow-stale`.
    pub(super) allows_stale: bool,
    /// Only with `--follow`.
    pub(super) backlog: Option<RefCell<Backlog>>,
    pub(super) clock: Arc<dyn Clock>,
}

impl Endpoints {
    pub(super) fn includes_database(&self, database: u64) -> bool {
        self.database.is_none_or(|only| only == database)
    }

    /// Without `--follow`: fails if the source is out of date, or no longer the one whose keys were scanned.
    pub(super) fn confirm_source(&self, now: &ServerHealth) -> Result<(), Failure> {
        let staleness = self.source.staleness(now).filter(|_| !self.allows_stale);
        self.source.fail_if(self.source.loss_between(&self.source.at_start, now).or(staleness))
    }

    /// Whether keys that the source was just found to lack may be deleted on the target, which may have the only copy. It is asked each
    /// time, and afterwards, as the source can lose its data at any moment. `link` leads to the source.
    async fn may_delete(&self, link: &mut Link<'_>, after_restart: bool) -> Result<bool, Failure> {
        // A node keeps its keys through a restart.
        if self.source.is_outrigger {
            return Ok(true);
        }
        let now = ServerHealth::read(link).await?;
        if self.backlog.is_none() {
            self.confirm_source(&now)?;
        }
        if self.source.staleness(&now).is_some() {
            return Ok(false);
        }
        if now.generation() == self.source.at_start.generation() || self.allows_empty {
            return Ok(true);
        }
        // One that came back empty may have been written since. One that has only changed its role has loaded nothing, and lost nothing.
        let history = self.source.at_start.info.get("master_replid");
        let is_continued = ["master_replid", "master_replid2"].iter().any(|name| now.info.get(name) == history);
        // A replica loads whatever its primary has, even if that came back empty.
        let has_loaded = !now.is_replica() && now.info.number("rdb_last_load_keys_loaded") > Some(0);
        Ok(after_restart && (is_continued || has_loaded) && self.source.has_keys(link.database).await?)
    }
}

pub(super) struct Worker<'a> {
    endpoints: &'a Endpoints,
    source: Link<'a>,
    pub(super) writer: Writer<'a>,
}

impl<'a> Worker<'a> {
    pub(super) fn new(endpoints: &'a Endpoints) -> Self {
        Self { endpoints, source: endpoints.source.link(), writer: Writer::new(&endpoints.target) }
    }

    pub(super) fn select(&mut self, database: u64) {
        (self.source.database, self.writer.link.database) = (database, database);
    }

    /// Makes the keys on the target what they are on the source. Those that another worker has claimed are left to the backlog.
    pub(super) async fn copy(&mut self, mut keys: Vec<Vec<u8>>) -> Result<(), Failure> {
        if let Some(backlog) = &self.endpoints.backlog {
            backlog.borrow_mut().claim(self.source.database, &mut keys, self.endpoints.clock.monotonic());
        }
        self.copy_claimed(keys).await
    }

    /// Copies keys that this worker has claimed in the backlog of `--follow`, so that no other copies them at once, and releases them.
    pub(super) async fn copy_claimed(&mut self, keys: Vec<Vec<u8>>) -> Result<(), Failure> {
        let large = Box::pin(self.copy_small(&keys)).await?;
        keys.into_iter().filter(|key| !large.contains(key)).for_each(|key| self.release(key));
        for key in large {
            Box::pin(self.copy_large(&key)).await?;
            self.release(key);
        }
        Ok(())
    }

    fn release(&self, key: Vec<u8>) {
        if let Some(backlog) = &self.endpoints.backlog {
            backlog.borrow_mut().release(self.source.database, key);
        }
    }

    /// Copies the keys whose values can be read with one `DUMP`, and deletes from the target those that the source lacks.
    /// Returns the other keys, which have to be read in chunks.
    async fn copy_small(&mut self, keys: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, Failure> {
        let (mut fetcher, mut large) = (Fetcher::new(&mut self.source, keys).await?, Vec::new());
        while let Some(fetched) = fetcher.next(&self.endpoints.source, &mut self.source).await? {
            let (mut records, mut weight, mut absent) = (Vec::with_capacity(fetched.len()), 0, Vec::new());
            for (key, found) in fetched {
                // Write early if the decoded values have grown large: a string may be many times as long as its dump.
                if weight > DUMPS_BYTES_MAX {
                    self.writer.write(std::mem::take(&mut records)).await?;
                    weight = 0;
                }
                match found {
                    Fetched::Absent => absent.push(key),
                    Fetched::Large => large.push(key.to_vec()),
                    Fetched::Refused(why) => self.writer.report_problem(key, &why),
                    Fetched::Dump { dump, expires_at } => {
                        let dump = Arc::new(dump);
                        let read = |bytes_max, sink: PartSink<'_>| read_timed_dump(&dump, bytes_max, sink);
                        match Record::new(key.to_vec(), expires_at, read, Encoded::Dump(Arc::clone(&dump))) {
                            Ok(record) => {
                                weight += record.approximate_bytes();
                                records.push(record);
                            }
                            // The encoding is newer than this program. Reading in chunks uses ordinary commands, so it still works.
                            Err(_) => {
                                self.endpoints.target.report.warn_once(UNKNOWN_ENCODINGS);
                                large.push(key.to_vec());
                            }
                        }
                    }
                }
            }
            self.writer.write(records).await?;
            if !absent.is_empty() && self.may_delete(true).await? {
                self.writer.delete(&absent).await?;
            }
        }
        Ok(large)
    }

    /// Copies one value in chunks, and starts over if it changed while it was read.
    async fn copy_large(&mut self, key: &[u8]) -> Result<(), Failure> {
        let Self { endpoints, source, writer } = self;
        if endpoints.source.is_newer_than_known() {
            endpoints.target.report.warn_once(UNKNOWN_ENCODINGS);
        }
        for _ in 0..LARGE_READS_MAX {
            let read = async |chunks| {
                let metadata = pages::read(&endpoints.source, source, key, chunks).await?;
                if metadata.is_absent && !Box::pin(endpoints.may_delete(source, true)).await? {
                    return Err(StepFailure::KeyError("the source has lost it while it was read".to_owned()));
                }
                Ok(metadata)
            };
            let has_changed = writer.write_chunks(key, read).await?;
            if !has_changed || endpoints.backlog.is_some() || endpoints.target.is_dry_run {
                return Ok(());
            }
        }
        writer.report_problem(key, "it kept changing while it was read, so its copy is of no one moment; use --follow");
        Ok(())
    }

    /// Those of the keys that are not the same on both ends.
    pub(super) async fn differing(&mut self, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, Failure> {
        let (source, target) = (&self.endpoints.source, &self.endpoints.target.server);
        if !target.has_database(self.source.database) {
            return Ok(keys);
        }
        // A stream's counters, such as entries-added, are compared only if both servers keep them. A fingerprint is a hash of a key's
        // value, with its expiry. `there` are the source's, and `here` the target's.
        let has_counters = source.is_version_7 && target.is_version_7;
        let (there, here) = tokio::try_join!(
            Box::pin(fingerprint::fetch_fingerprints(source, &mut self.source, &keys, has_counters)),
            Box::pin(fingerprint::fetch_fingerprints(target, &mut self.writer.link, &keys, has_counters)),
        )?;
        let are_same = there.iter().zip(&here).map(|(there, here)| there.matches(here));
        Ok(keys.into_iter().zip(are_same).filter_map(|(key, is_same)| (!is_same).then_some(key)).collect())
    }

    pub(super) async fn may_delete(&mut self, after_restart: bool) -> Result<bool, Failure> {
        Box::pin(self.endpoints.may_delete(&mut self.source, after_restart)).await
    }

    /// Those of the keys that the source does not have, and the target still has.
    pub(super) async fn only_on_target(&mut self, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>, Failure> {
        let keys = keys_where(&mut self.source, keys, false).await?;
        keys_where(&mut self.writer.link, keys, true).await
    }
}

/// Those of `keys` that exist on the server, or those that do not if `exists` is false.
async fn keys_where(link: &mut Link<'_>, keys: Vec<Vec<u8>>, exists: bool) -> Result<Vec<Vec<u8>>, Failure> {
    let mut queries = Pipeline::default();
    // `PTTL` stands in for `EXISTS`: an Outrigger node runs many `PTTL`s of a pipeline at once, but `EXISTS` only one at a time.
    keys.iter().for_each(|key| queries.push(&[b"PTTL", key]));
    let mut kept = Vec::new();
    // The 0 is the budget for long strings in the replies: `PTTL` returns none.
    for (key, reply) in keys.into_iter().zip(link.ask_all(&queries, 0).await?) {
        let is_there = match reply {
            // -2 means that there is no such key.
            Frame::Integer(left) => left != -2,
            // A node before 0.5.0 has no key with a name that it refuses.
            Frame::Error(line) if line.contains("key_size_max") => false,
            other => {
                let key = describe_key(link.database, &key);
                return Err(link.unexpected("PTTL", &other).into_failure().map(|why| format!("{key}: {why}")));
            }
        };
        kept.extend((is_there == exists).then_some(key));
    }
    Ok(kept)
}
