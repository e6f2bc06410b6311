//! The names under which methods were released, kept so that programs go on compiling. Each is deprecated, and calls the method of
//! today's name.

impl crate::cluster::gossip::Gossip {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `publish`"]
    pub fn say(&self, card: crate::cluster::gossip::GossipedState) {
        self.publish(card);
    }
}

impl crate::transport::memory::Network {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `with_model`"]
    #[must_use]
    pub fn under(model: std::sync::Arc<dyn crate::transport::memory::NetworkModel>) -> std::sync::Arc<Self> {
        Self::with_model(model)
    }
}

impl crate::transport::quic::QuicTransport {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `reload_error`"]
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        self.reload_error()
    }
}

impl crate::replication::journal::Header {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `fenced`"]
    #[must_use]
    pub fn barred(&self) -> Option<&str> {
        self.fenced()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `fence`"]
    pub fn bar(&mut self, why: &str) -> Result<(), crate::replication::journal::JournalError> {
        self.fence(why)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `replaces_earlier_disk`"]
    #[must_use]
    pub fn displaced(&self) -> Option<&str> {
        self.replaces_earlier_disk()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `mark_as_replacement`"]
    pub fn displace(&mut self, why: &str) -> Result<(), crate::replication::journal::JournalError> {
        self.mark_as_replacement(why)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `was_caught_up`"]
    #[must_use]
    pub fn was_level(&self, epoch: u64) -> bool {
        self.was_caught_up(epoch)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `set_caught_up`"]
    pub fn set_level(&mut self, epoch: u64) -> Result<(), crate::replication::journal::JournalError> {
        self.set_caught_up(epoch)
    }
}

impl crate::replication::quorum::NodeHandshake {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `on_gossip`"]
    pub fn heard(&self, peer: &crate::types::NodeId, figures: &crate::cluster::memory::Figures) {
        self.on_gossip(peer, figures);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `disk_state`"]
    #[must_use]
    pub fn figures(&self) -> crate::cluster::memory::Figures {
        self.disk_state()
    }
}

impl crate::replication::QuorumReplicator {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `compare_root_digests`"]
    pub fn look(
        &self,
        mine: Option<crate::store::digest::Root>,
        theirs: Vec<(crate::types::NodeId, Option<crate::store::digest::Root>)>,
    ) {
        self.compare_root_digests(mine, theirs);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `drain`"]
    pub async fn retire(&self) {
        self.drain().await;
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `stop_forwarding_to`"]
    pub async fn avoid(&self, nodes: Vec<crate::types::NodeId>) {
        self.stop_forwarding_to(nodes).await;
    }
}

impl crate::node::Member {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `watch_socket_error`"]
    pub fn mind(&self, socket_error: tokio::sync::watch::Receiver<Option<String>>) {
        self.watch_socket_error(socket_error);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `store`"]
    #[must_use]
    pub fn manager(&self) -> &std::sync::Arc<crate::store::Store> {
        self.store()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `wait_until_restart_needed`"]
    pub async fn must_start_over(&self) {
        self.wait_until_restart_needed().await;
    }
}

impl crate::node::Node {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `builder`"]
    pub async fn start(config: crate::config::Config) -> Result<Self, crate::node::Error> {
        Self::builder(config).start().await
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `builder`"]
    pub async fn start_in(
        config: crate::config::Config,
        environment: crate::node::NodeEnvironment,
    ) -> Result<Self, crate::node::Error> {
        Self::builder(config).environment(environment).start().await
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `builder`"]
    pub async fn start_over(config: crate::config::Config) -> Result<Self, crate::node::Error> {
        Self::builder(config).starting_over().start().await
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `builder`"]
    pub async fn start_with(setup: crate::config::Setup) -> Result<Self, crate::node::Error> {
        Self::builder(setup).start().await
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `builder`"]
    pub async fn start_over_with(setup: crate::config::Setup) -> Result<Self, crate::node::Error> {
        Self::builder(setup).starting_over().start().await
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `reload_config_with`"]
    pub fn follow(&mut self, read: crate::node::ConfigReader) {
        self.reload_config_with(read);
    }
}

impl crate::store::Error {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `affects_whole_disk`"]
    #[must_use]
    pub fn is_of_disk(&self) -> bool {
        self.affects_whole_disk()
    }
}

impl crate::store::feed::Watch {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `skip_to_latest`"]
    pub fn begin_now(&self) -> crate::store::feed::EventId {
        self.skip_to_latest()
    }
}

impl crate::store::Store {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `non_empty_shards_of`"]
    pub fn filled_shards_of(&self, org: &crate::types::Org) -> Result<Vec<crate::types::ShardId>, crate::store::Error> {
        self.non_empty_shards_of(org)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `has_non_empty_shards`"]
    pub fn has_filled_shards(&self, org: &crate::types::Org) -> Result<bool, crate::store::Error> {
        self.has_non_empty_shards(org)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_complete`"]
    pub fn is_whole(
        &self,
        id: &crate::types::ShardId,
        disk_id: crate::types::StorageId,
    ) -> Result<bool, crate::store::Error> {
        self.is_complete(id, disk_id)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `mark_complete`"]
    pub fn mark_whole(
        &self,
        id: &crate::types::ShardId,
        disk_id: crate::types::StorageId,
    ) -> Result<(), crate::store::Error> {
        self.mark_complete(id, disk_id)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `summaries_with_tombstones`"]
    #[must_use]
    pub fn remembering(&self) -> std::collections::BTreeMap<crate::types::ShardId, crate::store::digest::Summary> {
        self.summaries_with_tombstones()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `problem`"]
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        self.problem()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `disk_full_reason`"]
    #[must_use]
    pub fn full(&self) -> Option<String> {
        self.disk_full_reason()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_transient`"]
    #[must_use]
    pub fn is_passing(&self, error: &crate::store::Error) -> bool {
        self.is_transient(error)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `poison_as_damaged`"]
    pub fn give_up(&self, id: &crate::types::ShardId, damage: String) {
        self.poison_as_damaged(id, damage);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `begin_restoring`"]
    pub fn lacks(&self, id: &crate::types::ShardId) {
        self.begin_restoring(id);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `end_restoring`"]
    pub fn has_all_again(&self, id: &crate::types::ShardId) {
        self.end_restoring(id);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `replace_failed_file`"]
    pub fn renew(&self, id: &crate::types::ShardId) -> Result<bool, crate::store::Error> {
        self.replace_failed_file(id)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `get_if_open`"]
    #[must_use]
    pub fn cached(&self, id: &crate::types::ShardId) -> Option<std::sync::Arc<crate::store::Shard>> {
        self.get_if_open(id)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `committed_row_without_opening`"]
    pub fn known(
        &self,
        id: &crate::types::ShardId,
        key: &crate::types::Key,
    ) -> Result<Option<crate::store::Stored>, crate::store::Error> {
        self.committed_row_without_opening(id, key)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `would_block`"]
    pub fn has_to_wait(&self, id: &crate::types::ShardId, keys: impl FnOnce() -> Vec<crate::types::Key>) -> bool {
        self.would_block(id, keys)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `mark_unsettled`"]
    pub fn unsettle(&self, id: &crate::types::ShardId, key: &crate::types::Key) {
        self.mark_unsettled(id, key);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `mark_settled`"]
    pub fn settle(&self, id: &crate::types::ShardId, key: &crate::types::Key) {
        self.mark_settled(id, key);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `add_local_write`"]
    pub fn show(
        &self,
        id: &crate::types::ShardId,
        key: &crate::types::Key,
        op: &crate::store::update::Op,
        upd: crate::types::Ballot,
    ) {
        self.add_local_write(id, key, op, upd);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `remove_local_write`"]
    pub fn hide(&self, id: &crate::types::ShardId, key: &crate::types::Key, upd: crate::types::Ballot) {
        self.remove_local_write(id, key, upd);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `adjust_expiry_clock`"]
    pub fn set_time(&self, correction_nanos: i64, highest_ballot: crate::types::Ballot) {
        self.adjust_expiry_clock(correction_nanos, highest_ballot);
    }
}

impl crate::store::Shard {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `key_versions`"]
    pub fn pairs(
        &self,
        buckets: &crate::store::digest::Buckets,
        after: Option<&crate::types::Key>,
        limit: usize,
    ) -> Result<Vec<(crate::types::Key, crate::types::Ballot)>, crate::store::Error> {
        self.key_versions(buckets, after, limit)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `keys_with_raised_ballot`"]
    pub fn raised(
        &self,
        after: Option<&crate::types::Key>,
        limit: usize,
    ) -> Result<Vec<(crate::types::Key, crate::types::Ballot)>, crate::store::Error> {
        self.keys_with_raised_ballot(after, limit)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `random_key`"]
    pub fn any_key(&self, random: u64) -> Result<Option<crate::types::Key>, crate::store::Error> {
        self.random_key(random)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `has_local_write`"]
    #[must_use]
    pub fn has_own(&self, key: &crate::types::Key) -> bool {
        self.has_local_write(key)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `read_without_blocking`"]
    pub async fn read_elsewhere(
        self: &std::sync::Arc<Self>,
        key: &crate::types::Key,
    ) -> Result<Option<crate::store::update::Row>, crate::store::Error> {
        self.read_without_blocking(key).await
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `committed_row`"]
    pub fn known(&self, key: &crate::types::Key) -> Result<crate::store::Stored, crate::store::Error> {
        self.committed_row(key)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `with_reads`"]
    pub fn reading<T>(&self, work: impl FnOnce(&mut crate::store::Reads<'_>) -> T) -> Result<T, crate::store::Error> {
        self.with_reads(work)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `check_integrity`"]
    pub fn damage(&self) -> Result<Option<String>, crate::store::Error> {
        self.check_integrity()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `committed_chunk`"]
    pub fn agreed(
        &self,
        after: Option<&crate::types::Key>,
        upto: Option<&crate::types::Key>,
        rows_max: usize,
        bytes_max: u64,
    ) -> Result<crate::store::CommittedChunk, crate::store::Error> {
        self.committed_chunk(after, upto, rows_max, bytes_max)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `tombstones_in_range`"]
    pub fn deleted(
        &self,
        after: Option<&crate::types::Key>,
        upto: Option<&crate::types::Key>,
        limit: usize,
    ) -> Result<Vec<(crate::types::Key, crate::types::Ballot)>, crate::store::Error> {
        self.tombstones_in_range(after, upto, limit)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `repair_row`"]
    pub fn mend(&self, repair: &crate::store::RowRepair) -> Result<bool, crate::store::Error> {
        self.repair_row(repair)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `last_scrub_time`"]
    pub fn scrubbed(&self) -> Result<i64, crate::store::Error> {
        self.last_scrub_time()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `set_last_scrub_time`"]
    pub fn set_scrubbed(&self, at: i64) -> Result<(), crate::store::Error> {
        self.set_last_scrub_time(at)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `mark_unsettled`"]
    pub fn unsettle(&self, keys: impl IntoIterator<Item = crate::types::Key>) {
        self.mark_unsettled(keys);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `mark_settled`"]
    pub fn settle(&self, key: &crate::types::Key) {
        self.mark_settled(key);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `count_tombstones`"]
    pub fn tombstones(&self) -> Result<crate::store::Tombstones, crate::store::Error> {
        self.count_tombstones()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `digest_up_to_floor`"]
    pub fn digest_of_old(
        &self,
        old_floor: crate::types::Ballot,
        new_floor: crate::types::Ballot,
    ) -> Result<crate::store::digest::Digest, crate::store::Error> {
        self.digest_up_to_floor(old_floor, new_floor)
    }
}

impl crate::backup::BackupTemplate {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `for_cluster`"]
    pub fn of(status: crate::cluster::status::ClusterStatus, only: Option<String>) -> Self {
        Self::for_cluster(status, only)
    }
}

impl crate::backup::BackupRun {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `stats`"]
    pub fn figures(&self) -> crate::backup::BackupStats {
        self.stats()
    }
}

impl crate::backup::StagedRows {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `rows_after`"]
    pub fn page(
        &self,
        shard: &crate::types::ShardId,
        after: Option<&crate::types::Key>,
    ) -> Result<Vec<(crate::types::Key, crate::types::Value)>, crate::backup::BackupError> {
        self.rows_after(shard, after)
    }
}

impl crate::backup::SavedTree {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `chunk_at`"]
    pub fn portion(&self, start: usize) -> Result<(crate::types::Value, Option<usize>), crate::backup::BackupError> {
        self.chunk_at(start)
    }
}

impl crate::backup::RestorePoint {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `restorable_until`"]
    pub fn reach(&self) -> i64 {
        self.restorable_until()
    }
}

impl crate::backup::BackupManifest {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `key_and_byte_counts`"]
    pub fn size(&self) -> (u64, u64) {
        self.key_and_byte_counts()
    }
}

impl crate::backup::Repository {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `restore_point`"]
    pub async fn point(
        &self,
        name: crate::backup::BackupName,
        at: Option<i64>,
    ) -> Result<crate::backup::RestorePoint, crate::backup::BackupError> {
        self.restore_point(name, at).await
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_repository_dir`"]
    pub fn is_at(directory: &std::path::Path) -> bool {
        Self::is_repository_dir(directory)
    }
}

impl crate::collections::RawCollection {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `approximate_bytes`"]
    pub fn weight(&self) -> usize {
        self.approximate_bytes()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `encode`"]
    pub fn stored(
        &self,
        kind: impl Into<crate::types::ValueType>,
        options: crate::collections::EncodeOptions,
        random: impl FnMut() -> u64,
    ) -> (bytes::Bytes, Option<crate::collections::paged::PageWrites>) {
        self.encode(kind.into(), options, random)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_too_large_for_flat`"]
    pub fn wants_pages(&self, kind: impl Into<crate::types::ValueType>, value_bytes_max: usize) -> bool {
        self.is_too_large_for_flat(kind.into(), value_bytes_max)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `chunk_with_limit`"]
    pub fn portion(&self, kind: impl Into<crate::types::ValueType>, start: usize, bytes_max: usize) -> (Self, usize) {
        self.chunk_with_limit(kind.into(), start, bytes_max)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `contains_chunk`"]
    pub fn ends_with(self, kind: impl Into<crate::types::ValueType>, chunk: &Self) -> bool {
        self.contains_chunk(kind.into(), chunk)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `largest_element_bytes`"]
    pub fn longest(&self, kind: impl Into<crate::types::ValueType>) -> usize {
        self.largest_element_bytes(kind.into())
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `chunk_at`"]
    pub fn next_portion(&self, kind: impl Into<crate::types::ValueType>, start: usize) -> (Self, usize) {
        self.chunk_at(kind.into(), start)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `split_into_chunks`"]
    pub fn portions(&self, kind: impl Into<crate::types::ValueType>) -> Vec<Self> {
        self.split_into_chunks(kind.into())
    }
}

impl crate::collections::Set {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `indexes_in_numeric_order`"]
    pub fn as_few_integers(&self) -> Option<Vec<usize>> {
        self.indexes_in_numeric_order()
    }
}

impl crate::collections::paged::Generation {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `detached_marker_key`"]
    pub fn cut_off_key(self, page: u64) -> crate::types::Key {
        self.detached_marker_key(page)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `of_anchor_or_marker`"]
    pub fn of_anchor(key: &crate::types::Key) -> Option<(Self, Option<u64>)> {
        Self::of_anchor_or_marker(key)
    }
}

impl crate::collections::paged::PageRef {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `decode`"]
    pub fn open(&self, page: &bytes::Bytes) -> Option<crate::collections::paged::TreeNode> {
        self.decode(page)
    }
}

impl crate::backup::Location {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `EXPECTED_FORMAT`"]
    pub const WANTED: &str = Self::EXPECTED_FORMAT;
}
