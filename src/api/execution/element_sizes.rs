//! How large the elements of collections may be.
//!
//! A job grows on its way through a queue: its worker wraps it, or adds an error and puts it back. By then the job has left its list, so a
//! refusal would lose it. Therefore a list takes somewhat more than `value_size_max`, other collections take more than a list, and no node
//! adds to a list or a sorted set, from which jobs are popped, what another one would refuse.

use super::service::Service;
use crate::api::error::ApiError;
use crate::types::{VALUE_BYTES_LIMIT, ValueType};

/// Up to this size, an element is not compared with the bounds of the other nodes.
const UNCOMPARED_BYTES_MAX: usize = 64 * 1024;

/// The largest element that a collection holds.
pub(in crate::api) fn element_bytes_max(value_bytes_max: usize) -> usize {
    value_bytes_max.saturating_add(value_bytes_max / 8).min(VALUE_BYTES_LIMIT)
}

/// The largest element that a command adds to a collection of this `kind`.
fn added_bytes_max(kind: ValueType, value_bytes_max: usize) -> usize {
    let held = element_bytes_max(value_bytes_max);
    if kind == ValueType::List { held.midpoint(value_bytes_max) } else { held }
}

impl Service {
    /// Fails if an element is too large to be added to a collection of this `kind`.
    pub(in crate::api) fn check_added_size(&self, kind: ValueType, bytes: usize) -> Result<(), ApiError> {
        let max = self.config().value_bytes_max;
        let added_max = added_bytes_max(kind, max);
        if bytes > added_max {
            return Err(ApiError::TooLarge(format!(
                "the element has {bytes} bytes, more than value_size_max = {max} and its margin, {added_max} in all for a {}: \
                 make it smaller, or raise store.value_size_max",
                kind.name()
            )));
        }
        if bytes > UNCOMPARED_BYTES_MAX
            && matches!(kind, ValueType::List | ValueType::SortedSet)
            && let Some(peer) = self.cluster_status().lowest_value_bound()
            && bytes > added_bytes_max(kind, peer.bytes)
        {
            let (node, max) = (peer.node, peer.bytes);
            return Err(ApiError::TooLarge(format!(
                "the element has {bytes} bytes, more than value_size_max = {max} on the node {node}, where a worker could lose it: \
                 give all nodes the same store.value_size_max"
            )));
        }
        Ok(())
    }
}
