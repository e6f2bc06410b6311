//! Redis keyspace notifications, by which `--follow` learns which keys change on the source: turning them on, testing them, and listening
//! to them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use super::backlog::Backlog;
use super::link::{Backoff, Link, StepFailure, with_timeout};
use super::server::{NODE_DATABASES, OWN_PREFIX, Server};
use super::worker::Endpoints;
use crate::cli::failure::{Failure, print_error};
use crate::cli::wire::{Frame, FrameReader, Pipeline, PipelineWriter, RespConnection, decimal_arg};

const SETTING: &[u8] = b"notify-keyspace-events";
/// The reply to a `PING` shows that the notifications of all earlier changes have been received.
const PING_EVERY: Duration = Duration::from_millis(100);
/// A subscription that receives nothing for this long counts as broken.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A command for each class of events, with the arguments after its key. The event has the name of the command.
const PROBES: [(&str, &[&[u8]]); 6] = [
    ("set", &[b"-"]),
    ("hset", &[b"-", b"-"]),
    ("rpush", &[b"-"]),
    ("sadd", &[b"-"]),
    ("zadd", &[b"0", b"-"]),
    ("xadd", &[b"*", b"-", b"-"]),
];

/// What arrives on the subscription's connection.
enum SourceEvent {
    Change {
        database: u64,
        event: String,
        key: Vec<u8>,
    },
    /// With the time at which the `PING` was sent.
    Pong(Duration),
    /// The source has missed changes.
    Gap,
    /// A change whose key is not known.
    Other,
}

/// A connection that is subscribed to the source's notifications. `endpoints` describes the transfer and its two servers.
pub(super) struct Subscription<'a> {
    endpoints: &'a Endpoints,
    wire: RespConnection,
}

/// The source's `notify-keyspace-events`.
#[derive(Default)]
pub(super) struct NotifySetting {
    /// The value to restore, if this command has changed it.
    former: RefCell<Option<Vec<u8>>>,
    /// The source does not allow `CONFIG GET`.
    is_hidden: Cell<bool>,
    /// `--check`: the change is only rehearsed.
    is_dry_run: bool,
}

impl NotifySetting {
    /// Turns notifications on, and returns true if they were off. They can go off again later: when the source restarts, or when another
    /// `--follow` ends and restores the setting. Does nothing if the source is an Outrigger node, or hides the setting.
    pub(super) async fn turn_on(&self, source: &Server, link: &mut Link<'_>) -> Result<bool, Failure> {
        if source.is_outrigger || self.is_hidden.get() {
            return Ok(false);
        }
        let reply = link.ask(&[b"CONFIG", b"GET", SETTING]).await?;
        let Some(flags) = reply.field("notify-keyspace-events").and_then(Frame::text) else {
            self.is_hidden.set(true);
            return Ok(false);
        };
        let has = |wanted: &[u8]| wanted.iter().all(|flag| flags.contains(flag));
        // `E` sends the events by name, and `A` is short for all the classes `g$lshzxet`.
        if has(b"EA") || has(b"Eg$lshzxet") {
            return Ok(false);
        }
        let command: [&[u8]; 4] = [b"CONFIG", b"SET", SETTING, &[flags, b"EA"].concat()];
        if self.is_dry_run {
            let rehearsed = link.rehearse_all(&Pipeline::of(&command)).await;
            return rehearsed.map(|()| true).map_err(|_| notifications_off_error(source));
        }
        if link.ask(&command).await?.error().is_some() {
            return Err(notifications_off_error(source));
        }
        print_error(&format!(
            "added EA to notify-keyspace-events on {} until this ends; it was \"{}\"",
            source.name(),
            flags.escape_ascii()
        ));
        *self.former.borrow_mut() = Some(flags.to_vec());
        Ok(true)
    }

    /// Sets the former value again, if `turn_on` has changed it.
    pub(super) async fn restore(&self, source: &Server) {
        let Some(flags) = self.former.take() else { return };
        let command = Pipeline::of(&[b"CONFIG", b"SET", SETTING, &flags]);
        if !matches!(Box::pin(source.link().exchange(&command, 0)).await.as_deref(), Ok([Frame::Text(_)])) {
            let flags = flags.escape_ascii();
            print_error(&format!("notify-keyspace-events could not be set back to \"{flags}\" on {}", source.name()));
        }
    }
}

/// The error for a source whose notifications are off and cannot be turned on.
fn notifications_off_error(source: &Server) -> Failure {
    Failure::Other(format!(
        "--follow needs keyspace notifications. {} does not send them all, and does not allow CONFIG SET. Set \
         notify-keyspace-events to EA where its settings are kept, such as a parameter group",
        source.name()
    ))
}

impl<'a> Subscription<'a> {
    /// Subscribes, and makes sure that the source sends notifications.
    pub(super) async fn open(endpoints: &'a Endpoints, setting: &NotifySetting) -> Result<Self, Failure> {
        let mut this = Self { endpoints, wire: subscribe(endpoints).await.map_err(StepFailure::into_failure)? };
        let mut link = endpoints.source.link();
        setting.turn_on(&endpoints.source, &mut link).await?;
        if setting.is_hidden.get() {
            Box::pin(this.probe()).await?;
        }
        Ok(this)
    }

    /// For `--check`: fails as `open` would, but leaves the setting alone. `may_probe` allows the test of a hidden one, which writes.
    pub(super) async fn rehearse(endpoints: &'a Endpoints, may_probe: bool) -> Result<(), Failure> {
        let setting = NotifySetting { is_dry_run: true, ..NotifySetting::default() };
        if may_probe {
            return Self::open(endpoints, &setting).await.map(drop);
        }
        subscribe(endpoints).await.map_err(StepFailure::into_failure)?;
        setting.turn_on(&endpoints.source, &mut endpoints.source.link()).await.map(drop)
    }

    /// Tests a setting that cannot be read: creates and deletes a key of each type in one transaction, and expects the events.
    async fn probe(&mut self) -> Result<(), Failure> {
        let (source, key) = (&self.endpoints.source, format!("{OWN_PREFIX}probe").into_bytes());
        let mut commands = Pipeline::of(&[b"MULTI"]);
        for (command, arguments) in PROBES {
            commands.push(&[&[command.as_bytes(), &key], arguments].concat());
            commands.push(&[b"DEL", &key]);
        }
        commands.push(&[b"EXEC"]);
        let mut link = source.link();
        link.database = self.endpoints.database.unwrap_or(0);
        if link.transact(&commands).await.is_err() {
            print_error(&format!(
                "{} allows neither CONFIG nor a write, so it is unknown whether notify-keyspace-events has EA. \
                 Without that, changes arrive only with the comparison at the end",
                source.name()
            ));
            return Ok(());
        }
        let mut missing: BTreeSet<_> = PROBES.iter().map(|(command, _)| *command).chain(["del"]).collect();
        let listened = async {
            self.wire.commands.send(&ping(Duration::ZERO)).await?;
            loop {
                match next_event(&mut self.wire.replies).await? {
                    SourceEvent::Change { event, .. } => _ = missing.remove(event.as_str()),
                    SourceEvent::Pong(_) => return io::Result::Ok(()),
                    SourceEvent::Gap | SourceEvent::Other => {}
                }
            }
        };
        listened.await.map_err(|why| Failure::Unavailable(format!("cannot listen to {}: {why}", source.name())))?;
        if missing.is_empty() { Ok(()) } else { Err(notifications_off_error(source)) }
    }

    /// Notes changes in the backlog, and subscribes again when the connection breaks. Returns only if that fails.
    pub(super) async fn listen(mut self, backlog: &RefCell<Backlog>) -> Result<Infallible, Failure> {
        let endpoints = self.endpoints;
        loop {
            let RespConnection { replies, commands } = &mut self.wire;
            let Err(why) =
                tokio::try_join!(keep_pinging(endpoints, commands), note_changes(endpoints, replies, backlog));
            print_error(&format!("the subscription to {} was lost: {why}", endpoints.source.name()));
            let mut backoff = Backoff::default();
            self.wire = loop {
                match subscribe(endpoints).await {
                    Ok(wire) => break wire,
                    Err(StepFailure::Transient(why)) => backoff.wait(&why).await?,
                    Err(other) => return Err(other.into_failure()),
                }
            };
            // Changes may have been missed meanwhile. Noting that gap starts a comparison of the two servers, which must not begin before
            // the new subscription is in place.
            let since = backlog.borrow().notified_until;
            backlog.borrow_mut().note_gap(since, "notifications were missed");
        }
    }
}

/// Opens a connection, and subscribes it to the key events of the databases that are transferred.
async fn subscribe(endpoints: &Endpoints) -> Result<RespConnection, StepFailure> {
    let databases = match endpoints.database {
        Some(only) => vec![only.to_string()],
        // On an Outrigger node, a pattern covers only one database.
        None if endpoints.source.is_outrigger => (0..NODE_DATABASES).map(|database| database.to_string()).collect(),
        None => vec!["*".to_owned()],
    };
    match Box::pin(subscribe_to(endpoints, &databases)).await {
        // Redis allows a pattern only if the user's rights have that very pattern.
        Err(StepFailure::Fatal(_)) if endpoints.database.is_some() && !endpoints.source.is_outrigger => {
            Box::pin(subscribe_to(endpoints, &["*".to_owned()])).await
        }
        other => other,
    }
}

async fn subscribe_to(endpoints: &Endpoints, databases: &[String]) -> Result<RespConnection, StepFailure> {
    let link = endpoints.source.link();
    let broken = |why| StepFailure::Transient(format!("cannot subscribe to {}: {why}", endpoints.source.name()));
    let mut wire = link.dial().await?;
    if endpoints.source.is_outrigger {
        // A node that has missed changes says so here, and does not disconnect.
        wire.commands.send(&Pipeline::of(&[b"SUBSCRIBE", b"__outrigger__:gap"])).await.map_err(broken)?;
        next_frame(&mut wire.replies).await.map_err(broken)?;
    }
    for (index, database) in databases.iter().enumerate() {
        let command = Pipeline::of(&[b"PSUBSCRIBE", format!("__keyevent@{database}__:*").as_bytes()]);
        wire.commands.send(&command).await.map_err(broken)?;
        // Notifications that come before the reply can be dropped: the pass that follows sees those changes.
        let reply = loop {
            let reply = next_frame(&mut wire.replies).await.map_err(broken)?;
            if !matches!(reply.items().first().and_then(Frame::text), Some(b"pmessage" | b"message")) {
                break reply;
            }
        };
        match reply.error() {
            // A database that the caller may not read is not listed either.
            Some(line) if index > 0 && line.starts_with("NOPERM") => {}
            Some(line) => return Err(link.step_failure(&format!("{line} (PSUBSCRIBE __keyevent@{database}__:*)"))),
            None => {}
        }
    }
    Ok(wire)
}

/// A `PING` that carries its sending time, which the reply echoes.
fn ping(now: Duration) -> Pipeline {
    Pipeline::of(&[b"PING", &decimal_arg(&now.as_nanos())])
}

async fn keep_pinging(endpoints: &Endpoints, commands: &mut PipelineWriter) -> io::Result<Infallible> {
    loop {
        commands.send(&ping(endpoints.clock.monotonic())).await?;
        tokio::time::sleep(PING_EVERY).await;
    }
}

async fn note_changes(
    endpoints: &Endpoints,
    replies: &mut FrameReader,
    backlog: &RefCell<Backlog>,
) -> io::Result<Infallible> {
    loop {
        let (heard, now) = (next_event(replies).await?, endpoints.clock.monotonic());
        match heard {
            SourceEvent::Change { key, .. } if key.starts_with(OWN_PREFIX.as_bytes()) => {}
            SourceEvent::Change { database, .. } if !endpoints.includes_database(database) => {}
            SourceEvent::Change { database, key, .. } => backlog.borrow_mut().enqueue(database, key, now),
            SourceEvent::Pong(asked) => backlog.borrow_mut().notified_until = asked,
            SourceEvent::Gap => {
                let since = backlog.borrow().notified_until;
                backlog.borrow_mut().note_gap(since, "notifications were missed");
            }
            SourceEvent::Other => backlog.borrow_mut().note_gap(now, "a notification could not be read"),
        }
    }
}

async fn next_frame(replies: &mut FrameReader) -> io::Result<Frame> {
    Ok(with_timeout(SILENCE_MAX, replies.read(1, MESSAGE_BYTES_MAX)).await?.pop().unwrap_or_default())
}

async fn next_event(replies: &mut FrameReader) -> io::Result<SourceEvent> {
    let frame = next_frame(replies).await?;
    let heard = match frame.items() {
        // The reply to `PING`: "pong" and its argument.
        [_, asked] => asked.number().map(Duration::from_nanos).map(SourceEvent::Pong),
        // "message", the one channel, and a database.
        [_, _, _] => Some(SourceEvent::Gap),
        // A notification: "pmessage", the pattern, the channel and the key.
        [_, _, Frame::Text(channel), Frame::Text(key)] => {
            let named =
                str::from_utf8(channel).ok().and_then(|name| name.strip_prefix("__keyevent@")?.split_once("__:"));
            named.and_then(|(database, event)| {
                Some(SourceEvent::Change {
                    database: database.parse().ok()?,
                    event: event.to_owned(),
                    key: key.clone(),
                })
            })
        }
        _ => None,
    };
    frame.error().map_or(Ok(heard.unwrap_or(SourceEvent::Other)), |line| Err(io::Error::other(line.to_owned())))
}
