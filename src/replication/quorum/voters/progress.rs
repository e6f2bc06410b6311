//! Publishes the progress of a change of voters, or of a recovery, in the status and in the log.

use crate::cluster::status::ChangeStatus;
use crate::replication::quorum::handles::Handles;

/// Reports the step that the named change has reached.
pub(super) fn report_step(handles: &Handles, change: &str, step: String) {
    publish(handles, ChangeStatus { change: change.to_owned(), step, failed: false });
}

/// Reports why the named change has failed.
pub(super) fn report_failure(handles: &Handles, change: &str, why: String) {
    publish(handles, ChangeStatus { change: change.to_owned(), step: why, failed: true });
}

/// Publishes and logs the status, if it differs from the last one.
fn publish(handles: &Handles, status: ChangeStatus) {
    let status = Some(status);
    handles.change_status.send_if_modified(|published| {
        let has_changed = *published != status;
        if has_changed {
            tracing::info!(?status, "changing voters");
            published.clone_from(&status);
        }
        has_changed
    });
}
