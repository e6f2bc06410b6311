//! The names under which methods were released, kept so that programs go on compiling. Each calls the method of today's name.

impl crate::replication::tombstone_gc::Agreement {
    #[doc(hidden)]
    pub fn look(&mut self, digests: &[crate::store::digest::Digest]) -> bool {
        self.compare(digests)
    }
}

impl crate::replication::tombstone_gc::Schedule {
    #[doc(hidden)]
    pub fn note(&mut self, now: crate::clock::Now, ceiling: crate::types::Ballot) {
        self.sample_ceiling(now, ceiling);
    }

    #[doc(hidden)]
    pub fn keep(
        &mut self,
        summaries: &std::collections::BTreeMap<crate::types::ShardId, crate::store::digest::Summary>,
    ) -> Vec<crate::types::ShardId> {
        self.retain_and_list_uncounted(summaries)
    }

    #[doc(hidden)]
    pub fn count(&mut self, shard: crate::types::ShardId, sum: u64, tombstones: crate::store::Tombstones) {
        self.record_count(shard, sum, tombstones);
    }

    #[doc(hidden)]
    pub fn put_off(&mut self, shard: &crate::types::ShardId, until: std::time::Duration) {
        self.postpone(shard, until);
    }
}

impl crate::replication::outbox::Outbox {
    #[doc(hidden)]
    #[must_use]
    pub fn next(
        &self,
        now: std::time::Duration,
    ) -> Vec<(crate::replication::register::Address, crate::replication::register::LocalWrite)> {
        self.due_writes(now)
    }

    #[doc(hidden)]
    pub fn propose(&mut self, address: &crate::replication::register::Address, id: crate::replication::register::OpId) {
        self.on_proposed(address, id);
    }

    #[doc(hidden)]
    pub fn decided(
        &mut self,
        now: std::time::Duration,
        id: crate::replication::register::OpId,
        decision: &crate::replication::Decision,
    ) -> Option<crate::replication::outbox::SupersededWrite> {
        self.on_decided(now, id, decision)
    }
}

impl crate::replication::repair::Comparison {
    #[doc(hidden)]
    #[must_use]
    pub fn is_first_look(&self) -> bool {
        self.is_first_pass()
    }

    #[doc(hidden)]
    pub fn end_look(&mut self) -> crate::replication::repair::ComparisonStatus {
        self.end_pass()
    }

    #[doc(hidden)]
    pub fn pass_over(&mut self, shard: &crate::types::ShardId, changed: &crate::store::digest::Buckets) {
        self.ignore_changed_buckets(shard, changed);
    }
}

impl crate::replication::repair::ComparisonScheduler {
    #[doc(hidden)]
    pub fn look(
        &mut self,
        now: std::time::Duration,
        was_in_sync: bool,
        mine: Option<crate::store::digest::Root>,
        theirs: Option<crate::store::digest::Root>,
    ) -> crate::replication::repair::RootVerdict {
        self.check_roots(now, was_in_sync, mine, theirs)
    }
}

impl crate::replication::scrub::Suspects {
    #[doc(hidden)]
    pub fn differ(
        &mut self,
        now: std::time::Duration,
        shards: Vec<crate::types::ShardId>,
    ) -> Vec<crate::types::ShardId> {
        self.note_differences(now, shards)
    }
}

impl crate::replication::register::Acceptor {
    #[doc(hidden)]
    pub fn hasten(&mut self) {
        self.request_flush();
    }

    #[doc(hidden)]
    pub fn note<T>(
        &mut self,
        now: crate::clock::Now,
        address: &crate::replication::register::Address,
        write: crate::replication::register::LocalWrite,
        inner: T,
    ) -> crate::replication::register::Sealed<T> {
        self.journal_local_write(now, address, write, inner)
    }

    #[doc(hidden)]
    pub fn after_all<T>(&mut self, inner: T) -> crate::replication::register::Sealed<T> {
        self.seal_until_all_durable(inner)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn has_entries(&self) -> bool {
        self.needs_flush()
    }

    #[doc(hidden)]
    pub fn let_go(
        &mut self,
        is_replica_of: impl Fn(&crate::types::ShardId) -> bool,
    ) -> Vec<(crate::replication::register::Address, crate::types::Ballot)> {
        self.drop_votes_of_former_shards(is_replica_of)
    }

    #[doc(hidden)]
    pub fn stale(
        &mut self,
        before: std::time::Duration,
        limit: usize,
    ) -> Vec<(crate::replication::register::Address, crate::types::Ballot)> {
        self.stale_votes(before, limit)
    }

    #[doc(hidden)]
    pub fn kept_entries(&self) -> Vec<crate::replication::register::Entry> {
        self.entries_to_rewrite()
    }

    #[doc(hidden)]
    pub fn check_leaving(
        &self,
        message: &crate::replication::register::Message,
    ) -> Result<(), crate::replication::register::BrokenRule> {
        self.check_outgoing(message)
    }

    #[doc(hidden)]
    pub fn check_bundle_leaving(
        &self,
        message: &crate::replication::register::BundleMessage,
    ) -> Result<(), crate::replication::register::BrokenRule> {
        self.check_outgoing_bundle(message)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn floor(&self) -> crate::types::Ballot {
        self.promise_floor()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending_count()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is_ahead(&self, ballot: crate::types::Ballot, now: crate::clock::Now) -> bool {
        self.is_too_far_ahead(ballot, now)
    }

    #[doc(hidden)]
    pub fn lose(&mut self, shard: &crate::types::ShardId) -> Option<crate::types::Ballot> {
        self.mark_file_lost(shard)
    }

    #[doc(hidden)]
    pub fn regain(&mut self, shard: &crate::types::ShardId, upto: crate::types::Ballot) {
        self.mark_file_restored(shard, upto);
    }

    #[doc(hidden)]
    #[must_use]
    pub fn refusing(&self) -> Vec<crate::types::ShardId> {
        self.shards_with_refusal()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn lying(
        &self,
        shard: &crate::types::ShardId,
        id: crate::types::Ballot,
    ) -> Option<&crate::replication::register::Bundle> {
        self.unsettled_bundle(shard, id)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn known_beneath(
        &self,
        address: &crate::replication::register::Address,
        ballot: crate::types::Ballot,
    ) -> Option<&crate::replication::register::Bundle> {
        self.bundle_proven_settled_by(address, ballot)
    }
}

impl crate::replication::register::Proposer {
    #[doc(hidden)]
    pub fn not_begun(&mut self, address: &crate::replication::register::Address, why: &crate::store::Rejection) {
        self.on_start_failed(address, why);
    }

    #[doc(hidden)]
    pub fn find_quorum(&self, shard: &crate::types::ShardId) -> Result<(), crate::store::Rejection> {
        self.check_quorum(shard)
    }

    #[doc(hidden)]
    pub fn issue(
        &mut self,
        now: crate::clock::Now,
        visible_version: crate::types::Ballot,
    ) -> Result<crate::types::Ballot, crate::clock::TooFarAhead> {
        self.issue_local_version(now, visible_version)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn reached(&self) -> crate::types::Ballot {
        self.latest_ballot_time()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn overshoot(&self, now: crate::clock::Now) -> Option<std::time::Duration> {
        self.excess_skew(now)
    }
}

impl crate::replication::register::BundleMessage {
    #[doc(hidden)]
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.is_well_formed()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn is_of_epoch(&self) -> bool {
        self.requires_same_epoch()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn weight(&self) -> usize {
        self.transfer_cost()
    }
}

impl crate::replication::register::Body {
    #[doc(hidden)]
    #[must_use]
    pub fn is_of_epoch(&self) -> bool {
        self.requires_same_epoch()
    }
}

impl crate::replication::register::Message {
    #[doc(hidden)]
    #[must_use]
    pub fn weight(&self) -> usize {
        self.estimated_bytes()
    }
}

impl crate::store::update::Op {
    #[doc(hidden)]
    #[must_use]
    pub fn weight(&self) -> usize {
        self.value_bytes()
    }
}

impl crate::store::update::Change {
    #[doc(hidden)]
    #[must_use]
    pub fn weight(&self) -> usize {
        self.value_bytes()
    }
}

impl crate::store::update::Update {
    #[doc(hidden)]
    #[must_use]
    pub fn least(&self) -> crate::types::Ballot {
        self.min_chosen_ballot()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn kept_version(&self) -> Option<crate::types::Ballot> {
        self.local_write_version()
    }
}

impl crate::store::digest::Root {
    #[doc(hidden)]
    pub fn exchange(
        &mut self,
        shard: &crate::types::ShardId,
        before: Option<&crate::store::digest::Summary>,
        after: Option<&crate::store::digest::Summary>,
    ) {
        self.replace_summary(shard, before, after);
    }
}

impl crate::store::digest::Buckets {
    #[doc(hidden)]
    #[must_use]
    pub fn hold(&self, key: &crate::types::Key) -> bool {
        self.contains_key(key)
    }
}

impl crate::clock::HybridClock {
    #[doc(hidden)]
    pub fn latest(&self) -> crate::types::Ballot {
        self.highest_ballot()
    }

    #[doc(hidden)]
    pub fn reached(&self) -> crate::types::Ballot {
        self.latest_tick()
    }

    #[doc(hidden)]
    pub fn time(&self, wall: i64) -> i64 {
        self.next_ballot_time(wall)
    }

    #[doc(hidden)]
    pub fn overshoot(&self, wall: i64) -> Option<std::time::Duration> {
        self.excessive_skew(wall)
    }
}

impl crate::cluster::membership::Member {
    #[doc(hidden)]
    pub fn replica(&self) -> usize {
        self.slot_index()
    }

    #[doc(hidden)]
    pub fn is(&self, node: &crate::types::NodeId, disk: crate::types::StorageId) -> bool {
        self.is_node_on_disk(node, disk)
    }
}

impl crate::cluster::membership::Membership {
    #[doc(hidden)]
    pub fn is_written(&self) -> bool {
        self.is_stored()
    }

    #[doc(hidden)]
    pub fn follows_on(&self, before: &Self) -> bool {
        self.is_same_or_next_step(before)
    }

    #[doc(hidden)]
    pub fn is_enough(&self, is_present: impl Fn(usize) -> bool) -> bool {
        self.has_majority_of_every_shard(is_present)
    }

    #[doc(hidden)]
    pub fn placement(&self) -> &crate::cluster::placement::Placement {
        self.current_placement()
    }

    #[doc(hidden)]
    pub fn is_everywhere(&self) -> bool {
        self.is_fully_replicated()
    }

    #[doc(hidden)]
    pub fn moved_pins(&self) -> Option<Vec<&crate::types::ShardId>> {
        self.moved_shards_if_known()
    }

    #[doc(hidden)]
    pub fn is_scanned(&self, has_compared: impl Fn(usize, usize) -> bool) -> bool {
        self.is_catch_up_complete(has_compared)
    }

    #[doc(hidden)]
    pub fn is_level(&self, new_voter: usize, has_compared: impl Fn(usize, usize) -> bool) -> bool {
        self.has_caught_up(new_voter, has_compared)
    }

    #[doc(hidden)]
    pub fn may_gain(&self, slot: usize) -> bool {
        self.may_gain_shards(slot)
    }

    #[doc(hidden)]
    pub fn cannot_decide(&self, is_reachable: impl Fn(usize) -> bool) -> Option<String> {
        self.quorum_shortfall(is_reachable)
    }

    #[doc(hidden)]
    pub fn forced(&self, node: &crate::types::NodeId, disk: crate::types::StorageId) -> Option<Self> {
        self.with_sole_voter(node, disk)
    }

    #[doc(hidden)]
    pub fn lost_disk(&self, is_connected: impl Fn(usize) -> bool) -> Option<crate::cluster::change::VoterChange> {
        self.replacement_of_lost_disk(is_connected)
    }
}

impl crate::cluster::change::VoterChange {
    #[doc(hidden)]
    pub fn needs(&self, newcomer: &crate::types::NodeId) -> bool {
        self.gives_shards_to(newcomer)
    }
}

impl crate::cluster::placement::ReplicaLookup {
    #[doc(hidden)]
    pub fn on(&self, shard: &crate::types::ShardId) -> std::sync::Arc<crate::cluster::placement::ReplicaSet> {
        self.for_shard(shard)
    }

    #[doc(hidden)]
    pub fn tell(&self, shard: &crate::types::ShardId, is_reachable: impl Fn(usize) -> bool) -> String {
        self.describe_reachable(shard, is_reachable)
    }
}

impl crate::cluster::membership::Quorums {
    #[doc(hidden)]
    pub fn tell(&self, has: impl Fn(usize) -> bool) -> String {
        self.describe_voters(has)
    }

    #[doc(hidden)]
    pub fn tell_on(&self, shard: &crate::types::ShardId, has: impl Fn(usize) -> bool) -> String {
        self.describe_replicas(shard, has)
    }
}

impl crate::cluster::placement::Placement {
    #[doc(hidden)]
    pub fn copies(&self) -> usize {
        self.replicas_per_shard()
    }

    #[doc(hidden)]
    pub fn is_everywhere(&self) -> bool {
        self.is_fully_replicated()
    }

    #[doc(hidden)]
    pub fn spare(&self) -> usize {
        self.tolerated_failures()
    }

    #[doc(hidden)]
    pub fn is_enough(&self, has: impl Fn(usize) -> bool) -> bool {
        self.has_majority_of_every_shard(has)
    }
}

impl crate::cluster::horizon::Horizon {
    #[doc(hidden)]
    pub fn look(
        &mut self,
        now: std::time::Duration,
        voters: &[crate::cluster::horizon::VoterCeiling],
        is_quorum: impl Fn(&dyn Fn(usize) -> bool) -> bool,
    ) -> crate::types::Ballot {
        self.update(now, voters, is_quorum)
    }
}

impl crate::cluster::memory::PeerDiskRecords {
    #[doc(hidden)]
    pub fn expect(&mut self, node: &crate::types::NodeId, disk: crate::types::StorageId) -> bool {
        self.set_expected_disk(node, disk)
    }

    #[doc(hidden)]
    pub fn voted(&mut self, node: &crate::types::NodeId, disk: crate::types::StorageId, at: crate::types::Ballot) {
        self.record_vote(node, disk, at);
    }

    #[doc(hidden)]
    pub fn standing(&self, node: &crate::types::NodeId) -> crate::cluster::memory::VoteEligibility {
        self.vote_eligibility(node)
    }
}

impl crate::cluster::hello::Hello {
    #[doc(hidden)]
    pub fn figures(&self) -> crate::cluster::memory::DiskReport {
        self.disk_report()
    }
}
