//! The commands that all pipelines of a node have under way. Pure.
//!
//! Tasks and the driver serve in the order in which they are asked, so every client waits behind all of these. Once they are many, a
//! connection begins no more than its small part of them, and the rest stays in its socket.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::types::Org;

/// So many commands of a connection are not counted, and never wait.
const FREE_COMMANDS: usize = 2;
const ORG_COMMANDS_MAX: usize = 2_048;
const NODE_COMMANDS_MAX: usize = 4 * ORG_COMMANDS_MAX;
/// At a bound, a pipeline is sure of this part of an equal share. Otherwise the first ones would keep all places.
const SURE_PART: usize = 4;

#[derive(Debug, Default)]
struct CrowdCount {
    commands: AtomicUsize,
    /// The connections that have used up their free commands.
    pipelines: AtomicUsize,
}

impl CrowdCount {
    fn has_room(&self, max: usize, counted: usize) -> bool {
        self.commands.load(Ordering::Relaxed) < max
            || counted < max / SURE_PART / self.pipelines.load(Ordering::Relaxed).max(1)
    }
}

#[derive(Debug, Default)]
pub(super) struct Crowd {
    of_node: CrowdCount,
    /// Of the orgs that a connection counts for.
    of_orgs: Mutex<HashMap<Org, Weak<CrowdCount>>>,
}

impl Crowd {
    fn count_of(&self, org: &Org) -> Arc<CrowdCount> {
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
    org: Option<(Org, Arc<CrowdCount>)>,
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
        let [before, now] = [std::mem::replace(&mut self.len, len), len].map(|len| len.checked_sub(FREE_COMMANDS));
        let Some((_, of_org)) = self.org.as_ref().filter(|_| now != before) else { return };
        // They wrap around where there are fewer.
        let commands = now.unwrap_or(0).wrapping_sub(before.unwrap_or(0));
        let pipelines = usize::from(now.is_some()).wrapping_sub(usize::from(before.is_some()));
        for count in [&self.crowd.of_node, of_org] {
            count.commands.fetch_add(commands, Ordering::Relaxed);
            count.pipelines.fetch_add(pipelines, Ordering::Relaxed);
        }
    }

    /// Whether the connection has to wait for one of them.
    pub(super) fn is_full(&self) -> bool {
        let Some((counted, (_, of_org))) = self.len.checked_sub(FREE_COMMANDS).zip(self.org.as_ref()) else {
            return false;
        };
        !of_org.has_room(ORG_COMMANDS_MAX, counted) || !self.crowd.of_node.has_room(NODE_COMMANDS_MAX, counted)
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
    fn an_org_leaves_room_for_others_and_a_late_pipeline_gets_its_part() {
        let crowd = Arc::default();
        let mut shares = ["a", "a", "b", "c", "d", "e"].map(|org| filled(&crowd, org));
        let counted = shares.each_ref().map(|share| share.len() - FREE_COMMANDS);
        assert_eq!(counted, [2_048, 2_048 / 4 / 2, 2_048, 2_048, 2_048 - 256, 8_192 / 4 / 6]);
        shares[0].remove();
        assert!(shares[0].is_full(), "it has more than its part");
        shares[0].add(&Org::parse("f").unwrap());
        assert_eq!(crowd.count_of(&Org::parse("a").unwrap()).commands.load(Ordering::Relaxed), 256);
        drop(shares);
        assert_eq!(
            [&crowd.of_node.commands, &crowd.of_node.pipelines].map(|count| count.load(Ordering::Relaxed)),
            [0, 0]
        );
    }
}
