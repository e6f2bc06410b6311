//! Every bound on a node's memory, derived from one figure: `[node] memory_max`. Pure.
//!
//! The limit is divided into 64 parts. Some are set aside for the process, the store and replication. The rest is one pool for all memory
//! that clients make a node hold. Each use of that pool has its own bound too. Those bounds add up to more than the pool, so that a single
//! client can use much of it.
//!
//! Most bounds are written `share(part, count, max_mib)`: this many parts, but at most `max_mib` MiB. A node without a limit gets that
//! maximum.

const MIB: usize = 1024 * 1024;
const PARTS: usize = 64;
/// The parts that make up the clients' pool.
const CLIENT_POOL_PARTS: usize = 29;
/// Up to this size of a part, which is a limit of 256 MiB, the process itself takes a large share of the memory.
const SMALL_PART_BYTES: usize = 4 * MIB;

/// What an idle connection takes.
pub(crate) const CONNECTION_BYTES: usize = 16 * 1024;

/// The lowest memory limit that a node can run with.
pub const MEMORY_BYTES_MIN: u64 = 64 * MIB as u64;

/// See the [module](self). All fields are in bytes, except the counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryBounds {
    /// The memory limit. `None` if the node has none.
    pub limit: Option<u64>,

    /// The default of `socket.connections_max` (a count).
    pub connections: usize,
    /// The most open shards (a count).
    pub open_shards: usize,
    /// The page cache of each SQLite connection that reads a shard file.
    pub reader_cache: usize,
    /// The reply bytes that each connection may hold, whatever other connections use.
    pub reply_allowance: usize,
    /// The default of `store.cache_size`.
    pub cache: usize,
    /// What the cache may grow by after a transaction of very many keys.
    pub cache_extra: usize,
    /// Recent changes, for watchers.
    pub feed: usize,
    /// Values that were accepted and are not known to be chosen. This exceeds the largest transaction, which alone must not overload
    /// a node.
    pub undecided: usize,
    /// Values that wait for the journal. These are mostly the same values as the undecided ones.
    pub journal: usize,
    /// Committed changes that wait for their files.
    pub overlay: usize,
    /// The default of `store.outbox_size_max`.
    pub outbox: usize,
    /// Changes that wait to be shipped to the backups.
    pub backup_changes: usize,
    /// The protocol's messages that wait for one peer.
    pub peer_queue: usize,
    /// Published messages that wait for one peer.
    pub peer_messages: usize,
    /// The versions of a shard's rows while they are compared with a peer's. This is temporary, and has no parts set aside for it.
    pub compared_versions: usize,

    /// The clients' pool. The fields from `input` to `work` bound its uses.
    pub clients: usize,
    /// Requests on their way in.
    pub input: usize,
    /// Large values that were read for responses, and are not sent yet.
    pub response_values: usize,
    /// One org's part of those.
    pub org_response_values: usize,
    /// Replies that wait for all clients to read them: the default of `socket.replies_total_size_max`.
    pub unread_replies: usize,
    /// Replies that wait for one client to read them: the default of `socket.replies_size_max`.
    pub connection_unread_replies: usize,
    /// Channels and patterns of this node's clients.
    pub subscriptions: usize,
    /// One org's part of those.
    pub org_subscriptions: usize,
    /// Published messages that wait for subscribers. An eighth of it may wait for one.
    pub mailboxes: usize,
    /// The reads that are remembered for clients' caches. An org gets half.
    pub tracking: usize,
    /// Channels and patterns of other nodes' clients.
    pub peer_subscriptions: usize,
    /// Scripts, transactions and other large commands under way.
    pub work: usize,

    /// The most of `work` that one request reserves. A request that needs more runs with no others beside it, except for small ones.
    pub request_work: usize,
    /// The rows, or the elements of collections, that one command holds.
    pub command_data: usize,
    /// What one transaction writes, and one whole list of an org.
    pub transaction: usize,
    /// The Lua state of one run of a script.
    pub script: usize,
    /// The memory for a script's first attempt, before it asks for its full limit.
    pub script_first_attempt: usize,
    /// The Lua states that all threads keep between runs, not counting one small state per thread.
    pub idle_scripts: usize,
    /// The scripts that are kept for `EVALSHA`.
    pub script_cache: usize,
    /// One org's proposals in flight.
    pub org_load: usize,
    /// One page of a list.
    pub list_page: usize,
}

impl MemoryBounds {
    /// For a node that nothing limits.
    pub const UNLIMITED: Self = Self::of(None);

    /// The bounds for a node with this memory limit, in bytes.
    #[must_use]
    pub const fn of(limit: Option<u64>) -> Self {
        let part = match limit {
            Some(bytes) if bytes < MEMORY_BYTES_MIN => MEMORY_BYTES_MIN as usize / PARTS,
            Some(bytes) => (bytes / PARTS as u64) as usize,
            None => usize::MAX,
        };
        Self {
            limit,
            // 7 parts are set aside for the process itself, the first client connections and the page caches of the open shards.
            // Further connections take up to 8 parts of the clients' pool.
            connections: min(prepaid_connections(part) + part.saturating_mul(8) / CONNECTION_BYTES, 10_000),
            open_shards: min(part / (128 * 1024), 128),
            reader_cache: clamp(part / 128, 128 * 1024, MIB),
            reply_allowance: clamp(part / 1024, 16 * 1024, 256 * 1024),

            // The store and replication.
            cache: share(part, 2, 32),
            cache_extra: share(part / 2, 1, 96),
            feed: share(part / 2, 3, 64),
            undecided: share(part, 5, 512),
            journal: share(part, 5, 256),
            overlay: share(part, 5, 256),
            outbox: share(part, 4, 64),
            backup_changes: share(part, 5, 96),
            peer_queue: share(part, 2, 96),
            peer_messages: share(part / 2, 3, 32),
            compared_versions: share(part, 2, 32),

            // The clients' pool, and its uses.
            clients: part.saturating_mul(CLIENT_POOL_PARTS),
            input: share(part, 9, 256),
            response_values: share(part, 12, 320),
            org_response_values: share(part, 8, 256),
            unread_replies: share(part, 12, 256),
            connection_unread_replies: share(part, 8, 128),
            subscriptions: share(part, 12, 512),
            org_subscriptions: share(part, 9, 256),
            mailboxes: share(part, 8, 256),
            tracking: share(part, 4, 128),
            peer_subscriptions: share(part, 8, 256),
            work: part.saturating_mul(20),

            // Single requests, scripts and orgs.
            request_work: part.saturating_mul(18),
            command_data: command_data_bytes(part),
            transaction: share(part, 4, 64),
            script: share(part, 4, 64),
            script_first_attempt: share(part / 4, 1, 64),
            idle_scripts: part.saturating_mul(2),
            // Job queues load dozens of scripts, and expect them all to stay.
            script_cache: clamp(part, 4 * MIB, 16 * MIB),
            org_load: min(part / 2, 8 * MIB),
            list_page: share(part, 1, 16),
        }
    }

    /// How many of the `connections` take their memory from the clients' pool.
    pub(crate) fn pooled_connections(&self) -> usize {
        self.connections.saturating_sub(prepaid_connections(self.part()))
    }

    /// The most keys of one transaction (a count).
    pub(crate) fn transaction_keys(&self) -> usize {
        clamp(self.part() / 128, 16_384, 131_072)
    }

    /// The default of `store.value_size_max`: whole mebibytes, up to one part.
    pub(crate) fn value(&self) -> usize {
        share(self.part() / MIB * MIB, 1, 8)
    }

    /// One table of leases. A voter has two, for those that it holds and those that it has granted. An observer has one, which takes
    /// over parts of `backup_changes`.
    pub(crate) fn lease_table(&self, is_voter: bool) -> usize {
        if is_voter { share(self.part() / 2, 1, 32) } else { share(self.part(), 3, 32) }
    }

    /// The keys and versions of recent changes, for comparisons with peers: half a part.
    pub(crate) const fn change_log(&self) -> usize {
        min(self.feed / 3, 16 * MIB)
    }

    /// The filters of the shard files' keys: one of the process's parts, less what a small process needs of it.
    pub(crate) fn key_filters(&self) -> usize {
        share(self.part().saturating_sub(SMALL_PART_BYTES), 1, 32)
    }

    fn part(&self) -> usize {
        self.limit.map_or(usize::MAX, |bytes| (bytes.max(MEMORY_BYTES_MIN) / PARTS as u64) as usize)
    }

    /// When the keys of caches were last used: one part, out of `tracking`.
    pub(crate) const fn access_table(&self) -> usize {
        self.tracking / 4
    }

    /// Adjusts the bounds to fit the operator's settings: the largest value, and the replies that may wait for all clients.
    #[must_use]
    pub fn with_settings(mut self, value_bytes_max: usize, replies_bytes_max: usize) -> Self {
        if self.limit.is_none() {
            return self;
        }
        // A value is in the read buffer and in its command at once, and an element may be an eighth larger.
        let value_buffer_bytes = 2 * value_bytes_max + MIB.max(value_bytes_max / 4);
        // The pool grows by as much as the settings raise its uses.
        let input_growth = value_buffer_bytes.saturating_sub(self.input);
        let replies_growth = replies_bytes_max.saturating_sub(self.unread_replies);
        self.clients = self.clients.saturating_add(input_growth + replies_growth);
        // Every buffer that a value passes through must hold the largest one.
        for bound in [
            &mut self.input,
            &mut self.response_values,
            &mut self.org_response_values,
            &mut self.peer_queue,
            &mut self.command_data,
            &mut self.undecided,
            &mut self.journal,
            &mut self.overlay,
        ] {
            *bound = value_buffer_bytes.max(*bound);
        }
        self.transaction = self.transaction.max(value_buffer_bytes).min(Self::UNLIMITED.transaction);
        self
    }
}

const fn prepaid_connections(part: usize) -> usize {
    part / (8 * 1024)
}

/// The bound on the data that one command holds. The process itself needs a fixed amount of memory, so a small limit leaves less than a
/// proportional share. The bound is 5 MiB with a limit of 64 MiB, 20 MiB with 256 MiB, 120 MiB with 512 MiB, and at most 256 MiB.
const fn command_data_bytes(part: usize) -> usize {
    // A quarter of a part always counts. Whatever a part has beyond the small size is added in full.
    let usable_part = (part / 4).saturating_add(part.saturating_sub(SMALL_PART_BYTES));
    share(usable_part, 20, 256)
}

/// `count` times the size of a part, capped at `max_mib` MiB.
const fn share(part: usize, count: usize, max_mib: usize) -> usize {
    min(part.saturating_mul(count), max_mib * MIB)
}

const fn clamp(bytes: usize, low: usize, high: usize) -> usize {
    if bytes < low { low } else { min(bytes, high) }
}

const fn min(one: usize, other: usize) -> usize {
    if one < other { one } else { other }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::transaction::{BASELINE_KEYS_MAX, TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX};
    use crate::{api, store, transport};

    fn of_mib(mib: usize) -> MemoryBounds {
        MemoryBounds::of(Some((mib * MIB) as u64))
    }

    #[test]
    fn all_bounds_together_fit_into_the_limit_with_one_lagging_peer() {
        for mib in (64..4_096).chain([1 << 16, 1 << 20]) {
            let bounds = of_mib(mib);
            let store = bounds.cache
                + bounds.cache_extra
                + bounds.feed
                + bounds.change_log()
                + bounds.overlay
                + bounds.outbox
                + (bounds.backup_changes + 2 * bounds.lease_table(true)).max(bounds.lease_table(false));
            let replication = bounds.undecided.max(bounds.journal) + bounds.peer_queue + bounds.peer_messages;
            // 7 parts are set aside for the process, its connections and the open shards.
            let process = 7 * mib * MIB / PARTS;
            assert!(process + store + replication + bounds.clients <= mib * MIB, "{bounds:?}");
        }
    }

    /// Without a limit, the bounds equal the constants that the other modules export, and no setting changes them.
    #[test]
    fn without_a_limit_the_bounds_equal_the_exported_constants() {
        let bounds = MemoryBounds::UNLIMITED;
        assert_eq!((bounds.connections, bounds.open_shards), (api::CONNECTIONS_MAX, store::OPEN_SHARDS_MAX));
        assert_eq!((bounds.input, bounds.list_page), (api::INPUT_BYTES_MAX, api::list::PAGE_BYTES_MAX));
        assert_eq!(
            (bounds.connection_unread_replies, bounds.unread_replies),
            (api::REPLIES_BYTES_MAX, api::REPLIES_TOTAL_BYTES_MAX)
        );
        assert_eq!((bounds.feed, bounds.peer_queue), (store::feed::FEED_BYTES_MAX, transport::LANE_BYTES_MAX));
        assert_eq!((bounds.overlay as u64, bounds.clients), (store::APPLY_BACKLOG_BYTES_MAX, usize::MAX));
        assert_eq!((bounds.value(), bounds.transaction_keys()), (store::VALUE_BYTES_MAX, TRANSACTION_KEYS_MAX));
        assert_eq!(bounds.with_settings(64 * MIB, 1 << 36), bounds);
    }

    #[test]
    fn a_limit_of_one_gibibyte_lowers_no_bound_of_a_single_client() {
        let (bounds, unlimited) = (of_mib(1_024), MemoryBounds::UNLIMITED);
        let of_one = |bounds: MemoryBounds| {
            [bounds.connections, bounds.connection_unread_replies, bounds.outbox, bounds.org_load]
        };
        assert_eq!(of_one(bounds), of_one(unlimited));
        let of_command =
            |bounds: MemoryBounds| [bounds.command_data, bounds.transaction, bounds.script, bounds.script_cache];
        assert_eq!(of_command(bounds), of_command(unlimited));
        assert_eq!((bounds.value(), bounds.transaction_keys()), (unlimited.value(), unlimited.transaction_keys()));
        // The input of waiting requests must leave enough of the pool for the largest request to run.
        assert!(
            bounds.request_work + bounds.input <= bounds.clients,
            "waiting input should leave enough for the largest request"
        );
        assert!(bounds.request_work + bounds.pooled_connections() * CONNECTION_BYTES <= bounds.clients);
        // The largest transaction fits into every buffer on its way: twice into the input, and with an eighth to spare into the last four.
        assert!(bounds.input > 2 * TRANSACTION_BYTES_MAX && bounds.org_response_values > TRANSACTION_BYTES_MAX);
        assert!(
            bounds.undecided.min(bounds.journal).min(bounds.overlay).min(bounds.backup_changes)
                > TRANSACTION_BYTES_MAX / 8 * 9
        );
    }

    #[test]
    fn the_least_memory_allows_what_earlier_releases_did() {
        assert_eq!((of_mib(64).value(), of_mib(64).transaction_keys()), (MIB, BASELINE_KEYS_MAX));
    }

    #[test]
    fn larger_settings_raise_the_bounds() {
        let bounds = of_mib(256);
        assert_eq!(bounds.with_settings(MIB, bounds.unread_replies), bounds);
        let raised = bounds.with_settings(64 * MIB, bounds.unread_replies + 100 * MIB);
        assert!(raised.input > 128 * MIB && raised.org_response_values > 64 * MIB);
        assert_eq!(raised.clients - bounds.clients, raised.input - bounds.input + 100 * MIB);
    }
}
