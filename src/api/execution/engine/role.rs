//! A node's role in the log, and its change while the node serves.

use std::sync::{Arc, Weak};

use outrigger_log::{Network, ObserverCopies, Replica, RoleParts, SettledVoters};

use super::Engine;
use super::runner::CommandRunner;
use crate::api::execution::executor::DialectHooks;
use crate::api::execution::service::Service;

/// What a node keeps in its journal.
#[derive(Clone)]
pub(crate) enum LogRole {
    Voter(Arc<Replica>),
    /// With its way to the voters.
    Observer(Arc<ObserverCopies>, Arc<dyn Network>),
}

/// What a voter needs to run commands. Weak, because the service holds the engine.
pub(super) type RunnerParts = (Weak<Service>, Weak<dyn DialectHooks>);

impl LogRole {
    pub(crate) fn parts(&self) -> RoleParts {
        match self {
            Self::Voter(replica) => {
                RoleParts { network: Arc::clone(replica.network()), copies: replica.copy().clone() }
            }
            Self::Observer(copies, network) => RoleParts { network: Arc::clone(network), copies: copies.clone() },
        }
    }

    pub(crate) async fn close(&self) {
        match self {
            Self::Voter(replica) => replica.close().await,
            Self::Observer(copies, _) => copies.close().await,
        }
    }
}

impl Engine {
    /// From now on, this node runs all nodes' commands whenever it leads.
    pub(in crate::api) fn start(&self, service: &Arc<Service>, dialect: Weak<dyn DialectHooks>) {
        let replies = Arc::clone(&service.pools.large_responses);
        self.origin.limit_replies(move || replies.is_exhausted().then(|| replies.allowance()));
        self.run_commands(self.runner_parts.lock().insert((Arc::downgrade(service), dialect)));
    }

    fn run_commands(&self, (service, dialect): &RunnerParts) {
        if let Some((replica, service)) = self.replica().zip(service.upgrade()) {
            replica.run_commands(Box::new(CommandRunner::new(service, Weak::clone(dialect))));
        }
    }

    /// `None` on an observer.
    pub(crate) fn replica(&self) -> Option<Arc<Replica>> {
        self.copies.replica()
    }

    /// See [`outrigger_log::Origin::settled_voters`].
    pub(crate) async fn settled_voters(&self) -> Option<SettledVoters> {
        self.origin.settled_voters(self.timeout_default).await
    }

    pub(crate) fn begin_role(&self, role: &LogRole) {
        // The lock keeps `start` from giving the same replica a second runner.
        let runner_parts = self.runner_parts.lock();
        self.copies.set_role(role);
        runner_parts.iter().for_each(|parts| self.run_commands(parts));
        self.origin.set_role(Some(role.parts()));
    }
}
