//! Changes that are worked out here, from the value that is there.
//!
//! The node takes the value that it knows, works out the new one, and writes it on the condition that nobody has written since.
//! Where somebody has, the refusal brings the value that is there now, and the node begins again with that. So a change is made
//! once, and on the value that it was made of. It needs no [`Change`] of its own, which every node would have to know.
//!
//! A write that is not answered in time is not tried again: it may have been made.

use super::budget::{Deadline, Stop};
use super::command::{Address, Consistency};
use super::error::ApiError;
use super::load::{Demand, Pass, is_heavy};
use super::service::Service;
use super::turns::Turn;
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict, Writes};
use crate::types::{Key, ShardId, Value};

/// How often a change is worked out because others wrote meanwhile.
pub(super) const ATTEMPTS_MAX: usize = 1_000;

/// What becomes of a value, and what to answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Edited<A> {
    /// These bytes take its place. They expire when it would have.
    To(Value, A),
    Kept(A),
}

/// What this node takes for the key's row.
struct Seen {
    row: Option<Row>,
    /// A quorum said so.
    is_proved: bool,
}

impl Service {
    /// Waits until work on `keys` that leaves about `bytes` may begin, before any value is read or made for it. The time that it
    /// waits for its weight is not taken from its deadline.
    pub(super) async fn begin_work(
        &self,
        shard: &ShardId,
        keys: &[Key],
        bytes: usize,
    ) -> Result<(Vec<Turn<'_>>, Pass, Deadline), ApiError> {
        let demand =
            Demand { shard, keys, bytes, writes: Writes::Values, consistency: Consistency::Quorum, timeout: None };
        let mut deadline = self.deadline(self.timeout(None));
        let addresses = keys.iter().map(|key| Address { shard: shard.clone(), key: key.clone() });
        // Changes of the same keys by this node would only come too late for each other.
        let mut turns = std::pin::pin!(self.turns.of_all(addresses.collect()));
        let turns = match tokio::time::timeout(deadline.within, &mut turns).await {
            Ok(turns) => turns,
            // The command that has the keys may itself wait for its weight.
            Err(_) if self.load.weigh_at_once(demand).is_none_or(is_heavy) => {
                let patience = self.config().timeout_max.saturating_sub(deadline.within);
                tokio::time::timeout(patience, turns).await.map_err(|_| given_up(0, &deadline))?
            }
            Err(_) => return Err(given_up(0, &deadline)),
        };
        let pass = self.load.enter(demand).await?.untimed();
        if pass.is_heavy() || deadline.left().is_zero() {
            deadline = self.deadline(pass.timeout);
        }
        Ok((turns, pass, deadline))
    }

    /// Replaces the value at `at` by what `edit` makes of it: linearizable, like any write. `edit` may be asked many times. It adds
    /// `more` bytes at most.
    pub(super) async fn edit<A, F: Future<Output = Result<Edited<A>, ApiError>>>(
        &self,
        at: Address,
        more: usize,
        edit: impl Fn(Option<Value>, Deadline) -> F,
    ) -> Result<A, ApiError> {
        let more = more.min(self.config().value_bytes_max);
        let (_turn, mut pass, deadline) = self.begin_work(&at.shard, std::slice::from_ref(&at.key), more).await?;
        // What is not at hand is taken for absent. If it is not, the refusal says so in the time that a read would take.
        let known = self.open_shard(&at.shard).and_then(|shard| shard.read(&at.key).ok());
        let mut seen = Seen { row: known.flatten(), is_proved: false };
        let mut made = 0;
        while made < ATTEMPTS_MAX && !deadline.left().is_zero() {
            made += 1;
            let edited = edit(seen.row.as_ref().map(|row| row.value.clone()), deadline.clone()).await;
            let left = deadline.for_replicas();
            let (value, answer) = match edited {
                Ok(Edited::To(value, answer)) => (value, answer),
                Ok(Edited::Kept(answer)) if seen.is_proved => return Ok(answer),
                Err(why) if seen.is_proved => return Err(why),
                // No write will tell whether this is still so.
                _ => {
                    seen = Seen { row: self.read_with(&pass, at.clone(), left).await?, is_proved: true };
                    continue;
                }
            };
            let condition = seen.row.as_ref().map_or(Condition::Absent, |row| Condition::UpdIs(row.upd));
            let update = Update { condition, change: Change::PutKeepingExpiry(value) };
            match self.write_with(&mut pass, at.clone(), update, left).await? {
                Outcome { verdict: Verdict::Written, .. } => return Ok(answer),
                Outcome { before, .. } => seen = Seen { row: before, is_proved: true },
            }
        }
        Err(given_up(made, &deadline))
    }
}

/// Why a change is given up after so many attempts. That the first was refused says only that this node did not know the row.
pub(super) fn given_up(attempts: usize, deadline: &Deadline) -> ApiError {
    if attempts < 2 {
        return Stop::Waited.error("the command", deadline.within);
    }
    ApiError::Busy("others change this key all the time; nothing was written, try again".to_owned())
}
