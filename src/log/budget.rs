//! Memory that the groups of a node share. A group may use what the others leave, and always a small part.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::groups::GroupId;

/// Those parts add at most a quarter to the budget.
const SURE_PART_DIVISOR: usize = 4 * GroupId::COUNT;

#[derive(Clone, Default)]
pub(crate) struct Budget {
    bytes_max: usize,
    used: Arc<AtomicUsize>,
}

impl Budget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, used: Arc::default() }
    }

    pub(crate) fn share(&self) -> Share {
        Share { budget: self.clone(), bytes: 0 }
    }
}

/// What one group uses of a budget, until this is dropped.
#[derive(Default)]
pub(crate) struct Share {
    budget: Budget,
    bytes: usize,
}

impl Share {
    pub(crate) fn budget(&self) -> &Budget {
        &self.budget
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn set(&mut self, bytes: usize) {
        self.budget.used.fetch_add(bytes.wrapping_sub(self.bytes), Ordering::Relaxed);
        self.bytes = bytes;
    }

    /// What it may use now.
    pub(crate) fn bytes_max(&self) -> usize {
        let of_others = self.budget.used.load(Ordering::Relaxed) - self.bytes;
        self.budget.bytes_max.saturating_sub(of_others).max(self.sure_bytes())
    }

    /// What it may always use.
    pub(crate) fn sure_bytes(&self) -> usize {
        self.budget.bytes_max / SURE_PART_DIVISOR
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
    }
}
