//! One end of an import or export, a Redis or an Outrigger node: what it can do, and what it reports about itself.

use std::collections::BTreeMap;

use outrigger::clock::OsClock;

use super::address::Address;
use super::health::{self, Info, PING_PERIOD_SECONDS, ServerHealth};
use super::link::{Link, StepFailure};
use crate::cli::failure::Failure;
use crate::cli::wire::{Frame, Pipeline};

/// The prefix of the keys that a transfer keeps for itself while it runs. They are neither copied nor compared.
pub(super) const OWN_PREFIX: &str = "outrigger-transfer:";
/// The number of databases of an Outrigger node.
pub(super) const NODE_DATABASES: u64 = 16;
/// How many databases are searched for keys that a server does not count.
const SEARCHED_DATABASES_MAX: u64 = 256;

/// The latest servers whose values this program knows in full: the field of `INFO` that has the version, and its first two numbers.
/// Valkey also has a `redis_version`, which stays at 7.2.
const KNOWN_VERSIONS: [(&str, [u32; 2]); 2] = [("redis_version", [8, 8]), ("valkey_version", [9, 1])];

pub(super) struct Server {
    pub(super) address: Address,
    /// It is an Outrigger node.
    pub(super) is_outrigger: bool,
    /// Its state when it was opened.
    pub(super) at_start: ServerHealth,
    /// How often it can expect a ping, if it is a replica.
    pub(super) ping_period_seconds: u64,
    /// It evicts keys when it is full.
    pub(super) evicts: bool,
    /// For a Redis with `maxmemory`: that limit, and how much of it was free, in bytes.
    pub(super) memory: Option<(u64, u64)>,
    /// It is Redis 7 or later, so it has `PEXPIRETIME` and the counters of streams.
    pub(super) is_version_7: bool,
    /// It can expire single fields of a hash.
    pub(super) has_expiring_fields: bool,
    /// An id that stays the same for as long as the server keeps its keys and its `SCAN` cursors are valid. For a Redis it is the
    /// `generation`, and for a node the names of its cluster and shard.
    pub(super) identity: Option<String>,
    /// The number of its databases. `None` if it does not allow `CONFIG GET`.
    pub(super) databases: Option<u64>,
    /// The size limit of a string or element, if the server reveals it.
    pub(super) element_bytes_max: Option<usize>,
    /// That of a key, if it is a node of 0.5.0 or later. Earlier ones refuse any command on a longer key.
    pub(super) key_bytes_max: Option<usize>,
    /// By how much its clock is ahead of this machine's.
    pub(super) clock_offset_millis: i64,
}

impl Server {
    /// Fails at once if the server is out of reach.
    pub(super) async fn open(address: Address) -> Result<Self, Failure> {
        let mut queries = Pipeline::of(&[b"INFO", b"memory"]);
        queries.push(&[b"CONFIG", b"GET", b"repl-ping-replica-period"]);
        queries.push(&[b"CONFIG", b"GET", b"databases"]);
        queries.push(&[b"CONFIG", b"GET", b"proto-max-bulk-len"]);
        queries.push(&[b"CONFIG", b"GET", b"outrigger-key-size-max"]);
        // This only probes whether the server knows the commands for expiring hash fields.
        queries.push(&[b"HPTTL", OWN_PREFIX.as_bytes(), b"FIELDS", b"1", b"-"]);
        queries.push(&[b"TIME"]);
        let mut link = Link::new(&address);
        let replies = Box::pin(link.exchange(&queries, 1024 * 1024)).await.map_err(StepFailure::into_failure)?;
        let [memory, ping_period, databases, bulk, key_size, field_times, time] = &*replies else {
            return Err(link.unexpected("INFO", &Frame::Nil).into_failure());
        };
        let clock_offset_millis = time.millis().map_or(0, |millis| millis - local_millis());
        let at_start = ServerHealth::read(&mut link).await?;
        let (server, memory) = (&at_start.info, Info::of(memory).unwrap_or_default());
        if server.get("redis_mode").or(server.get("server_mode")) == Some("sentinel") {
            return Err(sentinel_error(&address, &Info::ask(&mut link, &["sentinel"]).await?));
        }
        drop(link);
        let is_node = server.get("outrigger_version").is_some();
        let major = server.get("redis_version").and_then(|version| version.split('.').next()?.parse::<u32>().ok());
        // `login` holds the arguments of `AUTH`. If there are two, the first is the user name, which on a node names the shard.
        let shard = address.login.first().filter(|_| address.login.len() > 1).map(|user| user.escape_ascii());
        let of_node = server.get("outrigger_cluster").zip(shard).map(|(name, shard)| format!("{name} {shard}"));
        let memory_max = memory.number("maxmemory").filter(|max| *max > 0 && !is_node);
        let ping_period = ping_period.field("repl-ping-replica-period").and_then(Frame::number::<u32>);
        Ok(Self {
            is_outrigger: is_node,
            // The primary's setting counts, which is likely the same or the default.
            ping_period_seconds: PING_PERIOD_SECONDS.max(ping_period.unwrap_or(0).into()),
            evicts: (is_node || memory.get("maxmemory") != Some("0"))
                && memory.get("maxmemory_policy").is_some_and(|policy| policy != "noeviction"),
            memory: memory_max.map(|max| (max, max.saturating_sub(memory.number("used_memory").unwrap_or(0)))),
            is_version_7: major >= Some(7),
            // `MOVED` and `NOPERM` come from a server that has the command.
            has_expiring_fields: field_times.error().is_none_or(|line| !line.starts_with("ERR")),
            identity: at_start.generation().or(of_node),
            databases: databases.field("databases").and_then(Frame::number).or(is_node.then_some(NODE_DATABASES)),
            element_bytes_max: bulk.field("proto-max-bulk-len").and_then(Frame::number),
            key_bytes_max: key_size.field("outrigger-key-size-max").and_then(Frame::number),
            clock_offset_millis,
            at_start,
            address,
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.address.name
    }

    /// Whether its values may have parts that this program does not know to ask for.
    pub(super) fn is_newer_than_known(&self) -> bool {
        KNOWN_VERSIONS.iter().any(|(field, known)| {
            let numbers = self.at_start.info.get(field).unwrap_or_default().split('.').take(known.len());
            numbers.map(|number| number.parse().unwrap_or(0)).gt(*known)
        })
    }

    pub(super) fn link(&self) -> Link<'_> {
        let mut link = Link::new(&self.address);
        if self.is_outrigger {
            // Otherwise a node checks each read, and orders the writes of different keys.
            link.greeting = login_with_local_reads(&self.address.login);
        } else if self.at_start.is_in_cluster() && self.at_start.is_replica() {
            // Otherwise a Cluster's replica redirects reads to its primary.
            link.greeting = vec![b"READONLY".into()];
        }
        link
    }

    /// A connection for `SCAN` and `INFO keyspace`. On a node it uses quorum reads, with which these commands bring the node's copy up to
    /// date, so later local reads are current too.
    pub(super) fn listing_link(&self) -> Link<'_> {
        let mut link = self.link();
        if self.is_outrigger {
            link.greeting = vec![b"READWRITE".into()];
        }
        link
    }

    pub(super) fn has_database(&self, database: u64) -> bool {
        self.databases.is_none_or(|count| database < count)
    }

    pub(super) async fn health(&self) -> Result<ServerHealth, Failure> {
        ServerHealth::read(&mut self.link()).await
    }

    /// Why it may lack keys or changes, in the state `now`.
    pub(super) fn staleness(&self, now: &ServerHealth) -> Option<&'static str> {
        let has_lost_slots = now.is_partial() && !self.at_start.is_partial();
        now.staleness(self.ping_period_seconds)
            .or(has_lost_slots.then_some("no longer has all slots of its Redis Cluster"))
    }

    /// Fails unless it is up to date. On an idle replica that takes until the primary's next ping.
    pub(super) async fn confirm_current(&self) -> Result<(), Failure> {
        self.fail_if(Box::pin(health::await_primary(&mut self.link(), self.ping_period_seconds)).await?)
    }

    /// Fails if there is a reason to doubt that it has all keys.
    pub(super) fn fail_if(&self, doubt: Option<&str>) -> Result<(), Failure> {
        let advice = if self.at_start.is_replica() { "name the primary, or run this again" } else { "run this again" };
        doubt.map_or(Ok(()), |why| {
            Err(Failure::Other(format!("{} {why}, so keys may be missing; {advice}", self.name())))
        })
    }

    /// For a target: fails if it may have lost some of what was written since `before`.
    pub(super) async fn confirm_kept(&self, before: &ServerHealth) -> Result<(), Failure> {
        let now = self.health().await?;
        let has_evicted = self.evicts && now.info.number("evicted_keys") > before.info.number("evicted_keys");
        self.fail_if(has_evicted.then_some("is full and has evicted keys"))
            .map_err(|why| why.with(" when it has more room"))?;
        self.fail_if(self.loss_between(before, &now))
    }

    /// What has removed or replaced whole databases between two of its states.
    pub(super) fn loss_between(&self, before: &ServerHealth, now: &ServerHealth) -> Option<&'static str> {
        let was_flushed = match self.address.database {
            // A `FLUSHDB` or `SWAPDB` may have been of another database.
            Some(_) => now.has_run_since(before, &["cmdstat_flushall"]),
            None => now.was_flushed_since(before),
        };
        now.replacement_since(before).or(was_flushed.then_some("has had a database flushed or swapped"))
    }

    /// The number of keys in each database that is not empty. It is 1 if the server lists keys but does not count them, as Kvrocks does.
    pub(super) async fn key_counts(&self) -> Result<BTreeMap<u64, u64>, Failure> {
        let mut link = self.listing_link();
        let info = Info::ask(&mut link, &["keyspace"]).await?;
        let line = |name: &String| Some((name.strip_prefix("db")?.parse().ok()?, info.first_number(name).unwrap_or(0)));
        let mut counts: BTreeMap<u64, u64> = info.0.keys().filter_map(line).collect();
        if !self.is_outrigger {
            let is_counting = counts.values().any(|keys| *keys > 0);
            let searched = self.databases.filter(|_| !is_counting).unwrap_or(0).min(SEARCHED_DATABASES_MAX);
            for database in (0..searched).chain([self.address.database.unwrap_or(0)]) {
                counts.entry(database).or_default();
            }
            for (database, keys) in counts.iter_mut().filter(|(_, keys)| **keys == 0) {
                link.database = *database;
                match has_keys(&mut link).await {
                    // It refuses `SELECT` or `SCAN`, which a target need not allow. So its count stands.
                    Err(Failure::Other(_)) => {}
                    found => *keys = found?.into(),
                }
            }
        }
        counts.retain(|_, keys| *keys > 0);
        Ok(counts)
    }

    /// Whether a database has keys that can be moved. Counts include expired keys, and those of a transfer.
    pub(super) async fn has_keys(&self, database: u64) -> Result<bool, Failure> {
        let mut link = self.listing_link();
        link.database = database;
        has_keys(&mut link).await
    }
}

async fn has_keys(link: &mut Link<'_>) -> Result<bool, Failure> {
    let mut cursor = b"0".to_vec();
    loop {
        let reply = Box::pin(link.ask(&[b"SCAN", &cursor, b"COUNT", b"100"])).await?;
        let [Frame::Text(next), keys] = reply.items() else {
            return Err(link.unexpected("SCAN", &reply).into_failure());
        };
        let is_found = keys.items().iter().filter_map(Frame::text).any(|key| !key.starts_with(OWN_PREFIX.as_bytes()));
        if is_found || next == b"0" {
            return Ok(is_found);
        }
        cursor.clone_from(next);
    }
}

fn sentinel_error(address: &Address, sentinel: &Info) -> Failure {
    let primaries = sentinel.0.values().filter_map(|line| {
        let field = |name: &str| line.split(',').find_map(|field| field.strip_prefix(name));
        Some(format!("; {} is at {}", field("name=")?, field("address=")?))
    });
    Failure::Other(format!(
        "{} is a Sentinel, which has no keys: name the primary{}",
        address.name,
        primaries.collect::<String>()
    ))
}

pub(super) fn local_millis() -> i64 {
    OsClock::shared().now().wall / 1_000_000
}

/// The `AUTH` that repeats the arguments of a `login` to a node, with the suffix `~local` on the user.
fn login_with_local_reads(login: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let (user, password): (&[u8], &[u8]) = match login {
        [user, password] => (user, password),
        [password] => (b"default", password),
        // A user that names its shard needs no token, if a rule admits the client without one.
        _ => (b"_/default", b"-"),
    };
    let without_suffix = user.split(|byte| *byte == b'~').next().unwrap_or(user);
    vec![b"AUTH".into(), [without_suffix, b"~local"].concat(), password.into()]
}
