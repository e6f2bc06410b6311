//! Disconnects a client that cannot be told of a failed write, because it has turned replies off with `CLIENT REPLY`.
//!
//! Such a client takes the next reply as proof that its writes are stored. So it gets no reply after the failure, not even the error,
//! which it would take for the answer to another command. Errors that Redis would raise too are dropped, as Redis does.

use super::connection::Connection;

/// Whether Redis would not have had the error with this label.
fn is_unknown_to_redis(label: &str, is_own_error: bool) -> bool {
    match label {
        "unauthorized" | "token-needed" | "token-unknown" | "forbidden" => false,
        "invalid-request" => is_own_error,
        _ => true,
    }
}

impl Connection {
    /// The command that was read last has failed without starting.
    pub(super) fn on_error_at_once(&mut self, label: &str, is_own_error: bool) {
        if self.replies.is_muted() && is_unknown_to_redis(label, is_own_error) {
            self.disconnect_at(self.replies.next_slot(), label);
        }
    }

    /// The command that has reserved this slot has failed.
    pub(super) fn on_error_in_slot(&mut self, slot: u64, label: &str, is_own_error: bool) {
        if self.replies.is_slot_muted(slot) && is_unknown_to_redis(label, is_own_error) {
            self.disconnect_at(slot, label);
        }
    }

    fn disconnect_at(&mut self, slot: u64, label: &str) {
        if !self.replies.is_cut_off() {
            tracing::warn!(
                error = label,
                client = self.session.id,
                "closing a connection whose write has failed while CLIENT REPLY was off"
            );
        }
        self.replies.cut_off_at(slot);
        // A client that has already left would only lose the rest of its writes too.
        if !self.caller.client_probe().has_hung_up() {
            self.waiting_request = None;
            self.session.is_closing = true;
        }
    }
}
