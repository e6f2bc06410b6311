//! Subscribers of a pod, whose keyspace events a replica reports.

use std::time::Duration;

use super::{OTHER_POD, POD, VOTERS, ask, check, expect, slow_links, words};
use crate::counters::{self, EVENT_GAP};
use crate::network::IDLE_LIMIT;
use crate::pods::{Client, Pods};
use crate::redis::Said;

const EVENTS: &str = "PSUBSCRIBE __keyevent@0__:set";

fn subscribe(world: &mut Pods, command: &str) -> Client {
    let mut subscriber = world.connect(POD);
    ask(world, &mut subscriber, command);
    subscriber
}

/// The last word of each message.
fn payloads(subscriber: &mut Client) -> Vec<String> {
    subscriber.heard().into_iter().filter_map(|said| words("a message", said).pop()).collect()
}

pub(super) fn rolling_restart(world: &mut Pods) {
    const WRITE_EVERY: Duration = Duration::from_millis(30);
    let (mut subscriber, mut writer, mut sent) = (subscribe(world, EVENTS), world.connect(OTHER_POD), 0);
    let gaps = counters::of(&world.name(POD), EVENT_GAP);
    let mut write_until = |world: &mut Pods, is_so: &dyn Fn(&Pods) -> bool| {
        world.until("a voter has restarted", |world| {
            writer.send(&format!("SET key:{sent} value"));
            sent += 1;
            world.pass(WRITE_EVERY);
            is_so(world)
        });
    };
    // Twice, so that the subscription moves whichever replica it begins on.
    for voter in (0..VOTERS).cycle().take(2 * VOTERS) {
        world.pods[voter].shared.leave.notify_one();
        write_until(world, &|world| world.pods[voter].shared.ended.lock().is_some());
        world.restart(voter);
        write_until(world, &|world| world.pods[voter].is_ready());
    }
    let replies = world.hear(&mut writer, sent, "all writes are answered").1;
    world.pass(IDLE_LIMIT);
    let mut heard = payloads(&mut subscriber);
    heard.sort_unstable();
    let is_lost = |(n, said): &(usize, &Said)| {
        matches!(said, Said::Words(_)) && heard.binary_search(&format!("key:{n}")).is_err()
    };
    let lost: Vec<_> = replies.iter().enumerate().filter(is_lost).map(|(n, _)| n).collect();
    check(lost.is_empty(), || format!("of {sent} events, {lost:?} are lost"));
    check(heard.windows(2).all(|pair| pair[0] != pair[1]), || format!("an event came twice: {heard:?}"));
    check(counters::of(&world.name(POD), EVENT_GAP) == gaps, || "a gap was counted".to_owned());
}

pub(super) fn crashes(world: &mut Pods) {
    // The pattern also covers the channels of keyspace events.
    let (mut news, mut events) = (subscribe(world, "PSUBSCRIBE *:news"), subscribe(world, EVENTS));
    ask(world, &mut events, "SUBSCRIBE __outrigger__:gap");
    let (mut writer, gaps) = (world.connect(OTHER_POD), counters::of(&world.name(POD), EVENT_GAP));
    for voter in 0..VOTERS {
        world.kill(voter);
        world.pass(2 * IDLE_LIMIT);
        world.boot(voter);
        world.until_ready(world.pods.len());
        // If the next voter dies before the pod exchanges messages with this one, the pod is cut off.
        world.pass(IDLE_LIMIT);
    }
    check(counters::of(&world.name(POD), EVENT_GAP) > gaps, || "no gap was counted".to_owned());
    check(payloads(&mut events).contains(&"0".to_owned()), || "no gap was reported".to_owned());
    ask(world, &mut writer, "PUBLISH world:news later\r\nSET later value");
    world.pass(IDLE_LIMIT);
    for subscriber in [&mut news, &mut events] {
        let heard = payloads(subscriber);
        check(heard == ["later"], || format!("a subscriber heard {heard:?}"));
    }
}

pub(super) fn none_before_subscribing(world: &mut Pods) {
    // The pod follows the shard already, so earlier changes are on their way to it.
    let _first = subscribe(world, EVENTS);
    slow_links(world);
    for writer in 0..world.pods.len() {
        let mut writer = world.connect(writer);
        expect(world, &mut writer, "SET before value", &["OK"]);
        let mut subscriber = subscribe(world, EVENTS);
        expect(world, &mut writer, "SET after value", &["OK"]);
        world.pass(Duration::from_secs(1));
        let heard = payloads(&mut subscriber);
        check(heard == ["after"], || format!("a subscriber heard {heard:?}"));
    }
}
