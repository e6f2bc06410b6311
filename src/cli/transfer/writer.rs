//! The target's side of an import or export: checks values against the target's limits, and writes or deletes keys there. With `--check`,
//! the writes are rehearsed, and nothing is changed.
//!
//! Small values are written many to a pipeline, each by one `SET` or `RESTORE` (`Writer::write`). A large value is *staged*: built in
//! chunks under a temporary key, and then renamed, so that no client sees a part of it (`Writer::write_chunks`).
//!
//! A value may have an *unsupported part*, such as what a module has attached to its key. A minor one is left out with a warning. Any other
//! means that the key cannot be copied.
//!
//! A key that cannot be copied is reported as a *problem*, and the transfer goes on. Transient failures are retried. Only a fatal error or
//! a long outage is returned as a `Failure`, which ends the transfer.

use outrigger::collections::rdb::file::{TimedPart, UnsupportedPart};
use tokio::sync::mpsc::{self, Receiver, Sender};

use super::link::{Backoff, Link, StepFailure};
use super::pages::ValueMetadata;
use super::record::{Encoded, Payload, Record};
use super::server::{OWN_PREFIX, Server};
use super::staging::Staging;
use super::tally::{TransferReport, reason};
use crate::cli::failure::Failure;
use crate::cli::wire::{Frame, Pipeline, decimal_arg};

/// The number of workers, each with a connection to either end. A node runs 256 commands of one connection at once, and 2,048 of one org.
pub(super) const WORKERS: usize = 8;
/// The keys of one pipeline.
pub(super) const BATCH_KEYS_MAX: usize = 512;

/// The state that all writers of a transfer share.
pub(super) struct Destination {
    /// The target: an Outrigger node or another Redis server, with its limits.
    pub(super) server: Server,
    /// The counters, and the keys with problems.
    pub(super) report: TransferReport,
    /// `--check`: nothing is written.
    pub(super) is_dry_run: bool,
}

impl Destination {
    /// Whether values are sent, if only to be discarded. A node judges no command while it queues it, so `--check` sends it none.
    fn gets_values(&self) -> bool {
        !(self.is_dry_run && self.server.is_outrigger)
    }
}

/// One worker's connection to the target.
pub(super) struct Writer<'a> {
    pub(super) destination: &'a Destination,
    pub(super) link: Link<'a>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(destination: &'a Destination) -> Self {
        Self { destination, link: destination.server.link() }
    }

    /// Reports that `key`, in the selected database, could not be copied.
    pub(super) fn report_problem(&self, key: &[u8], why: &str) {
        self.destination.report.problem(self.link.database, key, why);
    }

    /// Checks that the target has the selected database. The error is a message for the user.
    fn check_database(&self) -> Result<(), String> {
        let server = &self.destination.server;
        if server.has_database(self.link.database) {
            return Ok(());
        }
        let advice = if server.is_outrigger { "MOVE the key to one of them" } else { "raise `databases` there" };
        Err(format!("the target has {} databases; {advice}", server.databases.unwrap_or(0)))
    }

    /// Like `check_database`, and also checks that the target accepts the key, an element of `longest` bytes, and the times of fields.
    fn check_limits(&self, key: &[u8], longest: usize, has_expiring_fields: bool) -> Result<(), String> {
        self.check_database()?;
        let server = &self.destination.server;
        if has_expiring_fields && !server.has_expiring_fields {
            return Err(reason(&UnsupportedPart::ExpiringFields));
        }
        if let Some(max) = server.key_bytes_max {
            outrigger::api::encode_key(key, max).map_err(|why| why.to_string())?;
        }
        match server.element_bytes_max.filter(|max| longest > *max) {
            None => Ok(()),
            Some(max) => Err(format!(
                "it has a value or element of {longest} bytes, and the target takes {max}; raise {}",
                if server.is_outrigger { "store.value_size_max on every node" } else { "proto-max-bulk-len there" }
            )),
        }
    }

    /// Checks that a record can be copied, and is within the target's limits.
    fn check_record(&self, record: &Record) -> Result<(), String> {
        self.destination.report.check_unsupported_part(
            self.link.database,
            &record.key,
            record.unsupported_part.as_ref(),
        )?;
        self.check_limits(&record.key, record.longest, record.has_expiring_fields)
    }

    /// Writes a batch of keys in one pipeline. Large values, and dumps that the target refuses, are then written in chunks.
    pub(super) async fn write(&mut self, mut records: Vec<Record>) -> Result<(), Failure> {
        records.retain(|record| {
            self.check_record(record).inspect_err(|why| self.report_problem(&record.key, why)).is_ok()
        });
        let mut commands = Pipeline::default();
        records.iter().for_each(|record| self.push_command(record, &mut commands));
        // These commands return no long strings, so the replies need no memory budget. `ask_all` retries transient errors.
        let reply_bytes_max = 0;
        let replies = match self.destination.is_dry_run {
            true => Box::pin(self.rehearse(&commands, records.iter().map(|record| &*record.key))).await?,
            false => self.link.ask_all(&commands, reply_bytes_max).await?,
        };
        drop(commands);
        for (record, reply) in records.into_iter().zip(replies) {
            // An error that concerns only this key is a refusal. Any other ends the transfer.
            let refusal = match reply.error().map(|line| self.link.step_failure(line)) {
                None => None,
                Some(StepFailure::KeyError(why)) => Some(why),
                Some(other) => return Err(other.into_failure()),
            };
            match (record.payload, refusal) {
                // The pipeline only probed this key. Its value is written now.
                (Payload::Chunked(value), None) if self.destination.gets_values() => {
                    Box::pin(self.write_encoded(&record.key, record.expires_at, value)).await?;
                }
                // `RESTORE` was refused: the target cannot read this encoding, or not so much at once. Ordinary commands may still work.
                (Payload::Dump(dump), Some(_)) if self.destination.gets_values() => {
                    Box::pin(self.write_encoded(&record.key, record.expires_at, Encoded::Dump(dump))).await?;
                }
                (_, Some(why)) => self.report_problem(&record.key, &why),
                (_, None) => self.count_copied(record.bytes, &reply),
            }
        }
        Ok(())
    }

    /// For `--check`. `commands` has one for each key. Returns its refusal, or else the key's `TYPE`.
    async fn rehearse(
        &mut self,
        commands: &Pipeline,
        keys: impl Iterator<Item = &[u8]>,
    ) -> Result<Vec<Frame>, Failure> {
        let mut queries = Pipeline::default();
        keys.for_each(|key| queries.push(&[b"TYPE", key]));
        let types = self.link.ask_all(&queries, 0).await?;
        if types.is_empty() {
            return Ok(types);
        }
        if !self.destination.gets_values() {
            return self.probe_node(b"SET", &[b"-", b"XX"]).await.map(|()| types);
        }
        let queued = self.link.rehearse(commands).await.map_err(StepFailure::into_failure)?;
        Ok(queued
            .into_iter()
            .zip(types)
            .map(|(queued, found)| if queued.error().is_some() { queued } else { found })
            .collect())
    }

    /// Sends a node a write that does nothing to a missing key. Like any other it needs the right, a quorum, and room in the quota.
    async fn probe_node(&mut self, command: &[u8], arguments: &[&[u8]]) -> Result<(), Failure> {
        let key = format!("{OWN_PREFIX}{:08x}", rand::random::<u32>());
        let reply = Box::pin(self.link.ask(&[&[command, key.as_bytes()], arguments].concat())).await?;
        reply.error().map_or(Ok(()), |line| Err(self.link.step_failure(line).into_failure()))
    }

    /// For `--check`: fails if the target would not delete these keys.
    pub(super) async fn rehearse_deletion(&mut self, keys: &[Vec<u8>]) -> Result<(), Failure> {
        if keys.is_empty() || self.check_database().is_err() {
            return Ok(());
        }
        if !self.destination.gets_values() {
            return self.probe_node(b"UNLINK", &[]).await;
        }
        let mut commands = Pipeline::default();
        keys.iter().for_each(|key| commands.push(&[b"UNLINK", key]));
        self.link.rehearse_all(&commands).await.map_err(StepFailure::into_failure)
    }

    /// Counts a copied key. With `--check`, `reply` is that of `TYPE`, and shows whether the key would be replaced.
    fn count_copied(&self, bytes: usize, reply: &Frame) {
        self.destination.report.copied.add(1);
        self.destination.report.bytes.add(bytes);
        self.destination.report.existing.add((self.destination.is_dry_run && reply.text() != Some(b"none")).into());
    }

    /// Adds the command that writes a record. For large values it is `TYPE`, which shows whether the target accepts the key.
    fn push_command(&self, Record { key, expires_at, payload, .. }: &Record, out: &mut Pipeline) {
        // For `RESTORE`, 0 means no expiry.
        let at = expires_at.map(|millis| decimal_arg(&millis.max(1)));
        match (payload, at.as_deref()) {
            _ if !self.destination.gets_values() => {}
            (Payload::Chunked(_), _) => out.push(&[b"TYPE", key]),
            (Payload::String(text), None) => out.push(&[b"SET", key, text]),
            (Payload::String(text), Some(at)) => out.push(&[b"SET", key, text, b"PXAT", at]),
            (Payload::Dump(dump), at) => out.push(&[b"RESTORE", key, at.unwrap_or(b"0"), dump, b"REPLACE", b"ABSTTL"]),
        }
    }

    /// Deletes keys on the target. A database that the target lacks has none to delete.
    pub(super) async fn delete(&mut self, keys: &[&[u8]]) -> Result<(), Failure> {
        if self.destination.is_dry_run || self.check_database().is_err() {
            return Ok(());
        }
        // Try one `UNLINK` for all keys: a node deletes one command's keys in one write.
        if keys.len() > 1
            && let Frame::Integer(count) = self.link.ask(&[&[&b"UNLINK"[..]], keys].concat()).await?
        {
            self.destination.report.deleted.add(usize::try_from(count).unwrap_or(0));
            return Ok(());
        }
        // There is only one key, or the target refused the batch. Deleting one by one shows which key is at fault.
        for key in keys {
            let reply = self.link.ask(&[b"UNLINK", key]).await?;
            match reply.error().map(|line| self.link.step_failure(line)) {
                None => self.destination.report.deleted.add(reply.number().unwrap_or(0)),
                Some(StepFailure::KeyError(why)) => self.report_problem(key, &why),
                Some(other) => return Err(other.into_failure()),
            }
        }
        Ok(())
    }

    /// Decodes a value that is in Redis' dump encoding, and writes it in chunks.
    async fn write_encoded(&mut self, key: &[u8], expires_at: Option<i64>, value: Encoded) -> Result<(), Failure> {
        let read = async |chunks| {
            value.clone().read(chunks).await.map(|()| ValueMetadata { expires_at, ..ValueMetadata::default() })
        };
        self.write_chunks(key, read).await.map(drop)
    }

    /// Writes one large value. `read` sends its chunks into the channel, and then returns a `ValueMetadata`: the expiry, and whether the
    /// value was absent or changed meanwhile. After a transient failure, `read` is called again from the start.
    /// Returns true if the value changed on the source while it was read, so that the copy may be inconsistent.
    pub(super) async fn write_chunks(
        &mut self,
        key: &[u8],
        mut read: impl AsyncFnMut(Sender<Vec<TimedPart>>) -> Result<ValueMetadata, StepFailure>,
    ) -> Result<bool, Failure> {
        if let Err(why) = self.check_database() {
            self.report_problem(key, &why);
            return Ok(false);
        }
        let mut backoff = Backoff::default();
        loop {
            // Each attempt has a new temporary key, which is deleted afterwards unless it was renamed.
            let mut staging = Staging::new(&self.destination.server, self.destination.is_dry_run);
            match self.try_write_chunks(key, &mut staging, &mut read).await {
                Ok(metadata) => {
                    staging.discard(&mut self.link).await?;
                    return Ok(metadata.has_changed);
                }
                Err(StepFailure::Transient(why)) => {
                    staging.discard(&mut self.link).await?;
                    backoff.wait(&why).await?;
                }
                Err(StepFailure::KeyError(why)) => {
                    staging.discard(&mut self.link).await?;
                    self.report_problem(key, &why);
                    return Ok(false);
                }
                Err(StepFailure::Fatal(failure)) => return Err(failure),
            }
        }
    }

    /// One attempt of `write_chunks`: reads and stages the value concurrently, and then moves it to `key`.
    async fn try_write_chunks(
        &mut self,
        key: &[u8],
        staging: &mut Staging,
        read: &mut impl AsyncFnMut(Sender<Vec<TimedPart>>) -> Result<ValueMetadata, StepFailure>,
    ) -> Result<ValueMetadata, StepFailure> {
        let (sender, receiver) = mpsc::channel(1);
        let (metadata, staged_bytes) =
            tokio::join!(Box::pin(read(sender)), Box::pin(self.stage(key, staging, receiver)));
        // If both have failed, the error of staging is the one that is returned.
        let staged_bytes = staged_bytes?;
        let metadata = metadata?;
        self.finish(key, staging, staged_bytes, &metadata).await?;
        Ok(metadata)
    }

    /// Appends the received chunks to the temporary key, and returns the total size of their elements. After an element that is too long it
    /// reads on without writing, so that the error names the longest.
    async fn stage(
        &mut self,
        key: &[u8],
        staging: &mut Staging,
        mut chunks: Receiver<Vec<TimedPart>>,
    ) -> Result<usize, StepFailure> {
        let (mut bytes, mut longest, mut has_expiring_fields) = (0, 0, false);
        while let Some(parts) = chunks.recv().await {
            for TimedPart { part, expires_at } in &parts {
                bytes += part.strings().map(<[u8]>::len).sum::<usize>();
                longest = part.element_bytes().max(longest);
                has_expiring_fields |= expires_at.is_some();
            }
            if self.destination.gets_values() && self.check_limits(key, longest, has_expiring_fields).is_ok() {
                staging.add(&mut self.link, &parts).await?;
                self.destination.report.chunks.add(1);
            }
        }
        self.check_limits(key, longest, has_expiring_fields).map(|()| bytes).map_err(StepFailure::KeyError)
    }

    /// Renames the staged value to `key`, or deletes `key` if the source had no value.
    async fn finish(
        &mut self,
        key: &[u8],
        staging: &mut Staging,
        bytes: usize,
        metadata: &ValueMetadata,
    ) -> Result<(), StepFailure> {
        self.destination
            .report
            .check_unsupported_part(self.link.database, key, metadata.unsupported_part.as_ref())
            .map_err(StepFailure::KeyError)?;
        // If no chunk was staged, the value was empty, which in Redis means absent. `--check` never stages any.
        if metadata.is_absent || !(staging.may_exist || self.destination.is_dry_run) {
            return Ok(self.delete(&[key]).await?);
        }
        // `TYPE` shows whether the target accepts the key, and whether it already has it.
        let reply = self.link.ask(&[b"TYPE", key]).await?;
        if let Some(line) = reply.error() {
            return Err(self.link.step_failure(line));
        }
        if self.destination.gets_values() {
            staging.commit(&mut self.link, key, metadata.expires_at).await?;
            // The temporary key is gone, so there is nothing to discard.
            staging.may_exist = false;
        } else {
            self.probe_node(b"SET", &[b"-", b"XX"]).await?;
        }
        self.count_copied(bytes, &reply);
        Ok(())
    }
}
