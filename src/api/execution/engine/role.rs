//! A node's role in the log, and its change while the node serves.

use std::sync::Arc;

use outrigger_log::{Network, ObserverCopies, Replica, RoleParts, Runner, SettledVoters};

use super::Engine;

/// What a node keeps in its journal.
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

impl Engine {
    pub(super) fn set_runner_factory(&self, factory: RunnerFactory) {
        self.run_commands(self.runner_factory.lock().insert(factory));
    }

    fn run_commands(&self, factory: &RunnerFactory) {
        if let Some(replica) = self.replica()
            && let Some(runner) = factory()
        {
            replica.run_commands(runner);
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
        // The lock keeps the same replica from getting a second runner.
        let factory = self.runner_factory.lock();
        self.copies.set_role(role);
        factory.iter().for_each(|factory| self.run_commands(factory));
        self.origin.set_role(Some(role.parts()));
    }
}
