//! Commands that take effect at one moment: a transaction, a script, and `MSET` and the like.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;

use super::exec::{Answered, Context, REPLY_BYTES_MAX};
use super::interpret::carry_out;
use super::reply::{Reply, Version};
use super::request::Request;
use super::script::{self, Engine};
use crate::api::access::Want;
use crate::api::attempts::Settled;
use crate::api::command::{Address, Consistency};
use crate::api::error::ApiError;
use crate::api::scratch::{self, Scratch};
use crate::api::service::not_blind;
use crate::store::transaction::{TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX};
use crate::types::{Key, ShardId, Value};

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
    fn run(&self, scratch: &mut Scratch, version: Version, engine: &Engine) -> Result<BytesMut, ApiError> {
        let mut out = BytesMut::new();
        if self.is_listed {
            Reply::new(&mut out, version).array(self.steps.len());
        }
        for step in &self.steps {
            match step {
                Step::Answered(answer) => out.extend_from_slice(answer),
                Step::Do(Request::Eval(call)) => {
                    script::run(call, scratch, engine, &mut Reply::new(&mut out, version))?;
                }
                Step::Do(request) => {
                    carry_out(request, scratch, &mut Reply::new(&mut out, version));
                }
            }
            if out.len() > REPLY_BYTES_MAX {
                let why = format!("the reply would exceed {REPLY_BYTES_MAX} bytes; nothing was written");
                return Err(ApiError::TooLarge(why));
            }
        }
        Ok(out)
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
            Ok(Some(out)) => Answered { out, error: None },
            ended => self.reply(ended.map(|_| ()), |reply, ()| reply.nil_array()),
        }
    }

    /// The reply; none where a watched key has changed.
    async fn carry_out(&self, mut batch: Batch) -> Result<Option<BytesMut>, ApiError> {
        if self.writes == Consistency::Local {
            return Err(not_blind());
        }
        let watched = std::mem::take(&mut batch.watched);
        if let Some(why) = watched.failed {
            return Err(why);
        }
        let (shard, keys) =
            self.gather(batch.requests().flat_map(Request::keys).chain(watched.keys.keys().map(|at| &at.key)))?;
        // The login may have changed since.
        if watched.keys.keys().any(|at| at.shard != shard) {
            return Err(several_shards());
        }
        let pinned = watched.keys.into_iter().map(|(at, version)| (at.key, version)).collect();
        let mut attempts = self.guest.attempts(shard, keys, pinned).await?;
        let is_long = batch.requests().any(Request::is_long);
        let batch = Arc::new(batch);
        loop {
            let (mut scratch, engine) = (attempts.scratch(), Engine::new(&self.guest, attempts.left()));
            let (version, running) = (self.version, Arc::clone(&batch));
            let out = if is_long {
                let turn = self.scripts.turn(attempts.left()).await?;
                let work = move || {
                    // Held by the work itself, which outlives a client that hangs up.
                    let _turn = turn;
                    running.run(&mut scratch, version, &engine).map(|out| (scratch, out))
                };
                let out;
                (scratch, out) = self.guest.work(&self.keyspace.shard.org, work).await??;
                out
            } else {
                running.run(&mut scratch, version, &engine)?
            };
            match attempts.settle(&scratch).await? {
                Settled::Done => return Ok(Some(out)),
                Settled::Overtaken => return Ok(None),
                Settled::Again => {}
            }
        }
    }

    /// The one shard in which all of these keys are, and each of them once.
    fn gather<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> Result<(ShardId, Vec<Key>), ApiError> {
        let keys: BTreeSet<&Key> = keys.collect();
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
        let is_one =
            self.writes == Consistency::Quorum && fits && self.gather(pairs.iter().map(|(key, _)| key)).is_ok();
        if is_one { self.at_once(Request::MSet(pairs)).await } else { self.mset_each(pairs).await }
    }

    /// `SCRIPT LOAD`
    pub(super) async fn load_script(self, text: Bytes) -> Answered {
        let script = text.clone();
        let checked = match self.guest.check(Want::Anything) {
            Ok(()) => self.guest.work(&self.keyspace.shard.org, move || script::check(&script)).await,
            Err(why) => Err(why),
        };
        match checked {
            Ok(Err(refusal)) => self.reply(Ok(refusal.line), |reply, line| reply.error(&line)),
            ended => {
                let ended = ended.map(|_| self.scripts.keep(&self.keyspace.shard.org, text));
                self.reply(ended, |reply, digest| reply.bulk(digest.as_bytes()))
            }
        }
    }

    /// `WATCH`
    pub(super) async fn watch(self, keys: Vec<Key>, watched: SharedWatched) -> Answered {
        let ended = async {
            for key in keys {
                let at = self.at(key.clone())?;
                if watched.lock().keys.contains_key(&at) {
                    continue;
                }
                let version = self.get(key).await?.map(|row| row.upd);
                watched.lock().keys.insert(at, version);
                if watched.lock().keys.len() > TRANSACTION_KEYS_MAX {
                    let why = format!("at most {TRANSACTION_KEYS_MAX} keys can be watched at once");
                    return Err(ApiError::TooLarge(why));
                }
            }
            Ok(())
        };
        let ended = ended.await;
        // Its client may have sent the transaction already, which must not be carried out as if nothing had changed.
        if let Err(why) = &ended {
            watched.lock().failed = Some(why.clone());
        }
        self.reply(ended, |reply, ()| reply.ok())
    }
}

fn several_shards() -> ApiError {
    ApiError::Invalid("the keys are of several namespaces; what happens at once can only be in one of them".to_owned())
}
