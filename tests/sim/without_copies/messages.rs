//! A message does not overtake the write before it, also if the publisher's node never stores that write.

use std::time::Duration;

use outrigger::types::ShardId;

use super::{LAG, POD, VOTERS, ask, check, expect, slow_links};
use crate::pods::{Pods, Url};
use crate::prices::PROMISED_WITHIN;
use crate::program::put_ahead;
use crate::redis::Said;
use crate::story;
use crate::time::EPOCH;

/// The voters refuse the rounds of a pod whose clock has been ahead, so one of them proposes its writes.
pub(super) fn follow_forwarded_writes(world: &mut Pods) {
    const KEYS: usize = 8;
    world.kill(POD);
    put_ahead(&world.pods[POD].disk.mount(), EPOCH).unwrap();
    world.boot(POD);
    world.until_ready(world.pods.len());
    slow_links(world);
    // The pod's messages reach this voter long before the writes that the others propose.
    let far = VOTERS - 1;
    (0..far).for_each(|voter| world.weather.link(&world.name(voter), &world.name(far), 10 * LAG));
    for number in 0..KEYS {
        write_and_publish(world, POD, far, &format!("SET price:{number} 1"), &format!("price:{number}"), |_| ());
    }
}

/// A single key and a transaction, each on a node of its own, since a lost file is soon replaced.
pub(super) fn follow_writes_without_a_file(world: &mut Pods) {
    let shard = ShardId::parse("_", "default").unwrap();
    slow_links(world);
    for (voter, write, key) in [(0, "SET price 1", "price"), (1, "MSET bid 1 ask 1", "bid")] {
        write_and_publish(world, voter, POD, write, key, |world| {
            world.pods[voter].handle().unwrap().manager.poison_as_damaged(&shard, "a bad page".to_owned());
        });
        world.pass(Duration::from_secs(10));
    }
}

/// `befall` happens while the write's first messages are on their way.
fn write_and_publish(
    world: &mut Pods,
    publisher: usize,
    subscriber: usize,
    write: &str,
    key: &str,
    befall: impl FnOnce(&mut Pods),
) {
    let (mut writer, mut listener) = (world.connect(publisher), world.connect(subscriber));
    ask(world, &mut listener, &format!("SUBSCRIBE {key}"));
    writer.send(write);
    world.pass(LAG);
    befall(world);
    let replies = world.hear(&mut writer, 1, write).1;
    check(replies == [Said::Words(vec!["OK".to_owned()])], || format!("{write}: {replies:?}"));
    let sent = story::now();
    expect(world, &mut writer, &format!("PUBLISH {key} changed"), &["1"]);
    let took = world.hear(&mut listener, 1, "the message").0 - sent;
    let read = world.ask(subscriber, Url::Local, &format!("GET {key}"));
    check(took >= PROMISED_WITHIN || read == Some(Said::Words(vec!["1".to_owned()])), || {
        format!("a message has overtaken {write}: it came after {took:?}, and the read said {read:?}")
    });
}
