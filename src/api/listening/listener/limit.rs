//! The limit on a listener's connections, and the few places beyond it: for clients that are being told so, and for operators' requests.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::REFUSAL_TIMEOUT;
use crate::api::ApiError;
use crate::api::access::caller::Caller;
use crate::api::admission::pool::{Pool, Reservation};
use crate::api::execution::service::Service;
use crate::memory::CONNECTION_BYTES;

/// Clients that no rule matches by uid or gid, and that have not logged in, get at most one in this many connections.
const UNAUTHENTICATED_ONE_IN: usize = 2;
/// Operators get one in this many of the places beyond the limit.
const OPERATORS_ONE_IN: usize = 4;
/// The time that a refused client gets even while others wait for its place. A full backlog of the kernel then takes less than a probe's timeout.
const REFUSAL_TIME_MIN: Duration = Duration::from_millis(20);

pub(super) struct ClientLimit {
    max: usize,
    served: Arc<Semaphore>,
    unauthenticated: Arc<Semaphore>,
    /// The connections for which the node has set memory aside, and those by which `max` exceeds its default. The others take theirs
    /// from the `pool`.
    prepaid: Arc<Semaphore>,
    pool: Arc<Pool>,
    refusals: Arc<Semaphore>,
    refusal_wanted: Notify,
    operators: Arc<Semaphore>,
}

/// What a connection holds while it is served.
pub(super) struct ClientPermit {
    _served: OwnedSemaphorePermit,
    _prepaid: Option<OwnedSemaphorePermit>,
    _memory: Reservation,
    /// To be dropped once the client has logged in.
    pub(super) unauthenticated: Option<OwnedSemaphorePermit>,
}

fn try_take(semaphore: &Arc<Semaphore>) -> Option<OwnedSemaphorePermit> {
    Arc::clone(semaphore).try_acquire_owned().ok()
}

impl ClientLimit {
    pub(super) fn new(max: usize, beyond_max: usize, service: &Service) -> Self {
        let (permits, operators) = (|count| Arc::new(Semaphore::new(count)), beyond_max / OPERATORS_ONE_IN);
        let memory = service.memory_bounds();
        Self {
            max,
            served: permits(max),
            unauthenticated: permits(max.div_ceil(UNAUTHENTICATED_ONE_IN)),
            prepaid: permits(max.max(memory.connections) - memory.pooled_connections()),
            pool: Arc::clone(&service.pools.connections),
            refusals: permits((beyond_max - operators).max(1)),
            refusal_wanted: Notify::new(),
            operators: permits(operators),
        }
    }

    pub(super) fn max(&self) -> usize {
        self.max
    }

    pub(super) fn admit(&self, caller: &Caller) -> Result<ClientPermit, ApiError> {
        let too_many = |max: usize, kind_of_clients: &str| {
            ApiError::Busy(format!(
                "too many connections on this socket: it takes {max}{kind_of_clients} at once; close some, or raise [socket] \
                 connections_max, and with it [node] memory_max and the limit of open files (ulimit -Hn)"
            ))
        };
        let served = try_take(&self.served).ok_or_else(|| too_many(self.max, ""))?;
        let unauthenticated = caller.is_unauthenticated().then(|| {
            try_take(&self.unauthenticated)
                .ok_or_else(|| too_many(self.max.div_ceil(UNAUTHENTICATED_ONE_IN), " of clients that need a token"))
        });
        let (prepaid, mut memory) = (try_take(&self.prepaid), self.pool.reservation());
        if prepaid.is_none() {
            memory.resize(CONNECTION_BYTES)?;
        }
        Ok(ClientPermit {
            _served: served,
            _prepaid: prepaid,
            _memory: memory,
            unauthenticated: unauthenticated.transpose()?,
        })
    }

    /// A place for a connection that is to be refused. If none is free, the oldest refusal is cut short, so this wait is brief.
    pub(super) async fn begin_refusal(&self) -> Option<OwnedSemaphorePermit> {
        if self.refusals.available_permits() == 0 {
            self.refusal_wanted.notify_one();
        }
        Arc::clone(&self.refusals).acquire_owned().await.ok()
    }

    /// Returns once a refusal that begins now has to give up its place.
    pub(super) async fn refusal_is_over(&self) {
        tokio::time::sleep(REFUSAL_TIME_MIN).await;
        let _ = tokio::time::timeout(REFUSAL_TIMEOUT, self.refusal_wanted.notified()).await;
    }

    pub(super) fn admit_operator(&self) -> Option<OwnedSemaphorePermit> {
        try_take(&self.operators)
    }
}
