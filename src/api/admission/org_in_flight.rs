//! Limits on the pipelined commands in flight, per org and per node. Pure.
//!
//! Tasks and the driver serve requests in FIFO order, so every client waits behind all commands in flight. Once a limit is reached, a
//! connection starts only a small share of commands, and the rest stay unread in its socket.

use std::cmp::Ordering;
use std::sync::Arc;

use super::pool::{Pool, PoolSpec};
use crate::types::Org;

/// This many commands per connection are not counted, and never wait.
const FREE_COMMANDS: usize = 2;
const ORG_COMMANDS_MAX: usize = 2_048;
const NODE_COMMANDS_MAX: usize = 4 * ORG_COMMANDS_MAX;
/// A *pipeline* is a connection that has used up its free commands. Even at a limit, each may have limit / pipelines /
/// `GUARANTEED_SHARE_DIVISOR` commands in flight. Otherwise the first pipelines would keep all slots.
const GUARANTEED_SHARE_DIVISOR: usize = 4;

/// The in-flight counters of the node, or of one org.
#[derive(Debug)]
pub(in crate::api) struct PipelineLimit {
    pub(super) commands: Arc<Pool>,
    /// The connections that have used up their free commands.
    pipelines: Arc<Pool>,
}

impl Default for PipelineLimit {
    fn default() -> Self {
        let commands =
            PoolSpec { org_max: ORG_COMMANDS_MAX, ..PoolSpec::new("the commands of pipelines", NODE_COMMANDS_MAX) };
        Self { commands: Pool::new(commands, None), pipelines: Pool::new(PoolSpec::new("pipelines", usize::MAX), None) }
    }
}

impl PipelineLimit {
    /// The counters of one org. Whatever they count also counts for the node.
    fn for_org(&self, org: &Org) -> Self {
        Self { commands: self.commands.child_for(org.clone()), pipelines: self.pipelines.child_for(org.clone()) }
    }

    /// Whether a connection with `counted` commands beyond its free ones may start another.
    fn has_capacity(&self, counted: usize) -> bool {
        let max = self.commands.max();
        // At the limit, only a connection below its guaranteed share may go on.
        self.commands.taken() < max || counted < max / GUARANTEED_SHARE_DIVISOR / self.pipelines.taken().max(1)
    }
}

/// One connection's commands in flight, as counted against the limits of its org and the node.
pub(in crate::api) struct PipelineShare {
    pipeline_limit: Arc<PipelineLimit>,
    /// The org that the commands count against, and its counters. `None` until the free commands are first used up.
    org: Option<(Org, PipelineLimit)>,
    /// The commands in flight, including the free ones.
    len: usize,
}

impl PipelineShare {
    pub(in crate::api) fn new(pipeline_limit: &Arc<PipelineLimit>) -> Self {
        Self { pipeline_limit: Arc::clone(pipeline_limit), org: None, len: 0 }
    }

    pub(in crate::api) fn len(&self) -> usize {
        self.len
    }

    /// Adds a command. All of the connection's commands count against the `org` of the latest one.
    pub(in crate::api) fn add(&mut self, org: &Org) {
        let len = self.len + 1;
        if len >= FREE_COMMANDS && self.org.as_ref().is_none_or(|(known, _)| known != org) {
            self.resize(0);
            self.org = Some((org.clone(), self.pipeline_limit.for_org(org)));
        }
        self.resize(len);
    }

    pub(in crate::api) fn remove(&mut self) {
        self.resize(self.len - 1);
    }

    /// Sets the number of commands in flight, and updates the shared counters by the difference.
    fn resize(&mut self, len: usize) {
        // The counted commands. `None` while the connection has free ones left, and so is no pipeline.
        let [before, now] = [std::mem::replace(&mut self.len, len), len].map(|len| len.checked_sub(FREE_COMMANDS));
        let Some((_, of_org)) = self.org.as_ref().filter(|_| now != before) else { return };
        let change = |pool: &Pool, before: usize, now: usize| match now.cmp(&before) {
            Ordering::Greater => pool.force_take(now - before),
            Ordering::Less => pool.release(before - now),
            Ordering::Equal => {}
        };
        change(&of_org.commands, before.unwrap_or(0), now.unwrap_or(0));
        change(&of_org.pipelines, before.is_some().into(), now.is_some().into());
    }

    /// Whether the connection must wait for one of its commands to finish.
    pub(in crate::api) fn is_full(&self) -> bool {
        let Some((counted, (_, of_org))) = self.len.checked_sub(FREE_COMMANDS).zip(self.org.as_ref()) else {
            return false;
        };
        !of_org.has_capacity(counted) || !self.pipeline_limit.has_capacity(counted)
    }
}

impl Drop for PipelineShare {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Begins commands until the connection has to wait.
    fn filled(pipeline_limit: &Arc<PipelineLimit>, org: &str) -> PipelineShare {
        let mut share = PipelineShare::new(pipeline_limit);
        while !share.is_full() {
            share.add(&Org::parse(org).unwrap());
        }
        share
    }

    #[test]
    fn an_org_leaves_capacity_for_others_and_a_late_pipeline_gets_a_minimum_share() {
        let pipeline_limit = Arc::default();
        let mut shares = ["a", "a", "b", "c", "d", "e"].map(|org| filled(&pipeline_limit, org));
        let counted = shares.each_ref().map(|share| share.len() - FREE_COMMANDS);
        // Org a's second pipeline, and org e's at the node's limit, get only the guaranteed share: limit / `GUARANTEED_SHARE_DIVISOR` /
        // pipelines.
        assert_eq!(counted, [2_048, 2_048 / 4 / 2, 2_048, 2_048, 2_048 - 256, 8_192 / 4 / 6]);
        // Org a is still over its limit after one command has finished, and this connection is above its guaranteed share.
        shares[0].remove();
        assert!(shares[0].is_full(), "it has more than its part");
        // A command for org f moves all of the connection's commands to f. Org a keeps only those of its second pipeline.
        shares[0].add(&Org::parse("f").unwrap());
        assert_eq!(pipeline_limit.for_org(&Org::parse("a").unwrap()).commands.taken(), 256);
        drop(shares);
        assert_eq!([pipeline_limit.commands.taken(), pipeline_limit.pipelines.taken()], [0, 0]);
    }
}
