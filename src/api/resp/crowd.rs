//! The commands that all pipelines of a node have under way. Pure.
//!
//! Tasks and the driver serve in the order in which they are asked, so every client waits behind all of these. Once they are many, a
//! connection begins only a few at a time, and the rest stays in its socket.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::types::Org;

/// So many commands of a connection are not counted, and never wait.
const FREE_COMMANDS: usize = 2;
const ORG_COMMANDS_MAX: usize = 2_048;
const NODE_COMMANDS_MAX: usize = 4 * ORG_COMMANDS_MAX;

#[derive(Debug, Default)]
pub(super) struct Crowd {
    of_node: AtomicUsize,
    /// Of the orgs that a connection counts for.
    of_orgs: Mutex<HashMap<Org, Weak<AtomicUsize>>>,
}

impl Crowd {
    fn count_of(&self, org: &Org) -> Arc<AtomicUsize> {
        let mut of_orgs = self.of_orgs.lock();
        of_orgs.get(org).and_then(Weak::upgrade).unwrap_or_else(|| {
            let count = Arc::default();
            of_orgs.retain(|_, count| count.strong_count() > 0);
            of_orgs.insert(org.clone(), Arc::downgrade(&count));
            count
        })
    }
}

/// The commands that one connection has under way.
pub(super) struct CrowdShare {
    crowd: Arc<Crowd>,
    org: Option<(Org, Arc<AtomicUsize>)>,
    len: usize,
}

impl CrowdShare {
    pub(super) fn new(crowd: &Arc<Crowd>) -> Self {
        Self { crowd: Arc::clone(crowd), org: None, len: 0 }
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// All of them count for the `org` of the last.
    pub(super) fn add(&mut self, org: &Org) {
        let len = self.len + 1;
        if len >= FREE_COMMANDS && self.org.as_ref().is_none_or(|(known, _)| known != org) {
            self.resize(0);
            self.org = Some((org.clone(), self.crowd.count_of(org)));
        }
        self.resize(len);
    }

    pub(super) fn remove(&mut self) {
        self.resize(self.len - 1);
    }

    fn resize(&mut self, len: usize) {
        let [before, now] = [std::mem::replace(&mut self.len, len), len].map(|len| len.saturating_sub(FREE_COMMANDS));
        let Some((_, of_org)) = self.org.as_ref().filter(|_| now != before) else { return };
        for count in [&self.crowd.of_node, of_org] {
            // It wraps around where there are fewer.
            count.fetch_add(now.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Whether the connection has to wait for one of them.
    pub(super) fn is_full(&self) -> bool {
        self.len >= FREE_COMMANDS
            && (self.crowd.of_node.load(Ordering::Relaxed) >= NODE_COMMANDS_MAX
                || self.org.as_ref().is_some_and(|(_, count)| count.load(Ordering::Relaxed) >= ORG_COMMANDS_MAX))
    }
}

impl Drop for CrowdShare {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Begins commands until the connection has to wait.
    fn filled(crowd: &Arc<Crowd>, org: &str) -> CrowdShare {
        let mut share = CrowdShare::new(crowd);
        while !share.is_full() {
            share.add(&Org::parse(org).unwrap());
        }
        share
    }

    #[test]
    fn an_org_leaves_room_for_others_and_every_connection_may_begin_a_few() {
        let (crowd, all) = (Arc::default(), ORG_COMMANDS_MAX + FREE_COMMANDS);
        let mut shares = ["a", "a", "b", "c", "d", "e"].map(|org| filled(&crowd, org));
        assert_eq!(shares.each_ref().map(CrowdShare::len), [all, FREE_COMMANDS, all, all, all, FREE_COMMANDS]);
        (0..10).for_each(|_| shares[0].remove());
        assert_eq!(filled(&crowd, "a").len(), FREE_COMMANDS + 10);
        shares[0].add(&Org::parse("f").unwrap());
        assert!(!shares[0].is_full() && crowd.count_of(&Org::parse("a").unwrap()).load(Ordering::Relaxed) == 0);
        drop(shares);
        assert_eq!(crowd.of_node.load(Ordering::Relaxed), 0);
    }
}
