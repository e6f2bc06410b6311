//! The command line: parse, call, print. One file per family of commands.
//!
//! ```text
//!   serve             the flags of a node
//!   dev               a local cluster
//!   data              put, get, ttl, del, cas, list
//!   watch             prints changes as they happen
//!   txn               a transaction over several keys
//!   lock              runs a command while holding a lock
//!   drop              deletes all keys of a shard
//!   inspect           status, shards, check-config
//!   health, check     health checks of one node, and of the whole cluster
//!   top               load and resources of all nodes, live
//!   scrub             reads and compares shard files
//!   cluster, migrate  change the voters, the replication factor and a shard's replicas; `change` carries that out
//!   backup, restore   backups; `manifest` describes a plain backup directory
//!   repository        backup and restore with a backup repository; `selection` picks the shards for both commands
//!   move_keys         moves rows that Redis clients wrote before 0.1.0 into the clients' shard
//!   transfer          imports keys from a Redis, and exports them back
//!   bench             a load generator
//!   completions       shell completion scripts
//!
//!   global            the options of all commands
//!   failure           error messages and exit statuses
//!   output            tables, colours, closed pipes
//!   escape            escapes keys and values for display
//!   stderr            non-blocking standard error for a node's log
//!   variables         warns about environment variables that have no effect
//!   workers           the number of a node's worker threads
//!   progress, logging, signals, keyboard
//! ```

mod backup;
mod bench;
mod change;
mod check;
mod cluster;
mod completions;
mod data;
mod dev;
mod drop;
mod escape;
mod failure;
mod global;
mod health;
mod inspect;
mod keyboard;
pub(crate) mod lock;
mod logging;
mod manifest;
mod migrate;
mod move_keys;
mod output;
mod progress;
mod repository;
mod restore;
mod scrub;
mod selection;
mod serve;
mod signals;
mod stderr;
mod top;
mod transfer;
mod txn;
mod variables;
mod watch;
mod wire;
pub(crate) mod workers;

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use rustix::process::Signal;

pub(crate) use failure::Failure;
use global::Global;
pub(crate) use serve::{parent_gone, watch_memory_limit};
pub(crate) use signals::Signals;
pub(crate) use stderr::flush_log;

/// The ids of the client options that do not apply to the commands in [`NOT_CLIENTS`]. Each comes with a placeholder name that nobody
/// types, which `command` puts in place of the real name so that the option is refused.
const CLIENT_OPTIONS: [(&str, &str); 6] = [
    ("org", "no-such-option-org"),
    ("ns", "no-such-option-ns"),
    ("token_file", "no-such-option-token-file"),
    ("consistency", "no-such-option-consistency"),
    ("timeout", "no-such-option-timeout"),
    ("json", "no-such-option-json"),
];
const NOT_CLIENTS: [&str; 4] = ["serve", "dev", "check-config", "completions"];
/// For each command, the options that have no effect on it. They are accepted, so that a script may pass the same options to every command,
/// but are hidden from its help.
const WITHOUT_EFFECT: [(&str, &[&str]); 16] = [
    ("txn", &["consistency", "json"]),
    ("lock", &["consistency", "timeout", "json"]),
    ("drop", &["timeout"]),
    ("scrub", &["consistency", "timeout"]),
    ("watch", &["consistency", "timeout"]),
    ("status", &["org", "ns", "consistency", "timeout"]),
    ("top", &["org", "ns", "consistency", "timeout"]),
    ("health", &["org", "ns", "consistency", "timeout", "json"]),
    ("shards", &["ns", "consistency", "timeout"]),
    ("cluster", &["org", "ns", "consistency", "timeout"]),
    ("migrate", &["consistency", "timeout"]),
    ("move-keys", &["consistency"]),
    ("backup", &["timeout"]),
    ("restore", &["consistency"]),
    ("import", &["consistency", "timeout"]),
    ("export", &["consistency", "timeout"]),
];

/// Commands with their names in Redis and other programs, for suggestions. They are not aliases, because their arguments differ.
const SYNONYMS: [(&str, &[&str]); 7] = [
    ("put", &["set", "setex"]),
    ("list", &["keys", "scan", "ls"]),
    ("del", &["delete", "unlink", "rm"]),
    ("drop", &["flushdb"]),
    ("watch", &["subscribe", "monitor"]),
    ("status", &["info"]),
    ("health", &["ping"]),
];

/// Keeps an application's state as local SQLite shards, replicated to a quorum of its peers.
#[derive(Debug, Parser)]
#[command(
    name = "outrigger",
    version = env!("VERSION_WITH_COMMIT"),
    max_term_width = 110,
    after_help = "\
EXAMPLES
  outrigger dev                              three nodes on this machine
  outrigger serve                            a single node in ./outrigger-data
  outrigger put greeting hello               write (prints the version) ...
  outrigger get greeting                     ... then read it
  outrigger --org acme --ns pay list wf/     one tenant's shard
  outrigger watch                            its rows, then its changes
  outrigger status                           the cluster as a table

EXIT STATUS
  0 success              64 bad configuration
  2 bad usage            69 socket or quorum unreachable
  1 anything else         3 an incomplete backup"
)]
pub(crate) struct CommandLine {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(Box<serve::Serve>),
    Dev(dev::Dev),
    Put(data::Put),
    Get(data::Get),
    Ttl(data::Ttl),
    Del(data::Del),
    Cas(data::Cas),
    List(data::List),
    Txn(txn::Txn),
    Watch(watch::Watch),
    Lock(lock::Lock),
    Drop(drop::Drop),
    Status(inspect::Status),
    Top(top::Top),
    Health(health::Health),
    Shards(inspect::Shards),
    Scrub(scrub::Scrub),
    Cluster(cluster::Cluster),
    Migrate(migrate::Migrate),
    MoveKeys(move_keys::MoveKeys),
    Backup(backup::Backup),
    Restore(restore::Restore),
    Import(transfer::Import),
    Export(transfer::Export),
    Bench(bench::Bench),
    CheckConfig(inspect::CheckConfig),
    Completions(completions::Completions),
}

/// `serve`, with the global options that concern it.
pub(crate) struct ServeCommand<'a> {
    global: &'a Global,
    flags: &'a serve::Serve,
    pub(crate) exit_with_parent: bool,
}

impl ServeCommand<'_> {
    /// Starts logging and reads the configuration.
    pub(crate) fn configuration(&self) -> Result<outrigger::config::Setup, Failure> {
        stderr::start_writer_thread()
            .map_err(|why| Failure::Other(format!("cannot start the thread that logs: {why}")))?;
        self.global.log.install("info")?;
        variables::warn_of_unknown(&self.global.client);
        let setup = self.flags.configuration(self.global.socket.clone())?;
        if let Some(backup) = &setup.backup {
            // A node that could never make a backup should not start as if it could.
            outrigger::backup::Repository::open_with(
                &backup.to,
                backup.key_file.as_deref(),
                backup.instance_credentials,
            )?;
        }
        if setup.config.is_alone() && std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
            tracing::warn!(
                "this node has no peers, so its pod shares no data with any other; the Helm chart makes a cluster"
            );
        }
        Ok(setup)
    }

    /// Reads the configuration again.
    pub(crate) fn reader(&self) -> outrigger::node::SetupReader {
        let (flags, socket) = (self.flags.clone(), self.global.socket.clone());
        std::sync::Arc::new(move || flags.configuration(socket.clone()))
    }
}

impl CommandLine {
    /// The flags of `serve`, if that is the command.
    pub(crate) fn serve(&self) -> Option<ServeCommand<'_>> {
        let Command::Serve(flags) = &self.command else { return None };
        Some(ServeCommand { global: &self.global, flags, exit_with_parent: flags.exit_with_parent })
    }
}

/// Parses this process's arguments. For `--help` or invalid arguments, prints the help or the error and exits.
pub(crate) fn parse() -> CommandLine {
    let matches: ArgMatches = command().try_get_matches().unwrap_or_else(|error| redact(suggest_synonym(error)).exit());
    CommandLine::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// Takes passwords and keys out of the arguments that an error repeats.
fn redact(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand] {
        let Some(ContextValue::String(typed)) = error.get(kind) else { continue };
        let shown = outrigger_client::text::redacted(typed);
        if shown != *typed {
            error.insert(kind, ContextValue::String(shown));
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// Suggests our name for a command of another program. By spelling alone, clap would suggest `get` for `set`.
fn suggest_synonym(mut error: clap::Error) -> clap::Error {
    let typed = error.get(ContextKind::InvalidSubcommand).map(|typed| typed.to_string().to_lowercase());
    // This does not apply to subcommands, as in `cluster set`.
    let is_first = error.get(ContextKind::Usage).is_some_and(|usage| usage.to_string().contains("outrigger [OPTIONS]"));
    let synonym = SYNONYMS.iter().find(|(_, others)| typed.as_deref().is_some_and(|typed| others.contains(&typed)));
    if let Some((name, _)) = synonym.filter(|_| is_first) {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String((*name).to_owned()));
    }
    error
}

/// Builds the clap command. Global options may come before or after the subcommand. If they do not apply to it, they are refused and left
/// out of its help: an option with the same id and a name that nobody types replaces them.
fn command() -> clap::Command {
    let command = WITHOUT_EFFECT.into_iter().fold(CommandLine::command(), |command, (name, without_effect)| {
        let is_hidden = |arg: &&Arg| without_effect.contains(&arg.get_id().as_str());
        let hidden: Vec<Arg> = command.get_arguments().filter(is_hidden).map(|arg| arg.clone().hide(true)).collect();
        command.mut_subcommand(name, |sub| sub.args(hidden))
    });
    // Unlike the other subcommands of `cluster`, `check` uses a shard, so its help shows the options that name one.
    let names_shard = |arg: &&Arg| matches!(arg.get_id().as_str(), "org" | "ns");
    let shown: Vec<Arg> = command.get_arguments().filter(names_shard).cloned().collect();
    let command = command.mut_subcommand("cluster", |sub| sub.mut_subcommand("check", |check| check.args(shown)));
    NOT_CLIENTS.into_iter().fold(command, |command, name| {
        let socket = (name != "serve").then_some(("socket", "no-such-option-socket"));
        command.mut_subcommand(name, |sub| {
            CLIENT_OPTIONS
                .into_iter()
                .chain(socket)
                .fold(sub, |sub, (id, name)| sub.arg(Arg::new(id).long(name).hide(true)))
        })
    })
}

/// Runs every command but `serve`.
pub(crate) fn run(command_line: CommandLine) -> Result<(), Failure> {
    let CommandLine { global, command } = command_line;
    match &command {
        // These commands handle signals themselves, to end their children first.
        Command::Dev(_) | Command::Lock(_) => {}
        // These commands handle signals themselves, to end `--follow` with a comparison of both sides.
        Command::Import(import) if import.follows() => {}
        Command::Export(export) if export.follows() => {}
        // As process 1 of a container, the program would otherwise ignore these signals.
        Command::Bench(_) => signals::exit_as_init(&[Signal::TERM])?,
        _ => signals::exit_as_init(&[Signal::TERM, Signal::INT])?,
    }
    global.log.install("warn")?;
    variables::warn_of_unknown(&global.client);
    match &command {
        Command::CheckConfig(check) => return check.run(),
        Command::Completions(completions) => return completions.run(),
        _ => {}
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::other)?;
    let json = global.client.json;
    let outcome = runtime.block_on(Box::pin(async {
        match command {
            Command::Dev(dev) => dev.run(&global.log).await,
            Command::Put(put) => put.run(&global.shard_client()?, json).await,
            Command::Get(get) => get.run(&global.shard_client()?, &global.shard()?, json).await,
            Command::Ttl(ttl) => ttl.run(&global.shard_client()?, &global.shard()?, json).await,
            Command::Del(del) => del.run(&global.shard_client()?, json).await,
            Command::Cas(cas) => cas.run(&global.shard_client()?, json).await,
            Command::List(list) => list.run(&global.shard_client()?, json).await,
            Command::Txn(txn) => txn.run(&global.shard_client()?).await,
            Command::Watch(watch) => watch.run(&global.shard_client()?, json).await,
            Command::Lock(lock) => lock.run(&global.shard_client()?).await,
            Command::Drop(drop) => {
                let shard = global.client.ns.as_ref().map(|_| global.shard()).transpose()?;
                drop.run(&global.shard_client()?, shard, json).await
            }
            Command::Status(status) => status.run(&global.client()?.build(), json).await,
            Command::Top(top) => top.run(&global.client()?.build(), json).await,
            Command::Health(health) => health.run(&global.socket(), global.client()?).await,
            Command::Shards(shards) => shards.run(&global.client()?.build(), global.client.org.as_deref(), json).await,
            Command::Scrub(scrub) => {
                let everything = global.client.org.is_none() && global.client.ns.is_none();
                scrub.run(&global.shard_client()?, everything, json).await
            }
            Command::Cluster(cluster) => cluster.run(&global).await,
            Command::Migrate(migrate) => migrate.run(&global.client()?.build(), global.shard()?, json).await,
            Command::MoveKeys(keys) => keys.run(&global).await,
            Command::Backup(backup) => backup.run(&global).await,
            Command::Restore(restore) => restore.run(&global).await,
            Command::Import(import) => Box::pin(import.run(&global)).await,
            Command::Export(export) => Box::pin(export.run(&global)).await,
            Command::Bench(bench) => bench.run(&global).await,
            Command::Serve(_) | Command::CheckConfig(_) | Command::Completions(_) => Ok(()),
        }
    }));
    runtime.shutdown_background();
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        command().debug_assert();
    }

    #[test]
    fn every_command_has_examples_in_its_help() {
        for sub in CommandLine::command().get_subcommands() {
            let help = sub.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("EXAMPLES\n"), "{} has no examples", sub.get_name());
            assert!(help.contains(sub.get_name()), "{}: other commands' examples", sub.get_name());
        }
    }

    #[test]
    fn examples_fit_in_80_columns() {
        const TERMINAL_COLUMNS: usize = 80;
        let root = CommandLine::command();
        for command in std::iter::once(&root).chain(root.get_subcommands()) {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let long: Vec<_> = help.lines().filter(|line| line.chars().count() > TERMINAL_COLUMNS).collect();
            assert!(long.is_empty(), "{}: {long:#?}", command.get_name());
        }
    }

    #[test]
    fn options_without_effect_are_accepted_but_hidden() {
        let args = ["outrigger", "--org", "acme", "status", "--ns", "pay", "--json"];
        let matches = command().try_get_matches_from(args).unwrap();
        assert!(CommandLine::from_arg_matches(&matches).unwrap().global.client.json);
        let mut command = command();
        command.build();
        let mut help = |name| command.find_subcommand_mut(name).unwrap().render_long_help().to_string();
        let (status, shards) = (help("status"), help("shards"));
        assert!(
            !status.contains("--org") && !status.contains("--consistency") && status.contains("--json"),
            "{status}"
        );
        assert!(!shards.contains("--ns") && shards.contains("--org <ORG>"), "{shards}");
        assert!(help("get").contains("--consistency"));
        let cluster = command.find_subcommand_mut("cluster").unwrap();
        let mut help = |name| cluster.find_subcommand_mut(name).unwrap().render_long_help().to_string();
        assert!(help("check").contains("--org <ORG>"));
        assert!(!help("add").contains("--org <ORG>"));
    }

    #[test]
    fn client_options_go_before_or_after_a_command_and_serve_refuses_them() {
        for good in [["--org", "acme", "get", "k"], ["get", "k", "--org", "acme"]] {
            let matches = command().try_get_matches_from(["outrigger"].into_iter().chain(good)).unwrap();
            let parsed = CommandLine::from_arg_matches(&matches).unwrap();
            assert_eq!(parsed.global.client.org.as_deref(), Some("acme"));
        }
        assert!(command().try_get_matches_from(["outrigger", "serve", "--org", "acme"]).is_err());
        assert!(command().try_get_matches_from(["outrigger", "serve", "--socket", "s"]).is_ok());
        let mut command = command();
        command.build();
        let serve = command.find_subcommand_mut("serve").unwrap().render_long_help().to_string();
        assert!(!serve.contains("--ns") && !serve.contains("no-such-option"), "{serve}");
    }
}
