//! Rules of access and limits that change while the node runs.

use std::sync::Arc;
use std::time::Duration;

use crate::api::Gate;
use crate::blocking;
use crate::config::{Config, ConfigError};
use crate::telemetry;

/// Reads the configuration as it is now.
pub type Reader = Arc<dyn Fn() -> Result<Config, ConfigError> + Send + Sync>;

/// How often the configuration is read for other rules and limits.
const REREAD_EVERY: Duration = Duration::from_secs(2);

/// Has `gate` go by the rules and limits that `read` finds. Where that fails the former ones stay: to open the socket to all, or
/// to nobody, for a typing error would be worse.
pub(super) async fn follow(gate: Arc<Gate>, read: Reader) {
    let outdated = metrics::gauge!(telemetry::ACCESS_OUTDATED);
    let mut complaint = None;
    loop {
        tokio::time::sleep(REREAD_EVERY).await;
        let (gate, read) = (Arc::clone(&gate), Arc::clone(&read));
        let renew = move || {
            let config = read().map_err(|why| why.to_string())?;
            gate.check_ports(&config.access).map_err(|why| why.to_string())?;
            gate.renew(config.access, config.limits).map_err(|why| format!("access.rules: {why}"))
        };
        let Ok(renewed) = blocking::spawn(renew).await else { continue };
        outdated.set(if renewed.is_err() { 1.0 } else { 0.0 });
        if renewed == Ok(true) {
            tracing::info!("the rules of [access] and [limits] have changed");
        }
        let why = renewed.err();
        if let Some(why) = why.as_ref().filter(|_| why != complaint) {
            tracing::error!(%why, "the configuration has changed and cannot be used: the former rules of [access] and [limits] stay");
        }
        complaint = why;
    }
}
