//! What the leader asks of the log's user, who alone knows what a command means.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use outrigger_types::{Ballot, ShardId};

use super::{Awaited, InFlight, RowReader};
use crate::change::Change;
use crate::pop::Popped;
use crate::request::Command;

/// Runs commands for the leader.
#[async_trait]
pub trait Runner: Send + 'static {
    /// Runs a command on the writes in flight, and on the shards for all other keys. It changes neither. What it writes gets this `version`,
    /// which also tells a time that never goes back. It must not go on after the time of its `deadline`.
    async fn run(
        &mut self,
        command: &Command,
        version: Ballot,
        deadline: i64,
        in_flight: &Arc<InFlight>,
        turn: Turn,
    ) -> Ran;

    /// Waits until it may run commands. That needs the right time, since versions never go back.
    async fn ready(&mut self);

    /// Work that runs on a task of its own while this voter leads. It writes as any client does.
    fn chores(&self) -> BoxFuture<'static, ()>;

    /// What answers [queries](crate::Origin::query).
    fn queries(&self) -> Queries;

    /// What reads the rows for [leases](crate::Origin::read_leased).
    fn rows(&self) -> RowReader;
}

/// Gives the parts of a query's answer, at least one. It reads the shards, which have every acknowledged write, while commands go on.
pub type Queries = Arc<dyn Fn(Bytes) -> BoxStream<'static, Bytes> + Send + Sync>;

/// What a command has worked out in the background. Only its runner knows the type.
pub type Prepared = Box<dyn Any + Send>;

/// How a command is to run.
pub enum Turn {
    /// If it takes long, it may go on in the [background](Ran::InBackground).
    First,
    /// To its end, while all others wait.
    Alone,
    /// It can use its work in the background if no write has outdated that. It may go there again, as it has just left its place.
    Resumed(Prepared),
    /// It is a [pop](InFlight::note_pop) that has run. What it has taken is to be put back. If that is refused, it writes nothing.
    Undo(Box<Popped>),
}

/// How a run has ended.
pub enum Ran {
    /// With this reply, and without a write.
    Read(Bytes),
    /// With this reply, and these changes of one shard. There is at least one.
    Wrote(Bytes, ShardId, Vec<Change>),
    /// A [blocking](Command::blocking) command has found nothing. It may have prepared its wait by some changes, which wake nobody,
    /// and which it must be safe to make again.
    Blocked(Awaited, Vec<Change>),
    /// The command is to run again once nothing is in flight, for example because it lists keys.
    NeedsAppliedLog,
    /// It has turned out to be large. It runs again as [extended](Command::is_extended), with its deadline later by this much.
    NeedsTime(Duration),
    /// Other clients' commands go on beside this work, which has no effect by itself. Then the command is [resumed](Turn::Resumed).
    InBackground(BoxFuture<'static, Prepared>),
}
