//! Keeps a request from writing what an older member of the cluster could not read.
//!
//! Each such feature needs a protocol level. The first request that uses the feature asks the cluster to raise its level, and fails if
//! the cluster refuses.

use std::time::Duration;

use super::command::Consistency;
use super::service::Service;
use crate::api::error::ApiError;
use crate::cluster::protocol::ProtocolLevel;
use crate::store::Rejection;
use crate::store::update::Change;
use crate::types::{Value, ValueType};

/// After the cluster has refused paged collections, it is not asked again for this long.
const PAGES_REFUSED_FOR: Duration = Duration::from_secs(2);

impl Service {
    /// Ensures that the cluster is at protocol `level` before `what` is proposed. The first request that needs a level raises it.
    pub async fn require_protocol(&self, level: ProtocolLevel, what: &str) -> Result<(), ApiError> {
        if self.replicator.protocol_level() >= level {
            return Ok(());
        }
        let raising = Box::pin(tokio::time::timeout(self.timeout(None), self.replicator.raise_protocol(level)));
        let needs = |why: &str| format!("{what} needs protocol level {level}: {why}");
        match raising.await {
            Ok(Err(Rejection::Refused(why))) => Err(ApiError::Rejected(needs(&why))),
            Ok(raised) => Ok(raised?),
            Err(_) => Err(ApiError::NoQuorum(needs("no majority has agreed to it in time; try again"))),
        }
    }

    /// Refuses to write a collection if some member could not read its type. A local write of a collection is always refused, because it
    /// would be proposed later without this check.
    pub(super) async fn check_value_type(&self, change: &Change, consistency: Consistency) -> Result<(), ApiError> {
        let (level, what) = match change.value().map(Value::value_type) {
            None | Some(ValueType::String) => return Ok(()),
            Some(ValueType::Stream) => (ProtocolLevel::STREAMS, "a stream"),
            Some(_) => (ProtocolLevel::TYPED_VALUES, "a hash, list, set or sorted set"),
        };
        if consistency == Consistency::Local {
            return Err(ApiError::Invalid(format!("{what} needs a quorum: local writes take strings alone")));
        }
        self.require_protocol(level, what).await
    }

    /// Asks the cluster whether a large collection may be stored as several rows, its *pages*. A refusal is remembered, and is no error:
    /// a collection then stays a single value for as long as it fits in one.
    pub(in crate::api) async fn raise_protocol_level_for_pages(&self) -> Result<(), ApiError> {
        match self.require_protocol(ProtocolLevel::PAGED_VALUES, "a collection in pages, or a contended key,").await {
            Err(why @ ApiError::Rejected(_)) => *self.pages_refused.lock() = Some((why, self.monotonic())),
            result => result?,
        }
        Ok(())
    }

    /// The error with which the cluster refused paged collections, if it did so a moment ago.
    pub(in crate::api) fn recent_refusal_of_pages(&self) -> Option<ApiError> {
        let (why, refused_at) = self.pages_refused.lock().clone()?;
        (self.monotonic() < refused_at + PAGES_REFUSED_FOR).then_some(why)
    }
}
