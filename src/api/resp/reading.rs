//! Reads of this node's copy, answered on the connection's own task: whole runs of them at a time.

use super::connection::{Begun, Connection};
use super::exec::write_value;
use super::request::{ReadAs, Request};
use crate::api::budget::{SMALL_STEPS_MAX, copy_steps};
use crate::api::command::{Address, Consistency};
use crate::api::error::{ApiError, Written};
use crate::api::metrics::Class;
use crate::api::room::ANSWER_ALLOWANCE_BYTES;
use crate::store::Reads;
use crate::store::error::Error as StoreError;
use crate::types::{Key, ShardId, Value};

/// How a run of reads ended.
enum Run {
    /// All that could be answered are; what comes next is held back.
    Over,
    /// This read, whose command took so many bytes, has to wait for something.
    MustWait(Key, ReadAs, usize),
    /// The store failed on one.
    Failed(StoreError),
}

impl Connection {
    pub(super) fn begin_read(&mut self, key: Key, read_as: ReadAs, bytes: usize) -> Begun {
        let at = match self.place(&key) {
            Ok(Some(at)) => at,
            Ok(None) => return Begun::NotYet(Request::Read(key, read_as)),
            Err(error) => return self.fail(&error),
        };
        let open = match self.session.consistency {
            Consistency::Local => self.guest.open_shard(&at.shard),
            Consistency::Quorum => Ok(None),
        };
        let open = match open {
            Ok(open) => open,
            Err(error) => return self.fail(&error),
        };
        if let Some(shard) = open {
            match shard.reading(|reads| self.read_run(reads, &at.shard, (key, read_as, bytes))) {
                Ok(Run::Over) => return Begun::Yes,
                Ok(Run::Failed(error)) => return self.fail(&ApiError::from_store(error, Written::No)),
                // Unsettled, or closed this very moment: waiting settles it, or opens it again. The run may have gone
                // on to another key.
                Ok(Run::MustWait(key, read_as, bytes)) => {
                    return self.begin_waiting(Address { key, ..at }, read_as, bytes);
                }
                Err(StoreError::Closed) => {}
                Err(error) => return self.fail(&ApiError::from_store(error, Written::No)),
            }
        }
        self.begin_waiting(at, read_as, bytes)
    }

    /// Begins a read that waits for a quorum or a file.
    fn begin_waiting(&mut self, at: Address, read_as: ReadAs, bytes: usize) -> Begun {
        let (weight, job) = (self.weigh(&at, bytes, true), self.context().read(at.clone(), read_as));
        self.start(Some(at), Class::Read, weight, job);
        Begun::Yes
    }

    /// Answers a read, and those of the same shard that the input holds right behind it.
    fn read_run(&mut self, reads: &mut Reads<'_>, shard: &ShardId, first: (Key, ReadAs, usize)) -> Run {
        let started = self.guest.monotonic();
        let (mut key, mut read_as, mut bytes) = first;
        let run = loop {
            if reads.would_wait(&key) {
                break Run::MustWait(key, read_as, bytes);
            }
            // One that has to wait is noted again where it does.
            if let Err(refused) = self.guest.spend(&shard.org) {
                self.fail(&refused);
            } else {
                let got = reads.get(&key, |row| self.answer_read(shard, &key, row.map(|(value, _)| value), read_as));
                match got {
                    Ok(()) => {}
                    Err(StoreError::Unsettled | StoreError::Closed) => break Run::MustWait(key, read_as, bytes),
                    Err(error) => break Run::Failed(error),
                }
            }
            if self.is_full() {
                break Run::Over;
            }
            (key, read_as, bytes) = match self.next_request() {
                Some((Request::Read(key, read_as), bytes)) if self.is_free(shard, &key) => (key, read_as, bytes),
                next => {
                    self.held_back = next;
                    break Run::Over;
                }
            };
        };
        let took = self.guest.monotonic().saturating_sub(started);
        self.metrics().seconds(Class::Read).record(took);
        run
    }

    /// Answers with a value that was read, or begins the job that does where that is much work, or has to wait for room.
    fn answer_read(&mut self, shard: &ShardId, key: &Key, value: Option<&Value>, read_as: ReadAs) {
        let length = value.map_or(0, |value| value.as_bytes().len());
        let steps = read_as.steps(length);
        self.slice.spend(copy_steps(length) + steps.min(SMALL_STEPS_MAX));
        match value {
            Some(value) if steps > SMALL_STEPS_MAX => {
                let job = self.context().read_large(value.clone(), read_as);
                self.start(Some(Address { shard: shard.clone(), key: key.clone() }), Class::Read, length, job);
            }
            _ if length > ANSWER_ALLOWANCE_BYTES
                && matches!(read_as, ReadAs::Value)
                && !self.finds_room(shard, length) =>
            {
                let at = Address { shard: shard.clone(), key: key.clone() };
                self.start(Some(at.clone()), Class::Read, length, self.context().read(at, read_as));
            }
            _ => self.answer(|reply| write_value(reply, value, read_as)),
        }
    }

    fn finds_room(&mut self, shard: &ShardId, bytes: usize) -> bool {
        let mut share = self.guest.answer_share(&shard.org);
        share.resize(bytes).map(|()| self.keep_room(share)).is_ok()
    }

    /// True where `key` lives in `shard`, and no command on it is under way.
    fn is_free(&self, shard: &ShardId, key: &Key) -> bool {
        self.session.keyspace.shard_of(key.as_str()).is_ok_and(|at| *at == *shard)
            && (self.busy_keys.is_empty()
                || !self.busy_keys.contains(&Address { shard: shard.clone(), key: key.clone() }))
    }
}
