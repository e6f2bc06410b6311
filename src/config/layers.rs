//! The layers of a configuration (file, environment, flags) as raw values by key, each with its origin: the file, variable or flag that set
//! it. A later layer overrides an earlier one.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use toml::{Table, Value};

use super::{ConfigError, FILE_BYTES_MAX};
use crate::text::{decode_lines, hint, line_at, redacted};

/// What a key of the configuration takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// One text.
    Text,
    /// A list of texts.
    List,
    /// A list of tables.
    Tables,
}

/// One key of the configuration.
#[derive(Debug, Clone, Copy)]
pub struct KeySpec {
    /// Its full name, as in `node.name`.
    pub path: &'static str,
    /// What it takes.
    pub kind: KeyKind,
    /// The flag of `serve` that sets it.
    pub flag: Option<&'static str>,
}

const fn text(path: &'static str, flag: Option<&'static str>) -> KeySpec {
    KeySpec { path, kind: KeyKind::Text, flag }
}

const fn list(path: &'static str, flag: Option<&'static str>) -> KeySpec {
    KeySpec { path, kind: KeyKind::List, flag }
}

const fn tables(path: &'static str) -> KeySpec {
    KeySpec { path, kind: KeyKind::Tables, flag: None }
}

/// Every key there is.
pub const KEYS: &[KeySpec] = &[
    text("node.name", Some("--name")),
    text("node.data_dir", Some("--data-dir")),
    text("node.disk_max", None),
    text("node.memory_max", None),
    text("socket.path", Some("--socket")),
    text("socket.mode", None),
    text("socket.listen", Some("--socket-listen")),
    text("socket.open", None),
    text("socket.http_without_token", None),
    text("socket.browser", None),
    text("socket.tls.cert", None),
    text("socket.tls.key", None),
    list("socket.quorum_reads", None),
    list("socket.local_reads", None),
    text("socket.connections_max", None),
    text("socket.replies_size_max", None),
    text("socket.replies_total_size_max", None),
    tables("access.rules"),
    tables("limits.orgs"),
    tables("limits.shards"),
    text("peer.listen", Some("--listen")),
    text("peer.advertise", Some("--advertise")),
    list("peer.seeds", Some("--seed")),
    text("cluster.id", Some("--cluster-id")),
    list("cluster.voters", Some("--voter")),
    text("cluster.replication_factor", Some("--replication-factor")),
    text("cluster.key_file", Some("--key-file")),
    text("cluster.tls.ca", None),
    text("cluster.tls.cert", None),
    text("cluster.tls.key", None),
    text("cluster.max_skew", None),
    text("cluster.ceiling_lead", None),
    text("admin.listen", Some("--admin")),
    text("admin.org_metrics_max", None),
    text("store.idle_evict_after", None),
    text("store.cache_size", None),
    text("store.copy_size_max", None),
    list("store.copy_shards", None),
    text("store.unused_drop_after", None),
    text("store.tombstone_grace", None),
    text("store.scrub_every", None),
    text("store.scrub_rate", None),
    text("store.durability", None),
    text("store.value_size_max", None),
    text("store.key_size_max", None),
    text("store.outbox_entries_max", None),
    text("store.outbox_size_max", None),
    text("timeouts.propose", None),
    text("traces.enabled", None),
    text("traces.endpoint", None),
    text("traces.ratio", None),
    text("traces.service_name", None),
    text("backup.to", None),
    text("backup.every", None),
    text("backup.keep", None),
    text("backup.key_file", None),
    text("backup.restore_if_new", None),
    text("backup.verify_every", None),
    text("backup.instance_credentials", None),
];

const ENVIRONMENT_PREFIX: &str = "OUTRIGGER__";
/// How much of a refused value an error shows, in characters.
const GOT_CHARS_MAX: usize = 120;

fn spec(path: &str) -> Option<&'static KeySpec> {
    KEYS.iter().find(|key| key.path == path)
}

/// The variables and the limit of memory that matter here, taken from the process or made up by a test.
#[derive(Debug, Clone, Default)]
pub struct Environment {
    variables: Vec<(String, String)>,
    pub(super) memory_limit: Option<u64>,
}

impl Environment {
    /// This process's environment. Invalid UTF-8 is kept with replacement characters, so that the error can name its key.
    #[must_use]
    pub fn of_process() -> Self {
        let text = |os: std::ffi::OsString| os.to_string_lossy().into_owned();
        let variables = std::env::vars_os().map(|(name, value)| (text(name), text(value))).collect();
        Self { variables, memory_limit: super::cgroup::memory_limit(Path::new("/")) }
    }

    /// This pod's address, if Kubernetes is configured to pass it.
    pub(super) fn pod_ip(&self) -> Option<&str> {
        self.get("POD_IP")
    }

    /// Whether this pod has `hostNetwork`, if Kubernetes is configured to pass both addresses.
    pub(super) fn is_on_host_network(&self) -> bool {
        self.pod_ip().is_some_and(|pod| Some(pod) == self.get("HOST_IP"))
    }

    /// A variable that is empty counts as not set.
    pub(super) fn get(&self, variable: &str) -> Option<&str> {
        self.variables
            .iter()
            .find(|(name, value)| name == variable && !value.is_empty())
            .map(|(_, value)| value.as_str())
    }
}

impl<N: Into<String>, V: Into<String>> FromIterator<(N, V)> for Environment {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(pairs: I) -> Self {
        let variables = pairs.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        Self { variables, memory_limit: None }
    }
}

/// What flags set: keys of [`KEYS`] and their values.
#[derive(Debug, Clone, Default)]
pub struct Overrides(Vec<(&'static str, Raw)>);

impl Overrides {
    /// Sets `path` if a value was given.
    #[must_use]
    pub fn text(mut self, path: &'static str, value: Option<String>) -> Self {
        self.0.extend(value.map(|value| (path, Raw::Text(value))));
        self
    }

    /// Sets `path` if any value was given.
    #[must_use]
    pub fn list(mut self, path: &'static str, values: Vec<String>) -> Self {
        if !values.is_empty() {
            self.0.push((path, Raw::List(values)));
        }
        self
    }
}

/// A value as it was written, not yet validated.
#[derive(Debug, Clone)]
pub(super) enum Raw {
    Text(String),
    List(Vec<String>),
    Tables(Vec<Table>),
    /// Any other TOML value, as it was written.
    Other(String),
}

impl Raw {
    fn from_toml(value: &Value) -> Self {
        match value {
            Value::String(text) => Self::Text(text.clone()),
            Value::Array(items) => {
                let texts: Option<Vec<_>> = items.iter().map(|item| item.as_str().map(str::to_owned)).collect();
                let tables = || items.iter().map(|item| item.as_table().cloned()).collect::<Option<Vec<_>>>();
                let other = || Self::Other(value.to_string());
                texts.map_or_else(|| tables().map_or_else(other, Self::Tables), Self::List)
            }
            other => Self::Other(other.to_string()),
        }
    }

    /// For an error: one line, bounded.
    pub(super) fn shown(&self) -> String {
        let full = match self {
            Self::Text(text) => format!("{:?}", redacted(text)),
            Self::List(items) => format!("{:?}", items.iter().map(redacted).collect::<Vec<_>>()),
            Self::Tables(tables) => format!("a list of {} tables", tables.len()),
            Self::Other(toml) => redacted(toml).escape_debug().to_string(),
        };
        shortened(full)
    }
}

/// Shortens a value to fit into a one-line error.
pub(super) fn shortened(full: String) -> String {
    if full.chars().count() <= GOT_CHARS_MAX {
        return full;
    }
    full.chars().take(GOT_CHARS_MAX).chain("...".chars()).collect()
}

/// A value and its origin, for errors.
#[derive(Debug, Clone)]
pub(super) struct SourcedValue {
    pub(super) raw: Raw,
    pub(super) origin: String,
}

/// The topmost value of each key that anything set.
#[derive(Debug, Default)]
pub(super) struct Layers(BTreeMap<&'static str, SourcedValue>);

impl Layers {
    pub(super) fn get(&self, path: &str) -> Option<&SourcedValue> {
        self.0.get(path)
    }

    /// The error for an invalid value of the key `path`. `want` describes the valid ones.
    pub(super) fn invalid_value(&self, path: &str, want: &str) -> ConfigError {
        let placed = self.get(path);
        ConfigError::Invalid {
            key: path.to_owned(),
            origin: placed.map_or_else(|| "configuration".to_owned(), |placed| placed.origin.clone()),
            got: placed.map_or_else(|| "nothing".to_owned(), |placed| placed.raw.shown()),
            want: want.to_owned(),
        }
    }

    /// Parses the text of the key `path`, or `default` if it is not set. `want` describes the valid values in the error.
    pub(super) fn parsed<T>(
        &self,
        path: &str,
        default: &str,
        want: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Result<T, ConfigError> {
        let parsed = match self.get(path) {
            None => parse(default),
            Some(SourcedValue { raw: Raw::Text(text), .. }) => parse(text),
            Some(_) => None,
        };
        parsed.ok_or_else(|| self.invalid_value(path, want))
    }

    /// Parses an optional value. `None` if it is empty, which is the default.
    pub(super) fn optional<T>(
        &self,
        path: &str,
        want: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ConfigError> {
        self.parsed(path, "", want, |text| if text.is_empty() { Some(None) } else { parse(text).map(Some) })
    }

    /// A number or a boolean, quoted or not.
    pub(super) fn scalar<T: std::str::FromStr>(&self, path: &str, default: T, want: &str) -> Result<T, ConfigError> {
        let parsed = match self.get(path).map(|placed| &placed.raw) {
            None => Some(default),
            Some(Raw::Text(text) | Raw::Other(text)) => text.parse().ok(),
            Some(Raw::List(_) | Raw::Tables(_)) => None,
        };
        parsed.ok_or_else(|| self.invalid_value(path, want))
    }

    /// A boolean that is false by default.
    pub(super) fn boolean(&self, path: &str) -> Result<bool, ConfigError> {
        self.scalar(path, false, "true or false")
    }

    pub(super) fn add_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let name = redacted(path).escape_debug().to_string();
        let text = read_bounded(path).map_err(|reason| ConfigError::Unreadable { path: name.clone(), reason })?;
        self.add_toml(&name, &text)
    }

    pub(super) fn add_toml(&mut self, name: &str, text: &str) -> Result<(), ConfigError> {
        let table: Table = text.parse().map_err(|error: toml::de::Error| {
            let line = error.span().map_or(1, |span| line_at(text.as_bytes(), span.start));
            let reason = format!("{}{}", error.message().escape_debug(), hint(text, line));
            ConfigError::NotToml { path: name.to_owned(), line, reason }
        })?;
        self.add_table(&format!("configuration file {name}"), "", &table)
    }

    /// Adds the keys of a TOML table and of its subtables. `prefix` is the dotted path of the table, empty at the top.
    fn add_table(&mut self, origin: &str, prefix: &str, table: &Table) -> Result<(), ConfigError> {
        for (name, value) in table {
            let path = if prefix.is_empty() { name.clone() } else { format!("{prefix}.{name}") };
            if let Some(key) = spec(&path) {
                self.0.insert(key.path, SourcedValue { raw: Raw::from_toml(value), origin: origin.to_owned() });
                continue;
            }
            let is_section = KEYS.iter().any(|key| key.path.starts_with(&format!("{path}.")));
            match value {
                Value::Table(inner) if is_section => self.add_table(origin, &path, inner)?,
                _ if is_section => {
                    return Err(ConfigError::Invalid {
                        key: path,
                        origin: origin.to_owned(),
                        got: Raw::from_toml(value).shown(),
                        want: "a table".to_owned(),
                    });
                }
                _ => return Err(unknown(&path, origin)),
            }
        }
        Ok(())
    }

    /// Adds the `OUTRIGGER__` variables. `__` stands for a dot, so `OUTRIGGER__NODE__NAME` sets `node.name`.
    pub(super) fn add_environment(&mut self, environment: &Environment) -> Result<(), ConfigError> {
        for (variable, value) in &environment.variables {
            let Some(name) = variable.strip_prefix(ENVIRONMENT_PREFIX) else { continue };
            let shown: String = variable.chars().take(GOT_CHARS_MAX).collect();
            let origin = format!("environment variable {}", shown.escape_debug());
            let path = name.to_ascii_lowercase().replace("__", ".");
            // Only upper case is documented; a lower-case twin would make two variables fight over one key.
            let key = spec(&path).filter(|_| *name == name.to_ascii_uppercase());
            let key = key.ok_or_else(|| unknown(&path, &origin))?;
            let raw = match key.kind {
                KeyKind::Text => Raw::Text(value.clone()),
                KeyKind::List => Raw::List(split_list(value)),
                KeyKind::Tables => inline(value),
            };
            self.0.insert(key.path, SourcedValue { raw, origin });
        }
        Ok(())
    }

    pub(super) fn add_overrides(&mut self, overrides: Overrides) {
        for (path, raw) in overrides.0 {
            let flag = spec(path).and_then(|key| key.flag).unwrap_or(path);
            self.0.insert(path, SourcedValue { raw, origin: format!("flag {flag}") });
        }
    }
}

fn read_bounded(path: &Path) -> Result<String, String> {
    let file = std::fs::File::open(path).map_err(|error| error.to_string())?;
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("larger than {FILE_BYTES_MAX} bytes"));
    }
    decode_lines(&bytes).map(String::from).map_err(|error| error.to_string())
}

/// Parses a list of tables in TOML's inline syntax: `[{ uid = 1000, allow = "write" }]`.
fn inline(value: &str) -> Raw {
    let table: Option<Table> = format!("inline = {value}").parse().ok();
    let alone = table.filter(|table| table.len() == 1);
    alone.and_then(|table| table.get("inline").map(Raw::from_toml)).unwrap_or_else(|| Raw::Text(value.to_owned()))
}

fn split_list(value: &str) -> Vec<String> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// The error for an unknown key. It suggests a key at most three edits away, or else lists the keys or sections.
fn unknown(path: &str, origin: &str) -> ConfigError {
    let paths = KEYS.iter().map(|key| key.path);
    let (section, _) = path.split_once('.').unwrap_or((path, ""));
    let known: Vec<_> = paths.clone().filter(|key| key.split_once('.').is_some_and(|(of, _)| of == section)).collect();
    let hint = match paths.min_by_key(|known| distance(path, known)) {
        Some(near) if distance(path, near) <= 3 => format!("; did you mean {near}?"),
        _ if known.is_empty() => {
            "; the sections are node, socket, access, limits, peer, cluster, admin, store, timeouts, traces, backup"
                .to_owned()
        }
        _ => format!("; that section has {}", known.join(", ")),
    };
    let key = path.chars().take(GOT_CHARS_MAX).collect::<String>().escape_debug().to_string();
    ConfigError::UnknownKey { key, origin: origin.to_owned(), hint }
}

/// Levenshtein's distance over the first bytes of both, enough to spot a typing error.
fn distance(a: &str, b: &str) -> usize {
    const BYTES_MAX: usize = 64;
    let b: Vec<u8> = b.bytes().take(BYTES_MAX).collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, x) in a.bytes().take(BYTES_MAX).enumerate() {
        let mut previous = i;
        let mut left = i + 1;
        let mut next = vec![left];
        for (y, above) in b.iter().zip(row.iter().skip(1)) {
            let substituted = previous + usize::from(x != *y);
            left = substituted.min(left + 1).min(above + 1);
            previous = *above;
            next.push(left);
        }
        row = next;
    }
    row.last().copied().unwrap_or_default()
}
