//! A *receipt* is the internal row that records the outcome of the commands that one node, the *origin*, has forwarded to another, the
//! *home* (rule 18 of `docs/protocol.md`). Pure.
//!
//! An origin numbers its forwarded batches, and has at most one in flight for each receipt. Each number is written to the row once:
//! either by the home, in the same bundle as the effects of the commands, or by the origin, which thereby cancels the commands. Both
//! write on the condition that the row is unchanged since they read it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batched_transaction::EvaluatedTransaction;
use crate::api::messages::Publication;
use crate::messagepack;
use crate::types::{Expiry, Key, Value};

/// How long a receipt is kept after its last write, in nanoseconds. Far longer than a forwarded batch is in flight.
const LIFETIME_NANOS: i64 = 600 * 1_000_000_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// The number of the last forwarded batch that has ended.
    pub(super) number: u64,
    /// The replies to a prefix of that batch's commands. The other commands have not run, and never will.
    pub(super) replies: Vec<RecordedReply>,
    /// The keys that those commands have read or written.
    pub(super) keys: Vec<Key>,
    /// The hot keys of the batch that another node has used recently.
    #[serde(rename = "shared")]
    pub(super) still_hot: Vec<Key>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecordedReply {
    /// The encoded reply. `None` if a pop has found nothing.
    pub(super) out: Option<Bytes>,
    /// The error's label, if the reply is an error.
    pub(super) error: Option<String>,
    /// The messages that the origin has to publish.
    pub(super) messages: Vec<Publication>,
    /// The number of keys that the command used without naming them, which the origin charges to the org's limits.
    pub(super) operations: usize,
    /// The bytes that the command added, which the origin also charges to the org.
    pub(super) growth: Option<u64>,
    /// The result of a transaction. The rows that it reports as written by this batch have no version in it: theirs is the receipt's.
    pub(super) transaction: Option<Box<EvaluatedTransaction>>,
}

/// The state of a forwarded batch, according to its receipt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ForwardOutcome {
    /// Nothing of the batch has taken effect so far. The home may run it, and the origin may cancel it.
    NotYetRun,
    Ended(Receipt),
    /// The row has expired, or already records a later batch. Nothing of this batch may run any more.
    Forgotten,
}

impl Receipt {
    /// The key of a new receipt.
    pub(super) fn key(token: u128) -> Key {
        Key::internal(format_args!("r{token:032x}"))
    }

    /// A receipt without replies. The origin writes one to create the row, and later to cancel a forwarded batch.
    pub(super) fn without_replies(number: u64) -> Self {
        Self { number, ..Self::default() }
    }

    /// What the receipt's `row` says about the forwarded batch with this `number`.
    pub(super) fn outcome(row: Option<&Value>, number: u64) -> ForwardOutcome {
        match row.and_then(|row| messagepack::decode::<Self>(row.as_bytes()).ok()) {
            Some(receipt) if receipt.number < number => ForwardOutcome::NotYetRun,
            Some(receipt) if receipt.number == number => ForwardOutcome::Ended(receipt),
            _ => ForwardOutcome::Forgotten,
        }
    }

    /// The row, written at `time`.
    pub(super) fn value(&self, time: i64) -> Value {
        let bytes = rmp_serde::to_vec(self).unwrap_or_default();
        Value::from(bytes).expiring(Some(Expiry(time.saturating_add(LIFETIME_NANOS))))
    }
}

/// Explores every interleaving of the steps of an origin, of homes that may stop at any point, and of the row's expiry. The row is
/// modelled as a register with conditional writes, which the model checks of `replication::register` justify. A write whose proposer
/// has given up may take effect at any later time.
#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    /// How often the one command may be forwarded. It is forwarded again for as long as it has not run.
    const FORWARDS: u64 = 3;

    /// A part of the rule that is left out.
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Omission {
        /// The origin treats an open batch as cancelled, without writing the row to cancel it.
        Cancelling,
        /// The home writes without checking the row's version.
        HomeCondition,
        /// The origin writes without checking the row's version.
        OriginCondition,
        /// The home treats an absent row as an open one, and so creates the row.
        HomeNeverCreates,
        /// The origin concludes from an absent row that the command has not run, instead of reporting an unknown outcome.
        UnknownIfForgotten,
    }

    /// The receipt's row, with its version.
    type StoredReceipt = Option<(u8, Value)>;

    /// How far the home is with one batch: it was sent the batch, has read this row and is about to write, or has finished.
    #[derive(Clone, PartialEq, Eq, Hash)]
    enum HomeStep {
        Sent,
        Read(StoredReceipt),
        Over,
    }

    /// The origin is `Waiting` for the outcome of its last batch, or has `Read` an open row and is about to cancel the batch.
    #[derive(Clone, PartialEq, Eq, Hash)]
    enum OriginStep {
        Waiting,
        Read(StoredReceipt),
        /// The client got a reply: that the command ran (true), or that its outcome is unknown (false).
        Answered(bool),
        /// The origin knows that no forwarded batch has run so far.
        Free,
    }

    #[derive(Clone, PartialEq, Eq, Hash)]
    struct ReceiptWorld {
        row: StoredReceipt,
        /// How often the row was written, which serves as its version.
        writes: u8,
        /// The home's state for each forwarded batch.
        homes: Vec<HomeStep>,
        origin: OriginStep,
        /// How often the command has taken effect.
        runs: u8,
    }

    fn outcome(row: &StoredReceipt, number: u64) -> ForwardOutcome {
        Receipt::outcome(row.as_ref().map(|(_, value)| value), number)
    }

    impl ReceiptWorld {
        fn write(&mut self, receipt: &Receipt) {
            self.writes += 1;
            self.row = Some((self.writes, receipt.value(0)));
        }

        fn step_of_home(&mut self, index: usize, omitted: Option<Omission>) {
            let number = index as u64 + 1;
            let creates = self.row.is_none() && omitted == Some(Omission::HomeNeverCreates);
            self.homes[index] = match self.homes[index].clone() {
                HomeStep::Sent if creates || outcome(&self.row, number) == ForwardOutcome::NotYetRun => {
                    HomeStep::Read(self.row.clone())
                }
                HomeStep::Read(row) if row == self.row || omitted == Some(Omission::HomeCondition) => {
                    self.write(&Receipt {
                        replies: vec![RecordedReply::default()],
                        ..Receipt::without_replies(number)
                    });
                    self.runs += 1;
                    HomeStep::Over
                }
                // The home's batch is refused, and executed again.
                HomeStep::Read(_) => HomeStep::Sent,
                HomeStep::Sent | HomeStep::Over => HomeStep::Over,
            };
        }

        fn step_of_origin(&mut self, omitted: Option<Omission>) {
            let number = self.homes.len() as u64;
            self.origin = match self.origin.clone() {
                OriginStep::Free if number < FORWARDS => {
                    self.homes.push(HomeStep::Sent);
                    OriginStep::Waiting
                }
                OriginStep::Waiting => match outcome(&self.row, number) {
                    ForwardOutcome::Ended(receipt) if receipt.replies.is_empty() => OriginStep::Free,
                    ForwardOutcome::Ended(_) => OriginStep::Answered(true),
                    ForwardOutcome::NotYetRun if omitted == Some(Omission::Cancelling) => OriginStep::Free,
                    ForwardOutcome::NotYetRun => OriginStep::Read(self.row.clone()),
                    ForwardOutcome::Forgotten if omitted == Some(Omission::UnknownIfForgotten) => OriginStep::Free,
                    ForwardOutcome::Forgotten => OriginStep::Answered(false),
                },
                OriginStep::Read(row) => {
                    if row == self.row || omitted == Some(Omission::OriginCondition) {
                        self.write(&Receipt::without_replies(number));
                    }
                    OriginStep::Waiting
                }
                other => other,
            };
        }

        /// The invariant: the command runs at most once, and what the origin believes about it is true.
        fn invariant_holds(&self) -> bool {
            match self.origin {
                OriginStep::Free => self.runs == 0,
                OriginStep::Answered(true) => self.runs == 1,
                _ => self.runs <= 1,
            }
        }
    }

    /// The number of reachable states. `None` if any of them is wrong.
    fn states(omitted: Option<Omission>) -> Option<usize> {
        let mut first = ReceiptWorld { row: None, writes: 0, homes: Vec::new(), origin: OriginStep::Free, runs: 0 };
        first.write(&Receipt::without_replies(0));
        let (mut seen, mut open) = (HashSet::new(), vec![first]);
        while let Some(world) = open.pop() {
            if !world.invariant_holds() {
                return None;
            }
            if !seen.insert(world.clone()) {
                continue;
            }
            // Let each home take a step, and, as the last actor, the origin.
            for actor in 0..=world.homes.len() {
                let mut next = world.clone();
                if actor < world.homes.len() {
                    next.step_of_home(actor, omitted);
                } else {
                    next.step_of_origin(omitted);
                }
                open.push(next);
            }
            // The row may expire at any moment.
            open.push(ReceiptWorld { row: None, ..world });
        }
        Some(seen.len())
    }

    #[test]
    fn a_command_runs_once_at_most_and_its_origin_knows_whether_it_did() {
        // No state is wrong, and the search was not trivially small.
        assert!(states(None).is_some_and(|states| states > 100));
    }

    #[test]
    fn each_part_of_the_rule_is_needed() {
        use Omission::{Cancelling, HomeCondition, HomeNeverCreates, OriginCondition, UnknownIfForgotten};
        for omitted in [Cancelling, HomeCondition, OriginCondition, HomeNeverCreates, UnknownIfForgotten] {
            assert_eq!(states(Some(omitted)), None, "{omitted:?}");
        }
    }
}
