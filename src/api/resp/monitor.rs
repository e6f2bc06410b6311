//! `MONITOR`: shows a connection the commands that this node's clients send, as far as its caller may read their shards.

use std::borrow::Cow;
use std::io::Write as _;

use super::args::Args;
use super::commands::Spec;
use super::connection::{Connection, OUTPUT_BYTES_MAX};
use super::keyspace::Keyspace;
use super::monitor_feeds::Monitoring;
use crate::api::access::Permission;
use crate::api::access::caller::Caller;

/// How much of an argument is shown.
const ARGUMENT_BYTES_MAX: usize = 1024;
/// A line of this length gets no further argument.
const LINE_BYTES_MAX: usize = 16 * 1024;
/// The cost in steps of each byte of a line.
const BYTE_STEPS: usize = 8;

impl Connection {
    /// Makes this connection a monitor, with the rights that it has now.
    pub(super) fn start_monitoring(&mut self) {
        if self.monitoring.is_none() {
            match Monitoring::start(&self.shared, &self.caller) {
                Ok(monitoring) => self.monitoring = Some(monitoring),
                Err(why) => return self.fail(&why),
            }
        }
        self.answer(|reply| reply.ok());
    }

    /// Appends the waiting lines to the replies, unless the client has much left to read.
    pub(super) fn deliver_monitored(&mut self) {
        let Some(monitoring) = self.monitoring.as_ref().filter(|_| !self.session.is_closing) else { return };
        match monitoring.take_lines(self.replies.bytes() + self.backlog.queued() < OUTPUT_BYTES_MAX) {
            Ok(lines) if lines.is_empty() => {}
            Ok(lines) => self.replies.push(self.session.version, |reply| reply.encoded(&lines)),
            Err(why) => {
                self.monitoring = None;
                self.close_with_error(&why);
            }
        }
    }

    /// Shows the monitors a command that this connection has just read. Returns the steps that this took.
    pub(super) fn show_to_monitors(&self, spec: &Spec, args: Args<'_>) -> usize {
        // As in Redis, administration is left out. Its arguments may be secrets.
        if !self.shared.monitors.has_any() || spec.flag == "admin" {
            return 0;
        }
        let keyspace = &self.session.keyspace;
        let keyspaces = if self.multi_and_login.may_change_database(self.order.is_exclusive()) {
            // The database is not known until the transaction has run.
            keyspace.databases()
        } else if spec.flag == "pubsub" || spec.name.ends_with("subscribe") {
            // Channels belong to database 0.
            keyspace.select(0).into_iter().chain([keyspace.clone()]).collect()
        } else {
            vec![keyspace.clone()]
        };
        let (mut line, mut steps) = (None, 0);
        self.shared.monitors.for_each(|feed| {
            steps += keyspaces.len() * args.len() * BYTE_STEPS;
            if keyspaces.iter().all(|keyspace| may_see(&feed.caller, keyspace, args)) {
                let line = line.get_or_insert_with(|| self.monitored_line(spec, args));
                steps += line.len() * BYTE_STEPS;
                feed.add(line);
            }
        });
        steps
    }

    /// `+1700000000.000001 [0 127.0.0.1:4000] "GET" "key"`
    fn monitored_line(&self, spec: &Spec, args: Args<'_>) -> Vec<u8> {
        let micros = self.caller.clock_offset().date_at(self.caller.time()) / 1_000;
        let address = match self.caller.client_probe().addresses() {
            Some([address, _]) => address.to_string(),
            None => format!("unix:{}", self.shared.path.escape_debug()),
        };
        let (seconds, database) = (micros / 1_000_000, self.session.keyspace.database());
        let mut line = format!("+{seconds}.{:06} [{database} {address}]", micros % 1_000_000).into_bytes();
        let first_secret = match spec.name {
            "auth" => 1,
            "hello" => 2,
            _ => usize::MAX,
        };
        for (index, argument) in args.from(0).enumerate() {
            line.extend(b" \"");
            if line.len() >= LINE_BYTES_MAX {
                let _ = write!(line, "... ({} more arguments)\"", args.len() - index);
                break;
            }
            write_escaped(if index < first_secret { argument } else { b"(redacted)" }, &mut line);
            line.push(b'"');
        }
        line.extend(b"\r\n");
        line
    }
}

/// Whether the caller may read every shard that the command can use. Where keys name their namespace, any argument is taken for a key.
fn may_see(caller: &Caller, keyspace: &Keyspace, args: Args<'_>) -> bool {
    let may_read_its_shard = |argument: &[u8]| {
        let start = String::from_utf8_lossy(argument.get(..ARGUMENT_BYTES_MAX).unwrap_or(argument));
        !matches!(keyspace.shard_of(&start), Ok(Cow::Owned(shard)) if !caller.may(Permission::Read(&shard)))
    };
    caller.may(Permission::Read(&keyspace.shard))
        && (keyspace.single_shard().is_some() || args.from(1).all(may_read_its_shard))
}

/// Writes the start of an argument with Redis' escapes.
fn write_escaped(argument: &[u8], line: &mut Vec<u8>) {
    let (shown, rest) = argument.split_at(argument.len().min(ARGUMENT_BYTES_MAX));
    for byte in shown {
        match byte {
            b'\'' => line.push(*byte),
            0x07 => line.extend(b"\\a"),
            0x08 => line.extend(b"\\b"),
            _ => line.extend(byte.escape_ascii()),
        }
    }
    if !rest.is_empty() {
        let _ = write!(line, "... ({} more bytes)", rest.len());
    }
}
