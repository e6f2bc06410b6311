//! Reads the Kubernetes settings from a pod's environment.

use super::layers::shortened;
use super::{ConfigError, Environment};

/// A variable and not a configuration key, because an earlier image would refuse to start with an unknown key.
const VARIABLE: &str = "OUTRIGGER_STATEFUL_SET";
/// The kubelet passes it to every container.
const API_HOST_VARIABLE: &str = "KUBERNETES_SERVICE_HOST";

/// The `StatefulSet`, in this pod's namespace, whose pods are to be the voters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StatefulSet {
    pub(crate) name: String,
    /// The API server's host and port, which the kubelet passes to every container.
    pub(crate) api_server: Option<(String, u16)>,
}

pub(super) fn is_in_pod(environment: &Environment) -> bool {
    environment.get(API_HOST_VARIABLE).is_some()
}

pub(super) fn stateful_set(environment: &Environment) -> Result<Option<StatefulSet>, ConfigError> {
    let Some(name) = environment.get(VARIABLE) else { return Ok(None) };
    if name.len() > 63 || !name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-')) {
        return Err(ConfigError::Invalid {
            key: VARIABLE.to_owned(),
            origin: "environment".to_owned(),
            got: shortened(format!("{name:?}")),
            want: "the name of a StatefulSet: up to 63 of a-z 0-9 -".to_owned(),
        });
    }
    let host = environment.get(API_HOST_VARIABLE).map(str::to_owned);
    let port = environment.get("KUBERNETES_SERVICE_PORT").and_then(|port| port.parse().ok());
    Ok(Some(StatefulSet { name: name.to_owned(), api_server: host.zip(port) }))
}
