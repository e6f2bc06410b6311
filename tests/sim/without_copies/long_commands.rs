//! Commands that do not fit into one request, and writes whose replies are long.

use std::time::Duration;

use rand::RngExt;

use super::{LAG, POD, VOTERS, ask, check, expect, round_trips, set_links, slow_links, words};
use crate::network::IDLE_LIMIT;
use crate::pods::{Client, Pods};
use crate::{counters, story};

const ELEMENT_BYTES: usize = 100_000;
/// So many make a command longer than a request, and a reply longer than a receipt for a node with a copy.
const ELEMENTS: usize = 15;

fn element(n: usize) -> String {
    format!("{n:04}{}", ".".repeat(ELEMENT_BYTES))
}

/// Inline commands have to be short.
fn send(client: &Client, start: &str, rest: impl IntoIterator<Item = String>) {
    let all: Vec<_> = start.split(' ').map(str::to_owned).chain(rest).collect();
    let bulks: String = all.iter().map(|word| format!("\r\n${}\r\n{word}", word.len())).collect();
    client.send(&format!("*{}{bulks}", all.len()));
}

/// The last of so many replies, and how many rounds of its own the pod has had meanwhile.
fn last_reply(world: &mut Pods, pod: &mut Client, count: usize, what: &str) -> (Vec<String>, u64) {
    let decided = |world: &Pods| counters::of(&world.name(POD), counters::DECISION);
    let before = decided(world);
    let reply = world.hear(pod, count, what).1.into_iter().map(|said| words(what, said)).next_back();
    (reply.unwrap_or_default(), decided(world) - before)
}

fn expect_from_home(world: &mut Pods, pod: &mut Client, count: usize, what: &str, expected: &[String]) {
    let (reply, rounds) = last_reply(world, pod, count, what);
    check(reply == expected, || format!("{what} has replied {:.80}", reply.join(" ")));
    check(rounds == 0, || format!("the pod has run or cancelled {what}"));
}

pub(super) fn run_on_a_replica(world: &mut Pods) {
    let mut pod = world.connect(POD);
    // The pod makes its receipt.
    expect(world, &mut pod, "RPUSH list first", &["1"]);
    slow_links(world);
    let elements = || (0..ELEMENTS).map(element);

    send(&pod, "XADD stream 1 field", [".".repeat(900_000)]);
    expect_from_home(world, &mut pod, 1, "a long XADD", &["1-0".to_owned()]);

    send(&pod, "RPUSH list", elements());
    expect_from_home(world, &mut pod, 1, "a long RPUSH", &[(1 + ELEMENTS).to_string()]);

    send(&pod, &format!("RPOP list {ELEMENTS}"), []);
    expect_from_home(world, &mut pod, 1, "an RPOP with a long reply", &elements().rev().collect::<Vec<_>>());

    pod.send("MULTI");
    (0..ELEMENTS).for_each(|n| send(&pod, &format!("HSET hash {n}"), [element(n)]));
    pod.send("EXEC");
    expect_from_home(world, &mut pod, ELEMENTS + 2, "a long transaction", &vec!["1".to_owned(); ELEMENTS]);

    // The pod's own round finds the head. One round trip announces the request, six bring its parts, and one confirms the read.
    let began = story::now();
    send(&pod, "HMGET hash 7", elements());
    let (values, rounds) = last_reply(world, &mut pod, 1, "a long HMGET");
    let trips = round_trips(story::now() - began);
    check(values.first() == Some(&element(7)) && rounds <= 1 && trips <= 9, || {
        format!("the HMGET took {trips} round trips, and {rounds} rounds of the pod")
    });
}

/// The steps of a large write kept its home from sending heartbeats, so the pod cancelled it at one home after the other.
pub(super) fn outlast_a_pause(world: &mut Pods) {
    // That allows a transaction 16,384 keys.
    world.memory_max = Some(128 << 20);
    for voter in 0..VOTERS {
        world.kill(voter);
        world.boot(voter);
        world.pass(2 * IDLE_LIMIT);
        world.until_ready(world.pods.len());
    }
    let mut pod = world.connect(POD);
    expect(world, &mut pod, "RPUSH list first", &["1"]);
    slow_links(world);
    pod.send(&script_of_keys(300));
    pause_voters(world, Duration::from_millis(700));
    expect_from_home(world, &mut pod, 1, "a short script that writes many keys", &["1".to_owned()]);

    slow_links(world);
    send(&pod, "RPUSH list", (0..ELEMENTS).map(element));
    pause_voters(world, Duration::from_millis(700));
    expect_from_home(world, &mut pod, 1, "an RPUSH that is still being sent", &[(1 + ELEMENTS).to_string()]);

    // This one leaves no room for a receipt, so the pod runs it. No other home is asked, and the first one's time is not held against it.
    slow_links(world);
    let requests_before = world.weather.traffic(&world.name(POD)).0;
    pod.send(&script_of_keys(16_384));
    pause_voters(world, Duration::from_millis(2_100));
    let (reply, _) = last_reply(world, &mut pod, 1, "the widest script");
    let requests = world.weather.traffic(&world.name(POD)).0 - requests_before;
    check(reply == ["1"] && requests <= 1 + VOTERS, || format!("the widest script took {requests} requests"));
}

/// Its home is busy until a large write is settled, and would seem silent to the next command.
pub(super) fn are_answered_once_settled(world: &mut Pods) {
    let mut pod = world.connect(POD);
    expect(world, &mut pod, "RPUSH list first", &["1"]);
    slow_links(world);
    ask(world, &mut pod, &script_of_keys(300));
    for voter in 0..VOTERS {
        world.expect(voter, "GET 300", &[""]);
    }
}

/// All voters take the same long steps at the same time. A pod took that for a lost majority, and refused its reads.
pub(super) fn are_no_outage(world: &mut Pods) {
    let mut pod = world.connect(POD);
    expect(world, &mut pod, &script_of_keys(9_000), &["1"]);
    (0..VOTERS).for_each(|voter| world.weather.cut(&world.name(voter), &world.name(POD)));
    pod.send("EXISTS 7");
    world.pass(Duration::from_millis(800));
    world.weather.mend();
    let (reply, _) = last_reply(world, &mut pod, 1, "a read beside a large write");
    check(reply == ["1"], || format!("the read has replied {reply:?}"));
}

fn script_of_keys(count: usize) -> String {
    format!("EVAL \"for n = 1, {count} do redis.call('SET', n, '') end return 1\" 0")
}

/// After one round trip, the pod hears nothing from them for so long.
fn pause_voters(world: &mut Pods, time: Duration) {
    world.pass(LAG * 5 / 2);
    (0..VOTERS).for_each(|voter| world.weather.cut(&world.name(voter), &world.name(POD)));
    world.pass(time);
    world.weather.mend();
}

/// A voter dies at any moment of the command, and may be its home.
pub(super) fn run_once(world: &mut Pods) {
    let mut pod = world.connect(POD);
    for voter in 0..VOTERS {
        set_links(world, Duration::from_millis(2));
        send(&pod, &format!("RPUSH list:{voter}"), (0..ELEMENTS).map(element));
        let moment = Duration::from_millis(world.random.random_range(0..60));
        world.pass(moment);
        world.kill(voter);
        let reply = world.hear(&mut pod, 1, "a long RPUSH").1.into_iter().flat_map(|said| words("a long RPUSH", said));
        check(reply.eq([ELEMENTS.to_string()]), || "the RPUSH has found elements".to_owned());
        expect(world, &mut pod, &format!("LLEN list:{voter}\r\nDEL list:{voter}"), &[&ELEMENTS.to_string(), "1"]);
        world.boot(voter);
        world.until_ready(world.pods.len());
        world.pass(2 * IDLE_LIMIT);
    }
}
