//! Commands on several keys whose values are large together (rule 30). Every replica sent all of those, even for `EXISTS` and `DEL`.

use super::costs::ask_within;
use super::{POD, VOTERS, ask, check, expect, slow_links};
use crate::pods::Pods;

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
