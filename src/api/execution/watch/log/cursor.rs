//! What a watcher has been told, and so which changes are news to it, and which ids they get. Pure.
//!
//! A local write has no place in the log yet. It is told at once, and not again at its commit. Until then no id can say what the watcher
//! has, so it gets ids from which no watch resumes.

use outrigger_log::WatchPosition;

use super::ids::EventIds;
use crate::api::execution::watch::WatchEvent;
use crate::store::feed::{Event, EventId, LogEvents};
use crate::types::{Ballot, Key, KeyMap};

/// The commits of further local writes are told again.
const LOCAL_WRITES_MAX: usize = 4_096;

pub(super) struct Cursor {
    ids: EventIds,
    position: WatchPosition,
    /// The versions of those that were told, until the log has caught up with their keys.
    local_writes: KeyMap<Key, Ballot>,
    /// More were told since the last snapshot than it could remember.
    has_forgotten: bool,
}

impl Cursor {
    pub(super) fn new(ids: EventIds, position: WatchPosition) -> Self {
        Self { ids, position, local_writes: KeyMap::default(), has_forgotten: false }
    }

    /// For a snapshot, which has the log up to this version, and these local writes.
    pub(super) fn restart(&mut self, version: Ballot, local_writes: Vec<(Key, Ballot)>) {
        self.position = WatchPosition::after(version);
        self.has_forgotten = local_writes.len() > LOCAL_WRITES_MAX;
        self.local_writes = local_writes.into_iter().take(LOCAL_WRITES_MAX).collect();
    }

    pub(super) fn position(&self) -> WatchPosition {
        self.position
    }

    pub(super) fn id(&self) -> EventId {
        if self.has_local_writes() {
            self.ids.without_position(self.position.version)
        } else {
            self.ids.of(self.position)
        }
    }

    pub(super) fn has_local_writes(&self) -> bool {
        self.has_forgotten || !self.local_writes.is_empty()
    }

    /// Takes events that leave out no change after the position.
    pub(super) fn advance(&mut self, batch: &mut LogEvents) -> Vec<WatchEvent> {
        let told = self.take_upto(Ballot(i64::MAX), batch);
        self.position = self.position.max(WatchPosition::after(batch.upto));
        told
    }

    /// For events that may leave out some. It stops at the first that is further on in the log, and so tells only local writes.
    pub(super) fn take_local_writes(&mut self, batch: &mut LogEvents) -> Vec<WatchEvent> {
        self.take_upto(self.position.version, batch)
    }

    fn take_upto(&mut self, last: Ballot, LogEvents { events, upto }: &mut LogEvents) -> Vec<WatchEvent> {
        let mut told = Vec::new();
        while let Some((event, command)) = events.pop_front_if(|(_, command)| *command <= Some(last)) {
            let is_news = match command {
                None => self.on_local_write(&event),
                Some(command) if command <= self.position.version => false,
                Some(command) => {
                    let ends_command = events.front().map_or(command <= *upto, |(_, next)| *next != Some(command));
                    self.position =
                        if ends_command { WatchPosition::after(command) } else { self.position.next_within(command) };
                    self.on_commit(&event)
                }
            };
            told.extend(is_news.then(|| WatchEvent::of_change(self.id(), event)));
        }
        told
    }

    /// One from before the position may lose to a change that was told already. So it waits for its commit.
    fn on_local_write(&mut self, Event { key, upd, .. }: &Event) -> bool {
        let is_news = *upd > self.position.version;
        if is_news && (self.local_writes.len() < LOCAL_WRITES_MAX || self.local_writes.contains_key(key)) {
            self.local_writes.insert(key.clone(), *upd);
        } else {
            self.has_forgotten |= is_news;
        }
        is_news
    }

    fn on_commit(&mut self, Event { key, upd, .. }: &Event) -> bool {
        let Some(&local) = self.local_writes.get(key) else { return true };
        if *upd >= local {
            self.local_writes.remove(key);
        }
        *upd > local
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::identity::FoundingId;
    use crate::store::update::Op;
    use crate::types::ShardId;

    fn cursor_after(version: i64) -> Cursor {
        let ids = EventIds::new(FoundingId(7), &ShardId::parse("acme", "a").unwrap(), "");
        Cursor::new(ids, WatchPosition::after(Ballot(version)))
    }

    /// Each event is a key, its `upd`, and its command's version.
    fn batch(events: &[(&str, i64, Option<i64>)], upto: i64) -> LogEvents {
        let event = |&(key, upd, command): &(&str, i64, Option<i64>)| {
            let key = Key::parse(key).unwrap();
            (Event { number: 0, key, op: Op::Del, upd: Ballot(upd), has_expired: false }, command.map(Ballot))
        };
        LogEvents { events: events.iter().map(event).collect(), upto: Ballot(upto) }
    }

    /// Each event's `upd`, and the version and count of its id. Both are -1 if no watch resumes from that.
    fn read(events: Vec<WatchEvent>) -> Vec<(i64, i64, i64)> {
        let read = |event| {
            let WatchEvent::Del { upd, id, .. } = event else { panic!("{event:?}") };
            let position = cursor_after(0).ids.position(id);
            position.map_or((upd.0, -1, -1), |WatchPosition { version, count }| (upd.0, version.0, count.into()))
        };
        events.into_iter().map(read).collect()
    }

    #[test]
    fn an_id_leaves_a_transaction_only_with_its_last_change() {
        let mut cursor = cursor_after(4);
        let mut first = batch(&[("a", 4, Some(4)), ("a", 6, Some(6)), ("b", 8, Some(8)), ("c", 7, Some(8))], 0);
        assert_eq!(read(cursor.advance(&mut first)), [(6, 6, 0), (8, 7, 1), (7, 7, 2)]);
        assert_eq!(read(cursor.advance(&mut batch(&[("c", 8, Some(8))], 12))), [(8, 8, 0)]);
        assert_eq!(cursor.position(), WatchPosition::after(Ballot(12)));
    }

    #[test]
    fn a_local_write_has_no_position_and_is_not_undone_or_repeated_by_the_log() {
        let mut cursor = cursor_after(4);
        let mut fed =
            batch(&[("a", 4, Some(4)), ("b", 2, None), ("a", 10, None), ("a", 8, Some(8)), ("c", 20, None)], 8);
        assert_eq!(read(cursor.take_local_writes(&mut fed)), [(10, -1, -1)]);
        assert_eq!(read(cursor.advance(&mut fed)), [(20, -1, -1)]);
        let mut commits = batch(&[("b", 2, Some(22)), ("a", 10, Some(24)), ("c", 26, Some(26))], 26);
        assert_eq!(read(cursor.advance(&mut commits)), [(2, -1, -1), (26, 26, 0)]);
        assert!(!cursor.has_local_writes());
    }
}
