//! The row that says what became of the commands that a node has shipped (rule 18). Pure.
//!
//! An origin numbers its shipments, and has one under way for each receipt. The row gets each number once: from the home, in the bundle
//! of the commands, or from the origin, which so takes them back. Both write on the condition that the row is the one that they read.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::batched_transaction::DraftedTransaction;
use crate::api::messages::Publication;
use crate::messagepack;
use crate::types::{Expiry, Key, Value};

/// How long a receipt stays after its last write, in nanoseconds. Far longer than a shipment is under way.
const LIFETIME_NANOS: i64 = 600 * 1_000_000_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Receipt {
    /// Of the last shipment that has ended.
    pub(super) number: u64,
    /// To its first so many commands. The others have not run, and never will.
    pub(super) replies: Vec<RecordedReply>,
    /// What these have read or written.
    pub(super) keys: Vec<Key>,
    /// Those of the shipment's hot keys that another node has used lately.
    pub(super) shared: Vec<Key>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecordedReply {
    /// None where a pop has found nothing.
    pub(super) out: Option<Bytes>,
    /// The label of the error that it is.
    pub(super) error: Option<String>,
    /// For the origin to publish.
    pub(super) messages: Vec<Publication>,
    /// For the origin to count against the org's limits: the keys that were used without being named, and the bytes added.
    pub(super) operations: usize,
    pub(super) growth: Option<u64>,
    /// The rows that it has sealed have the version of the receipt.
    pub(super) transaction: Option<Box<DraftedTransaction>>,
}

/// Where a shipment stands, by its receipt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ShipmentFate {
    /// Nothing of it has taken effect so far. The home may run it, and the origin may take it back.
    Open,
    Ended(Receipt),
    /// The row has expired, or has gone on to a later shipment. Nothing of this one may run any more.
    Forgotten,
}

impl Receipt {
    /// The key of a new one.
    pub(super) fn key(token: u128) -> Key {
        Key::internal(format_args!("r{token:032x}"))
    }

    /// What the origin writes: first to create the row, later to take a shipment back.
    pub(super) fn of_nothing(number: u64) -> Self {
        Self { number, ..Self::default() }
    }

    pub(super) fn fate(row: Option<&Value>, number: u64) -> ShipmentFate {
        match row.and_then(|row| messagepack::decode::<Self>(row.as_bytes()).ok()) {
            Some(receipt) if receipt.number < number => ShipmentFate::Open,
            Some(receipt) if receipt.number == number => ShipmentFate::Ended(receipt),
            _ => ShipmentFate::Forgotten,
        }
    }

    /// The row, written at `time`.
    pub(super) fn value(&self, time: i64) -> Value {
        let bytes = rmp_serde::to_vec(self).unwrap_or_default();
        Value::from(bytes).expiring(Some(Expiry(time.saturating_add(LIFETIME_NANOS))))
    }
}

/// Every order of the steps of an origin, of homes that may stop anywhere, and of the row's expiry. The row is a register with
/// conditional writes, which the worlds of `replication::register` show. A write whose proposer has given up may land at any later time.
#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    /// Of one command, which is shipped again for as long as it has not run.
    const SHIPMENTS: u64 = 3;

    /// A part of the rule that is left out.
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Omission {
        /// The origin reads the row and does not write it.
        TakingBack,
        /// The home writes whatever the row's version is.
        HomeCondition,
        OriginCondition,
        /// The home takes a row that is absent for an open one.
        HomeNeverCreates,
        /// The origin takes a row that is absent for one that lists nothing.
        UnknownIfForgotten,
    }

    /// With its version.
    type StoredReceipt = Option<(u8, Value)>;

    #[derive(Clone, PartialEq, Eq, Hash)]
    enum HomeStep {
        Sent,
        Read(StoredReceipt),
        Over,
    }

    #[derive(Clone, PartialEq, Eq, Hash)]
    enum OriginStep {
        Waiting,
        Read(StoredReceipt),
        /// Its client was told that the command ran, or that this is unknown.
        Answered(bool),
        /// It knows that no shipment so far has run.
        Free,
    }

    #[derive(Clone, PartialEq, Eq, Hash)]
    struct ReceiptWorld {
        row: StoredReceipt,
        writes: u8,
        /// Of each shipment.
        homes: Vec<HomeStep>,
        origin: OriginStep,
        runs: u8,
    }

    fn fate(row: &StoredReceipt, number: u64) -> ShipmentFate {
        Receipt::fate(row.as_ref().map(|(_, value)| value), number)
    }

    impl ReceiptWorld {
        fn write(&mut self, receipt: &Receipt) {
            self.writes += 1;
            self.row = Some((self.writes, receipt.value(0)));
        }

        fn step_of_home(&mut self, place: usize, omitted: Option<Omission>) {
            let number = place as u64 + 1;
            let creates = self.row.is_none() && omitted == Some(Omission::HomeNeverCreates);
            self.homes[place] = match self.homes[place].clone() {
                HomeStep::Sent if creates || fate(&self.row, number) == ShipmentFate::Open => {
                    HomeStep::Read(self.row.clone())
                }
                HomeStep::Read(row) if row == self.row || omitted == Some(Omission::HomeCondition) => {
                    self.write(&Receipt { replies: vec![RecordedReply::default()], ..Receipt::of_nothing(number) });
                    self.runs += 1;
                    HomeStep::Over
                }
                // Its batch is refused, and drafted again.
                HomeStep::Read(_) => HomeStep::Sent,
                HomeStep::Sent | HomeStep::Over => HomeStep::Over,
            };
        }

        fn step_of_origin(&mut self, omitted: Option<Omission>) {
            let number = self.homes.len() as u64;
            self.origin = match self.origin.clone() {
                OriginStep::Free if number < SHIPMENTS => {
                    self.homes.push(HomeStep::Sent);
                    OriginStep::Waiting
                }
                OriginStep::Waiting => match fate(&self.row, number) {
                    ShipmentFate::Ended(receipt) if receipt.replies.is_empty() => OriginStep::Free,
                    ShipmentFate::Ended(_) => OriginStep::Answered(true),
                    ShipmentFate::Open if omitted == Some(Omission::TakingBack) => OriginStep::Free,
                    ShipmentFate::Open => OriginStep::Read(self.row.clone()),
                    ShipmentFate::Forgotten if omitted == Some(Omission::UnknownIfForgotten) => OriginStep::Free,
                    ShipmentFate::Forgotten => OriginStep::Answered(false),
                },
                OriginStep::Read(row) => {
                    if row == self.row || omitted == Some(Omission::OriginCondition) {
                        self.write(&Receipt::of_nothing(number));
                    }
                    OriginStep::Waiting
                }
                other => other,
            };
        }

        fn is_right(&self) -> bool {
            match self.origin {
                OriginStep::Free => self.runs == 0,
                OriginStep::Answered(true) => self.runs == 1,
                _ => self.runs <= 1,
            }
        }
    }

    /// How many states there are. None if one is wrong.
    fn states(omitted: Option<Omission>) -> Option<usize> {
        let mut first = ReceiptWorld { row: None, writes: 0, homes: Vec::new(), origin: OriginStep::Free, runs: 0 };
        first.write(&Receipt::of_nothing(0));
        let (mut seen, mut open) = (HashSet::new(), vec![first]);
        while let Some(world) = open.pop() {
            if !world.is_right() {
                return None;
            }
            if !seen.insert(world.clone()) {
                continue;
            }
            for actor in 0..=world.homes.len() {
                let mut next = world.clone();
                if actor < world.homes.len() {
                    next.step_of_home(actor, omitted);
                } else {
                    next.step_of_origin(omitted);
                }
                open.push(next);
            }
            open.push(ReceiptWorld { row: None, ..world });
        }
        Some(seen.len())
    }

    #[test]
    fn a_command_runs_once_at_most_and_its_origin_knows_whether_it_did() {
        assert!(states(None).is_some_and(|states| states > 100));
    }

    #[test]
    fn each_part_of_the_rule_is_needed() {
        use Omission::{HomeCondition, HomeNeverCreates, OriginCondition, TakingBack, UnknownIfForgotten};
        for omitted in [TakingBack, HomeCondition, OriginCondition, HomeNeverCreates, UnknownIfForgotten] {
            assert_eq!(states(Some(omitted)), None, "{omitted:?}");
        }
    }
}
