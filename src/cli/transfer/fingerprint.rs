//! A hash of a key's value that does not depend on how the server encodes it. Imports and exports compare source and target by it.

use std::ops::ControlFlow;

use outrigger::collections::rdb::file::{TimedPart, UnsupportedPart, ValuePart, read_timed_dump};
use tokio::sync::mpsc;

use super::fetch::{Fetched, Fetcher};
use super::link::{Backoff, Link, StepFailure};
use super::pages;
use super::server::Server;
use super::tally::hash_of;
use crate::cli::failure::Failure;

/// By how much two expiry times may differ and still match. Redis 6 reports only the remaining time, and a node's time can be a little
/// off its clock.
const EXPIRY_TOLERANCE_MILLIS: u64 = 1000;
/// Later expiry times are compared as this one, because a node cannot store times beyond the year 2262.
const EXPIRY_MILLIS_MAX: i64 = 9_200_000_000_000;

pub(super) enum Fingerprint {
    Absent,
    Value {
        sum: u64,
        expires_at: Option<i64>,
    },
    /// The value could not be read completely. It matches no fingerprint, not even another `Unreadable`.
    Unreadable,
}

impl Fingerprint {
    /// `omission` is what the value has that cannot be copied. Mere metadata does not prevent a comparison.
    fn of(sum: &PartSum, expires_at: Option<i64>, omission: Option<&UnsupportedPart>) -> Self {
        match omission {
            None | Some(UnsupportedPart::ProducerIds | UnsupportedPart::KeyMetadata) => {
                Self::Value { sum: sum.sum, expires_at: expires_at.map(|millis| millis.min(EXPIRY_MILLIS_MAX)) }
            }
            Some(_) => Self::Unreadable,
        }
    }

    pub(super) fn matches(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Absent, Self::Absent) => true,
            (Self::Value { sum, expires_at }, Self::Value { sum: other, expires_at: other_at }) if sum == other => {
                let is_near = |(one, other): (i64, i64)| one.abs_diff(other) <= EXPIRY_TOLERANCE_MILLIS;
                expires_at == other_at || expires_at.zip(*other_at).is_some_and(is_near)
            }
            _ => false,
        }
    }
}

/// The sum of the hashes of a value's *parts*: its items, fields, stream entries and so on. So order matters only in a list, whose items
/// are hashed with their position. Delivery times are left out, as `XPENDING` gives only idle times.
#[derive(Default)]
struct PartSum {
    /// Whether source and target both keep a stream's counters, such as entries-added. Only then are they hashed.
    has_counters: bool,
    sum: u64,
    /// The number of list items so far, or the hash of the current group's name.
    context: u64,
}

impl PartSum {
    fn add(&mut self, TimedPart { part, expires_at }: &TimedPart) {
        // The leading numbers keep different kinds of parts from hashing alike.
        let hash = match part {
            ValuePart::Text(text) => hash_of((0, text)),
            ValuePart::Item(item) => {
                self.context += 1;
                hash_of((1, self.context, item))
            }
            ValuePart::Member(member) => hash_of((2, member)),
            ValuePart::Field(name, value) => hash_of((3, name, value, expires_at)),
            // A node stores -0 as 0. Adding 0.0 does the same here.
            ValuePart::Scored(member, score) => hash_of((4, member, (score + 0.0).to_bits())),
            ValuePart::Entry(id, fields) => hash_of((5, id, fields)),
            ValuePart::StreamEnd { last_id, counters } => hash_of((6, last_id, counters.filter(|_| self.has_counters))),
            ValuePart::Group { name, last_id, entries_read } => {
                self.context = hash_of(name);
                hash_of((7, name, last_id, entries_read.filter(|_| self.has_counters)))
            }
            ValuePart::Consumer(name) => hash_of((8, self.context, name)),
            ValuePart::Pending { id, consumer, deliveries, .. } => hash_of((9, self.context, id, consumer, deliveries)),
        };
        self.sum = self.sum.wrapping_add(hash);
    }
}

/// The fingerprints of `keys` on `server`, in the same order.
pub(super) async fn fetch_fingerprints(
    server: &Server,
    link: &mut Link<'_>,
    keys: &[Vec<u8>],
    has_counters: bool,
) -> Result<Vec<Fingerprint>, Failure> {
    let (mut fetcher, mut all) = (Fetcher::new(link, keys).await?, Vec::with_capacity(keys.len()));
    while let Some(fetched) = fetcher.next(server, link).await? {
        for (key, found) in fetched {
            all.push(match found {
                Fetched::Absent => Fingerprint::Absent,
                Fetched::Refused(_) => Fingerprint::Unreadable,
                Fetched::Large => Box::pin(of_large(server, link, key, has_counters)).await?,
                Fetched::Dump { dump, expires_at } => {
                    let mut sum = PartSum { has_counters, ..PartSum::default() };
                    // The 0 asks for no copy of the dump to be kept. A dump that cannot be decoded is read in chunks instead.
                    let decoded = read_timed_dump(&dump, 0, &mut |part| {
                        sum.add(&part);
                        ControlFlow::Continue(())
                    });
                    match decoded {
                        Ok(decoded) => Fingerprint::of(&sum, expires_at, decoded.omission.as_ref()),
                        Err(_) => Box::pin(of_large(server, link, key, has_counters)).await?,
                    }
                }
            });
        }
    }
    Ok(all)
}

/// The fingerprint of a value that is read in chunks.
async fn of_large(
    server: &Server,
    link: &mut Link<'_>,
    key: &[u8],
    has_counters: bool,
) -> Result<Fingerprint, Failure> {
    let mut backoff = Backoff::default();
    loop {
        let (mut sum, (sender, mut receiver)) = (PartSum { has_counters, ..PartSum::default() }, mpsc::channel(1));
        let (metadata, ()) = tokio::join!(pages::read(server, link, key, sender), async {
            while let Some(parts) = receiver.recv().await {
                parts.iter().for_each(|part| sum.add(part));
            }
        });
        return match metadata {
            Ok(metadata) if metadata.has_changed => Ok(Fingerprint::Unreadable),
            Ok(metadata) if metadata.is_absent => Ok(Fingerprint::Absent),
            Ok(metadata) => Ok(Fingerprint::of(&sum, metadata.expires_at, metadata.unsupported_part.as_ref())),
            Err(StepFailure::KeyError(_)) => Ok(Fingerprint::Unreadable),
            Err(StepFailure::Fatal(failure)) => Err(failure),
            Err(StepFailure::Transient(why)) => {
                backoff.wait(&why).await?;
                continue;
            }
        };
    }
}
