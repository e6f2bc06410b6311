//! The addresses that a node dials: those that the seeds (the `host:port` names in its configuration) resolve to, and those that voters
//! advertise through gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::transport::{Transport, canonical};

/// How often the seeds' names are looked up: a pod that moved is found within this time.
pub const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);
/// The pauses, in seconds, between the first lookups while they leave a peer to find. Pods that start together get their DNS names within moments.
pub(super) const EARLY_PAUSES: [u64; 8] = [1, 1, 1, 2, 2, 2, 4, 4];
/// These take about a minute, twice as long as most clusters' DNS remembers that a name does not exist.
pub(super) const LOOKUPS_BEFORE_WARNING: usize = EARLY_PAUSES.len() + 5;
/// How long one lookup may take.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// How many addresses of one seed are dialled, the lowest first.
pub const ADDRESSES_PER_SEED_MAX: usize = 64;

/// Finds the addresses behind `host:port`.
#[async_trait]
pub trait Resolve: Send + Sync + 'static {
    /// Returns all addresses of `seed`, in any order. A seed that is already an IP address and port resolves to itself.
    async fn resolve(&self, seed: &str) -> io::Result<Vec<SocketAddr>>;
}

/// The operating system's resolver.
#[derive(Debug, Clone, Copy, Default)]
pub struct Dns;

#[async_trait]
impl Resolve for Dns {
    async fn resolve(&self, seed: &str) -> io::Result<Vec<SocketAddr>> {
        Ok(tokio::net::lookup_host(seed).await?.collect())
    }
}

/// Keeps the transport dialling exactly the addresses that a seed or a voter's gossip currently names.
pub(super) struct DialList {
    transport: Arc<dyn Transport>,
    own: SocketAddr,
    book: Mutex<AddressBook>,
}

#[derive(Default)]
struct AddressBook {
    seeds: BTreeMap<String, BTreeSet<SocketAddr>>,
    voters: BTreeSet<SocketAddr>,
    dialled: BTreeSet<SocketAddr>,
    /// The seeds whose last lookup failed, and how: a failure is logged when it is new.
    failing: BTreeMap<String, String>,
}

impl DialList {
    /// An empty list. It never dials `own`, this node's own address.
    pub(super) fn new(transport: Arc<dyn Transport>, own: SocketAddr) -> Self {
        Self { transport, own: canonical(own), book: Mutex::new(AddressBook::default()) }
    }

    /// Looks up every seed once. A seed whose lookup fails keeps its addresses, so a DNS outage disconnects no node.
    pub(super) async fn look_up(&self, seeds: &[String], resolver: &dyn Resolve) {
        let lookups = seeds.iter().map(|seed| async move {
            let found = match timeout(LOOKUP_TIMEOUT, resolver.resolve(seed)).await {
                Ok(Ok(found)) if found.is_empty() => Err("it has no addresses".to_owned()),
                Ok(Ok(found)) => Ok(found),
                Ok(Err(e)) => Err(e.to_string()),
                Err(_) => Err(format!("no answer within {LOOKUP_TIMEOUT:?}")),
            };
            match found {
                Ok(found) => self.resolved(seed, found),
                Err(reason) => self.failed(seed, reason),
            }
        });
        futures_util::future::join_all(lookups).await;
    }

    /// Whether each of the seeds has been looked up once, with whatever result.
    pub(super) fn has_looked_up(&self, seeds: &[String]) -> bool {
        let book = self.book.lock();
        seeds.iter().all(|seed| book.seeds.contains_key(seed) || book.failing.contains_key(seed))
    }

    /// Whether another lookup may help soon: a seed has failed, or none of the addresses has answered, which DNS may have from a cache.
    pub(super) fn wants_lookup(&self) -> bool {
        !self.book.lock().failing.is_empty() || self.transport.links().is_empty()
    }

    /// Warns of the seeds that were never found, if this node is alone. A seed that fails beside a peer is a node that is away or gone.
    pub(super) fn warn_of_unknown_seeds(&self) {
        let (is_alone, book) = (self.transport.links().is_empty(), self.book.lock());
        for (seed, reason) in book.failing.iter().filter(|(seed, _)| is_alone && !book.seeds.contains_key(*seed)) {
            tracing::warn!(
                seed,
                reason,
                "no peer is connected, and this seed was never found. If its node runs, check [peer] seeds"
            );
        }
    }

    fn resolved(&self, seed: &str, found: Vec<SocketAddr>) {
        let addresses: BTreeSet<_> = found.into_iter().map(canonical).collect();
        let addresses: BTreeSet<_> = addresses.into_iter().take(ADDRESSES_PER_SEED_MAX).collect();
        let mut book = self.book.lock();
        if book.failing.remove(seed).is_some() {
            tracing::info!(seed, "the seed can be looked up again");
        }
        if book.seeds.get(seed) != Some(&addresses) {
            tracing::info!(seed, ?addresses, "the seed's addresses");
            book.seeds.insert(seed.to_owned(), addresses);
        }
        self.apply(&mut book);
    }

    fn failed(&self, seed: &str, reason: String) {
        let mut book = self.book.lock();
        if book.failing.get(seed) != Some(&reason) {
            tracing::info!(seed, reason, "could not look the seed up; it will be tried again");
            book.failing.insert(seed.to_owned(), reason);
        }
    }

    /// Dials these addresses of voters, and no longer those that were named before and are not now.
    pub(super) fn set_voters(&self, addresses: impl Iterator<Item = SocketAddr>) {
        let addresses: BTreeSet<_> = addresses.map(canonical).collect();
        let mut book = self.book.lock();
        if book.voters != addresses {
            book.voters = addresses;
            self.apply(&mut book);
        }
    }

    /// Makes the transport dial the addresses in `book` and no others, leaving out this node's own and those that cannot be dialled.
    fn apply(&self, book: &mut AddressBook) {
        let mut wanted: BTreeSet<SocketAddr> = book.seeds.values().flatten().chain(&book.voters).copied().collect();
        wanted.retain(|addr| *addr != self.own && addr.port() != 0 && !addr.ip().is_unspecified());
        for gone in book.dialled.difference(&wanted) {
            self.transport.forget(*gone);
        }
        for new in wanted.difference(&book.dialled) {
            self.transport.dial(*new);
        }
        book.dialled = wanted;
    }
}
