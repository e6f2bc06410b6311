//! The background deletions keep up with pods' clients.

use std::time::Duration;

use super::{OTHER_POD, POD, ask, check, set_links, words};
use crate::pods::{Client, Pods};
use crate::story;

const LINK: Duration = Duration::from_millis(4);

/// The events of so many keys were paced like any backlog, and a later key's came last.
pub(super) fn expiry_is_told_in_time(world: &mut Pods) {
    const KEYS: usize = 10_000;
    const LEAD: Duration = Duration::from_secs(15);
    const LATER: Duration = Duration::from_millis(500);
    let (mut subscriber, mut writer) = (world.connect(POD), world.connect(OTHER_POD));
    set_links(world, LINK);
    let (due, date) = time_and_date_in(world, &mut writer, LEAD);
    let pages: Vec<_> = (0..KEYS).map(|page| format!("SET page:{page} 1 PXAT {}", date.as_millis())).collect();
    pages.chunks(1_000).for_each(|lines| drop(ask(world, &mut writer, &lines.join("\r\n"))));
    ask(world, &mut writer, &format!("SET order 1 PXAT {}", (date + LATER).as_millis()));
    ask(world, &mut subscriber, "SUBSCRIBE __keyevent@0__:expired");
    let (last, events) = world.hear(&mut subscriber, KEYS + 1, "all events have come");
    let before = events.into_iter().position(|event| words("an event", event).contains(&"order".to_owned()));
    check(last - due < Duration::from_secs(5) && before.is_some_and(|count| count < KEYS * 3 / 4), || {
        format!("the last event was {:?} late, and {before:?} came before that of the later key", last - due)
    });
}

/// They are too few for a backlog by their number, and too many for one turn by their size.
pub(super) fn large_values_expire_in_time(world: &mut Pods) {
    const KEYS: usize = 240;
    const LIFE: Duration = Duration::from_secs(5);
    let (mut subscriber, mut writer) = (world.connect(0), world.connect(0));
    set_links(world, Duration::from_millis(1));
    let (due, date) = time_and_date_in(world, &mut writer, LIFE);
    for page in 0..KEYS {
        ask(
            world,
            &mut writer,
            &format!("SETRANGE page:{page} 132000 1\r\nPEXPIREAT page:{page} {}", date.as_millis()),
        );
    }
    ask(world, &mut subscriber, "SUBSCRIBE __keyevent@0__:expired");
    let late = world.hear(&mut subscriber, KEYS, "all events have come").0 - due;
    check(late < Duration::from_secs(5), || format!("the last event was {late:?} late"));
}

/// The story's time and the Unix time after this `lead`.
fn time_and_date_in(world: &mut Pods, client: &mut Client, lead: Duration) -> (Duration, Duration) {
    let now: Vec<u64> = ask(world, client, "TIME").1.iter().map(|word| word.parse().unwrap()).collect();
    (story::now() + lead, Duration::from_micros(now[0] * 1_000_000 + now[1]) + lead)
}
