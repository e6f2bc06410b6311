//! How a program starts a [`Node`].

use super::member::{NodeEnvironment, Start};
use super::{Error, Node};
use crate::config::{Config, Setup};

/// A node that has not started yet. [`Node::builder`] makes one.
#[must_use = "the node runs only after `start`"]
pub struct NodeBuilder {
    setup: Setup,
    start: Start,
    environment: Option<NodeEnvironment>,
}

impl NodeBuilder {
    pub(super) fn new(setup: Setup) -> Self {
        Self { setup, start: Start::First, environment: None }
    }

    /// Uses this clock, disk and network in place of the machine's.
    pub fn environment(mut self, environment: NodeEnvironment) -> Self {
        self.environment = Some(environment);
        self
    }

    /// Marks the start as one after [`Member::must_start_over`](super::Member::must_start_over): the node's disk was fenced from
    /// voting, and it joins again as a new disk. Such a node never founds a cluster, even on an empty disk.
    pub fn starting_over(mut self) -> Self {
        self.start = Start::AfterFencing;
        self
    }

    /// Opens the data, replays the journal, listens on the socket and joins the other nodes. Returns before a quorum
    /// answers; see [`Member::wait_ready`](super::Member::wait_ready).
    pub async fn start(self) -> Result<Node, Error> {
        Node::start_as(self.start, self.setup, self.environment.unwrap_or_default()).await
    }
}

// Constructors that earlier releases published. They are not marked as deprecated, because that would break programs that deny warnings.
impl Node {
    #[doc(hidden)]
    pub async fn start(config: Config) -> Result<Self, Error> {
        Self::builder(config).start().await
    }

    #[doc(hidden)]
    pub async fn start_in(config: Config, environment: NodeEnvironment) -> Result<Self, Error> {
        Self::builder(config).environment(environment).start().await
    }

    #[doc(hidden)]
    pub async fn start_over(config: Config) -> Result<Self, Error> {
        Self::builder(config).starting_over().start().await
    }

    #[doc(hidden)]
    pub async fn start_with(setup: Setup) -> Result<Self, Error> {
        Self::builder(setup).start().await
    }

    #[doc(hidden)]
    pub async fn start_over_with(setup: Setup) -> Result<Self, Error> {
        Self::builder(setup).starting_over().start().await
    }
}
