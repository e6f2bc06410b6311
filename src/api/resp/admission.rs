//! Decides whether a connection may run a command in its current state. Pure.
//!
//! A client may send a whole pipeline before it reads any reply, so the commands after a failed one are already on their way. Two
//! commands change the meaning of the commands after them. If one of the two fails, those later commands must not run:
//!
//! - `MULTI`: the commands up to `EXEC` run atomically, or not at all. Each is checked and then waits in a [`Queue`]. If one cannot be
//!   part of the transaction, `EXEC` replies with `EXECABORT`.
//! - `AUTH`, or `HELLO … AUTH`: it selects the shard. If a connection's first login fails, its commands would go to `_/default`, which
//!   is not the shard that the client means. So the connection has no shard until an `AUTH` succeeds. A connection that has already
//!   logged in keeps its shard, as in Redis.

use super::args::{Args, Limits, Refusal};
use super::commands::{EXEC, Parsed, Spec, parse, parse_alone, spec_of};
use super::inline::OwnedArgs;
use super::replica_reads::named_read_keys;
use super::request::{Exclusive, Queue, Request};
use crate::api::error::ApiError;
use crate::store::transaction::{TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX};

/// The most commands between `MULTI` and `EXEC`. Libraries send a second for each key to give it a time to live.
const QUEUE_MAX: usize = 2 * TRANSACTION_KEYS_MAX;
/// The most memory that those commands may take: the bytes of the largest transaction, plus 128 for each command.
const QUEUE_BYTES_MAX: usize = TRANSACTION_BYTES_MAX + 128 * QUEUE_MAX;

/// The state of a connection that can keep commands from running: an open `MULTI`, or a failed login.
#[derive(Debug, Default)]
pub(super) struct MultiAndLogin {
    /// The queued commands, between `MULTI` and `EXEC`.
    queue: Option<Queue>,
    /// The last transaction that was sent with `EXEC` had a `SELECT`.
    last_had_select: bool,
    has_logged_in: bool,
    /// A login has failed, and none has succeeded.
    is_locked_out: bool,
}

impl Queue {
    /// Checks a command and queues it for `EXEC`. Returns its entry in the table of commands.
    fn add(&mut self, args: Args<'_>, limits: Limits<'_>) -> Result<&'static Spec, Refusal> {
        let spec = spec_of(args)?;
        // An error in the command's arguments is reported by EXEC, as that command's reply. But if Redis would have taken the
        // command, the others must not run without it.
        let request = match spec.parse(args, limits) {
            Err(refusal) if refusal.cause.is_some() => return Err(refusal),
            parsed => parsed.ok(),
        };
        if request.as_ref().is_some_and(|request| !request.fits_transaction()) {
            let name = spec.name.replace('|', " ").to_uppercase();
            return Err(Refusal::from(ApiError::Invalid(format!(
                "{name} cannot be part of a transaction: only commands on the keys of one database can, scripts, and questions \
             about the connection or the server"
            ))));
        }
        let words = OwnedArgs::copy(args);
        self.bytes += words.memory_bytes();
        if self.commands.len() >= QUEUE_MAX || self.bytes > QUEUE_BYTES_MAX {
            return Err(Refusal::from(ApiError::Invalid(format!(
                "a transaction has at most {QUEUE_MAX} commands, of {QUEUE_BYTES_MAX} bytes together"
            ))));
        }
        self.commands.push(words);
        if let Some(keys) = request.as_ref().and_then(|request| named_read_keys(request, args)) {
            self.reads = (self.reads.0 + 1, self.reads.1 + keys.len());
        }
        self.has_select |= spec.name == "select";
        self.effects.add(spec.name, spec.flag);
        Ok(spec)
    }

    /// Marks the transaction as failed: none of its commands will run.
    fn abort(&mut self) {
        *self = Self { is_aborted: true, ..Self::default() };
    }
}

impl MultiAndLogin {
    /// True for an HTTP request from a web browser that was tricked into writing to a Redis port. Its headers are not commands, but its
    /// body may be. Redis has the same guard, which closes the connection.
    pub(super) fn is_http(args: Args<'_>) -> bool {
        args.is(0, "post") || args.is(0, "host:")
    }

    /// Parses a command into a request, if the command may run in the connection's current state.
    pub(super) fn parse_request(&mut self, args: Args<'_>, is_subscribed: bool, limits: Limits<'_>) -> Parsed {
        let allowed = if is_subscribed { check_while_subscribed(args) } else { Ok(()) };
        let parsed = allowed.and_then(|()| self.admit(args, limits));
        // A login that cannot even be parsed counts as a failed one.
        if parsed.is_err() && self.queue.is_none() && is_login(args) {
            self.on_login(false);
        }
        parsed
    }

    /// Admits a command, queues it for `EXEC`, or refuses it.
    fn admit(&mut self, args: Args<'_>, limits: Limits<'_>) -> Parsed {
        let is = |names: &[&str]| names.iter().any(|name| args.is(0, name));
        if self.is_locked_out && !is(&["auth", "hello", "quit", "reset"]) {
            return Err(Refusal {
                line: "NOAUTH the AUTH of this connection failed, so its keys are in no shard: AUTH or RESET first"
                    .to_owned(),
                label: "unauthorized",
                cause: None,
            });
        }
        // `EXEC` with arguments is an error, and also discards the open transaction.
        if args.len() > 1 && is(&["exec"]) {
            self.queue = None;
            return Ok((&EXEC, Request::Exclusive(Exclusive::ExecWithArguments)));
        }
        let Some(queue) = &mut self.queue else {
            match args.len() {
                1 if is(&["multi"]) => self.queue = Some(Queue::default()),
                1 if is(&["discard"]) => return Err(Refusal::new("ERR DISCARD without MULTI")),
                _ => {}
            }
            return parse_alone(args, limits);
        };
        // Inside `MULTI`, these commands act at once. All others are queued below.
        match args.len() {
            _ if is(&["quit", "reset"]) => return parse(args, limits),
            1 if is(&["multi"]) => return Err(Refusal::new("ERR MULTI calls can not be nested")),
            2.. if is(&["watch"]) => return Err(Refusal::new("ERR WATCH inside MULTI is not allowed")),
            1 if is(&["exec"]) => {
                self.last_had_select = queue.has_select;
                return Ok((&EXEC, Request::Exclusive(Exclusive::Exec(self.queue.take().unwrap_or_default()))));
            }
            1 if is(&["discard"]) => {
                self.queue = None;
                return parse(args, limits);
            }
            _ => {}
        }
        let queued = queue.add(args, limits);
        if queued.is_err() {
            queue.abort();
        }
        Ok((queued?, Request::constant(|reply| reply.simple("QUEUED"))))
    }

    pub(super) fn is_in_multi(&self) -> bool {
        self.queue.is_some()
    }

    /// Whether a transaction's `SELECT` may take effect before the next command. `is_running`: the last transaction may not have ended.
    pub(super) fn may_change_database(&self, is_running: bool) -> bool {
        (self.last_had_select && is_running) || self.queue.as_ref().is_some_and(|queue| queue.has_select)
    }

    /// How many bytes wait for `EXEC`.
    pub(super) fn queued_bytes(&self) -> usize {
        self.queue.as_ref().map_or(0, |queue| queue.bytes)
    }

    /// Fails the open transaction, if any: one of its commands was discarded, or the queued commands exceed the memory budget.
    pub(super) fn abort_multi(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.abort();
        }
    }

    /// Records the outcome of a login.
    pub(super) fn on_login(&mut self, succeeded: bool) {
        self.has_logged_in |= succeeded;
        self.is_locked_out = !self.has_logged_in;
    }
}

/// Refuses the commands whose replies RESP2 cannot distinguish from the messages of a subscription.
fn check_while_subscribed(args: Args<'_>) -> Result<(), Refusal> {
    let name = spec_of(args)?.name;
    if name.ends_with("subscribe") || matches!(name, "ping" | "quit" | "reset") {
        return Ok(());
    }
    Err(Refusal::new(format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
    )))
}

/// True for a command that logs in, whether or not it can be parsed.
fn is_login(args: Args<'_>) -> bool {
    args.is(0, "auth") || args.is(0, "hello") && (2..args.len()).any(|index| args.is(index, "auth"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resp::context::CommandResponse;
    use crate::api::resp::reply::Version;
    use crate::api::resp::request::Immediate;

    /// Sends these commands in order, and returns the outcome of each: `ok`, `queued`, or the first word of the error. For `EXEC` it is the
    /// number of queued commands, and whether the transaction has failed.
    fn outcomes(admission: &mut MultiAndLogin, commands: &[&str]) -> Vec<String> {
        let limits = Limits {
            key_bytes_max: 100,
            value_bytes_max: 100,
            creates_keys: true,
            is_undo: false,
            may_set_ttl: true,
            clock: &Default::default,
        };
        let tell = |command: &&str| match admission
            .admit(OwnedArgs::parse_inline(command.as_bytes()).unwrap().args(), limits)
        {
            Ok((_, Request::Immediate(Immediate::Constant(answer)))) => {
                String::from_utf8_lossy(&CommandResponse::new(Version::Resp2, answer).encoded_reply[1..])
                    .trim()
                    .to_lowercase()
            }
            Ok((_, Request::Exclusive(Exclusive::Exec(queue)))) => {
                format!("{} {}", queue.commands.len(), queue.is_aborted)
            }
            Ok(_) => "ok".to_owned(),
            Err(refusal) => refusal.line.split(' ').next().unwrap().to_owned(),
        };
        commands.iter().map(tell).collect()
    }

    #[test]
    fn commands_between_multi_and_exec_are_queued() {
        let mut admission = MultiAndLogin::default();
        let commands = ["multi", "decr stock", "MULTI", "watch a", "incrby a x", "ping", "EXEC", "decr stock"];
        assert_eq!(
            outcomes(&mut admission, &commands),
            ["ok", "queued", "ERR", "ERR", "queued", "queued", "3 false", "ok"]
        );
        assert_eq!(outcomes(&mut admission, &["exec", "discard", "watch a", "unwatch"]), ["ERR", "ERR", "ok", "ok"]);
        assert_eq!(outcomes(&mut admission, &["multi", "set a b", "discard", "set a b"]), ["ok", "queued", "ok", "ok"]);
        // `MULTI` with an argument is refused and opens no transaction, so the `GET` runs.
        assert_eq!(outcomes(&mut MultiAndLogin::default(), &["multi now", "get a"]), ["ERR", "ok"], "that is no MULTI");
    }

    /// The commands after the refused one must not run either.
    #[test]
    fn a_command_that_cannot_be_queued_fails_the_whole_transaction() {
        for wrong in
            ["subscribe a", "flushall", "nothing", "get", "discard now", "auth a/b x", "hello 3", "client writes local"]
        {
            let outcomes = outcomes(&mut MultiAndLogin::default(), &["multi", "set a b", wrong, "set a b", "exec"]);
            assert_eq!(outcomes, ["ok", "queued", "ERR", "queued", "1 true"], "{wrong}");
        }
        let mut admission = MultiAndLogin::default();
        outcomes(&mut admission, &["multi", "set a b"]);
        admission.abort_multi();
        assert_eq!((outcomes(&mut admission, &["exec"]), admission.queued_bytes()), (vec!["0 true".to_owned()], 0));
    }

    #[test]
    fn after_a_failed_first_login_commands_are_refused_until_one_succeeds() {
        let mut admission = MultiAndLogin::default();
        admission.on_login(false);
        assert_eq!(outcomes(&mut admission, &["set a b", "ping", "multi", "subscribe a"]), ["NOAUTH"; 4]);
        assert_eq!(outcomes(&mut admission, &["auth a/b x", "hello 3", "quit"]), ["ok"; 3]);
        admission.on_login(true);
        assert_eq!(outcomes(&mut admission, &["set a b"]), ["ok"]);
        // A failed login after a successful one leaves the connection in its shard.
        admission.on_login(false);
        assert_eq!(outcomes(&mut admission, &["set a b"]), ["ok"], "it stays where it was");
    }
}
