//! Reloads the access rules and limits while the node runs.

use std::sync::Arc;
use std::time::Duration;

use crate::api::{Authorizer, Service};
use crate::blocking;
use crate::config::{Config, ConfigError, Setup, ShardLimit};
use crate::replication::quorum::IdleTimer;
use crate::telemetry;

/// Reads the configuration as it is now.
pub type ConfigReader = Arc<dyn Fn() -> Result<Config, ConfigError> + Send + Sync>;

/// Like a [`ConfigReader`], but returns a `Setup`: the `Config` and the settings kept beside it, such as the limits of shards.
pub type SetupReader = Arc<dyn Fn() -> Result<Setup, ConfigError> + Send + Sync>;
/// A reader that also returns the limits of shards, if those are reloaded.
type RulesReader = Arc<dyn Fn() -> Result<(Config, Option<Vec<ShardLimit>>), ConfigError> + Send + Sync>;

/// How often the configuration is checked for changed rules and limits.
const REREAD_EVERY: Duration = Duration::from_secs(2);

/// Keeps `authorizer` up to date with the rules and limits that `read` returns. If reading fails, the previous ones stay in force: it would
/// be worse to open the socket to everybody, or to nobody, because of a typo.
pub(super) async fn reload_periodically(
    authorizer: Arc<Authorizer>,
    service: Arc<Service>,
    read: RulesReader,
    idle: IdleTimer,
) {
    let outdated = metrics::gauge!(telemetry::ACCESS_OUTDATED);
    // The error of the previous attempt, so that the same one is logged only once.
    let mut last_error = None;
    loop {
        idle.sleep(REREAD_EVERY).await;
        let (authorizer, service, read) = (Arc::clone(&authorizer), Arc::clone(&service), Arc::clone(&read));
        let reload = move || {
            let (config, shard_limits) = read().map_err(|why| why.to_string())?;
            let warnings =
                crate::api::limits::limit_warnings(&config.limits, shard_limits.as_deref().unwrap_or_default());
            // Refuse rules that would leave an open TCP port unprotected from other machines.
            authorizer.check_ports(&config.access).map_err(|why| why.to_string())?;
            let has_changed =
                authorizer.renew(config.access, config.limits).map_err(|why| format!("access.rules: {why}"))?;
            let has_changed = shard_limits.is_some_and(|limits| service.quotas.set_limits(limits)) || has_changed;
            warnings.iter().filter(|_| has_changed).for_each(|warning| tracing::warn!("{warning}"));
            Ok::<_, String>(has_changed)
        };
        let Ok(reloaded) = blocking::run(reload).await else { continue };
        outdated.set(if reloaded.is_err() { 1.0 } else { 0.0 });
        if reloaded == Ok(true) {
            tracing::info!("the rules of [access] and [limits] have changed");
        }
        let why = reloaded.err();
        if let Some(why) = why.as_ref().filter(|_| why != last_error) {
            tracing::error!(%why, "the configuration has changed and cannot be used: the former rules of [access] and [limits] stay");
        }
        last_error = why;
    }
}
