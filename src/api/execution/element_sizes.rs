//! How large the elements of collections may be.
//!
//! A job grows on its way through a queue: its worker wraps it, or adds an error and puts it back. By then the job has left its list, so a
//! refusal would lose it. Therefore a list takes somewhat more than `value_size_max`, other collections take more than a list, and no node
//! pushes what another one would refuse.

use super::service::Service;
use crate::api::error::ApiError;
use crate::types::{InvalidInput, VALUE_BYTES_LIMIT};

/// Up to this size, a push does not look at the bounds of the other nodes.
const UNCOMPARED_BYTES_MAX: usize = 64 * 1024;

/// The largest element that a collection holds.
pub(in crate::api) fn element_bytes_max(value_bytes_max: usize) -> usize {
    value_bytes_max.saturating_add(value_bytes_max / 8).min(VALUE_BYTES_LIMIT)
}

fn pushed_bytes_max(value_bytes_max: usize) -> usize {
    value_bytes_max.midpoint(element_bytes_max(value_bytes_max))
}

impl Service {
    /// Fails if an element is too large to be pushed onto a list.
    pub(in crate::api) fn check_pushed_size(&self, bytes: usize) -> Result<(), ApiError> {
        let max = self.config().value_bytes_max;
        if bytes > pushed_bytes_max(max) {
            return Err(InvalidInput::ValueTooLarge { bytes, max }.into());
        }
        if bytes > UNCOMPARED_BYTES_MAX
            && let Some(peer) = self.cluster_status().lowest_value_bound()
            && bytes > if peer.is_older_release { peer.bytes } else { pushed_bytes_max(peer.bytes) }
        {
            let (node, max) = (peer.node, peer.bytes);
            let way_out =
                if peer.is_older_release { "upgrade it" } else { "give all nodes the same store.value_size_max" };
            return Err(ApiError::TooLarge(format!(
                "the element has {bytes} bytes, more than value_size_max = {max} on the node {node}, where a worker could lose it: {way_out}"
            )));
        }
        Ok(())
    }
}
