//! A message does not overtake the write before it, also if the publisher's node never stores that write.

use std::time::Duration;

use outrigger::types::ShardId;

use super::{LAG, OTHER_POD, POD, VOTERS, ask, check, expect, slow_links};
use crate::pods::{Pods, Url};
use crate::prices::PROMISED_WITHIN;
use crate::program::put_ahead;
use crate::redis::Said;
use crate::story;
use crate::time::EPOCH;

/// Longer than a message and a read take.
const SYNC: Duration = LAG.saturating_mul(10);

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

/// Each voter loses its file once in a write of a single key, and once in a transaction.
pub(super) fn follow_writes_without_a_file(world: &mut Pods) {
    for (voter, write) in (0..VOTERS).flat_map(|voter| ["SET {} 1", "MSET other 1 {} 1"].map(|write| (voter, write))) {
        rest(world);
        let key = format!("price:{}", story::now().as_secs());
        write_and_publish(world, voter, OTHER_POD, &write.replace("{}", &key), &key, |world| lose_file(world, voter));
    }
}

/// The voters pass a pod's messages on to the other pods.
pub(super) fn pass_a_voter_without_a_file(world: &mut Pods) {
    for voter in 0..VOTERS {
        rest(world);
        let key = format!("price:{voter}");
        write_and_publish(world, POD, OTHER_POD, &format!("SET {key} 1"), &key, |world| lose_file(world, voter));
    }
}

/// The transaction's home has read a write that the pod can neither store in time nor ask a majority for. Each voter is taken for the home once.
pub(super) fn are_dropped_if_unknown(world: &mut Pods) {
    let mut unknown = 0;
    for home in 0..VOTERS {
        rest(world);
        let (mut reader, mut listener) = (world.connect(POD), world.connect(POD));
        ask(world, &mut listener, "SUBSCRIBE prices");
        world.pods[POD].disk.set_sync_takes(10 * SYNC, 10 * SYNC);
        expect(world, &mut world.connect(home), &format!("SET price:{home} 1"), &["OK"]);
        for voter in (0..VOTERS).filter(|voter| *voter != home) {
            world.weather.cut(&world.name(POD), &world.name(voter));
        }
        // On the pod's copy it would write two keys, so it is forwarded.
        reader.send(&format!("MULTI\r\nMSETNX price:{home} 0 other 0\r\nPUBLISH prices price:{home}\r\nEXEC"));
        if let [.., Said::Unknown(_)] = world.hear(&mut reader, 4, "the transaction").1[..] {
            let heard = listener.heard();
            check(heard.is_empty(), || format!("the outcome is unknown, but the subscriber has heard {heard:?}"));
            unknown += 1;
        }
    }
    check(unknown > 0, || "no transaction has had an unknown outcome".to_owned());
}

/// Lets lost files be replaced. From then on, `OTHER_POD` takes long to store a write.
fn rest(world: &mut Pods) {
    slow_links(world);
    world.pass(Duration::from_secs(10));
    world.pods[OTHER_POD].disk.set_sync_takes(SYNC, SYNC);
}

/// The file is replaced once its loss is on disk, which takes longer here than a write and a message do.
fn lose_file(world: &Pods, place: usize) {
    let shard = ShardId::parse("_", "default").unwrap();
    world.pods[place].disk.set_sync_takes(2 * SYNC, 2 * SYNC);
    world.pods[place].handle().unwrap().manager.poison_as_damaged(&shard, "a bad page".to_owned());
}

fn said(word: &str) -> Said {
    Said::Words(vec![word.to_owned()])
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
    check(replies == [said("OK")], || format!("{write}: {replies:?}"));
    let sent = story::now();
    expect(world, &mut writer, &format!("PUBLISH {key} changed"), &["1"]);
    let took = world.hear(&mut listener, 1, "the message").0 - sent;
    let read = world.ask(subscriber, Url::Local, &format!("GET {key}"));
    check(took >= PROMISED_WITHIN || read == Some(said("1")), || {
        format!("a message has overtaken {write}: it came after {took:?}, and the read said {read:?}")
    });
}
