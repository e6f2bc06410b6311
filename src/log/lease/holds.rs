//! Which commands have to wait for a recall.
//!
//! Until its recall is *released*, a holder may read the value from before a write. So nothing may show that the write has happened: neither
//! its own answer, nor that of any command which comes after it because they share a key. Such a command *holds* all of its keys in turn,
//! also those that it has only read. Commands on other keys go on.

use outrigger_types::KeyMap;

use super::{KeyHash, RecallNumber};

/// The keys that a command has read or written.
#[derive(Debug, Default)]
pub(crate) struct Touched {
    pub(crate) keys: Vec<KeyHash>,
    /// It depends on any key, as a list does.
    pub(crate) is_all: bool,
}

#[derive(Default)]
pub(crate) struct Holds {
    by_key: KeyMap<KeyHash, RecallNumber>,
    of_all: RecallNumber,
    last: RecallNumber,
    released: RecallNumber,
}

impl Holds {
    pub(crate) fn last(&self) -> RecallNumber {
        self.last
    }

    /// All recalls up to this one are over.
    pub(crate) fn released(&self) -> RecallNumber {
        self.released
    }

    /// The last recall that one of these keys waits for.
    pub(crate) fn of(&self, keys: impl IntoIterator<Item = KeyHash>) -> RecallNumber {
        if self.by_key.is_empty() {
            return self.of_all;
        }
        keys.into_iter().filter_map(|hash| self.by_key.get(&hash)).fold(self.of_all, |last, held| last.max(*held))
    }

    /// Notes a command that waits at least for this `recall`. Returns the last one that it waits for.
    pub(crate) fn add(&mut self, touched: &Touched, recall: RecallNumber) -> RecallNumber {
        self.last = self.last.max(recall);
        if touched.is_all {
            self.of_all = self.last;
        }
        let recall = recall.max(self.of(touched.keys.iter().copied()));
        if recall > self.released {
            self.by_key.extend(touched.keys.iter().map(|hash| (*hash, recall)));
        }
        recall
    }

    pub(super) fn release(&mut self, upto: RecallNumber) {
        if upto > self.released {
            self.released = upto;
            self.by_key = self.by_key.drain().filter(|(_, held)| *held > upto).collect();
        }
    }
}
