//! Clients that add events to one stream, read them as the consumers of one group, and acknowledge them.
//!
//! Ids rise in the order in which clients learn of them, no event is given out twice, and in the end every copy has what was acknowledged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrigger::api::RespInMemory;
use outrigger::collections::stream::{Stream, StreamId};
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::clients::{Inner, Log};
use crate::job_queue::{self, PADDING};
use crate::program::Handle;
use crate::redis::{Redis, Said};
use crate::sometimes::sometimes;
use crate::story::tell;

const STREAM: &str = "events";
const GROUP: &str = "readers";
const THINK_MS_MAX: u64 = 600;
/// In a bulky depot: a few such events give the stream pages.
const PADDING_BYTES: usize = 9_000;

/// All that the clients asked, and were told.
#[derive(Debug, Clone, Default)]
pub(crate) struct Events {
    /// Those that were not refused, with their ids where the answer came.
    added: BTreeMap<String, Option<StreamId>>,
    highest: StreamId,
    /// With their consumers.
    delivered: BTreeMap<StreamId, String>,
    /// `XACK` was not refused. True where it was answered.
    acknowledged: BTreeMap<StreamId, bool>,
}

fn id(text: &str) -> StreamId {
    StreamId::parse(text.as_bytes(), 0).expect("an id")
}

/// One client, for as long as its node runs.
pub(crate) async fn run(node: RespInMemory, log: Log, mut random: StdRng) {
    let mut client = EventClient { name: log.with(Inner::next_client).to_string(), redis: Redis::connect(node), log };
    client.redis.ask(&format!("AUTH {}~quorum any", job_queue::shard())).await;
    let mut has_group = false;
    for made in 1.. {
        sleep(Duration::from_millis(random.random_range(0..=THINK_MS_MAX))).await;
        if client.log.with(|log| log.quiet) {
            continue;
        } else if !has_group {
            has_group = match client.redis.ask(&format!("XGROUP CREATE {STREAM} {GROUP} 0 MKSTREAM")).await {
                Said::Words(_) => true,
                Said::Refused(why) | Said::Unknown(why) => why.starts_with("BUSYGROUP"),
            };
        } else if random.random_bool(0.5) {
            client.add(made).await;
        } else {
            client.consume(random.random_bool(0.5), random.random_bool(0.7)).await;
        }
    }
}

struct EventClient {
    name: String,
    redis: Redis,
    log: Log,
}

impl EventClient {
    async fn add(&mut self, made: usize) {
        let event = format!("{}-{made}", self.name);
        let (before, is_bulky) = self.log.with(|log| {
            log.events.added.insert(event.clone(), None);
            (log.events.highest, log.depot.is_bulky)
        });
        let padding = PADDING.to_string().repeat(if is_bulky { PADDING_BYTES } else { 1 });
        let said = self.redis.ask(&format!("XADD {STREAM} * {event} {padding}")).await;
        tell!("client {}: XADD {event} -> {said:?}", self.name);
        self.log.with(|log| match said {
            Said::Words(words) => {
                let id = id(&words[0]);
                assert!(id > before, "event {event} got {id}, after {before} was known");
                log.events.highest = log.events.highest.max(id);
                log.events.added.insert(event, Some(id));
            }
            Said::Refused(_) => drop(log.events.added.remove(&event)),
            Said::Unknown(_) => {}
        });
    }

    async fn consume(&mut self, waits: bool, acknowledges: bool) {
        let (name, block) = (&self.name, if waits { "BLOCK 400" } else { "" });
        let command = format!("XREADGROUP GROUP {GROUP} {name} COUNT 2 {block} STREAMS {STREAM} >");
        let Said::Words(words) = self.redis.ask(&command).await else { return };
        // Behind the key, each entry is its id, the event and the padding.
        for id in words.iter().skip(1).step_by(3).map(|word| id(word)) {
            tell!("client {name}: XREADGROUP -> {id}");
            let other = self.log.with(|log| log.events.delivered.insert(id, name.clone()));
            assert_eq!(other, None, "entry {id} was also given to {name}");
            sometimes!("a consumer got an entry of a stream");
            if !acknowledges {
                continue;
            }
            self.log.with(|log| log.events.acknowledged.insert(id, false));
            let said = self.redis.ask(&format!("XACK {STREAM} {GROUP} {id}")).await;
            self.log.with(|log| match said {
                Said::Words(words) => {
                    assert_eq!(words, ["1"], "entry {id} was not pending");
                    log.events.acknowledged.insert(id, true);
                }
                Said::Refused(_) => drop(log.events.acknowledged.remove(&id)),
                Said::Unknown(_) => {}
            });
        }
    }
}

/// At the end every node's own copy follows from what the clients were told.
pub(crate) fn close(nodes: &BTreeMap<String, Handle>, events: &Events) {
    for (name, handle) in
        nodes.iter().filter(|(_, handle)| !events.added.is_empty() && handle.holds(&job_queue::shard()))
    {
        let (stream, mut found) = (job_queue::stored::<Stream>(handle, STREAM), BTreeSet::new());
        let last_delivered = stream.group(GROUP.as_bytes()).expect("the group").last_delivered_id;
        for entry in stream.entries().map(|place| stream.entry(place)) {
            let (id, event) =
                (entry.id, String::from_utf8_lossy(entry.fields_and_values().next().expect("a field")).into_owned());
            assert!(
                events.added.get(&event).is_some_and(|told| told.is_none_or(|told| told == id)),
                "on {name}, {event} is {id}"
            );
            assert!(found.insert(event), "on {name}, {id} is an event for the second time");
            let owner = stream.pending_entry(GROUP.as_bytes(), id).map(|pending| pending.consumer);
            let is_right = match (events.acknowledged.get(&id), events.delivered.get(&id)) {
                (Some(is_answered), _) => id <= last_delivered && (owner.is_none() || !is_answered),
                (None, Some(consumer)) => owner.as_deref() == Some(consumer.as_bytes()),
                // The answer that had it may have been lost.
                (None, None) => owner.is_some() == (id <= last_delivered),
            };
            assert!(is_right, "on {name}, {id} is pending for {owner:?}, and the group is at {last_delivered}");
        }
        let lost = events.added.iter().find(|(event, id)| id.is_some() && !found.contains(*event));
        assert_eq!(lost, None, "on {name}, an acknowledged event is lost");
    }
}
