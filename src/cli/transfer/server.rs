//! One end of an import or export, a Redis or an Outrigger node: what it can do, and what it reports about itself.

use std::collections::BTreeMap;

use outrigger::clock::OsClock;

use super::address::Address;
use super::link::{Link, StepFailure};
use super::wire::{Frame, Pipeline};
use crate::cli::failure::Failure;

/// The prefix of the keys that a transfer keeps for itself while it runs. They are neither copied nor compared.
pub(super) const OWN_PREFIX: &str = "outrigger-transfer:";
/// The number of databases of an Outrigger node.
pub(super) const NODE_DATABASES: u64 = 16;

/// The lines of `INFO`.
#[derive(Default)]
pub(super) struct Info(BTreeMap<String, String>);

impl Info {
    fn of(reply: &Frame) -> Option<Self> {
        let text = String::from_utf8_lossy(reply.text()?);
        let pairs = text.lines().filter_map(|line| line.split_once(':'));
        Some(Self(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }

    /// Empty if the server refuses.
    pub(super) async fn ask(link: &mut Link<'_>, section: &str) -> Result<Self, Failure> {
        Ok(Self::of(&link.ask(&[b"INFO", section.as_bytes()]).await?).unwrap_or_default())
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The number that a line such as `db0:keys=3,expires=0` begins with.
    pub(super) fn first_number(&self, name: &str) -> Option<u64> {
        self.get(name)?.split(['=', ',']).nth(1)?.parse().ok()
    }
}

pub(super) struct Server {
    pub(super) address: Address,
    /// It is an Outrigger node.
    pub(super) is_outrigger: bool,
    /// It is part of a Redis Cluster.
    pub(super) is_in_cluster: bool,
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
    /// By how much its clock is ahead of this machine's.
    pub(super) clock_offset_millis: i64,
}

impl Server {
    /// Fails at once if the server is out of reach.
    pub(super) async fn open(address: Address) -> Result<Self, Failure> {
        let mut queries = Pipeline::of(&[b"INFO", b"server"]);
        queries.push(&[b"INFO", b"cluster"]);
        queries.push(&[b"INFO", b"replication"]);
        queries.push(&[b"CONFIG", b"GET", b"databases"]);
        queries.push(&[b"CONFIG", b"GET", b"proto-max-bulk-len"]);
        // This only probes whether the server knows the commands for expiring hash fields.
        queries.push(&[b"HPTTL", OWN_PREFIX.as_bytes(), b"FIELDS", b"1", b"-"]);
        queries.push(&[b"TIME"]);
        let mut link = Link::new(&address);
        let replies = Box::pin(link.exchange(&queries, 1024 * 1024)).await.map_err(StepFailure::into_failure)?;
        let [server, cluster, replication, databases, bulk, field_times, time] = &*replies else {
            return Err(link.unexpected("INFO", &Frame::Nil).into_failure());
        };
        let server = Info::of(server).ok_or_else(|| link.unexpected("INFO", server).into_failure())?;
        let millis = time.millis().ok_or_else(|| link.unexpected("TIME", time).into_failure())?;
        drop(link);
        let [cluster, replication] = [cluster, replication].map(|reply| Info::of(reply).unwrap_or_default());
        let is_node = server.get("outrigger_version").is_some();
        let major = server.get("redis_version").and_then(|version| version.split('.').next()?.parse::<u32>().ok());
        // `login` holds the arguments of `AUTH`. If there are two, the first is the user name, which on a node names the shard.
        let shard = address.login.first().filter(|_| address.login.len() > 1).map(|user| user.escape_ascii());
        let of_node = cluster.get("outrigger_cluster").zip(shard).map(|(name, shard)| format!("{name} {shard}"));
        Ok(Self {
            is_outrigger: is_node,
            is_in_cluster: cluster.get("cluster_enabled") == Some("1"),
            is_version_7: major >= Some(7),
            // `MOVED` and `NOPERM` come from a server that has the command.
            has_expiring_fields: !is_node && field_times.error().is_none_or(|line| !line.starts_with("ERR")),
            identity: generation(&server, &replication).or(of_node),
            databases: databases.field("databases").and_then(Frame::number).or(is_node.then_some(NODE_DATABASES)),
            element_bytes_max: bulk.field("proto-max-bulk-len").and_then(Frame::number),
            clock_offset_millis: millis - local_millis(),
            address,
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.address.name
    }

    pub(super) fn link(&self) -> Link<'_> {
        Link::new(&self.address)
    }

    /// A connection for `SCAN` and `INFO keyspace`. On a node it uses quorum reads, with which these commands bring the node's copy up to
    /// date, so later local reads are current too.
    pub(super) fn listing_link(&self) -> Link<'_> {
        let mut link = self.link();
        link.reads_quorum = self.is_outrigger;
        link
    }

    pub(super) fn has_database(&self, database: u64) -> bool {
        self.databases.is_none_or(|count| database < count)
    }

    /// Whether it may have lost keys and cursors since it was opened. A node keeps both through a restart.
    pub(super) async fn has_restarted(&self, link: &mut Link<'_>) -> Result<bool, Failure> {
        if self.is_outrigger {
            return Ok(false);
        }
        let server = Info::ask(link, "server").await?;
        let replication = Info::ask(link, "replication").await?;
        Ok(generation(&server, &replication) != self.identity)
    }

    /// Whether it evicts keys when it is full.
    pub(super) async fn evicts(&self) -> Result<bool, Failure> {
        let memory = Info::ask(&mut self.link(), "memory").await?;
        let has_bound = self.is_outrigger || memory.get("maxmemory") != Some("0");
        Ok(has_bound && memory.get("maxmemory_policy").is_some_and(|policy| policy != "noeviction"))
    }

    /// The number of keys in each database that is not empty.
    pub(super) async fn key_counts(&self) -> Result<BTreeMap<u64, u64>, Failure> {
        let mut link = self.listing_link();
        let reply = link.ask(&[b"INFO", b"keyspace"]).await?;
        let info = Info::of(&reply).ok_or_else(|| link.unexpected("INFO keyspace", &reply).into_failure())?;
        let counts =
            info.0.keys().filter_map(|name| name.strip_prefix("db")?.parse().ok().zip(info.first_number(name)));
        Ok(counts.filter(|(_, keys)| *keys > 0).collect())
    }
}

/// An id that changes when a Redis restarts or fails over, and for a replica also when its primary does.
fn generation(server: &Info, replication: &Info) -> Option<String> {
    let history = replication.get("master_replid").filter(|_| replication.get("role") == Some("slave"));
    server.get("run_id").map(|run| format!("{run}{}", history.unwrap_or_default()))
}

pub(super) fn local_millis() -> i64 {
    OsClock::shared().now().wall / 1_000_000
}
