//! The target's side of an import or export: checks values against its limits, and writes them unless `--check` is given.

use outrigger::collections::rdb::file::ValuePart;
use tokio::sync::mpsc::{self, Receiver, Sender};

use super::link::{Backoff, Link, StepFailure};
use super::pages::Ending;
use super::record::{Encoded, Payload, Record};
use super::server::Server;
use super::staging::Staging;
use super::tally::Tally;
use super::wire::{Frame, Pipeline, word};
use crate::cli::failure::Failure;

/// The number of workers, each with a connection to either end. A node runs 256 commands of one connection at once, and 2,048 of one org.
pub(super) const WORKERS: usize = 8;
/// The keys of one pipeline.
pub(super) const BATCH_KEYS_MAX: usize = 512;

/// The state that all writers of a transfer share.
pub(super) struct Destination {
    pub(super) server: Server,
    pub(super) tally: Tally,
    /// `--check`: nothing is written.
    pub(super) is_check: bool,
}

pub(super) struct Writer<'a> {
    pub(super) to: &'a Destination,
    pub(super) link: Link<'a>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(to: &'a Destination) -> Self {
        Self { to, link: to.server.link() }
    }

    pub(super) fn problem(&self, key: &[u8], why: &str) {
        self.to.tally.problem(self.link.database, key, why);
    }

    /// Whether the target has the database, and takes an element of this length.
    fn admit(&self, longest: usize) -> Result<(), String> {
        let server = &self.to.server;
        if !server.has_database(self.link.database) {
            let way_out = if server.is_node { "MOVE the key to one of them" } else { "raise `databases` there" };
            return Err(format!("the target has {} databases; {way_out}", server.databases.unwrap_or(0)));
        }
        match server.element_bytes_max.filter(|max| longest > *max) {
            None => Ok(()),
            Some(max) => Err(format!(
                "it has a value or element of {longest} bytes, and the target takes {max}; raise {}",
                if server.is_node { "store.value_size_max on every node" } else { "proto-max-bulk-len there" }
            )),
        }
    }

    pub(super) async fn write(&mut self, mut records: Vec<Record>) -> Result<(), Failure> {
        let (database, to) = (self.link.database, self.to);
        records.retain(|record| {
            let fits = to.tally.weigh(database, &record.key, record.omission.as_ref());
            fits.and_then(|()| self.admit(record.longest)).inspect_err(|why| self.problem(&record.key, why)).is_ok()
        });
        let mut commands = Pipeline::default();
        records.iter().for_each(|record| self.command(record, &mut commands));
        let replies = self.link.ask_all(&commands, 0).await?;
        drop(commands);
        for (record, reply) in records.into_iter().zip(replies) {
            let refusal = match reply.error().map(|line| self.link.setback(line)) {
                None => None,
                Some(StepFailure::OfKey(why)) => Some(why),
                Some(other) => return Err(other.into_failure()),
            };
            match (record.payload, refusal) {
                (Payload::Large(value), None) if !to.is_check => {
                    Box::pin(self.write_encoded(&record.key, record.expires_at, value)).await?;
                }
                // The target cannot read this encoding, or not so much at once.
                (Payload::Whole(dump), Some(_)) if !to.is_check => {
                    Box::pin(self.write_encoded(&record.key, record.expires_at, Encoded::Dump(dump))).await?;
                }
                (_, Some(why)) => self.problem(&record.key, &why),
                (_, None) => self.count(record.bytes, &reply),
            }
        }
        Ok(())
    }

    /// Counts a copied key. With `--check`, `reply` is that of `TYPE`, and shows whether the key would be replaced.
    fn count(&self, bytes: usize, reply: &Frame) {
        self.to.tally.copied.add(1);
        self.to.tally.bytes.add(bytes);
        self.to.tally.existing.add((self.to.is_check && reply.text() != Some(b"none")).into());
    }

    /// Adds the command that writes a record. For `--check` and large values it is `TYPE`, which shows whether the target accepts the key.
    fn command(&self, Record { key, expires_at, payload, .. }: &Record, out: &mut Pipeline) {
        // For `RESTORE`, 0 means no expiry.
        let at = expires_at.map(|millis| word(&millis.max(1)));
        match (payload, at.as_deref()) {
            _ if self.to.is_check => out.push(&[b"TYPE", key]),
            (Payload::Large(_), _) => out.push(&[b"TYPE", key]),
            (Payload::Text(text), None) => out.push(&[b"SET", key, text]),
            (Payload::Text(text), Some(at)) => out.push(&[b"SET", key, text, b"PXAT", at]),
            (Payload::Whole(dump), at) => out.push(&[b"RESTORE", key, at.unwrap_or(b"0"), dump, b"REPLACE", b"ABSTTL"]),
        }
    }

    pub(super) async fn delete(&mut self, keys: &[&[u8]]) -> Result<(), Failure> {
        if self.to.is_check || self.admit(0).is_err() {
            return Ok(());
        }
        // A node carries out one `UNLINK` at a time for each connection, but its keys side by side.
        if keys.len() > 1
            && let Frame::Integer(count) = self.link.ask(&[&[&b"UNLINK"[..]], keys].concat()).await?
        {
            self.to.tally.deleted.add(usize::try_from(count).unwrap_or(0));
            return Ok(());
        }
        for key in keys {
            let reply = self.link.ask(&[b"UNLINK", key]).await?;
            match reply.error().map(|line| self.link.setback(line)) {
                None => self.to.tally.deleted.add(reply.number().unwrap_or(0)),
                Some(StepFailure::OfKey(why)) => self.problem(key, &why),
                Some(other) => return Err(other.into_failure()),
            }
        }
        Ok(())
    }

    async fn write_encoded(&mut self, key: &[u8], expires_at: Option<i64>, value: Encoded) -> Result<(), Failure> {
        let read = async |chunks| value.clone().read(chunks).await.map(|()| Ending { expires_at, ..Ending::default() });
        self.write_chunks(key, read).await.map(drop)
    }

    /// Writes the value that `read` sends, and begins anew after an outage. True if it changed while it was read.
    pub(super) async fn write_chunks(
        &mut self,
        key: &[u8],
        mut read: impl AsyncFnMut(Sender<Vec<ValuePart>>) -> Result<Ending, StepFailure>,
    ) -> Result<bool, Failure> {
        if let Err(why) = self.admit(0) {
            self.problem(key, &why);
            return Ok(false);
        }
        let mut backoff = Backoff::default();
        loop {
            let (mut staging, (sender, receiver)) = (Staging::new(&self.to.server), mpsc::channel(1));
            let (ending, staged) = tokio::join!(Box::pin(read(sender)), Box::pin(self.stage(&mut staging, receiver)));
            let ended = match staged.and_then(|bytes| Ok((bytes, ending?))) {
                Ok((bytes, ending)) => {
                    self.finish(key, &mut staging, bytes, &ending).await.map(|()| ending.has_changed)
                }
                Err(setback) => Err(setback),
            };
            if let Err(StepFailure::Fatal(failure)) = ended {
                return Err(failure);
            }
            staging.discard(&mut self.link).await?;
            match ended {
                Err(StepFailure::Passing(why)) => backoff.wait(&why).await?,
                Err(StepFailure::OfKey(why)) => {
                    self.problem(key, &why);
                    return Ok(false);
                }
                ended => return ended.map_err(StepFailure::into_failure),
            }
        }
    }

    /// Returns the bytes of the elements. After an element that is too long it reads on without writing, so that the error names the longest.
    async fn stage(
        &mut self,
        staging: &mut Staging,
        mut chunks: Receiver<Vec<ValuePart>>,
    ) -> Result<usize, StepFailure> {
        let (mut bytes, mut longest) = (0, 0);
        while let Some(parts) = chunks.recv().await {
            bytes += parts.iter().flat_map(ValuePart::strings).map(<[u8]>::len).sum::<usize>();
            longest = parts.iter().map(ValuePart::element_bytes).fold(longest, usize::max);
            if !self.to.is_check && self.admit(longest).is_ok() {
                staging.add(&mut self.link, &parts).await?;
                self.to.tally.chunks.add(1);
            }
        }
        self.admit(longest).map(|()| bytes).map_err(StepFailure::OfKey)
    }

    /// Renames the staged value to `key`, or deletes `key` if the source had no value.
    async fn finish(
        &mut self,
        key: &[u8],
        staging: &mut Staging,
        bytes: usize,
        ending: &Ending,
    ) -> Result<(), StepFailure> {
        self.to.tally.weigh(self.link.database, key, ending.omission.as_ref()).map_err(StepFailure::OfKey)?;
        if ending.is_absent || !(staging.is_begun || self.to.is_check) {
            return Ok(self.delete(&[key]).await?);
        }
        let reply = self.link.ask(&[b"TYPE", key]).await?;
        if let Some(line) = reply.error() {
            return Err(self.link.setback(line));
        }
        if !self.to.is_check {
            staging.commit(&mut self.link, key, ending.expires_at).await?;
            staging.is_begun = false;
        }
        self.count(bytes, &reply);
        Ok(())
    }
}
