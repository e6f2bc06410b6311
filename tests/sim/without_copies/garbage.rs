//! The background deletions keep up with pods' clients.

use std::time::Duration;

use super::{OTHER_POD, POD, ask, check, set_links, words};
use crate::pods::Pods;
use crate::story;

const LINK: Duration = Duration::from_millis(4);

/// The events of so many keys took half a minute, and a later key's came last.
pub(super) fn expiry_is_told_in_time(world: &mut Pods) {
    const KEYS: usize = 10_000;
    const LEAD: Duration = Duration::from_secs(15);
    const LATER: Duration = Duration::from_millis(500);
    let (mut subscriber, mut writer) = (world.connect(POD), world.connect(OTHER_POD));
    set_links(world, LINK);
    let now: Vec<u64> = ask(world, &mut writer, "TIME").1.iter().map(|word| word.parse().unwrap()).collect();
    let (due, date) = (story::now() + LEAD, Duration::from_micros(now[0] * 1_000_000 + now[1]) + LEAD);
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
