//! Tests of the change feed's ring buffer (`ring.rs`), which keeps recent changes for watchers: single cases first, then random steps
//! that are checked against a model that remembers every change.
//!
//! A *frame* is a committed write. It has a version (`upd`) and the ballot of the round that chose it; a later round may choose the same
//! version again, under a higher ballot. A *watcher* reads the changes under some prefixes. A *key watch* is only notified when its one
//! key changes. Here a notifier is just a number, and the ring's methods return the numbers of those to wake.
//!
//! The ring numbers its events, beginning after the second argument of `Ring::new`. `audit` checks its accounting, and returns how many
//! events it holds and their cost in bytes.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;

use super::ring::{Bounds, Cut, Previous, Ring, WatcherId};
use super::{EventId, InvalidEventId};
use crate::store::Frame;
use crate::store::update::Op;
use crate::types::{Ballot, Key, ShardId, StorageId, Value};

const SHARDS: [&str; 2] = ["one", "two"];
const KEYS: [&str; 4] = ["a", "ab", "b", "ba"];
/// The sets of prefixes that a watcher in the model can have.
const PREFIXES: [&[&str]; 5] = [&[""], &["a"], &["ab"], &["a", "b"], &["c"]];
/// How long the events of a shard are kept after its last watcher has left.
const KEPT_FOR: Duration = Duration::from_secs(10);

fn shard(n: usize) -> ShardId {
    ShardId::parse("", SHARDS[n]).unwrap()
}

/// A frame for the key at `at`, which is a pair of indexes: into `SHARDS`, and into `KEYS`. So `(0, 1)` is key "ab" of shard "one".
fn frame(at: (usize, usize), op: Op, upd: i64, ballot: i64) -> Frame {
    let (shard, key) = (shard(at.0), Key::parse(KEYS[at.1]).unwrap());
    Frame { shard, seq: 0, key, op, upd: Ballot(upd), ballot: Ballot(ballot) }
}

/// A put of the key at `at`, with `upd` as its version, its ballot and its value.
fn put(at: (usize, usize), upd: i64) -> Frame {
    frame(at, Op::Put(Value::from(upd.to_string().into_bytes())), upd, upd)
}

/// The previous version of a key that has never been written.
const NOTHING: Previous = Previous::Shown { ballot: Ballot::ZERO, upd: Ballot::ZERO, expires: None };

fn bounds() -> Bounds {
    Bounds {
        events_max: 8,
        bytes_max: 1 << 20,
        shards_max: 2,
        watchers_max: 4,
        key_watches_max: 4,
        prefixes_max: 6,
        kept_for: KEPT_FOR,
    }
}

/// Takes the watcher's unread events and returns their versions, or why the watcher was cut off.
fn versions(ring: &mut Ring<u32>, id: WatcherId) -> Result<Vec<i64>, Cut> {
    Ok(ring.take(id, 100, 1 << 20)?.events.iter().map(|event| event.upd.0).collect())
}

/// Adds a watcher of `prefix` on the shard with index `on`. It starts now, and its notifier is 0.
fn watch(ring: &mut Ring<u32>, on: usize, prefix: &str) -> WatcherId {
    ring.watch(&shard(on), vec![prefix.to_owned()], None, 0).unwrap().0
}

#[test]
fn a_key_watch_is_notified_of_its_key_only_and_has_its_own_limit() {
    let mut ring = Ring::new(bounds(), 100);
    let (Frame { shard, key, .. }, other) = (put((0, 0), 1), Key::parse("ab").unwrap());
    let first = ring.add_key_watch(&shard, &key, 1).unwrap();
    let second = ring.add_key_watch(&shard, &other, 2).unwrap();
    // One org may have half of the four key watches.
    assert_eq!(ring.add_key_watch(&shard, &key, 3).unwrap_err().max, 2);
    assert_eq!((ring.watchers(), ring.is_watched(&shard)), (0, true));
    // Each of two writes of the first key wakes notifier 1.
    assert_eq!([1, 2].map(|upd| ring.push(&put((0, 0), upd), NOTHING)), [[1], [1]]);
    // `lose_track` reports that a key may have changed in an unknown way, and `lose_shard` that any key may have. Both wake key watches.
    assert_eq!(ring.lose_track(&shard, &other), [2]);
    ring.remove_key_watch(&shard, &key, first, Duration::ZERO);
    assert!(ring.push(&put((0, 0), 3), NOTHING).is_empty());
    assert_eq!([ring.lose_shard(&shard), ring.close()], [[2], [2]]);
    ring.remove_key_watch(&shard, &other, second, Duration::ZERO);
    assert!(!ring.is_watched(&shard) && ring.close().is_empty());
}

/// One org's blocked clients must not use up the key watches of all orgs.
#[test]
fn an_org_gets_at_most_half_of_the_key_watches() {
    let (mut ring, key) = (Ring::new(bounds(), 100), Key::parse("k").unwrap());
    let [a, b] = ["a", "b"].map(|org| ShardId::parse(org, "jobs").unwrap());
    let set = [&a, &a, &a, &b].map(|shard| ring.add_key_watch(shard, &key, 1).ok());
    assert_eq!(set.map(|id| id.is_some()), [true, true, false, true]);
    ring.remove_key_watch(&a, &key, set[0].unwrap(), Duration::ZERO);
    assert!(ring.add_key_watch(&a, &key, 1).is_ok());
}

#[test]
fn a_frame_that_is_chosen_again_or_arrives_late_makes_no_event() {
    let mut ring = Ring::new(bounds(), 100);
    let id = watch(&mut ring, 0, "");
    let shown = |ballot, upd| Previous::Shown { ballot: Ballot(ballot), upd: Ballot(upd), expires: None };
    // The first pushes supply the key's previous version. For the others the ring knows it.
    ring.push(&frame((0, 0), Op::Del, 5, 9), shown(5, 5));
    ring.push(&put((0, 0), 4), shown(9, 5));
    assert_eq!(versions(&mut ring, id), Ok(vec![]));
    // Version 10 is new. It is then repeated, and chosen again at ballot 12, which makes 11 late. Version 13 is new.
    ring.push(&put((0, 0), 10), shown(9, 5));
    ring.push(&put((0, 0), 10), Previous::Unknown);
    ring.push(&frame((0, 0), Op::Del, 10, 12), Previous::Unknown);
    ring.push(&put((0, 0), 11), Previous::Unknown);
    ring.push(&put((0, 0), 13), Previous::Unknown);
    assert_eq!(versions(&mut ring, id), Ok(vec![10, 13]));
    // A row whose first round this node missed makes an event, although its version (3) is far below its ballot (20).
    ring.push(&frame((0, 1), Op::Del, 3, 20), NOTHING);
    assert_eq!(versions(&mut ring, id), Ok(vec![3]));
}

#[test]
fn changes_under_other_prefixes_do_not_overrun_a_watcher() {
    let mut ring = Ring::new(bounds(), 0);
    let (idle, slow) = (watch(&mut ring, 0, "b"), watch(&mut ring, 0, "a"));
    // Twenty writes of key "a" overflow the ring, which holds eight events.
    for upd in 1..=20 {
        ring.push(&put((0, 0), upd), NOTHING);
    }
    assert!(!ring.is_pending(idle) && ring.is_pending(slow));
    assert_eq!(versions(&mut ring, idle), Ok(vec![]));
    assert_eq!(versions(&mut ring, slow), Err(Cut::Overrun));
    ring.push(&put((0, 2), 21), NOTHING);
    assert_eq!(versions(&mut ring, idle), Ok(vec![21]));
    assert_eq!(ring.audit().0, 8);
}

#[test]
fn a_watcher_is_notified_only_of_its_first_unread_event() {
    let mut ring = Ring::new(bounds(), 0);
    for (notifier, prefix) in [(1, "a"), (2, "ab"), (3, "")] {
        ring.watch(&shard(0), vec![prefix.to_owned()], None, notifier).unwrap();
    }
    let mut notified = |frame| {
        let mut notifiers = ring.push(&frame, NOTHING);
        notifiers.sort_unstable();
        notifiers
    };
    // Key "a" matches watchers 1 and 3. Key "ab" matches all, but those two already have an unread event. Nobody watches the other shard.
    assert_eq!(notified(put((0, 0), 1)), [1, 3]);
    assert_eq!(notified(put((0, 1), 2)), [2]);
    assert_eq!(notified(put((1, 0), 3)), [] as [u32; 0]);
    assert_eq!(ring.close().len(), 3);
}

#[test]
fn an_unknown_previous_version_makes_the_keys_watchers_start_over() {
    let mut ring = Ring::new(bounds(), 0);
    let (there, elsewhere) = (watch(&mut ring, 0, "a"), watch(&mut ring, 0, "b"));
    ring.push(&put((0, 0), 1), NOTHING);
    let since = ring.take(there, 10, 1000).unwrap().upto;
    ring.push(&put((0, 1), 2), Previous::Unknown);
    assert_eq!(versions(&mut ring, there), Err(Cut::Lost));
    assert_eq!(versions(&mut ring, elsewhere), Ok(vec![]));
    // A new watcher cannot resume from before the gap. It starts at the present, and gets the later changes.
    let (again, resumed) = ring.watch(&shard(0), vec!["a".to_owned()], Some(since), 0).unwrap();
    assert!(!resumed, "what happened since is not known");
    ring.begin_now(again);
    ring.push(&put((0, 1), 3), NOTHING);
    assert_eq!(versions(&mut ring, again), Ok(vec![3]));
    ring.audit();
}

#[test]
fn every_limit_is_enforced_and_capacity_is_released() {
    let mut ring = Ring::new(bounds(), 0);
    let prefixes = |count: usize| (0..count).map(|n| n.to_string()).collect::<Vec<_>>();
    // One watcher uses up the limit of six prefixes. Once it gives some back, a second fits, and two shards are the limit.
    let (first, _) = ring.watch(&shard(0), prefixes(6), None, 0).unwrap();
    assert_eq!(ring.watch(&shard(0), prefixes(1), None, 0).unwrap_err().max, 6);
    assert_eq!(ring.watchers(), 1);
    ring.set_prefixes(first, prefixes(3)).unwrap();
    let (second, _) = ring.watch(&shard(1), prefixes(1), None, 0).unwrap();
    let third = ShardId::parse("", "three").unwrap();
    assert_eq!(ring.watch(&third, prefixes(1), None, 0).unwrap_err().what, "watched shards");
    ring.push(&put((1, 0), 1), NOTHING);
    ring.leave(second, Duration::from_secs(1));
    // The event outlives its watcher, so that a client that reconnects can resume.
    assert_eq!(ring.audit().0, 1, "kept for those who come back");
    // The unwatched shard's events are dropped to make space for the third shard.
    ring.watch(&third, prefixes(1), None, 0).unwrap();
    assert_eq!(ring.audit().0, 0);
    for _ in 0..2 {
        ring.watch(&third, prefixes(1), None, 0).unwrap();
    }
    assert_eq!(ring.watch(&third, prefixes(1), None, 0).unwrap_err().what, "watchers");
    // Two of these values exceed the limit of 1 MiB, so older events must be evicted.
    let value = Value::from(vec![0; 600_000]);
    for upd in 1..5 {
        ring.push(&frame((0, 0), Op::Put(value.clone()), upd, upd), NOTHING);
        assert!(ring.audit().1 <= bounds().bytes_max);
    }
}

/// An unwatched shard's changes are not recorded, so an old event ID is useless once its events are dropped.
#[test]
fn an_event_id_can_be_resumed_from_only_while_its_events_are_kept() {
    let mut ring = Ring::new(bounds(), 0);
    let id = watch(&mut ring, 0, "");
    let since = ring.begin_now(id);
    ring.leave(id, Duration::ZERO);
    let resumes = |ring: &mut Ring<u32>| {
        let (id, resumed) = ring.watch(&shard(0), vec![String::new()], Some(since), 0).unwrap();
        ring.leave(id, Duration::ZERO);
        resumed
    };
    ring.push(&put((0, 0), 1), NOTHING);
    ring.expire(KEPT_FOR - Duration::from_millis(1));
    assert!(resumes(&mut ring));
    ring.expire(KEPT_FOR);
    assert!(!ring.is_recording());
    assert!(!resumes(&mut ring));
}

#[test]
fn event_ids_round_trip_and_malformed_ones_are_refused() {
    let id = EventId { storage_id: StorageId(0xf3), number: u64::MAX };
    assert_eq!(id.to_string().parse(), Ok(id));
    let shapes = ["", "1", ".", "00000000000000f3", "00000000000000f3.", "0.1.2"];
    let storage_ids = ["f3.1", "00000000000000g3.1", "+0000000000000f3.1"];
    let numbers = ["00000000000000f3.-1", "00000000000000f3.+1", "00000000000000f3.18446744073709551616"];
    for wrong in shapes.iter().chain(&storage_ids).chain(&numbers) {
        assert_eq!(wrong.parse::<EventId>(), Err(InvalidEventId), "{wrong:?}");
    }
}

/// One random action on the ring. `at` indexes `SHARDS` and `KEYS`, `on` indexes `SHARDS`, and `prefixes` indexes `PREFIXES`. `watcher`
/// and `since` pick one of the current readers or of the event IDs given out, modulo their number.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// A new version. If `unknown`, the ring is not given the key's previous version.
    Write {
        at: (usize, usize),
        unknown: bool,
    },
    /// The key's current version is chosen again, under a higher ballot.
    Again {
        at: (usize, usize),
    },
    /// A frame arrives that is older than the key's current version.
    Late {
        at: (usize, usize),
    },
    /// A new watcher, which tries to resume from an earlier event ID if `since` is set.
    Watch {
        on: usize,
        prefixes: usize,
        since: Option<usize>,
    },
    Take {
        watcher: usize,
        events_max: usize,
    },
    /// A watcher skips to the present, as it does when it takes a snapshot.
    Begin {
        watcher: usize,
    },
    Leave {
        watcher: usize,
    },
    /// Time passes, and the events of unwatched shards may be dropped.
    Pass {
        seconds: u64,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let at = || (0..SHARDS.len(), 0..KEYS.len());
    prop_oneof![
        8 => (at(), prop::bool::weighted(0.03)).prop_map(|(at, unknown)| Step::Write { at, unknown }),
        2 => at().prop_map(|at| Step::Again { at }),
        1 => at().prop_map(|at| Step::Late { at }),
        3 => (0..SHARDS.len(), 0..PREFIXES.len(), prop::option::of(0..100_usize))
            .prop_map(|(on, prefixes, since)| Step::Watch { on, prefixes, since }),
        6 => (0..4_usize, 1..4_usize).prop_map(|(watcher, events_max)| Step::Take { watcher, events_max }),
        1 => (0..4_usize).prop_map(|watcher| Step::Begin { watcher }),
        1 => (0..4_usize).prop_map(|watcher| Step::Leave { watcher }),
        1 => (0..8_u64).prop_map(|seconds| Step::Pass { seconds }),
    ]
}

/// One change: the index of its shard, the index of its key, and its version.
type Change = (usize, usize, i64);

/// The model's record of one watcher. `on` and `prefixes` are as in `Step`.
struct Reader {
    id: WatcherId,
    on: usize,
    prefixes: usize,
    /// Its position in `Model::changes`: it has read or skipped all changes before this index.
    read: usize,
}

/// The ring under test, beside a full history of the changes and each watcher's position in it.
struct Model {
    ring: Ring<u32>,
    /// Ballot and version that each key shows.
    shown: BTreeMap<(usize, usize), (i64, i64)>,
    changes: Vec<Change>,
    readers: Vec<Reader>,
    /// The event numbers that watchers were given, each with the position in `changes` that it stands for.
    given: Vec<(u64, usize)>,
    /// The last ballot used. Each round takes the next one.
    clock: i64,
    now: Duration,
}

impl Model {
    /// Whether the change is one that a watcher must get. `reader` is that watcher's `on` and `prefixes`.
    fn concerns(&self, reader: (usize, usize), change: &Change) -> bool {
        let (on, prefixes) = reader;
        change.0 == on && PREFIXES[prefixes].iter().any(|prefix| KEYS[change.1].starts_with(prefix))
    }

    fn write(&mut self, at: (usize, usize), unknown: bool) {
        self.clock += 1;
        let before = self.before(at);
        self.shown.insert(at, (self.clock, self.clock));
        self.changes.push((at.0, at.1, self.clock));
        self.ring.push(&put(at, self.clock), if unknown { Previous::Unknown } else { before });
    }

    /// The key's current ballot and version, in the form that `Ring::push` takes with the next frame.
    fn before(&self, at: (usize, usize)) -> Previous {
        let (ballot, upd) = self.shown.get(&at).copied().unwrap_or_default();
        Previous::Shown { ballot: Ballot(ballot), upd: Ballot(upd), expires: None }
    }

    fn again(&mut self, at: (usize, usize)) {
        let before = self.before(at);
        let Some((ballot, upd)) = self.shown.get_mut(&at) else { return };
        self.clock += 1;
        *ballot = self.clock;
        let notifiers = self.ring.push(&frame(at, Op::Del, *upd, *ballot), before);
        assert!(notifiers.is_empty());
    }

    fn late(&mut self, at: (usize, usize)) {
        let Some((_, upd)) = self.shown.get(&at).copied() else { return };
        let before = self.before(at);
        let notifiers = self.ring.push(&put(at, upd - 1), before);
        assert!(notifiers.is_empty());
    }

    fn watch(&mut self, on: usize, prefixes: usize, since: Option<usize>) {
        let since = since.and_then(|n| self.given.get(n % self.given.len().max(1)).copied());
        let wanted = PREFIXES[prefixes].iter().map(|prefix| (*prefix).to_owned()).collect();
        let Ok((id, resumed)) = self.ring.watch(&shard(on), wanted, since.map(|(number, _)| number), 0) else {
            return;
        };
        let read = if resumed {
            since.unwrap().1
        } else {
            self.given.push((self.ring.begin_now(id), self.changes.len()));
            self.changes.len()
        };
        self.readers.push(Reader { id, on, prefixes, read });
    }

    /// Takes a watcher's events, and asserts that they are the changes under its prefixes: each once, in order, without a gap.
    fn take(&mut self, watcher: usize, events_max: usize) {
        let Some(place) = watcher.checked_rem(self.readers.len()) else { return };
        let Reader { id, on, prefixes, read } = self.readers[place];
        let unread: Vec<(usize, Change)> = self.changes.iter().copied().enumerate().skip(read).collect();
        let mine = unread.iter().filter(|(_, change)| self.concerns((on, prefixes), change));
        let mine: Vec<(usize, Change)> = mine.copied().collect();
        match self.ring.take(id, events_max, 1 << 20) {
            Ok(taken) => {
                let got: Vec<i64> = taken.events.iter().map(|event| event.upd.0).collect();
                let expected: Vec<i64> = mine.iter().map(|(_, change)| change.2).take(got.len()).collect();
                assert_eq!(got, expected, "taken of {mine:?}");
                assert!(got.len() <= events_max);
                // The watcher's new position: after the last event that it got, or at the end if nothing is left.
                let upto = if taken.more {
                    mine.get(got.len().wrapping_sub(1)).map_or(read, |(n, _)| n + 1)
                } else {
                    assert_eq!(got.len(), mine.len(), "something is missing");
                    self.changes.len()
                };
                self.readers[place].read = upto;
                self.given.push((taken.upto, upto));
            }
            Err(Cut::Stopping) => panic!("it does not stop"),
            Err(_) => {
                // The watcher was cut off, which only an unread change may cause: one that was evicted, or of unknown history.
                assert!(!unread.is_empty(), "cut off with everything read");
                self.ring.leave(id, self.now);
                self.readers.remove(place);
            }
        }
    }

    /// Carries out one step, and checks the ring's accounting.
    fn live(&mut self, step: Step) {
        match step {
            Step::Write { at, unknown } => self.write(at, unknown),
            Step::Again { at } => self.again(at),
            Step::Late { at } => self.late(at),
            Step::Watch { on, prefixes, since } => self.watch(on, prefixes, since),
            Step::Take { watcher, events_max } => self.take(watcher, events_max),
            Step::Begin { watcher } => {
                if let Some(place) = watcher.checked_rem(self.readers.len()) {
                    self.given.push((self.ring.begin_now(self.readers[place].id), self.changes.len()));
                    self.readers[place].read = self.changes.len();
                }
            }
            Step::Leave { watcher } => {
                if let Some(place) = watcher.checked_rem(self.readers.len()) {
                    self.ring.leave(self.readers.remove(place).id, self.now);
                }
            }
            Step::Pass { seconds } => {
                self.now += Duration::from_secs(seconds);
                self.ring.expire(self.now);
            }
        }
        let (events, _) = self.ring.audit();
        assert!(events <= bounds().events_max);
    }
}

/// Runs the steps on a new ring, and then lets the remaining watchers read.
fn live_through(steps: Vec<Step>) {
    let mut model = Model {
        ring: Ring::new(bounds(), 1_000),
        shown: BTreeMap::new(),
        changes: Vec::new(),
        readers: Vec::new(),
        given: Vec::new(),
        clock: 1,
        now: Duration::ZERO,
    };
    for step in steps {
        model.live(step);
    }
    for watcher in 0..model.readers.len() {
        model.take(watcher, 100);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]
    #[test]
    fn every_watcher_sees_its_changes_once_and_in_order_or_is_told(steps in prop::collection::vec(step(), 1..120)) {
        live_through(steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]
    #[test]
    #[ignore = "long"]
    fn watchers_match_the_model_in_many_more_cases(steps in prop::collection::vec(step(), 1..120)) {
        live_through(steps);
    }
}
