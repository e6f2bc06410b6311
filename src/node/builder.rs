//! How a program starts a [`Node`].

use super::member::{NodeEnvironment, StartKind};
use super::{Error, Node};
use crate::config::Setup;

/// A node that has not started yet. [`Node::builder`] makes one.
#[must_use = "the node runs only after `start`"]
pub struct NodeBuilder {
    setup: Setup,
    start: StartKind,
    environment: Option<NodeEnvironment>,
}

impl NodeBuilder {
    pub(super) fn new(setup: Setup) -> Self {
        Self { setup, start: StartKind::First, environment: None }
    }

    /// Uses this clock, disk and network in place of the machine's.
    pub fn environment(mut self, environment: NodeEnvironment) -> Self {
        self.environment = Some(environment);
        self
    }

    /// Marks the start as one after [`Member::wait_until_restart_needed`](super::Member::wait_until_restart_needed): the node's disk was fenced from
    /// voting, and it joins again as a new disk. Such a node never founds a cluster, even on an empty disk.
    pub fn starting_over(mut self) -> Self {
        self.start = StartKind::AfterFencing;
        self
    }

    /// Opens the data, replays the journal, listens on the socket and joins the other nodes. Returns before a quorum
    /// answers; see [`Member::wait_ready`](super::Member::wait_ready).
    pub async fn start(self) -> Result<Node, Error> {
        Box::pin(Node::start_as(self.start, self.setup, self.environment.unwrap_or_default())).await
    }
}
