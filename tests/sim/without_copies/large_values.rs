//! Commands on several keys whose values are large together (rule 30). Every replica sent all of those, even for `EXISTS` and `DEL`.

use std::time::Duration;

use super::costs::ask_within;
use super::{LAG, POD, VOTERS, ask, check, expect, slow_links, words};
use crate::pods::Pods;
use crate::story;

const VALUES: usize = 6;
const VALUE_BYTES: usize = 800_000;

/// `line` for each key, in which `{}` stands.
fn each(line: &str) -> String {
    (0..VALUES).map(|n| line.replace("{}", &format!("large:{n}"))).collect::<String>().trim().to_owned()
}

fn write_values(world: &mut Pods) {
    ask(world, &mut world.connect(0), &each(&format!("SETRANGE {{}} {} x\r\n", VALUE_BYTES - 1)));
    slow_links(world);
}

pub(super) fn stay_where_they_are(world: &mut Pods) {
    write_values(world);
    let (mut pod, keys, lengths) = (world.connect(POD), each("{} "), each("STRLEN {}\r\n"));
    for (lines, trips_max, last) in [
        (format!("EXISTS {keys} absent"), 2, VALUES),
        (format!("MULTI\r\n{lengths}\r\nEXEC"), 2, VALUE_BYTES),
        (format!("GET absent\r\nEXISTS {keys}"), 2, VALUES),
        (format!("DEL {keys}"), 5, VALUES),
    ] {
        let reply = ask_within(world, &mut pod, &lines, trips_max, 0);
        check(reply.last() == Some(&last.to_string()), || format!("{lines}: {reply:?}"));
    }
}

/// The pod has a replica run the first command, and runs the others itself.
pub(super) fn come_from_one_replica(world: &mut Pods) {
    write_values(world);
    let mut pod = world.connect(POD);
    let values = ask_within(world, &mut pod, &format!("MGET {}", each("{} ")), 20, 0);
    check(values.iter().map(String::len).eq([VALUE_BYTES; VALUES]), || "MGET has lost bytes".to_owned());
    let requests_before = world.weather.traffic(&world.name(POD)).0;
    let same = ask_within(world, &mut pod, &each("GET {}\r\n"), 20, 0);
    let requests = world.weather.traffic(&world.name(POD)).0 - requests_before;
    check(same == values && requests <= 2, || format!("a pipeline of GETs took {requests} requests"));
    ask_within(world, &mut pod, "FLUSHDB", 20, VALUES * VALUE_BYTES);
    (0..VOTERS).for_each(|voter| expect(world, &mut world.connect(voter), "DBSIZE", &["0"]));
}

/// Each voter in turn stands still between its answer with the versions and the request for the values.
pub(super) fn outlast_a_stalled_replica(world: &mut Pods) {
    let mut longest = Duration::ZERO;
    for voter in 0..VOTERS {
        write_values(world);
        let mut pod = world.connect(POD);
        pod.send(&each("GET {}\r\n"));
        world.pass(2 * LAG);
        world.pods[voter].host.stop();
        let (stopped_at, (ended_at, replies)) = (story::now(), world.hear(&mut pod, VALUES, "the GETs are answered"));
        let lengths = replies.into_iter().flat_map(|said| words("GET", said)).map(|value| value.len());
        check(lengths.eq([VALUE_BYTES; VALUES]), || "a GET has lost bytes".to_owned());
        longest = longest.max(ended_at.saturating_sub(stopped_at));
        world.pods[voter].host.wake();
        world.until_ready(VOTERS);
    }
    // The lower bound shows that one of them was the source.
    check((1_000..1_500).contains(&longest.as_millis()), || format!("the longest wait was {longest:?}"));
}
