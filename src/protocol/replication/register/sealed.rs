//! "Persist before reply", enforced by types. An answer that may only be sent once the journal is on disk is wrapped in
//! [`Sealed`]. Opening it takes a [`Durable`], which is created only after an fsync has returned.

use std::collections::BTreeMap;

/// A log sequence number: a position in a node's journal, counted in entries since the process started. 0 is before the first entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Lsn(pub u64);

/// Proof that every entry up to a journal position is on stable storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Durable(Lsn);

impl Durable {
    /// Only the journal may call this, after its fsync of everything up to `lsn` returned without error.
    pub fn synced(lsn: Lsn) -> Self {
        Self(lsn)
    }

    /// The position up to which the journal is durable.
    #[must_use]
    pub fn lsn(self) -> Lsn {
        self.0
    }
}

/// A value that must not leave the node before the journal is durable up to a position.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Sealed<T> {
    after: Lsn,
    inner: T,
}

impl<T> Sealed<T> {
    pub(super) fn new(after: Lsn, inner: T) -> Self {
        Self { after, inner }
    }

    /// Opens it, or returns it unopened if the journal is not durable that far.
    pub fn open(self, durable: Durable) -> Result<T, Self> {
        if self.after <= durable.0 { Ok(self.inner) } else { Err(self) }
    }

    /// Keeps it sealed until the journal is durable up to this position as well.
    pub fn not_before(self, lsn: Lsn) -> Self {
        Self { after: self.after.max(lsn), ..self }
    }

    /// Seals another value until the same position.
    pub fn with_same_seal<U>(&self, inner: U) -> Sealed<U> {
        Sealed { after: self.after, inner }
    }

    /// Puts something else under the same seal.
    pub fn map<U>(self, f: impl FnOnce(T) -> U) -> Sealed<U> {
        Sealed { after: self.after, inner: f(self.inner) }
    }
}

/// Sealed things that wait for the journal, in the order in which they may be opened.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub struct SealedQueue<T> {
    pub(super) durable: Durable,
    pub(super) waiting: BTreeMap<Lsn, Vec<T>>,
}

impl<T> Default for SealedQueue<T> {
    fn default() -> Self {
        Self { durable: Durable(Lsn(0)), waiting: BTreeMap::new() }
    }
}

impl<T> SealedQueue<T> {
    /// Queues a sealed value. Returns its content at once if the journal is already durable that far.
    pub fn push(&mut self, sealed: Sealed<T>) -> Option<T> {
        match sealed.open(self.durable) {
            Ok(inner) => Some(inner),
            Err(sealed) => {
                self.waiting.entry(sealed.after).or_insert_with(|| Vec::with_capacity(1)).push(sealed.inner);
                None
            }
        }
    }

    /// Opens everything up to `durable`.
    pub fn release(&mut self, durable: Durable) -> impl Iterator<Item = T> + use<T> {
        self.durable = self.durable.max(durable);
        let later = self.waiting.split_off(&Lsn(self.durable.0.0 + 1));
        std::mem::replace(&mut self.waiting, later).into_values().flatten()
    }

    /// Whether nothing waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_leaves_before_its_fsync() {
        let mut queue = SealedQueue::default();
        assert_eq!(queue.push(Sealed::new(Lsn(0), "free")), Some("free"));
        assert_eq!(queue.push(Sealed::new(Lsn(2), "second")), None);
        assert_eq!(queue.push(Sealed::new(Lsn(1), "first")), None);
        assert_eq!(queue.release(Durable::synced(Lsn(1))).collect::<Vec<_>>(), ["first"]);
        assert!(Sealed::new(Lsn(2), ()).open(Durable::synced(Lsn(1))).is_err());
        assert_eq!(queue.release(Durable::synced(Lsn(5))).collect::<Vec<_>>(), ["second"]);
        assert_eq!(queue.push(Sealed::new(Lsn(5), "late")), Some("late"));
        assert!(queue.is_empty());
    }
}
