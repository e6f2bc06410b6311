//! Warns about environment variables that look like settings of this program, but have no effect.

use outrigger::config::KEYS;

use super::global::ClientOptions;

const PREFIX: &str = "OUTRIGGER_";
/// The variables that commands do read, without the prefix.
const READ: [&str; 3] = ["SOCKET", "TOKEN_FILE", "LOG"];

/// Logs each such variable by name only, as its value may be a secret.
pub(super) fn warn_of_unknown(options: &ClientOptions) {
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if let Some(advice) = name.strip_prefix(PREFIX).and_then(|rest| advice(rest, options)) {
            tracing::warn!("the variable {} has no effect; {advice}", name.escape_debug());
        }
    }
}

/// Advice on the variable with this `name`, given without the prefix. `None` if nothing is wrong with it.
fn advice(name: &str, options: &ClientOptions) -> Option<String> {
    // These are in use. The configuration reads the three that are named here, and checks the `OUTRIGGER__*` variables itself.
    // The `lock` subcommand sets `OUTRIGGER_LOCK_*` for the command that it runs.
    if READ.contains(&name)
        || matches!(name, "STATEFUL_SET" | "EMPTY_DIR_LIMIT" | "REPLICATION")
        || name.starts_with('_')
        || name.starts_with("LOCK_")
        || is_service_link(name)
    {
        return None;
    }
    match name {
        // A script may keep a value in such a variable and pass it as the flag, so warn only if the flag is missing.
        "ORG" => options.org.is_none().then(|| "use --org".to_owned()),
        "NS" | "NAMESPACE" => options.ns.is_none().then(|| "use --ns".to_owned()),
        _ => Some(match key_like(name) {
            Some(key) => format!("did you mean {PREFIX}_{key}?"),
            // `PREFIX` ends in one underscore, so these print the `OUTRIGGER__` of configuration keys.
            None => format!("there are {PREFIX}{}, and {PREFIX}_SECTION__KEY", READ.join(&format!(", {PREFIX}"))),
        }),
    }
}

/// The configuration key that `name` resembles: with different underscores, or without its section.
fn key_like(name: &str) -> Option<String> {
    let mut keys = KEYS.iter().map(|key| key.path.to_ascii_uppercase().replace('.', "__"));
    keys.find(|key| key.replace('_', "") == name.replace('_', "") || key.ends_with(&format!("__{name}")))
}

/// Whether Kubernetes has set this variable. For each Service it sets `<NAME>_SERVICE_HOST`, other `<NAME>_SERVICE_*` and `<NAME>_PORT*`.
/// These have our prefix if the name of the Service begins with `outrigger`.
fn is_service_link(name: &str) -> bool {
    std::env::vars_os().any(|(other, _)| {
        let service = other.to_str().and_then(|other| other.strip_prefix(PREFIX)?.strip_suffix("SERVICE_HOST"));
        let rest = service.and_then(|service| name.strip_prefix(service));
        rest.is_some_and(|rest| rest.starts_with("SERVICE_") || rest.starts_with("PORT"))
    })
}
