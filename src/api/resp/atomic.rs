//! Commands that take effect at one moment: a transaction, a script, and `MSET` and the like.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::exec::{Answered, Context};
use super::interpret::carry_out;
use super::reply::{Reply, Version, check_reply_bytes};
use super::request::Request;
use super::script;
use crate::api::access::Want;
use crate::api::attempts::{Attempts, Settled};
use crate::api::budget::{Budget, ITEM_STEPS, SLICE_STEPS, Slice, Stop, copy_steps};
use crate::api::command::{Address, Consistency};
use crate::api::error::ApiError;
use crate::api::guest::Guest;
use crate::api::room::Share;
use crate::api::scratch::{self, Scratch};
use crate::api::service::not_blind;
use crate::store::transaction::{InvalidTransaction, TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX};
use crate::types::{Key, ShardId, Value};

/// The most work of a transaction that is done on its connection's own task.
const ON_TASK_STEPS_MAX: usize = 2 * SLICE_STEPS;

/// The keys that `WATCH` named, and which versions they had then.
#[derive(Debug, Default)]
pub(super) struct Watched {
    keys: HashMap<Address, scratch::Version>,
    /// Why nobody knows whether a key has changed.
    failed: Option<ApiError>,
}

/// Shared with the command that looks the keys up.
pub(super) type SharedWatched = Arc<Mutex<Watched>>;

/// One command of a [`Batch`].
#[derive(Debug)]
pub(super) enum Step {
    Do(Request),
    /// It asks for nothing that has to do with keys, or its arguments are wrong.
    Answered(BytesMut),
}

/// Commands that happen at one moment.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) steps: Vec<Step>,
    pub(super) watched: Watched,
    /// Whether the answers come as one array.
    pub(super) is_listed: bool,
}

impl Batch {
    fn of(request: Request) -> Self {
        Self { steps: vec![Step::Do(request)], ..Self::default() }
    }

    fn requests(&self) -> impl Iterator<Item = &Request> {
        self.steps.iter().filter_map(|step| match step {
            Step::Do(request) => Some(request),
            Step::Answered(_) => None,
        })
    }

    /// Carries all of it out, and returns the reply.
    fn run(&self, scratch: &mut Scratch, version: Version, guest: &Guest, budget: &Budget) -> Result<BytesMut, Stop> {
        let mut out = BytesMut::new();
        if self.is_listed {
            Reply::new(&mut out, version).array(self.steps.len());
        }
        for step in &self.steps {
            match step {
                Step::Answered(answer) => {
                    budget.pay(copy_steps(answer.len()))?;
                    out.extend_from_slice(answer);
                }
                Step::Do(Request::Eval(call)) => {
                    script::run(call, scratch, guest, budget, &mut Reply::new(&mut out, version))?;
                }
                Step::Do(request) => {
                    carry_out(request, scratch, budget, &mut Reply::new(&mut out, version))?;
                }
            }
            check_reply_bytes(out.len())?;
        }
        Ok(out)
    }

    /// What errors call it.
    fn name(&self) -> &'static str {
        match self.steps.first() {
            _ if self.is_listed => "the transaction",
            Some(Step::Do(Request::Eval(_))) => "the script",
            _ => "the command",
        }
    }
}

impl Context {
    /// Carries out one command of several keys.
    pub(super) async fn at_once(self, request: Request) -> Answered {
        self.atomically(Batch::of(request)).await
    }

    /// Carries out commands that take effect at one moment, or not at all.
    pub(super) async fn atomically(self, batch: Batch) -> Answered {
        let ended = self.carry_out(batch).await;
        match ended {
            Ok(Some(reply)) => self.written_within(Ok(reply)),
            ended => self.reply(ended.map(|_| ()), |reply, ()| reply.nil_array()),
        }
    }

    /// The reply; none where a watched key has changed.
    async fn carry_out(&self, mut batch: Batch) -> Result<Option<(BytesMut, Share)>, ApiError> {
        if self.writes == Consistency::Local {
            return Err(not_blind());
        }
        let watched = std::mem::take(&mut batch.watched);
        if let Some(why) = watched.failed {
            return Err(why);
        }
        let named = batch.requests().flat_map(Request::keys).chain(watched.keys.keys().map(|at| &at.key)).collect();
        let (shard, keys) = self.gather(named, batch.is_listed).await?;
        // The login may have changed since.
        if watched.keys.keys().any(|at| at.shard != shard) {
            return Err(several_shards());
        }
        let pinned = watched.keys.into_iter().map(|(at, version)| (at.key, version)).collect();
        let mut attempts = self.guest.attempts(shard, keys, pinned).await?;
        let batch = Arc::new(batch);
        loop {
            let (scratch, out) =
                self.attempt(&batch, &attempts).await.map_err(|stop| attempts.stopped(batch.name(), stop))?;
            // Before anything is written.
            let mut share = self.guest.answer_share(&self.keyspace.shard.org);
            share.resize(out.len())?;
            match attempts.settle(&scratch).await? {
                Settled::Done => return Ok(Some((out, share))),
                Settled::Overtaken => return Ok(None),
                Settled::Again => {}
            }
        }
    }

    /// Runs the commands once. They are tried here, and begun anew beside the threads that serve where they turn out to be much work.
    async fn attempt(&self, batch: &Arc<Batch>, attempts: &Attempts<'_>) -> Result<(Scratch, BytesMut), Stop> {
        let mut scratch = attempts.scratch();
        match batch.run(&mut scratch, self.version, &self.guest, &Budget::of_steps(ON_TASK_STEPS_MAX)) {
            Err(Stop::Spent) => scratch = attempts.scratch(),
            ended => return ended.map(|out| (scratch, out)),
        }
        let (batch, version, guest) = (Arc::clone(batch), self.version, self.guest.clone());
        let work = move |budget: &Budget| batch.run(&mut scratch, version, &guest, budget).map(|out| (scratch, out));
        self.guest.compute(&self.keyspace.shard.org, &attempts.deadline, work).await
    }

    /// The one shard in which all of these keys are, and each of them once.
    async fn gather(&self, named: Vec<&Key>, is_multi: bool) -> Result<(ShardId, Vec<Key>), ApiError> {
        let (mut keys, mut slice) = (BTreeSet::new(), Slice::default());
        for key in named {
            keys.insert(key);
            slice.pause(ITEM_STEPS).await;
        }
        if keys.len() > TRANSACTION_KEYS_MAX {
            return Err(too_many_keys(keys.len(), is_multi));
        }
        let mut shard = None;
        for key in &keys {
            let of_key = self.keyspace.shard_of(key.as_str())?;
            if *shard.get_or_insert_with(|| of_key.clone()) != of_key {
                return Err(several_shards());
            }
        }
        let shard = shard.map_or_else(|| self.keyspace.shard.clone(), std::borrow::Cow::into_owned);
        Ok((shard, keys.into_iter().cloned().collect()))
    }

    /// All at once where that can be, and otherwise each by itself: there the first failure is the answer, and the others stand.
    pub(super) async fn mset(self, pairs: Vec<(Key, Value)>) -> Answered {
        let bytes: usize = pairs.iter().map(|(key, value)| key.as_str().len() + value.as_bytes().len()).sum();
        let fits = pairs.len() <= TRANSACTION_KEYS_MAX && bytes <= TRANSACTION_BYTES_MAX;
        let is_one = self.writes == Consistency::Quorum
            && fits
            && self.gather(pairs.iter().map(|(key, _)| key).collect(), false).await.is_ok();
        if is_one { self.at_once(Request::MSet(pairs)).await } else { self.mset_each(pairs).await }
    }

    /// `SCRIPT LOAD`
    pub(super) async fn load_script(self, text: Bytes) -> Answered {
        let (scripts, org) = (Arc::clone(&self.scripts), self.keyspace.shard.org.clone());
        let load = move |budget: &Budget| Ok(script::check(&text, budget)?.and_then(|()| scripts.keep(&org, text)));
        let ended = async {
            self.guest.check(Want::Anything)?;
            self.work(usize::MAX, self.guest.deadline(self.guest.timeout(None)), load).await
        };
        self.reply(ended.await, |reply, loaded| match loaded {
            Ok(digest) => reply.bulk(digest.as_bytes()),
            Err(refusal) => reply.error(&refusal.line),
        })
    }

    /// `WATCH`. It `is_pipelined` where its client has sent more without waiting for the answer.
    pub(super) async fn watch(self, keys: Vec<Key>, watched: SharedWatched, is_pipelined: bool) -> Answered {
        let (ended, ends_transaction) = match self.unwatched(keys, &watched).await {
            Ok(keys) => (self.note_versions(keys, &watched).await, true),
            // A client that hears this sends no `UNWATCH`, and its pool hands the connection on.
            Err(refused) => (Err(refused), is_pipelined),
        };
        // Its client may have sent the transaction already, which must not be carried out as if nothing had changed.
        if ends_transaction && let Err(why) = &ended {
            watched.lock().failed = Some(why.clone());
        }
        self.reply(ended, |reply, ()| reply.ok())
    }

    /// Those of the keys that are not watched yet, if there is room for all of them.
    async fn unwatched(&self, keys: Vec<Key>, watched: &SharedWatched) -> Result<HashSet<Address>, ApiError> {
        let (mut new, mut slice) = (HashSet::new(), Slice::default());
        for key in keys {
            slice.pause(ITEM_STEPS).await;
            let (at, watched) = (self.at(key)?, watched.lock());
            if !watched.keys.contains_key(&at) {
                new.insert(at);
            }
            if watched.keys.len() + new.len() > TRANSACTION_KEYS_MAX {
                return Err(ApiError::TooLarge(format!(
                    "at most {TRANSACTION_KEYS_MAX} keys can be watched at once: watch fewer, or one key that every writer changes"
                )));
            }
        }
        Ok(new)
    }

    async fn note_versions(&self, keys: HashSet<Address>, watched: &SharedWatched) -> Result<(), ApiError> {
        let mut slice = Slice::default();
        for at in keys {
            let row = self.get(at.key.clone()).await?;
            watched.lock().keys.insert(at, row.as_ref().map(|row| row.upd));
            slice.pause(ITEM_STEPS + row.map_or(0, |row| row.value.as_bytes().len())).await;
        }
        Ok(())
    }
}

fn too_many_keys(count: usize, is_multi: bool) -> ApiError {
    let way_out = if is_multi {
        "split it, or send the commands without MULTI, where there is no such limit (in redis-py: pipeline(transaction=False))"
    } else {
        "name fewer keys in each call"
    };
    ApiError::Invalid(format!("{}. Nothing was written: {way_out}", InvalidTransaction::TooManyKeys(count)))
}

fn several_shards() -> ApiError {
    ApiError::Invalid("the keys are of several namespaces; what happens at once can only be in one of them".to_owned())
}
