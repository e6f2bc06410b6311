//! The names under which methods were released, kept so that programs go on compiling. Each is deprecated, and calls the method of
//! today's name.

impl crate::replication::tombstone_gc::Agreement {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `compare`"]
    pub fn look(&mut self, digests: &[crate::store::digest::Digest]) -> bool {
        self.compare(digests)
    }
}

impl crate::replication::tombstone_gc::Schedule {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `sample_ceiling`"]
    pub fn note(&mut self, now: crate::clock::Now, ceiling: crate::types::Ballot) {
        self.sample_ceiling(now, ceiling);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `retain_and_list_uncounted`"]
    pub fn keep(
        &mut self,
        summaries: &std::collections::BTreeMap<crate::types::ShardId, crate::store::digest::Summary>,
    ) -> Vec<crate::types::ShardId> {
        self.retain_and_list_uncounted(summaries)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `record_count`"]
    pub fn count(&mut self, shard: crate::types::ShardId, sum: u64, tombstones: crate::store::Tombstones) {
        self.record_count(shard, sum, tombstones);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `postpone`"]
    pub fn put_off(&mut self, shard: &crate::types::ShardId, until: std::time::Duration) {
        self.postpone(shard, until);
    }
}

impl crate::replication::outbox::Outbox {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `due_writes`"]
    #[must_use]
    pub fn next(
        &self,
        now: std::time::Duration,
    ) -> Vec<(crate::replication::register::Address, crate::replication::register::LocalWrite)> {
        self.due_writes(now)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `on_proposed`"]
    pub fn propose(&mut self, address: &crate::replication::register::Address, id: crate::replication::register::OpId) {
        self.on_proposed(address, id);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `on_decided`"]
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
    #[deprecated = "an internal name of an earlier release, now `is_first_pass`"]
    #[must_use]
    pub fn is_first_look(&self) -> bool {
        self.is_first_pass()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `end_pass`"]
    pub fn end_look(&mut self) -> crate::replication::repair::ComparisonStatus {
        self.end_pass()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `ignore_changed_buckets`"]
    pub fn pass_over(&mut self, shard: &crate::types::ShardId, changed: &crate::store::digest::Buckets) {
        self.ignore_changed_buckets(shard, changed);
    }
}

impl crate::replication::repair::ComparisonScheduler {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `check_roots`"]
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
    #[deprecated = "an internal name of an earlier release, now `note_differences`"]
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
    #[deprecated = "an internal name of an earlier release, now `request_flush`"]
    pub fn hasten(&mut self) {
        self.request_flush();
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `journal_local_write`"]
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
    #[deprecated = "an internal name of an earlier release, now `seal_until_all_durable`"]
    pub fn after_all<T>(&mut self, inner: T) -> crate::replication::register::Sealed<T> {
        self.seal_until_all_durable(inner)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `needs_flush`"]
    #[must_use]
    pub fn has_entries(&self) -> bool {
        self.needs_flush()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `drop_votes_of_former_shards`"]
    pub fn let_go(
        &mut self,
        is_replica_of: impl Fn(&crate::types::ShardId) -> bool,
    ) -> Vec<(crate::replication::register::Address, crate::types::Ballot)> {
        self.drop_votes_of_former_shards(is_replica_of)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `stale_votes`"]
    pub fn stale(
        &mut self,
        before: std::time::Duration,
        limit: usize,
    ) -> Vec<(crate::replication::register::Address, crate::types::Ballot)> {
        self.stale_votes(before, limit)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `entries_to_rewrite`"]
    pub fn kept_entries(&self) -> Vec<crate::replication::register::Entry> {
        self.entries_to_rewrite()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `check_outgoing`"]
    pub fn check_leaving(
        &self,
        message: &crate::replication::register::Message,
    ) -> Result<(), crate::replication::register::BrokenRule> {
        self.check_outgoing(message)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `check_outgoing_bundle`"]
    pub fn check_bundle_leaving(
        &self,
        message: &crate::replication::register::BundleMessage,
    ) -> Result<(), crate::replication::register::BrokenRule> {
        self.check_outgoing_bundle(message)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `promise_floor`"]
    #[must_use]
    pub fn floor(&self) -> crate::types::Ballot {
        self.promise_floor()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `pending_count`"]
    #[must_use]
    pub fn pending(&self) -> usize {
        self.pending_count()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_too_far_ahead`"]
    #[must_use]
    pub fn is_ahead(&self, ballot: crate::types::Ballot, now: crate::clock::Now) -> bool {
        self.is_too_far_ahead(ballot, now)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `mark_file_lost`"]
    pub fn lose(&mut self, shard: &crate::types::ShardId) -> Option<crate::types::Ballot> {
        self.mark_file_lost(shard)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `mark_file_restored`"]
    pub fn regain(&mut self, shard: &crate::types::ShardId, upto: crate::types::Ballot) {
        self.mark_file_restored(shard, upto);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `shards_with_refusal`"]
    #[must_use]
    pub fn refusing(&self) -> Vec<crate::types::ShardId> {
        self.shards_with_refusal()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `unsettled_bundle`"]
    #[must_use]
    pub fn lying(
        &self,
        shard: &crate::types::ShardId,
        id: crate::types::Ballot,
    ) -> Option<&crate::replication::register::Bundle> {
        self.unsettled_bundle(shard, id)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `bundle_proven_settled_by`"]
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
    /// The client of the round of this ballot, if its transaction is chosen, and its conditions were met.
    #[deprecated = "now part of `outcome_of_chosen`"]
    pub fn client_of_chosen(&self, ballot: crate::types::Ballot) -> Option<crate::replication::register::OpId> {
        self.outcome_of_chosen(ballot).map(|(id, _)| id)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `on_start_failed`"]
    pub fn not_begun(&mut self, address: &crate::replication::register::Address, why: &crate::store::Rejection) {
        self.on_start_failed(address, why);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `check_quorum`"]
    pub fn find_quorum(&self, shard: &crate::types::ShardId) -> Result<(), crate::store::Rejection> {
        self.check_quorum(shard)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `issue_local_version`"]
    pub fn issue(
        &mut self,
        now: crate::clock::Now,
        visible_version: crate::types::Ballot,
    ) -> Result<crate::types::Ballot, crate::clock::TooFarAhead> {
        self.issue_local_version(now, visible_version)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `latest_ballot_time`"]
    #[must_use]
    pub fn reached(&self) -> crate::types::Ballot {
        self.latest_ballot_time()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `excess_skew`"]
    #[must_use]
    pub fn overshoot(&self, now: crate::clock::Now) -> Option<std::time::Duration> {
        self.excess_skew(now)
    }
}

impl crate::replication::register::BundleMessage {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_well_formed`"]
    #[must_use]
    pub fn is_sound(&self) -> bool {
        self.is_well_formed()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `requires_same_epoch`"]
    #[must_use]
    pub fn is_of_epoch(&self) -> bool {
        self.requires_same_epoch()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `transfer_cost`"]
    #[must_use]
    pub fn weight(&self) -> usize {
        self.transfer_cost()
    }
}

impl crate::replication::register::Body {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `requires_same_epoch`"]
    #[must_use]
    pub fn is_of_epoch(&self) -> bool {
        self.requires_same_epoch()
    }
}

impl crate::replication::register::Message {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `estimated_bytes`"]
    #[must_use]
    pub fn weight(&self) -> usize {
        self.estimated_bytes()
    }
}

impl crate::store::update::Op {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `value_bytes`"]
    #[must_use]
    pub fn weight(&self) -> usize {
        self.value_bytes()
    }
}

impl crate::store::update::Change {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `value_bytes`"]
    #[must_use]
    pub fn weight(&self) -> usize {
        self.value_bytes()
    }
}

impl crate::store::update::Update {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `min_chosen_ballot`"]
    #[must_use]
    pub fn least(&self) -> crate::types::Ballot {
        self.min_chosen_ballot()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `local_write_version`"]
    #[must_use]
    pub fn kept_version(&self) -> Option<crate::types::Ballot> {
        self.local_write_version()
    }
}

impl crate::store::digest::Root {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `replace_summary`"]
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
    #[deprecated = "an internal name of an earlier release, now `contains_key`"]
    #[must_use]
    pub fn hold(&self, key: &crate::types::Key) -> bool {
        self.contains_key(key)
    }
}

impl crate::clock::HybridClock {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `highest_ballot`"]
    pub fn latest(&self) -> crate::types::Ballot {
        self.highest_ballot()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `latest_tick`"]
    pub fn reached(&self) -> crate::types::Ballot {
        self.latest_tick()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `next_ballot_time`"]
    pub fn time(&self, wall: i64) -> i64 {
        self.next_ballot_time(wall)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `excessive_skew`"]
    pub fn overshoot(&self, wall: i64) -> Option<std::time::Duration> {
        self.excessive_skew(wall)
    }
}

impl crate::cluster::membership::Member {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `slot_index`"]
    pub fn replica(&self) -> usize {
        self.slot_index()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_node_on_disk`"]
    pub fn is(&self, node: &crate::types::NodeId, disk: crate::types::StorageId) -> bool {
        self.is_node_on_disk(node, disk)
    }
}

impl crate::cluster::membership::Membership {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_stored`"]
    pub fn is_written(&self) -> bool {
        self.is_stored()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_same_or_next_step`"]
    pub fn follows_on(&self, before: &Self) -> bool {
        self.is_same_or_next_step(before)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `has_majority_of_every_shard`"]
    pub fn is_enough(&self, is_present: impl Fn(usize) -> bool) -> bool {
        self.has_majority_of_every_shard(is_present)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `current_placement`"]
    pub fn placement(&self) -> &crate::cluster::placement::Placement {
        self.current_placement()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_fully_replicated`"]
    pub fn is_everywhere(&self) -> bool {
        self.is_fully_replicated()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `moved_shards_if_known`"]
    pub fn moved_pins(&self) -> Option<Vec<&crate::types::ShardId>> {
        self.moved_shards_if_known()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_catch_up_complete`"]
    pub fn is_scanned(&self, has_compared: impl Fn(usize, usize) -> bool) -> bool {
        self.is_catch_up_complete(has_compared)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `has_caught_up`"]
    pub fn is_level(&self, new_voter: usize, has_compared: impl Fn(usize, usize) -> bool) -> bool {
        self.has_caught_up(new_voter, has_compared)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `may_gain_shards`"]
    pub fn may_gain(&self, slot: usize) -> bool {
        self.may_gain_shards(slot)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `quorum_shortfall`"]
    pub fn cannot_decide(&self, is_reachable: impl Fn(usize) -> bool) -> Option<String> {
        self.quorum_shortfall(is_reachable)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `with_sole_voter`"]
    pub fn forced(&self, node: &crate::types::NodeId, disk: crate::types::StorageId) -> Option<Self> {
        self.with_sole_voter(node, disk)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `replacement_of_lost_disk`"]
    pub fn lost_disk(&self, is_connected: impl Fn(usize) -> bool) -> Option<crate::cluster::change::VoterChange> {
        self.replacement_of_lost_disk(is_connected)
    }
}

impl crate::cluster::change::VoterChange {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `gives_shards_to`"]
    pub fn needs(&self, newcomer: &crate::types::NodeId) -> bool {
        self.gives_shards_to(newcomer)
    }
}

impl crate::cluster::placement::ReplicaLookup {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `for_shard`"]
    pub fn on(&self, shard: &crate::types::ShardId) -> std::sync::Arc<crate::cluster::placement::ReplicaSet> {
        self.for_shard(shard)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `describe_reachable`"]
    pub fn tell(&self, shard: &crate::types::ShardId, is_reachable: impl Fn(usize) -> bool) -> String {
        self.describe_reachable(shard, is_reachable)
    }
}

impl crate::cluster::membership::Quorums {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `describe_voters`"]
    pub fn tell(&self, has: impl Fn(usize) -> bool) -> String {
        self.describe_voters(has)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `describe_replicas`"]
    pub fn tell_on(&self, shard: &crate::types::ShardId, has: impl Fn(usize) -> bool) -> String {
        self.describe_replicas(shard, has)
    }
}

impl crate::cluster::placement::Placement {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `replicas_per_shard`"]
    pub fn copies(&self) -> usize {
        self.replicas_per_shard()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `is_fully_replicated`"]
    pub fn is_everywhere(&self) -> bool {
        self.is_fully_replicated()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `tolerated_failures`"]
    pub fn spare(&self) -> usize {
        self.tolerated_failures()
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `has_majority_of_every_shard`"]
    pub fn is_enough(&self, has: impl Fn(usize) -> bool) -> bool {
        self.has_majority_of_every_shard(has)
    }
}

impl crate::cluster::horizon::Horizon {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `update`"]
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
    #[deprecated = "an internal name of an earlier release, now `set_expected_disk`"]
    pub fn expect(&mut self, node: &crate::types::NodeId, disk: crate::types::StorageId) -> bool {
        self.set_expected_disk(node, disk)
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `record_vote`"]
    pub fn voted(&mut self, node: &crate::types::NodeId, disk: crate::types::StorageId, at: crate::types::Ballot) {
        self.record_vote(node, disk, at);
    }

    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `vote_eligibility`"]
    pub fn standing(&self, node: &crate::types::NodeId) -> crate::cluster::memory::VoteEligibility {
        self.vote_eligibility(node)
    }
}

impl crate::cluster::hello::Hello {
    #[doc(hidden)]
    #[deprecated = "an internal name of an earlier release, now `disk_report`"]
    pub fn figures(&self) -> crate::cluster::memory::DiskReport {
        self.disk_report()
    }
}
