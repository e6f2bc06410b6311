//! Could a single Redis have given these replies? It runs one command at a time, in an order that respects real time and each connection.
//! A refused command has no effect. One whose outcome is unknown may run at any time after its turn has come, or never.
//!
//! The search for that order relies on two things: no value is written twice to a key, and only `INCR` writes the counter.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

/// Keys are numbers. Those below this one hold strings, and this one a hash with one field.
pub(crate) const HASH: usize = 3;
pub(crate) const COUNTER: usize = 4;
pub(crate) const NIL: u32 = 0;
/// Stands for all values that nobody has read.
const UNREAD: u32 = u32::MAX;
const STATES_MAX: usize = 100_000;

type Values = [u32; COUNTER + 1];

/// A part of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    Get(usize),
    /// The only one that adds nothing to the reply.
    Set(usize, u32),
    HashSet(u32),
    Delete(Vec<usize>),
    Increment,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ending {
    Replied { at_ns: u64, reply: Vec<u32> },
    Refused,
    Unknown,
}

/// One atomic command, such as `SET`, `MGET` or a whole `MULTI`.
#[derive(Debug, Clone)]
pub(crate) struct Sent {
    pub(crate) connection: u32,
    pub(crate) at_ns: u64,
    pub(crate) actions: Vec<Action>,
    pub(crate) ending: Ending,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Judgement {
    Possible,
    /// With the commands at which the longest order got stuck.
    Impossible(String),
    /// Too many outcomes are unknown.
    Undecided,
}

/// Runs a command, and returns its reply.
pub(crate) fn run(actions: &[Action], values: &mut Values) -> Vec<u32> {
    let mut reply = Vec::new();
    for action in actions {
        match action {
            Action::Get(key) => reply.push(values[*key]),
            Action::Set(key, value) => values[*key] = *value,
            Action::HashSet(value) => reply.push(u32::from(std::mem::replace(&mut values[HASH], *value) == NIL)),
            Action::Delete(keys) => {
                reply.push(keys.iter().map(|key| u32::from(std::mem::replace(&mut values[*key], NIL) != NIL)).sum());
            }
            Action::Increment => {
                values[COUNTER] += 1;
                reply.push(values[COUNTER]);
            }
        }
    }
    reply
}

/// The keys and values that the command has found, by its reply.
fn found_by(sent: &Sent) -> Vec<(usize, u32)> {
    let Ending::Replied { reply, .. } = &sent.ending else { return Vec::new() };
    let replying = sent.actions.iter().filter(|action| !matches!(action, Action::Set(..)));
    let found = replying.zip(reply).filter_map(|(action, value)| match action {
        Action::Get(key) if *key == COUNTER || *value != NIL => Some((*key, *value)),
        Action::Increment => Some((COUNTER, value.saturating_sub(1))),
        _ => None,
    });
    found.collect()
}

/// A connection's index, and how many of its commands with a reply come before.
type Turn = (usize, usize);

struct Replied<'a> {
    sent: &'a Sent,
    actions: Vec<Action>,
    at_ns: u64,
    reply: &'a [u32],
}

struct Unanswered {
    sent_ns: u64,
    turn: Turn,
    actions: Vec<Action>,
}

/// The beginning of an order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Prefix {
    /// For each connection, how many of its commands with a reply have run.
    done: Vec<usize>,
    values: Values,
    /// A bit for each command with an unknown outcome that has run.
    spent: u128,
}

#[derive(Default)]
struct Search<'a> {
    connections: Vec<Vec<Replied<'a>>>,
    unknown: Vec<Unanswered>,
    /// The commands that have found this key with this value.
    readers: BTreeMap<(usize, u32), Vec<Turn>>,
}

impl<'a> Search<'a> {
    fn new(history: &'a [Sent]) -> Self {
        let read: BTreeSet<_> = history.iter().flat_map(found_by).collect();
        let merge_unread = |action: &Action| match action {
            Action::Set(key, value) if !read.contains(&(*key, *value)) => Action::Set(*key, UNREAD),
            Action::HashSet(value) if !read.contains(&(HASH, *value)) => Action::HashSet(UNREAD),
            other => other.clone(),
        };
        let (mut search, mut indexes) = (Self::default(), BTreeMap::new());
        for sent in history {
            let index = *indexes.entry(sent.connection).or_insert_with(|| {
                search.connections.push(Vec::new());
                search.connections.len() - 1
            });
            let turn = (index, search.connections[index].len());
            let actions = sent.actions.iter().map(merge_unread).collect();
            match &sent.ending {
                Ending::Replied { at_ns, reply } => {
                    search.connections[index].push(Replied { sent, actions, at_ns: *at_ns, reply });
                }
                Ending::Unknown => search.unknown.push(Unanswered { sent_ns: sent.at_ns, turn, actions }),
                Ending::Refused => {}
            }
            for found in found_by(sent) {
                search.readers.entry(found).or_default().push(turn);
            }
        }
        search
    }

    /// Each connection's next command with a reply.
    fn heads(&self, prefix: &Prefix) -> Vec<(usize, &Replied<'a>)> {
        let head = |index: usize| Some((index, self.connections[index].get(prefix.done[index])?));
        (0..self.connections.len()).filter_map(head).collect()
    }

    /// Whether a value is gone for good that a command has yet to find.
    fn loses_a_value(&self, before: &Prefix, after: &Prefix) -> bool {
        let changed = (0..=COUNTER).filter(|key| before.values[*key] != after.values[*key]);
        let mut readers = changed.filter_map(|key| self.readers.get(&(key, before.values[key]))).flatten();
        readers.any(|(connection, place)| after.done[*connection] <= *place)
    }

    /// The prefixes that are one command longer. `None` if the order is complete.
    fn extend(&self, prefix: &Prefix) -> Option<Vec<Prefix>> {
        let heads = self.heads(prefix);
        let first_reply_ns = heads.iter().map(|(_, head)| head.at_ns).min()?;
        let mut longer = Vec::new();
        for (connection, head) in heads.into_iter().filter(|(_, head)| head.sent.at_ns <= first_reply_ns) {
            let mut next = prefix.clone();
            next.done[connection] += 1;
            if run(&head.actions, &mut next.values) == head.reply {
                // A read that fits now gains nothing by waiting.
                if head.actions.iter().all(|action| matches!(action, Action::Get(_))) {
                    return Some(vec![next]);
                }
                longer.push(next);
            }
        }
        // Of equal commands whose turn has come, one is as good as another.
        let mut tried = Vec::new();
        for (bit, Unanswered { sent_ns, turn: (connection, place), actions }) in self.unknown.iter().enumerate() {
            let may_run = *sent_ns <= first_reply_ns && prefix.done[*connection] >= *place;
            if may_run && prefix.spent & (1 << bit) == 0 && !tried.contains(&actions) {
                tried.push(actions);
                let mut next = Prefix { spent: prefix.spent | (1 << bit), ..prefix.clone() };
                run(actions, &mut next.values);
                longer.push(next);
            }
        }
        longer.retain(|next| !self.loses_a_value(prefix, next));
        Some(longer)
    }
}

/// `history` has each connection's commands in the order in which they were sent and answered. All keys are absent at first.
pub(crate) fn check(history: &[Sent]) -> Judgement {
    let search = Search::new(history);
    if search.unknown.len() > u128::BITS as usize {
        return Judgement::Undecided;
    }
    // The prefix that explains the most replies, with the fewest assumptions, is extended first.
    let rank = |prefix: &Prefix| (prefix.done.iter().sum::<usize>(), Reverse(prefix.spent.count_ones()));
    let mut best = Prefix { done: vec![0; search.connections.len()], values: Values::default(), spent: 0 };
    let mut open = BinaryHeap::from([(rank(&best), best.clone())]);
    let mut seen = BTreeMap::<_, Vec<u128>>::new();
    for _ in 0..STATES_MAX {
        let Some((_, prefix)) = open.pop() else {
            let heads: Vec<_> = search.heads(&best).iter().map(|(_, head)| format!("{:?}", head.sent)).collect();
            return Judgement::Impossible(format!("none of these can follow {:?}:\n{}", best.values, heads.join("\n")));
        };
        let Some(longer) = search.extend(&prefix) else { return Judgement::Possible };
        for next in longer {
            // The same state with more commands to spare can do all that this one can.
            let ways = seen.entry((next.done.clone(), next.values)).or_default();
            if ways.iter().all(|spent| spent & !next.spent != 0) {
                ways.push(next.spent);
                open.push((rank(&next), next));
            }
        }
        best = std::cmp::max_by_key(prefix, best, rank);
    }
    Judgement::Undecided
}
