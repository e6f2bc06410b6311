//! A node's role in a group, and its change while the node serves.

use std::sync::Arc;

use outrigger_log::{Network, ObserverCopies, Replica, RoleParts, Runner};

use super::{Engine, LogGroup};

/// What a node keeps of a group in its journal.
#[derive(Clone)]
pub(crate) enum LogRole {
    Voter(Arc<Replica>),
    /// With its way to the voters.
    Observer(Arc<ObserverCopies>, Arc<dyn Network>),
}

/// Makes the runner of each replica. It gives none once the service is gone.
pub(super) type RunnerFactory = Box<dyn Fn() -> Option<Box<dyn Runner>> + Send + Sync>;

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

fn run_commands(group: &LogGroup, factory: &RunnerFactory) {
    if let Some(replica) = group.replica()
        && let Some(runner) = factory()
    {
        replica.run_commands(runner);
    }
}

impl Engine {
    pub(super) fn set_runner_factory(&self, factory: RunnerFactory) {
        let mut locked = self.runner_factory.lock();
        let factory = locked.insert(factory);
        self.groups.values().for_each(|group| run_commands(group, factory));
    }

    pub(crate) fn begin_role(&self, group: &LogGroup, role: &LogRole) {
        // The lock keeps the same replica from getting a second runner.
        let factory = self.runner_factory.lock();
        group.copies.set_role(role);
        factory.iter().for_each(|factory| run_commands(group, factory));
        group.origin.set_role(Some(role.parts()));
    }
}
