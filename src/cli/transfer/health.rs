//! What a server reveals about its data: whether it is out of date, only a part, or was replaced since an earlier look.

use std::collections::BTreeMap;
use std::time::Duration;

use super::link::{BATCH_REPLY_BYTES_MAX, Link};
use crate::cli::failure::{Failure, print_error};
use crate::cli::wire::{Frame, Pipeline};

/// An idle primary pings its replicas this often, unless `repl-ping-replica-period` is set.
pub(super) const PING_PERIOD_SECONDS: u64 = 10;
/// By how much a ping may be late.
const PING_DELAY_SECONDS_MAX: u64 = 10;
const POLLS_PER_SECOND: u64 = 10;

/// The lines of `INFO`.
#[derive(Default)]
pub(super) struct Info(pub(super) BTreeMap<String, String>);

impl Info {
    pub(super) fn of(reply: &Frame) -> Option<Self> {
        let text = String::from_utf8_lossy(reply.text()?);
        let pairs = text.lines().filter_map(|line| line.split_once(':'));
        Some(Self(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }

    /// Fails if the server refuses the first section. It may lack the others.
    pub(super) async fn ask(link: &mut Link<'_>, sections: &[&str]) -> Result<Self, Failure> {
        let mut queries = Pipeline::default();
        sections.iter().for_each(|section| queries.push(&[b"INFO", section.as_bytes()]));
        let replies = link.ask_all(&queries, BATCH_REPLY_BYTES_MAX).await?;
        match replies.first().filter(|reply| reply.text().is_none()) {
            Some(refusal) => Err(link.unexpected("INFO", refusal).into_failure()),
            None => Ok(Self(replies.iter().filter_map(Self::of).flat_map(|info| info.0).collect())),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.get(name)?.parse().ok()
    }

    pub(super) fn keys_without_expiry(&self, database: u64) -> Option<u64> {
        let name = format!("db{database}");
        let expiring = self.get(&name)?.split(',').find_map(|field| field.strip_prefix("expires="))?;
        self.first_number(&name)?.checked_sub(expiring.parse().ok()?)
    }

    /// Whether the server shows that no key has changed.
    pub(super) fn is_unwritten_since(&self, before: &Self) -> bool {
        let is_same = |name| self.get(name) == before.get(name);
        self.get("rdb_changes_since_last_save").is_some()
            && ["run_id", "rdb_changes_since_last_save", "rdb_last_save_time", "rdb_saves", "rdb_last_load_keys_loaded"]
                .into_iter()
                .all(is_same)
    }

    /// The number that a line such as `db0:keys=3,expires=0` begins with.
    pub(super) fn first_number(&self, name: &str) -> Option<u64> {
        self.get(name)?.split(['=', ',']).nth(1)?.parse().ok()
    }
}

/// A server's state at one moment.
pub(super) struct ServerHealth {
    pub(super) info: Info,
    /// The reply to `CLUSTER NODES`, from a member of a Redis Cluster. Empty if it refuses.
    members: Option<String>,
}

impl ServerHealth {
    pub(super) async fn read(link: &mut Link<'_>) -> Result<Self, Failure> {
        let sections = ["server", "replication", "persistence", "cluster", "stats", "commandstats"];
        let (info, mut members) = (Box::pin(Info::ask(link, &sections)).await?, None);
        if info.get("cluster_enabled") == Some("1") {
            let reply = Box::pin(link.ask(&[b"CLUSTER", b"NODES"])).await?;
            members = Some(String::from_utf8_lossy(reply.text().unwrap_or_default()).into_owned());
        }
        Ok(Self { info, members })
    }

    pub(super) fn is_replica(&self) -> bool {
        matches!(self.info.get("role"), Some("slave" | "replica"))
    }

    pub(super) fn is_in_cluster(&self) -> bool {
        self.members.is_some()
    }

    /// Whether it is in a Redis Cluster, and not known to have all of its slots.
    pub(super) fn is_partial(&self) -> bool {
        let Some(members) = &self.members else { return false };
        // A line has the id, the address, the flags, the primary's id, four more fields, and the slots.
        let own = members.lines().find(|line| line.split(' ').nth(2).is_some_and(|flags| flags.contains("myself")));
        let primary = own.and_then(|line| line.split(' ').nth(if self.is_replica() { 3 } else { 0 }));
        let owners = members.lines().filter(|line| line.split_whitespace().count() > 8);
        !owners.map(|line| line.split(' ').next()).eq([primary])
    }

    /// An id that changes when a Redis restarts or fails over, and for a replica also when its primary does.
    pub(super) fn generation(&self) -> Option<String> {
        let history = self.info.get("master_replid").filter(|_| self.is_replica());
        self.info.get("run_id").map(|run| format!("{run}{}", history.unwrap_or_default()))
    }

    /// Why it may lack keys or changes just now.
    pub(super) fn staleness(&self, ping_period_seconds: u64) -> Option<&'static str> {
        let is_set = |name| self.info.get(name) == Some("1");
        if is_set("master_sync_in_progress") {
            Some("is a replica that has not finished its sync with the primary")
        } else if self.info.get("master_link_status").is_some_and(|status| status != "up") {
            Some("is a replica whose link to the primary is down (master_link_status)")
        } else if self.info.number("master_last_io_seconds_ago") > Some(ping_period_seconds + PING_DELAY_SECONDS_MAX) {
            Some("is a replica that no longer hears from its primary (master_last_io_seconds_ago)")
        } else if is_set("loading") || is_set("async_loading") {
            Some("is still loading its data")
        } else if self.members.as_ref().is_some_and(|members| members.contains("->-") || members.contains("-<-")) {
            Some("is migrating slots of its Redis Cluster")
        } else {
            None
        }
    }

    /// What has replaced all of its data since `before`.
    pub(super) fn replacement_since(&self, before: &Self) -> Option<&'static str> {
        let has_changed = |name| self.info.get(name) != before.info.get(name);
        // A full sync starts the replication backlog anew. Otherwise its first byte moves only when it is full.
        let has_new_backlog = self.is_replica()
            && has_changed("repl_backlog_first_byte_offset")
            && self.info.number("repl_backlog_histlen") < self.info.number("repl_backlog_size");
        if self.generation() != before.generation() {
            Some("has restarted, or another server has taken its place")
        } else {
            (has_new_backlog || has_changed("rdb_last_load_keys_loaded")).then_some("has loaded a new copy of its data")
        }
    }

    /// Whether a database of a Redis was flushed or swapped since `before`.
    pub(super) fn was_flushed_since(&self, before: &Self) -> bool {
        self.has_run_since(before, &["cmdstat_flushdb", "cmdstat_flushall", "cmdstat_swapdb"])
    }

    /// Whether a Redis has run one of the commands that these lines count. The counts of a node include other shards.
    pub(super) fn has_run_since(&self, before: &Self, counters: &[&str]) -> bool {
        let has_changed =
            |name| self.info.first_number(name).unwrap_or(0) != before.info.first_number(name).unwrap_or(0);
        self.info.get("outrigger_version").is_none() && counters.iter().copied().any(has_changed)
    }
}

/// Like `staleness`, but a replica has to show that its link works, by applying something new. It reports a link that has silently broken
/// as up for a minute, also if it is the replica of a replica that is cut off.
pub(super) async fn await_primary(
    link: &mut Link<'_>,
    ping_period_seconds: u64,
) -> Result<Option<&'static str>, Failure> {
    let mut known = None;
    for poll in 0..(ping_period_seconds + PING_DELAY_SECONDS_MAX) * POLLS_PER_SECOND {
        let health = ServerHealth::read(link).await?;
        let staleness = health.staleness(ping_period_seconds);
        let (None, Some(applied)) = (staleness, health.info.number("slave_repl_offset")) else { return Ok(staleness) };
        let received = health.info.number("slave_read_repl_offset").unwrap_or(0).max(applied);
        if !known.get_or_insert(applied..=received).contains(&applied) {
            return Ok(None);
        }
        if poll == POLLS_PER_SECOND {
            print_error(&format!("{} is a replica; waiting until it hears from its primary", link.address.name));
        }
        tokio::time::sleep(Duration::from_millis(1000 / POLLS_PER_SECOND)).await;
    }
    Ok(Some("is a replica that applies nothing from its primary, not even pings (slave_repl_offset)"))
}
