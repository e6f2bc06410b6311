//! The blocked requests at the leader, and which of them a write may have made ready. Pure.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use outrigger_types::{Key, KeyMap, ShardId};

use crate::request::{OriginId, Request};

/// What a blocked command waits for: a write of one of these keys.
pub struct Awaited {
    /// That of the keys.
    pub shard: ShardId,
    /// Each comes with the name of a queue. If a key has nothing for the first command of a queue, it has nothing for the others.
    pub keys: Vec<(Key, Bytes)>,
}

/// Since when a request has waited, its origin and its number.
type Place = (i64, OriginId, u64);

#[derive(Default)]
pub(crate) struct Waiters {
    by_origin: BTreeMap<(OriginId, u64), (Request, Awaited)>,
    queues: KeyMap<ShardId, KeyMap<Key, BTreeMap<Bytes, BTreeSet<Place>>>>,
    /// The queues whose keys were written, until they are empty or their first request has found nothing.
    ready: VecDeque<(ShardId, Key, Bytes)>,
}

fn place_of(origin: OriginId, request: &Request) -> Place {
    (request.command.blocking.map_or(0, |blocking| blocking.since), origin, request.number)
}

impl Waiters {
    /// If the request was [ready](Self::take_ready), the rest of that queue is not.
    pub(crate) fn add(&mut self, origin: OriginId, mut request: Request, awaited: Awaited) {
        self.ready.pop_front();
        request.command.blocking.iter_mut().for_each(|blocking| blocking.has_waited = true);
        let of_shard = self.queues.entry(awaited.shard.clone()).or_default();
        for (key, queue) in awaited.keys.iter().cloned() {
            of_shard.entry(key).or_default().entry(queue).or_default().insert(place_of(origin, &request));
        }
        self.by_origin.insert((origin, request.number), (request, awaited));
    }

    pub(crate) fn remove(&mut self, origin: OriginId, number: u64) -> Option<Request> {
        let (request, Awaited { shard, keys }) = self.by_origin.remove(&(origin, number))?;
        let of_shard = self.queues.get_mut(&shard)?;
        for (key, name) in keys {
            let Some(of_key) = of_shard.get_mut(&key) else { continue };
            let Some(queue) = of_key.get_mut(&name) else { continue };
            queue.remove(&place_of(origin, &request));
            if queue.is_empty() {
                of_key.remove(&name);
            }
            if of_key.is_empty() {
                of_shard.remove(&key);
            }
        }
        if of_shard.is_empty() {
            self.queues.remove(&shard);
        }
        Some(request)
    }

    /// The numbers of the origin's requests.
    pub(crate) fn all_of(&self, origin: OriginId) -> Vec<u64> {
        self.by_origin.range((origin, 0)..=(origin, u64::MAX)).map(|((_, number), _)| *number).collect()
    }

    pub(crate) fn remove_all_of(&mut self, origin: OriginId) {
        self.all_of(origin).into_iter().for_each(|number| drop(self.remove(origin, number)));
    }

    pub(crate) fn on_write<'a>(&mut self, shard: &ShardId, keys: impl Iterator<Item = &'a Key>) {
        let Some(of_shard) = self.queues.get(shard) else { return };
        for (key, of_key) in keys.filter_map(|key| of_shard.get_key_value(key)) {
            self.ready.extend(of_key.keys().map(|name| (shard.clone(), key.clone(), name.clone())));
        }
    }

    /// The next request that is to run again. Take them all before any other request runs.
    pub(crate) fn take_ready(&mut self) -> Option<(OriginId, Request)> {
        loop {
            let (shard, key, name) = self.ready.front()?;
            match self.queues.get(shard).and_then(|of_shard| of_shard.get(key)?.get(name)?.first().copied()) {
                Some((_, origin, number)) => return Some((origin, self.remove(origin, number)?)),
                None => drop(self.ready.pop_front()),
            }
        }
    }
}
