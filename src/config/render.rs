//! Renders a [`Config`] as the TOML file that produces it.
//!
//! The helpers return TOML source: `text`, `path` and `duration` a quoted string, and `list` an array of those. `size` is not quoted.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use super::{BackupConfig, Config, Durability, Identity, Setup};
use crate::api::access::{Grant, Rule};
use crate::api::limits::{OrgLimit, ShardLimit};
use crate::traces::{MILLION, TraceSettings};

/// Renders a `Setup`: the `Config`, and the settings that are kept beside it. What Kubernetes says through the environment is left out.
pub(super) fn to_toml(
    Setup {
        config,
        listen,
        connections_max,
        org_metrics_max,
        quorum_reads,
        local_reads,
        shard_limits,
        is_open,
        http_without_token,
        browser,
        tls,
        memory_max,
        disk_max,
        copy_size_max,
        copy_shards,
        traces,
        backup,
        stateful_set: _,
        uses_log: _,
        is_in_pod: _,
    }: &Setup,
) -> String {
    let mut out = String::new();
    let mut section = |name: &str, lines: &[(&str, String)]| {
        if !out.is_empty() {
            out.push('\n');
        }
        out.push_str(&format!("[{name}]\n"));
        for (key, value) in lines {
            out.push_str(&format!("{key} = {value}\n"));
        }
    };
    let mut node = vec![("name", text(&config.node.name)), ("data_dir", path(&config.node.data_dir))];
    let optional_size =
        |key, bytes: &Option<u64>| bytes.map(|bytes| (key, text(size(usize::try_from(bytes).unwrap_or(usize::MAX)))));
    node.extend(optional_size("memory_max", memory_max).into_iter().chain(optional_size("disk_max", disk_max)));
    section("node", &node);
    let mut socket = vec![
        ("path", path(&config.socket.path)),
        ("mode", text(format!("{:04o}", config.socket.mode))),
        ("replies_size_max", text(size(config.socket.replies_size_max))),
        ("replies_total_size_max", text(size(config.socket.replies_total_size_max))),
    ];
    socket.extend(connections_max.map(|count| ("connections_max", count.to_string())));
    socket.extend(listen.map(|address| ("listen", text(address))));
    socket
        .extend(tls.as_ref().map(|tls| ("tls", format!("{{ cert = {}, key = {} }}", path(&tls.cert), path(&tls.key)))));
    socket.extend(is_open.then(|| ("open", true.to_string())));
    socket.extend(http_without_token.then(|| ("http_without_token", true.to_string())));
    socket.extend(browser.then(|| ("browser", true.to_string())));
    socket.extend((!quorum_reads.is_empty()).then(|| ("quorum_reads", list(quorum_reads))));
    socket.extend((!local_reads.is_empty()).then(|| ("local_reads", list(local_reads))));
    section("socket", &socket);
    if !config.access.is_empty() {
        section("access", &[("rules", tables(config.access.iter().map(show_rule)))]);
    }
    let orgs = (!config.limits.is_empty()).then(|| ("orgs", tables(config.limits.iter().map(show_limit))));
    let shards = (!shard_limits.is_empty()).then(|| ("shards", tables(shard_limits.iter().map(show_shard_limit))));
    if orgs.is_some() || shards.is_some() {
        section("limits", &orgs.into_iter().chain(shards).collect::<Vec<_>>());
    }
    let mut peer = vec![("listen", text(config.peer.listen)), ("seeds", list(&config.peer.seeds))];
    // For a node without peers, the default may be an address that nobody could dial, which is not valid in a file.
    if !config.is_alone() || config.peer.advertise != config.peer.listen.to_string() {
        peer.insert(1, ("advertise", text(&config.peer.advertise)));
    }
    section("peer", &peer);
    let mut cluster = vec![
        ("id", text(&config.cluster.id)),
        ("voters", list(&config.cluster.voters)),
        ("replication_factor", config.cluster.replication_factor.unwrap_or_default().to_string()),
    ];
    match &config.cluster.identity {
        None => {}
        Some(Identity::KeyFile(file)) => cluster.push(("key_file", path(file))),
        Some(Identity::Pem { ca, cert, key }) => {
            cluster.push(("tls", format!("{{ ca = {}, cert = {}, key = {} }}", path(ca), path(cert), path(key))));
        }
    }
    cluster.push(("max_skew", duration(config.cluster.max_skew)));
    cluster.push(("ceiling_lead", duration(config.cluster.ceiling_lead)));
    section("cluster", &cluster);
    let mut admin = vec![("listen", text(config.admin.listen))];
    admin.extend((*org_metrics_max > 0).then(|| ("org_metrics_max", org_metrics_max.to_string())));
    section("admin", &admin);
    let mut store: Vec<_> = store(config).into_iter().chain(optional_size("copy_size_max", copy_size_max)).collect();
    store.extend((!copy_shards.is_empty()).then(|| ("copy_shards", list(copy_shards))));
    section("store", &store);
    section("timeouts", &[("propose", duration(config.timeouts.propose))]);
    if let Some(traces) = traces {
        section("traces", &show_traces(traces));
    }
    if let Some(BackupConfig { to, every, keep, key_file, restore_if_new, verify_every, instance_credentials }) = backup
    {
        let mut lines = vec![("to", text(to)), ("every", duration(*every)), ("keep", duration(*keep))];
        lines.extend(key_file.as_deref().map(|file| ("key_file", path(file))));
        lines.push(("restore_if_new", restore_if_new.to_string()));
        lines.push(("verify_every", duration(*verify_every)));
        lines.push(("instance_credentials", instance_credentials.to_string()));
        section("backup", &lines);
    }
    out
}

fn show_traces(traces: &TraceSettings) -> Vec<(&'static str, String)> {
    let mut lines = vec![("enabled", true.to_string())];
    lines.extend(traces.collector.iter().map(|url| ("endpoint", text(url))));
    lines.push(("ratio", (f64::from(traces.per_million) / f64::from(MILLION)).to_string()));
    lines.push(("service_name", text(&traces.service_name)));
    lines
}

fn store(config: &Config) -> Vec<(&'static str, String)> {
    let durability = match config.store.durability {
        Durability::Fsync => "fsync",
        Durability::Os => "os",
    };
    vec![
        ("idle_evict_after", duration(config.store.idle_evict_after)),
        ("cache_size", text(size(config.store.cache_size))),
        ("unused_drop_after", duration(config.store.unused_drop_after)),
        ("tombstone_grace", duration(config.store.tombstone_grace)),
        ("scrub_every", duration(config.store.scrub_every)),
        ("scrub_rate", text(size(config.store.scrub_rate))),
        ("durability", text(durability)),
        ("value_size_max", text(size(config.store.value_size_max))),
        ("key_size_max", text(size(config.store.key_size_max))),
        ("outbox_entries_max", config.store.outbox_entries_max.to_string()),
        ("outbox_size_max", text(size(config.store.outbox_size_max))),
    ]
}

/// An array of inline tables, one on each line. Each of `lines` is what stands between the braces.
fn tables(lines: impl Iterator<Item = String>) -> String {
    let lines: String = lines.map(|line| format!("    {{ {line} }},\n")).collect();
    format!("[\n{lines}]")
}

pub(super) fn text(value: impl Display) -> String {
    toml::Value::String(value.to_string()).to_string()
}

pub(super) fn path(value: &Path) -> String {
    text(value.display())
}

pub(super) fn list<T: Display>(items: &[T]) -> String {
    format!("[{}]", items.iter().map(text).collect::<Vec<_>>().join(", "))
}

/// Writes whole days as days. humantime would convert them to months of 30.44 days, plus hours.
fn duration(value: Duration) -> String {
    const DAY_NANOS: u128 = 24 * 60 * 60 * 1_000_000_000;
    match (value.as_nanos() / DAY_NANOS, value.as_nanos() % DAY_NANOS) {
        (days @ 2.., 0) => text(format!("{days}days")),
        _ => text(humantime::format_duration(value)),
    }
}

/// A size without rounding, in the largest unit that divides it.
pub(super) fn size(bytes: usize) -> String {
    const UNITS: [(usize, &str); 6] =
        [(1 << 30, "GiB"), (1_000_000_000, "GB"), (1 << 20, "MiB"), (1_000_000, "MB"), (1 << 10, "KiB"), (1_000, "kB")];
    let (unit, name) = UNITS.into_iter().find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit)).unwrap_or((1, "B"));
    format!("{}{name}", bytes / unit)
}

/// An access rule as the fields of an inline table, without the braces.
pub(super) fn show_rule(rule: &Rule) -> String {
    let mut parts = Vec::new();
    if rule.is_for_anyone() {
        parts.push("anyone = true".to_owned());
    }
    for (name, ids) in [("uid", &rule.uids), ("gid", &rule.gids)] {
        if !ids.is_empty() {
            parts.push(format!("{name} = {ids:?}"));
        }
    }
    parts.extend(rule.token_file.iter().map(|file| format!("token_file = {}", path(file))));
    for (name, patterns) in [("orgs", &rule.orgs), ("namespaces", &rule.namespaces)] {
        if !patterns.is_empty() {
            parts.push(format!("{name} = {}", list(patterns)));
        }
    }
    parts.extend(rule.allow.map(|allow| match allow {
        Grant::Read => "allow = \"read\"".to_owned(),
        Grant::Write => "allow = \"write\"".to_owned(),
    }));
    if rule.admin {
        parts.push("admin = true".to_owned());
    }
    parts.join(", ")
}

/// An org's limit as the fields of an inline table, without the braces.
pub(super) fn show_limit(limit: &OrgLimit) -> String {
    let mut parts = vec![format!("org = {}", text(&limit.org))];
    parts.extend(limit.bytes_max.map(|bytes| format!("bytes_max = {}", large_size(bytes))));
    parts.extend(limit.requests_per_second_max.map(|max| format!("requests_per_second_max = {max}")));
    parts.join(", ")
}

fn show_shard_limit(ShardLimit { shard, bytes_max, evict, evicts_only_expiring }: &ShardLimit) -> String {
    let evict = if *evicts_only_expiring { text("expiring") } else { evict.to_string() };
    format!("shard = {}, bytes_max = {}, evict = {evict}", text(shard), large_size(*bytes_max))
}

/// `size` for a `u64`, and quoted.
fn large_size(bytes: u64) -> String {
    text(usize::try_from(bytes).map_or_else(|_| format!("{bytes}B"), size))
}
