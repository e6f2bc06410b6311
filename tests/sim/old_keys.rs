//! A world without faults that lasts long enough for keys to grow old. A direct round gives such a key a version that reads as a time
//! long past, and nothing may take that for the time of the write.
//!
//! One node writes. Two more voters and an observer listen for its messages, and for the events of expiry.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use outrigger::api::RespInMemory;
use outrigger::node::{Member, Network, NodeEnvironment};
use outrigger::transport::memory::{self, KillMode};
use outrigger::types::NodeId;
use rand::seq::SliceRandom;
use tokio::time::sleep;

use crate::disk::{SimDisk, seed_sqlite};
use crate::fleet::Wire;
use crate::host::Host;
use crate::program::config;
use crate::redis::{Redis, Said};
use crate::time::Wall;
use crate::{random, story};

/// How many seconds the keys rest before each further write.
const RESTS: [u64; 3] = [1, 75, 200];
const KEYS: usize = 8;
/// So many more keys expire together with the old ones.
const EXPIRING: usize = 2_000;
const TIME_TO_LIVE: Duration = Duration::from_secs(5);
const EVENTS_WITHIN: Duration = Duration::from_secs(1);
const TURN: Duration = Duration::from_millis(4);
const LASTS_MAX: Duration = Duration::from_secs(400);
const LISTENERS: usize = 3;

pub(crate) fn holds(seed: u64) -> bool {
    random::seed(seed);
    seed_sqlite(1);
    story::begin(false);
    story::set_time(Duration::ZERO);
    outrigger::blocking::run_inline();
    let (network, done) = (memory::Network::with_model(Arc::new(Wire::default())), Arc::new(AtomicUsize::new(0)));
    let names = ["a", "b", "c", "observer"].map(|name| NodeId::parse(name).unwrap());
    let mut machines = names.clone().map(|name| {
        let mut config = config(&name, &names[..3], 0, None, None);
        config.store.unused_drop_after = LASTS_MAX;
        let (writes, done, own_disk) = (name == names[0], done.clone(), SimDisk::new(seed, Arc::new(story::now)));
        let (mut host, disk, network) =
            (Host::new(name, 0, Wall::default()), own_disk.mount(), Network::Memory(network.clone()));
        host.boot(|clock| async move {
            let environment = NodeEnvironment { clock, disk, network, segment_bytes: 1 << 20, open_files_max: None };
            let member = Box::pin(Member::start(&config, environment)).await.expect("it starts");
            member.wait_ready().await;
            let node = RespInMemory::new(member.service());
            if writes {
                write(Redis::connect(node.clone())).await;
            } else {
                listen(&node).await;
            }
            done.fetch_add(1, Ordering::Relaxed);
            std::future::pending::<()>().await;
        });
        (host, own_disk)
    });
    let mut random = random::stream(seed, "old keys");
    while !story::failed() && done.load(Ordering::Relaxed) < machines.len() {
        if story::now() > LASTS_MAX {
            story::fail("a message or an event never came".to_owned());
        }
        story::set_time(story::now() + TURN);
        machines.shuffle(&mut random);
        machines.iter_mut().for_each(|(host, _)| host.pass_for(TURN));
    }
    let report = story::end();
    for (host, disk) in &mut machines {
        disk.crash(false);
        network.kill(&host.name, KillMode::Reset);
        host.kill();
    }
    report.story.iter().chain(&report.failure).for_each(|line| println!("    {line}"));
    report.failure.is_none()
}

fn words(said: Said) -> Vec<String> {
    let Said::Words(words) = said else { panic!("nothing fails in this world: {said:?}") };
    words
}

async fn write(mut redis: Redis) {
    while words(redis.ask("PUBSUB NUMSUB news").await)[1] != LISTENERS.to_string() {
        sleep(Duration::from_secs(1)).await;
    }
    for rest in std::iter::once(10).chain(RESTS) {
        sleep(Duration::from_secs(rest)).await;
        for key in 0..KEYS {
            words(redis.ask(&format!("SET old:{key} {rest}")).await);
            redis.ask(&format!("PUBLISH news 'old:{key} {rest}'")).await;
        }
    }
    let now: Vec<u64> = words(redis.ask("TIME").await).iter().map(|part| part.parse().unwrap()).collect();
    let expires = (Duration::from_secs(now[0]) + Duration::from_micros(now[1]) + TIME_TO_LIVE).as_millis();
    redis.ask(&format!("PUBLISH news {}", (story::now() + TIME_TO_LIVE).as_millis())).await;
    let expired = sleep(TIME_TO_LIVE + TURN);
    for key in 0..KEYS {
        words(redis.ask(&format!("PEXPIREAT old:{key} {expires}")).await);
    }
    for first in (0..EXPIRING).step_by(100) {
        let pipeline: Vec<_> = (first..first + 100).map(|key| format!("SET {key} v PXAT {expires}")).collect();
        redis.send(&pipeline.join("\r\n")).await;
        for command in &pipeline {
            words(redis.hear(command).await);
        }
    }
    expired.await;
    for key in 0..KEYS / 2 {
        words(redis.ask(&format!("SET old:{key} again")).await);
    }
}

async fn listen(node: &RespInMemory) {
    let (mut subscriber, mut reader) = (Redis::connect(node.clone()), Redis::connect(node.clone()));
    reader.ask("AUTH default~local any").await;
    reader.ask("DBSIZE").await;
    subscriber.ask("SUBSCRIBE __keyevent@0__:expired").await;
    subscriber.ask("SUBSCRIBE news").await;
    let mut next = async || words(subscriber.hear("a message").await).remove(2);
    for _ in 0..(1 + RESTS.len()) * KEYS {
        let message = next().await;
        let (key, rest) = message.split_once(' ').expect("a key and its value");
        if words(reader.ask(&format!("GET {key}")).await) != [rest] {
            story::fail(format!("a message has overtaken the write of {key}, which had rested for {rest} s"));
        }
    }
    let (due, mut seen) =
        (Duration::from_millis(next().await.parse().expect("a time")), std::collections::BTreeSet::new());
    while seen.len() < KEYS + EXPIRING {
        let key = next().await;
        if !(due - 2 * TURN..due + EVENTS_WITHIN).contains(&story::now()) || !seen.insert(key.clone()) {
            return story::fail(format!("the expiry of {key} at {due:?} is told twice, early or late"));
        }
    }
}
