//! What the node reports about itself in Redis' terms: `INFO`, `ROLE`, `TIME` and `CONFIG`. Only true values are reported, and fields
//! that have no counterpart here are left out.

use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::introspection::help;
use super::spec::{NO_KEY, O_1, O_NAMES, Spec, look_up_steps};
use crate::api::access::caller::Caller;
use crate::api::admission::budget::Budget;
use crate::api::error::ApiError;
use crate::api::glob::Glob;
use crate::api::quota::state::Evictable;
use crate::api::resp::args::{Args, DATABASES, Limits, Refusal, excerpt, queried_names, syntax};
use crate::api::resp::keyspace::Keyspace;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::{HandlerContext, Immediate, Job, Request};
use crate::api::resp::{REDIS_VERSION, Shared, keyspace_info, slow_log};
use crate::cluster::status::{ClusterReport, ClusterStatus};
use crate::telemetry::{process_bytes, process_cpu_times, system_memory_bytes};

// `Spec::new` takes the name, the arity (negative for a minimum), the flags, the positions of the keys, and the parser. `costs` replaces
// the default estimate of processor work, and `in_scripts` says whether scripts may call the command.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("info", -1, "", NO_KEY, info)
        .about("server", "1.0.0", O_1, "What the node tells of itself, by section")
        .costs(look_up_steps).in_scripts(true),
    Spec::new("config", -2, "", NO_KEY, |_, _| Err(syntax()))
        .about("server", "2.0.0", "Depends on the subcommand", "Commands about settings"),
    Spec::new("config|get", -3, "admin", NO_KEY, config_get)
        .about("server", "2.0.0", O_NAMES, "Settings, by Redis' names")
        .costs(look_up_steps),
    Spec::new("config|set", -4, "admin", NO_KEY, config_set)
        .about("server", "2.0.0", O_NAMES, "Accepts settings that hold already, and changes none")
        .costs(look_up_steps),
    Spec::new("config|help", 2, "", NO_KEY, |_, _| Ok(help("config")))
        .about("server", "5.0.0", O_1, "The subcommands of CONFIG"),
    Spec::new("monitor", 1, "admin", NO_KEY, |_, _| Ok(Request::Immediate(Immediate::Monitor)))
        .about("server", "1.0.0", O_1, "Shows the commands of this node's clients, as far as you may read their shards"),
    Spec::new("role", 1, "fast", NO_KEY, |_, _| Ok(Request::constant(role)))
        .about("server", "2.8.12", O_1, "Says that this node takes writes, as every node does"),
    Spec::new("time", 1, "fast", NO_KEY, |_, l| Ok(time(l.clock_offset().date_at(l.time()))))
        .about("server", "2.6.0", O_1, "The time by which values expire, in seconds and microseconds")
        .in_scripts(true),
];

/// `INFO`. Replies at once, unless the keyspace section is included: counting keys may have to wait, so that takes a `Job`.
fn info(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let sections = queried_names(args, 1)?;
    let names = |words: &[&str]| {
        sections.iter().any(|section| words.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(section)))
    };
    // `is_exact`: the keyspace section is asked for by name, so keys are counted now. A plain `INFO` may report cached counts.
    let (is_exact, is_default) =
        (names(&["keyspace", "all", "everything"]), sections.is_empty() || names(&["default"]));
    let needs_keyspace = names(&["keyspace"]);
    let without_keyspace = {
        let sections = sections.clone();
        move |handler_context: &HandlerContext<'_>, reply: &mut Reply<'_>| {
            reply.verbatim(&report(
                &sections,
                &handler_context.session.keyspace,
                handler_context.caller,
                handler_context.shared,
            ));
        }
    };
    if !is_exact && !is_default {
        return Ok(Request::server_query(without_keyspace));
    }
    let job = Job::reading(move |context| async move {
        let others = report(&sections, &context.keyspace, &context.caller, &context.shared);
        let lines = if is_exact {
            keyspace_info::exact(context.clone()).await?
        } else {
            keyspace_info::best_effort(&context).await
        };
        let gap = if others.is_empty() { "" } else { "\r\n" };
        Ok(context.answer(|reply| reply.verbatim(&format!("{others}{gap}{}", section("Keyspace", &lines)))))
    });
    // In a transaction or a script the job cannot wait, and the keyspace section is left out.
    Ok(if needs_keyspace { job.into() } else { job.or_without_waiting(without_keyspace) })
}

/// The reply of `INFO` for these sections, or for the default ones if none is named. Leaves out the keyspace section, whose keys have to
/// be counted.
fn report(sections: &[Bytes], keyspace: &Keyspace, caller: &Caller, shared: &Shared) -> String {
    let is_asked = |name: &str| {
        let is_named = |word: &str| sections.iter().any(|section| word.as_bytes().eq_ignore_ascii_case(section));
        let is_default = name != "Commandstats" && (sections.is_empty() || is_named("default"));
        is_default || [name, "all", "everything"].into_iter().any(is_named)
    };
    let ClusterReport { status, vitals, .. } = caller.cluster_report();
    // A node that has just started has no sample yet.
    let used = vitals.get(&status.node).and_then(|own| own.memory_bytes).or_else(|| process_bytes("VmRSS:"));
    let sections = [
        ("Server", server(&status, caller, shared)),
        ("Clients", clients(shared)),
        ("Memory", memory(used, memory_max(caller), policy(caller, keyspace))),
        ("Persistence", persistence(caller)),
        ("Stats", stats(caller, shared)),
        ("Replication", vec!["role:master".to_owned(), "connected_slaves:0".to_owned()]),
        ("CPU", if is_asked("CPU") { cpu() } else { Vec::new() }),
        ("Commandstats", if is_asked("Commandstats") { shared.statistics.command_lines() } else { Vec::new() }),
        ("Cluster", cluster(&status)),
    ];
    let asked = sections.iter().filter(|(name, _)| is_asked(name));
    let texts: Vec<String> = asked.map(|(name, lines)| section(name, lines)).collect();
    texts.join("\r\n")
}

fn section(name: &str, lines: &[String]) -> String {
    let lines: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
    format!("# {name}\r\n{lines}")
}

fn server(cluster: &ClusterStatus, caller: &Caller, shared: &Shared) -> Vec<String> {
    let uptime_seconds = caller.monotonic().saturating_sub(shared.started).as_secs();
    vec![
        format!("redis_version:{REDIS_VERSION}"),
        "redis_mode:standalone".to_owned(),
        format!("outrigger_version:{}", cluster.version),
        format!("os:{} {}", std::env::consts::OS, std::env::consts::ARCH),
        format!("arch_bits:{}", usize::BITS),
        format!("process_id:{}", std::process::id()),
        format!("tcp_port:{}", shared.port.load(Ordering::Relaxed)),
        format!("uptime_in_seconds:{uptime_seconds}"),
        format!("uptime_in_days:{}", uptime_seconds / (24 * 60 * 60)),
    ]
}

fn clients(shared: &Shared) -> Vec<String> {
    let connected = shared.connections.load(Ordering::Relaxed);
    let max = shared.connections_max;
    // The keys that blocked clients wait for, and how many of those an `XREADGROUP` waits for.
    let (keys, of_groups) = shared.blocked_clients.keys();
    vec![
        format!("connected_clients:{connected}"),
        format!("maxclients:{max}"),
        format!("blocked_clients:{}", shared.blocked_clients.count()),
        format!("tracking_clients:{}", shared.clients.tracking()),
        format!("total_blocking_keys:{keys}"),
        format!("total_blocking_keys_on_nokey:{of_groups}"),
    ]
}

/// The name of the Redis eviction policy that is closest to what the selected database does.
fn policy(caller: &Caller, keyspace: &Keyspace) -> &'static str {
    match caller.evictable(&keyspace.shard) {
        Some(Evictable::All) => "allkeys-lru",
        Some(Evictable::Expiring) => "volatile-lru",
        None => "noeviction",
    }
}

/// 0 means that there is no limit.
fn memory_max(caller: &Caller) -> u64 {
    caller.service().memory_max().unwrap_or(0)
}

fn memory(used_bytes: Option<u64>, bytes_max: u64, policy: &str) -> Vec<String> {
    let used = used_bytes.into_iter().flat_map(|bytes| {
        let mebibytes = |bytes| bytes as f64 / f64::from(1 << 20);
        let peak = process_bytes("VmHWM:").unwrap_or(0).max(bytes);
        [
            format!("used_memory:{bytes}"),
            format!("used_memory_human:{:.2}M", mebibytes(bytes)),
            format!("used_memory_rss:{bytes}"),
            format!("used_memory_peak:{peak}"),
            format!("used_memory_peak_human:{:.2}M", mebibytes(peak)),
            format!("used_memory_peak_perc:{:.2}%", 100.0 * mebibytes(bytes) / mebibytes(peak)),
            // It is defined as the resident memory over the used one.
            "mem_fragmentation_ratio:1.00".to_owned(),
        ]
    });
    let system = system_memory_bytes().map(|bytes| format!("total_system_memory:{bytes}"));
    used.chain(system).chain([format!("maxmemory:{bytes_max}"), format!("maxmemory_policy:{policy}")]).collect()
}

fn cpu() -> Vec<String> {
    let Some((user, system)) = process_cpu_times() else { return Vec::new() };
    vec![format!("used_cpu_sys:{:.6}", system.as_secs_f64()), format!("used_cpu_user:{:.6}", user.as_secs_f64())]
}

/// Clients that see the node as loading hold back their commands.
fn persistence(caller: &Caller) -> Vec<String> {
    let loading = if caller.service().loading().is_some() { "loading:1" } else { "loading:0" };
    // A write is saved before it is answered.
    let saved = format!("rdb_last_save_time:{}", caller.clock_offset().date_at(caller.time()) / 1_000_000_000);
    [
        loading,
        "rdb_changes_since_last_save:0",
        &saved,
        "rdb_bgsave_in_progress:0",
        "aof_enabled:1",
        "aof_rewrite_in_progress:0",
    ]
    .map(str::to_owned)
    .to_vec()
}

fn stats(caller: &Caller, shared: &Shared) -> Vec<String> {
    let (statistics, removed) = (&shared.statistics, caller.service().store().removed());
    let [commands, input_bytes, output_bytes] = shared.rates.per_second(caller.monotonic(), shared.rated_totals());
    vec![
        format!("total_connections_received:{}", shared.clients.total_registered()),
        format!("total_commands_processed:{}", shared.commands.load(Ordering::Relaxed)),
        format!("total_net_input_bytes:{}", statistics.input_bytes.get()),
        format!("total_net_output_bytes:{}", statistics.output_bytes.get()),
        format!("instantaneous_ops_per_sec:{commands}"),
        format!("instantaneous_input_kbps:{:.2}", input_bytes as f64 / 1_024.0),
        format!("instantaneous_output_kbps:{:.2}", output_bytes as f64 / 1_024.0),
        format!("expired_keys:{}", removed.expired.load(Ordering::Relaxed)),
        format!("evicted_keys:{}", removed.evicted.load(Ordering::Relaxed)),
        format!("keyspace_hits:{}", statistics.hits.get()),
        format!("keyspace_misses:{}", statistics.misses.get()),
    ]
}

fn cluster(cluster: &ClusterStatus) -> Vec<String> {
    let live = cluster.nodes.iter().filter(|node| node.live).count();
    vec![
        "cluster_enabled:0".to_owned(),
        format!("outrigger_cluster:{}", cluster.cluster),
        format!("outrigger_node:{}", cluster.node),
        format!("outrigger_epoch:{}", cluster.epoch),
        format!("outrigger_voters:{}", cluster.voters.len()),
        format!("outrigger_nodes_live:{live}"),
        format!("outrigger_open_shards:{}", cluster.open_shards),
        format!("outrigger_pending_frames:{}", cluster.pending_frames),
    ]
}

fn config_get(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let patterns = queried_names(args, 2)?;
    Ok(Request::server_query(move |handler_context, reply| {
        let globs: Vec<_> = patterns.iter().map(|pattern| Glob::new(pattern)).collect();
        // The names are short, which bounds what a pattern can cost.
        let budget = Budget::of_steps(usize::MAX);
        let asked = |name: &str| globs.iter().any(|glob| glob.matches(name.as_bytes(), &budget) == Ok(true));
        let found: Vec<_> = settings(handler_context).into_iter().filter(|(name, _)| asked(name)).collect();
        reply.map(found.len());
        for (name, value) in found {
            reply.bulk(name.as_bytes());
            reply.bulk(value.as_bytes());
        }
    }))
}

/// `CONFIG SET name value...`. Programs send it as they start, to make sure of what they rely on.
fn config_set(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    if !queried_names(args, 2)?.len().is_multiple_of(2) {
        return Err(syntax());
    }
    let wanted: Vec<_> = args.pairs_from(2).map(|(name, value)| (name.to_ascii_lowercase(), value.to_vec())).collect();
    Ok(Request::server_query(move |handler_context, reply| {
        let settings = settings(handler_context);
        for (name, wanted) in &wanted {
            let state = match settings.iter().find(|(known, _)| known.as_bytes() == name) {
                Some((name, value)) if holds(name, value, &String::from_utf8_lossy(wanted)) => continue,
                Some((_, value)) => format!("it is '{value}'"),
                None => "there is no such setting".to_owned(),
            };
            return reply.failure(&ApiError::Invalid(format!(
                "CONFIG SET cannot change '{}': {state} (Outrigger takes its settings from a file: see docs/guide/redis.md)",
                excerpt(name)
            )));
        }
        reply.ok();
    }))
}

/// Whether a setting with this value gives a client what it asks for with `wanted`.
fn holds(name: &str, value: &str, wanted: &str) -> bool {
    match name {
        // Events cannot be turned off. `A` names all usual classes, and `d` those of modules.
        "notify-keyspace-events" => {
            !wanted.is_empty() && wanted.chars().all(|class| value.contains(class) || "Ad".contains(class))
        }
        "maxmemory" | "proto-max-bulk-len" => parse_size(wanted) == value.parse().ok(),
        "unixsocket" => wanted == value,
        _ => wanted.eq_ignore_ascii_case(value),
    }
}

/// A number of bytes, with one of Redis' units.
fn parse_size(text: &str) -> Option<u64> {
    let (digits, unit) = text.split_at(text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len()));
    let units = [
        ("", 1),
        ("b", 1),
        ("k", 1_000),
        ("kb", 1 << 10),
        ("m", 1_000_000),
        ("mb", 1 << 20),
        ("g", 1_000_000_000),
        ("gb", 1 << 30),
    ];
    let (_, factor) = units.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    digits.parse::<u64>().ok()?.checked_mul(factor)
}

/// The settings that have a counterpart here, by Redis' names. The size of keys has none, and `import` needs it.
fn settings(HandlerContext { session, caller, shared, .. }: &HandlerContext<'_>) -> Vec<(&'static str, String)> {
    let bulk_bytes_max = caller.config().value_bytes_max.to_string();
    let key_bytes_max = caller.config().key_bytes_max.to_string();
    let connections_max = shared.connections_max.to_string();
    let databases = DATABASES.to_string();
    let memory_max = memory_max(caller).to_string();
    let port = shared.port.load(Ordering::Relaxed).to_string();
    let (slow_from, slow_entries) =
        (slow_log::SLOW_LOG_THRESHOLD.as_micros().to_string(), slow_log::ENTRIES_MAX.to_string());
    let settings = [
        ("appendfsync", if caller.service().syncs_writes.load(Ordering::Relaxed) { "always" } else { "no" }),
        ("appendonly", "yes"),
        ("cluster-enabled", "no"),
        ("databases", databases.as_str()),
        ("maxclients", connections_max.as_str()),
        ("maxmemory", memory_max.as_str()),
        ("maxmemory-policy", policy(caller, &session.keyspace)),
        ("notify-keyspace-events", "g$lshzxetKE"),
        ("outrigger-key-size-max", key_bytes_max.as_str()),
        ("port", port.as_str()),
        ("proto-max-bulk-len", bulk_bytes_max.as_str()),
        ("save", ""),
        ("slowlog-log-slower-than", slow_from.as_str()),
        ("slowlog-max-len", slow_entries.as_str()),
        ("timeout", "0"),
        ("unixsocket", shared.path.as_str()),
    ];
    settings.into_iter().map(|(name, value)| (name, value.to_owned())).collect()
}

/// `ROLE`: a master without replicas, as `INFO` says. Peers are not listed, because clients would leave their own node for them.
fn role(reply: &mut Reply<'_>) {
    reply.array(3);
    reply.bulk(b"master");
    reply.integer(0);
    reply.array(0);
}

/// `TIME`: seconds, and microseconds beyond them.
fn time(nanos: i64) -> Request {
    let micros = nanos.div_euclid(1_000);
    Request::constant(move |reply| {
        reply.array(2);
        reply.bulk(micros.div_euclid(1_000_000).to_string().as_bytes());
        reply.bulk(micros.rem_euclid(1_000_000).to_string().as_bytes());
    })
}
