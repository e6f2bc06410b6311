//! Changes that are worked out here, from the value that is there.
//!
//! The node takes the value that it knows, works out the new one, and writes it on the condition that nobody has written since.
//! Where somebody has, the refusal brings the value that is there now, and the node begins again with that. So a change is made
//! once, and on the value that it was made of. It needs no [`Change`] of its own, which every node would have to know.
//!
//! A write that is not answered in time is not tried again: it may have been made.

use super::budget::{Deadline, Stop};
use super::command::{Address, Consistency, Get, Write};
use super::error::ApiError;
use super::service::Service;
use crate::store::update::{Change, Condition, Outcome, Row, Update, Verdict};
use crate::types::Value;

/// How often a change is worked out because others wrote meanwhile.
pub(super) const ATTEMPTS_MAX: usize = 1_000;

/// What becomes of a value, and what to answer.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Edited<A> {
    /// These bytes take its place. They expire when it would have.
    To(Value, A),
    /// It stays.
    Kept(A),
}

/// What this node takes for the key's row.
struct Seen {
    row: Option<Row>,
    /// A quorum said so.
    is_proved: bool,
}

impl Service {
    /// Replaces the value at `at` by what `edit` makes of it: linearizable, like any write. `edit` may be asked many times.
    pub(super) async fn edit<A, F: Future<Output = Result<Edited<A>, ApiError>>>(
        &self,
        at: Address,
        edit: impl Fn(Option<Value>, Deadline) -> F,
    ) -> Result<A, ApiError> {
        let deadline = self.deadline(self.timeout(None));
        let _turn =
            tokio::time::timeout(deadline.within, self.turns.of(&at)).await.map_err(|_| given_up(0, &deadline))?;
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
                    let get = Get { at: at.clone(), consistency: Consistency::Quorum, timeout: Some(left) };
                    seen = Seen { row: self.get(get).await?, is_proved: true };
                    continue;
                }
            };
            let condition = seen.row.as_ref().map_or(Condition::Absent, |row| Condition::UpdIs(row.upd));
            let update = Update { condition, change: Change::PutKeepingExpiry(value) };
            let write = Write { at: at.clone(), update, consistency: Consistency::Quorum, timeout: Some(left) };
            match self.write(write).await? {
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
