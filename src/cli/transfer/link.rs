//! A connection of an import or export to one server. It reconnects when it breaks, and classifies errors as transient, limited to one key,
//! or fatal.

use std::io;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::address::Address;
use crate::cli::failure::{Failure, print_error};
use crate::cli::wire::{Frame, Pipeline, RespConnection, decimal_arg};

/// The limit on all replies to a pipeline of many keys.
pub(super) const BATCH_REPLY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The limit on the reply to one command: two elements of the largest size that a node can be set to take.
pub(super) const REPLY_BYTES_MAX: usize = 2 * outrigger::types::VALUE_BYTES_LIMIT;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than a node lets a command wait.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(180);
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The total back-off in one outage. It is longer than a restart or a failover takes.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// Why an exchange with the server, or the move of a key, failed.
pub(super) enum StepFailure {
    /// A transient failure: another try may succeed. It is unknown whether this one had an effect.
    Transient(String),
    /// This key cannot be moved, and others can.
    KeyError(String),
    Fatal(Failure),
}

impl From<Failure> for StepFailure {
    fn from(failure: Failure) -> Self {
        Self::Fatal(failure)
    }
}

impl StepFailure {
    pub(super) fn into_failure(self) -> Failure {
        match self {
            Self::Transient(why) => Failure::Unavailable(why),
            Self::KeyError(why) => Failure::Other(why),
            Self::Fatal(failure) => failure,
        }
    }
}

fn first_word(line: &str) -> &str {
    line.split(' ').next().unwrap_or_default()
}

/// Whether an error reply is transient.
fn is_transient(line: &str) -> bool {
    matches!(first_word(line), "BUSY" | "NOQUORUM" | "TIMEOUT" | "LOADING" | "TRYAGAIN" | "MASTERDOWN")
}

/// Exponential back-off: each pause is as long as all before it, within bounds. It fails once an outage has lasted too long.
#[derive(Default)]
pub(super) struct Backoff {
    paused: Duration,
}

impl Backoff {
    pub(super) async fn wait(&mut self, why: &str) -> Result<(), Failure> {
        if self.paused >= OUTAGE_MAX {
            return Err(Failure::Unavailable(format!("{why}; gave up after {} s", OUTAGE_MAX.as_secs())));
        }
        let pause = self.paused.clamp(PAUSE_MIN, PAUSE_MAX);
        // Warn once, when the outage is no longer brief.
        if self.paused < PAUSE_MAX && self.paused + pause >= PAUSE_MAX {
            print_error(&format!("{why}; trying again for {} s", OUTAGE_MAX.as_secs()));
        }
        self.paused += pause;
        sleep(pause).await;
        Ok(())
    }
}

pub(super) struct Link<'a> {
    pub(super) address: &'a Address,
    /// The open connection, and the database that it has selected.
    wire: Option<(RespConnection, u64)>,
    /// The database of the next commands.
    pub(super) database: u64,
    /// The command that follows the login on each new connection.
    pub(super) greeting: Vec<Vec<u8>>,
    /// How many connections it has made. A `WATCH` is lost when its connection breaks.
    pub(super) connection_count: u64,
}

impl<'a> Link<'a> {
    /// A link that is not connected yet. It connects with its first command.
    pub(super) fn new(address: &'a Address) -> Self {
        Self { address, wire: None, database: 0, greeting: vec![b"PING".into()], connection_count: 0 }
    }

    /// Classifies an error reply.
    pub(super) fn step_failure(&self, line: &str) -> StepFailure {
        let Address { name, login_advice, .. } = self.address;
        let message = format!("{name} answers: {line}");
        match first_word(line) {
            _ if is_transient(line) => StepFailure::Transient(message),
            "ERR" | "WRONGTYPE" | "REJECTED" => StepFailure::KeyError(message),
            "NOPERM" if line.contains("permissions to access") && line.contains(" key") => {
                StepFailure::KeyError(message)
            }
            "MOVED" | "ASK" => {
                Failure::Other(format!("{message}: another member of its Redis Cluster has the key")).into()
            }
            "NOAUTH" => Failure::Other(format!("{name} wants a login: {login_advice}")).into(),
            _ => Failure::Other(message).into(),
        }
    }

    /// The failure for a reply that is not what `command` should get.
    pub(super) fn unexpected(&self, command: &str, reply: &Frame) -> StepFailure {
        match reply.error() {
            Some(line) => self.step_failure(line),
            None => {
                StepFailure::KeyError(format!("{} answers {command} in a form that Redis does not", self.address.name))
            }
        }
    }

    fn broken(&self, why: &impl std::fmt::Display) -> StepFailure {
        StepFailure::Transient(format!("cannot talk to {}: {why}", self.address.name))
    }

    /// A connection that has logged in.
    pub(super) async fn dial(&self) -> Result<RespConnection, StepFailure> {
        let (login, mut greeting) = (&self.address.login, Pipeline::default());
        if !login.is_empty() {
            greeting.push(&[&b"AUTH"[..]].into_iter().chain(login.iter().map(Vec::as_slice)).collect::<Vec<_>>());
        }
        greeting.push(&self.greeting.iter().map(Vec::as_slice).collect::<Vec<_>>());
        let dialled = with_timeout(CONNECT_TIMEOUT, async {
            let mut wire = RespConnection::new(self.address.connect().await?);
            wire.exchange(&greeting, 0).await.map(|replies| (wire, replies))
        });
        let (wire, replies) = Box::pin(dialled).await.map_err(|why| self.broken(&self.address.explain(&why)))?;
        match replies.iter().enumerate().find_map(|(index, reply)| Some((index, reply.error()?))) {
            None => Ok(wire),
            // Only the first word is shown: the rest of the line may repeat the password.
            Some((0, line)) if !login.is_empty() => {
                let message = format!("{} refuses the login ({})", self.address.name, first_word(line));
                Err(match is_transient(line) || line.starts_with("ERR max number of clients") {
                    true => StepFailure::Transient(message),
                    false if line.contains("without any password configured") => {
                        Failure::Other(format!("{message}: it has no password; is it the right server? Then give none"))
                            .into()
                    }
                    false => Failure::Other(format!("{message}: {}", self.address.login_advice)).into(),
                })
            }
            Some((_, line)) => Err(self.step_failure(line)),
        }
    }

    /// Sends the pipeline once, and reads its replies. Strings beyond `bytes_max` in total are replaced by `Frame::Dropped`, which holds
    /// their length. Very short ones are always kept, so 0 suffices for short replies.
    pub(super) async fn exchange(&mut self, pipeline: &Pipeline, bytes_max: usize) -> Result<Vec<Frame>, StepFailure> {
        let (mut wire, selected) = match self.wire.take() {
            Some(connected) => connected,
            None => {
                self.connection_count += 1;
                (self.dial().await?, 0)
            }
        };
        // `SELECT` is not pipelined: if it were refused, the commands after it would go to the previous database.
        if selected != self.database {
            let select = Pipeline::of(&[b"SELECT", &decimal_arg(&self.database)]);
            let replies =
                with_timeout(EXCHANGE_TIMEOUT, wire.exchange(&select, 0)).await.map_err(|why| self.broken(&why))?;
            if let Some(line) = replies.iter().find_map(Frame::error) {
                return Err(self.step_failure(&format!("{line} (SELECT {})", self.database)));
            }
        }
        let replies = with_timeout(EXCHANGE_TIMEOUT, wire.exchange(pipeline, bytes_max)).await;
        let replies = replies.map_err(|why| self.broken(&why))?;
        self.wire = Some((wire, self.database));
        Ok(replies)
    }

    /// Sends commands that may be repeated, in any order. Transient errors are retried, and others are returned as replies.
    pub(super) async fn ask_all(&mut self, pipeline: &Pipeline, bytes_max: usize) -> Result<Vec<Frame>, Failure> {
        let mut replies: Vec<_> = std::iter::repeat_with(Frame::default).take(pipeline.len()).collect();
        // `open` has the indexes of the commands that still need a reply, and `again` is a pipeline of only those.
        let (mut open, mut again, mut backoff) = (Vec::from_iter(0..pipeline.len()), None, Backoff::default());
        while !open.is_empty() {
            let answered = match Box::pin(self.exchange(again.as_ref().unwrap_or(pipeline), bytes_max)).await {
                Ok(answered) => answered,
                Err(StepFailure::Transient(why)) => {
                    backoff.wait(&why).await?;
                    continue;
                }
                Err(other) => return Err(other.into_failure()),
            };
            let (asked, mut why) = (open.len(), None);
            for (index, reply) in std::mem::take(&mut open).into_iter().zip(answered) {
                match (reply, replies.get_mut(index)) {
                    (Frame::Error(line), _) if is_transient(&line) => {
                        open.push(index);
                        why = Some(line);
                    }
                    (reply, Some(slot)) => *slot = reply,
                    (_, None) => {}
                }
            }
            if let Some(line) = why {
                // Some commands got through, so the back-off starts over.
                if open.len() < asked {
                    backoff = Backoff::default();
                }
                backoff.wait(&format!("{} answers: {line}", self.address.name)).await?;
                again = Some(pipeline.select(&open));
            }
        }
        Ok(replies)
    }

    /// `ask_all` for one command.
    pub(super) async fn ask(&mut self, words: &[&[u8]]) -> Result<Frame, Failure> {
        Ok(self.ask_all(&Pipeline::of(words), REPLY_BYTES_MAX).await?.pop().unwrap_or_default())
    }

    /// Has a Redis queue the commands in a transaction, and discards that. The replies show which ones it would refuse: for lack of
    /// rights, memory or replicas, or because it does not know them.
    pub(super) async fn rehearse(&mut self, commands: &Pipeline) -> Result<Vec<Frame>, StepFailure> {
        // `MULTI` is not pipelined, and nothing after it is retried: outside the transaction the commands would run.
        let begun = Box::pin(self.ask(&[b"MULTI"])).await?;
        if begun.text() != Some(b"OK") {
            return Err(self.unexpected("MULTI", &begun).into_failure().into());
        }
        let replies = Box::pin(self.exchange(commands, 0)).await?;
        if !matches!(Box::pin(self.exchange(&Pipeline::of(&[b"DISCARD"]), 0)).await.as_deref(), Ok([Frame::Text(_)])) {
            self.wire = None;
        }
        Ok(replies)
    }

    /// `rehearse`, which fails at the first refusal.
    pub(super) async fn rehearse_all(&mut self, commands: &Pipeline) -> Result<(), StepFailure> {
        self.rehearse(commands).await?.iter().find_map(Frame::error).map_or(Ok(()), |line| Err(self.step_failure(line)))
    }

    /// Sends a pipeline from `MULTI` to `EXEC`, which is retried only if it is known to have had no effect. Returns the reply to `EXEC`.
    pub(super) async fn transact(&mut self, pipeline: &Pipeline) -> Result<Frame, StepFailure> {
        let mut backoff = Backoff::default();
        loop {
            let mut replies = Box::pin(self.exchange(pipeline, BATCH_REPLY_BYTES_MAX)).await?;
            let results = replies.last().map(Frame::items).unwrap_or_default();
            let Some(line) = replies.iter().chain(results).find_map(Frame::error) else {
                return Ok(replies.pop().unwrap_or_default());
            };
            // Nothing was written if `MULTI` was accepted and `EXEC` failed as a whole, except by a timeout, whose outcome is unknown.
            let had_no_effect =
                matches!(&*replies, [Frame::Text(_), .., Frame::Error(end)] if first_word(end) != "TIMEOUT");
            match self.step_failure(line) {
                StepFailure::Transient(why) if had_no_effect => backoff.wait(&why).await?,
                step_failure => return Err(step_failure),
            }
        }
    }
}

pub(super) async fn with_timeout<T>(time: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no answer in {} s", time.as_secs()));
    timeout(time, work).await.map_err(late)?
}
