//! A [`Workspace`] is everything that a running command may access. Pure.
//!
//! - The *transaction buffer* is a private copy of the rows, which records what is read and written.
//! - The *budget* counts CPU work, in *steps* of about a nanosecond. Work is charged before it is done.
//! - A large collection is *paged*: its key holds only a *head*, and its elements are in further rows, the *pages*. The head and its pages
//!   carry the same *generation*, an id that ties them together.
//! - A `Stop` interrupts a command, together with the script or `MULTI` that it is part of, and their changes are undone. Either they have
//!   failed, or they are run again once they have the pages, memory or time that they lacked.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::BytesMut;

use super::key_encoding::encode_key;
use super::keyspace::{Keyspace, several_shards_error};
use super::reply::Reply;
use crate::api::admission::budget::{Budget, Stop, copy_steps};
use crate::api::admission::work_memory::MemoryUse;
use crate::api::error::ApiError;
use crate::api::execution::pages::{PageReader, RequestResources};
use crate::api::execution::transaction_buffer::TransactionBuffer;
use crate::store::update::InvalidChange;
use crate::types::{KEY_BYTES_LIMIT, Key, ShardId, Value};

/// The implementation of a command. It may run many times, and charges long work to its budget before doing it. An error of the command
/// alone, such as `WRONGTYPE`, is written to the reply, and is no [`Stop`].
pub(super) type CommandFn<T = ()> = Box<dyn Fn(&mut Workspace<'_>, &mut Reply<'_>) -> Result<T, Stop> + Send + Sync>;

/// Loads the row of an *undeclared* key into the transaction buffer. That is a key which is not among the command's key arguments, such as
/// one that `SORT ... BY` derives from its pattern.
pub(super) type Fetch<'a> = &'a dyn Fn(&Key, &mut TransactionBuffer) -> Result<(), Stop>;

pub(super) struct Workspace<'a> {
    pub(super) buffer: &'a mut TransactionBuffer,
    pub(super) budget: &'a Budget,
    pub(super) keyspace: &'a Keyspace,
    /// The shard of the transaction buffer, and the function that loads undeclared keys. `None` if the command may not use any.
    pub(super) undeclared_keys: Option<(&'a ShardId, Fetch<'a>)>,
    /// Provides the pages of large collections, and accounts for the command's memory.
    pub(super) resources: &'a Arc<RequestResources>,
    /// The one of its keys from which a blocking pop is to take an element. `None` for other commands, and inside a transaction.
    pub(super) blocking_pop_key: Option<&'a Key>,
    /// What all keys begin with that a search, such as `KEYS`, could have found.
    pub(super) searched_prefix: String,
    /// The keys in its reply.
    pub(super) found_keys: Vec<Key>,
    /// The page reader of the current command, created when the command first opens a paged collection.
    page_reader: OnceCell<Rc<PageReader>>,
}

impl<'a> Workspace<'a> {
    pub(super) fn new(
        buffer: &'a mut TransactionBuffer,
        budget: &'a Budget,
        keyspace: &'a Keyspace,
        resources: &'a Arc<RequestResources>,
        undeclared_keys: Option<(&'a ShardId, Fetch<'a>)>,
    ) -> Self {
        Self {
            buffer,
            budget,
            keyspace,
            resources,
            undeclared_keys,
            blocking_pop_key: None,
            searched_prefix: String::new(),
            found_keys: Vec::new(),
            page_reader: OnceCell::new(),
        }
    }

    /// Runs one command, and adds the pages that it wrote to the buffer. If a page that it needed was missing, its result is discarded.
    pub(super) fn run_command<T>(&mut self, run: impl FnOnce(&mut Self) -> Result<T, Stop>) -> Result<T, Stop> {
        let result = run(self);
        // Without a reader, the command has opened no paged collection.
        let Some(written_pages) = self.page_reader.take().map(|reader| reader.finish(self.budget)) else {
            return result;
        };
        match written_pages {
            Ok(written_pages) => {
                let output = result?;
                self.buffer.write_pages(written_pages)?;
                Ok(output)
            }
            // Report the missing pages together with the heads of their collections. A page has the same generation as its head.
            Err(Stop::NeedsPages(mut missing)) => {
                missing.heads =
                    self.buffer.heads(|generation| missing.pages.iter().any(|page| page.life == generation));
                Err(Stop::NeedsPages(missing))
            }
            Err(stop) => Err(stop),
        }
    }

    /// Accounts for memory that the command is about to allocate.
    pub(super) fn reserve_memory(&self, what: MemoryUse, bytes: usize) -> Result<(), Stop> {
        self.resources.memory.reserve(what, bytes)
    }

    /// The reader through which the current command reads pages. It also collects the pages that the command writes.
    pub(super) fn page_reader(&self) -> Rc<PageReader> {
        Rc::clone(
            self.page_reader
                .get_or_init(|| PageReader::new(self.resources, self.buffer.written_pages().clone(), self.budget)),
        )
    }

    /// The value of an undeclared key. A name that is not a valid key has no value.
    pub(super) fn load_undeclared(&mut self, name: &[u8]) -> Result<Option<Value>, Stop> {
        let Ok(key) = encode_key(name, KEY_BYTES_LIMIT) else { return Ok(None) };
        if !self.buffer.is_loaded(&key) {
            let key_shard = self.keyspace.shard_of(key.as_str())?;
            let (_, fetch) =
                self.undeclared_keys.filter(|(shard, _)| **shard == *key_shard).ok_or_else(several_shards_error)?;
            fetch(&key, self.buffer)?;
        }
        Ok(self.buffer.get(&key))
    }

    /// Changes the bytes of a value, after padding it with zeros to `length`. The value keeps its expiry.
    pub(super) fn pad_and_modify(
        &mut self,
        key: &Key,
        length: usize,
        reply: &mut Reply<'_>,
        change: impl FnOnce(&mut BytesMut, &mut Reply<'_>),
    ) -> Result<(), Stop> {
        let before = self.buffer.get(key).unwrap_or_default();
        if reply.wrong_type_if_collection(Some(&before)) {
            return Ok(());
        }
        let length = length.max(before.as_bytes().len());
        if let Err(why) = self.check_length(length) {
            reply.failure(&why);
            return Ok(());
        }
        self.budget.charge(copy_steps(length))?;
        let mut bytes = BytesMut::with_capacity(length);
        bytes.extend_from_slice(before.as_bytes());
        bytes.resize(length, 0);
        change(&mut bytes, reply);
        self.buffer.put_keeping_expiry(key, Value::from(bytes.freeze()));
        Ok(())
    }

    /// Fails if a value of this length is too large to be stored.
    pub(super) fn check_length(&self, length: usize) -> Result<(), ApiError> {
        let max = self.buffer.value_bytes_max();
        if length > max { Err(ApiError::TooLarge(InvalidChange::TooLarge { max }.to_string())) } else { Ok(()) }
    }
}
