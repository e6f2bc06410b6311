//! The documented public items, as rustdoc listed them, that the earlier folders do not have. This no longer compiles where one
//! is gone, or where a new field or variant would break a struct literal or a `match`.

#![allow(unused, clippy::all, clippy::needless_pass_by_value)]

fn client() {
    use outrigger::client::{Described, Shape};
    |Described { kind: _, is_stream: _, upd: _, expires: _, .. }: Described| ();
    |Shape { kind: _, is_stream: _, length: _, .. }: Shape| ();
}

fn client_status() {
    use outrigger::client::status::{ClusterReport, Scaling};
    |ClusterReport { status: _, versions: _, protocol_level: _, vitals: _, scaling: _, .. }: ClusterReport| ();
    |Scaling { replicas: _, mismatch: _, .. }: Scaling| ();
}

fn clock() {
    use outrigger::clock::{HybridClock};
    let _ = (HybridClock::next_ballot_time, HybridClock::latest_tick, HybridClock::highest_ballot,
        HybridClock::excessive_skew);
}

fn config() {
    use outrigger::config::{BackupConfig, Location, Setup, ShardLimit, ShardPattern};
    |BackupConfig { to: _, every: _, keep: _, key_file: _, restore_if_new: _, verify_every: _, instance_credentials: _,
        .. }: BackupConfig| ();
    |it: Location| match it { Location::S3 { bucket: _, prefix: _ } | Location::Google { bucket: _, prefix: _ } |
        Location::Azure { container: _, prefix: _ } | Location::Directory(..) => (), _ => () };
    let _ = (Location::EXPECTED_FORMAT, Location::parse);
    |Setup { config: _, listen: _, org_metrics_max: _, quorum_reads: _, shard_limits: _, browser: _, memory_max: _,
        backup: _, .. }: Setup| ();
    |ShardLimit { shard: _, bytes_max: _, evict: _, .. }: ShardLimit| ();
    let _ = (ShardPattern::parse);
}

fn node() {
    use outrigger::node::{ConfigReader, Member, Node, NodeBuilder, NodeEnvironment, PortError, SetupReader};
    let _ = (Member::store, Member::wait_until_restart_needed);
    let _ = (Node::reload_config_with, Node::reload_setup_with, Node::hand_over,
        Node::begin_shutdown_and_finish_backups);
    let _ = (NodeBuilder::environment, NodeBuilder::starting_over, NodeBuilder::start);
    |NodeEnvironment { clock: _, disk: _, network: _, segment_bytes: _, open_files_max: _ }: NodeEnvironment| ();
    |it: PortError| match it { PortError::Unguarded(..) | PortError::Listen(..) | PortError::Tls(..) => (), _ => () };
}

fn store() {
    use outrigger::store::{BUFFERED_FRAMES_MAX, COPY_FREE_BYTES_MIN, CommittedChunk, FingerprintedRow, KeyPage,
        RowRepair, RowState, Shard, Store, VisibleValue, should_fetch, was_collected_by_peer};
    |CommittedChunk { rows: _, bytes: _, next: _ }: CommittedChunk| ();
    let _ = (CommittedChunk::sum);
    |FingerprintedRow { key: _, upd: _, print: _ }: FingerprintedRow| ();
    |KeyPage { keys: _, cursor: _ }: KeyPage| ();
    |RowRepair { key: _, floor: _, seen: _, to: _ }: RowRepair| ();
    |RowState { upd: _, print: _ }: RowState| ();
    let _ = (RowState::of);
    let _ = (Shard::key_versions, Shard::keys_with_raised_ballot, Shard::random_key, Shard::has_local_write,
        Shard::read_without_blocking, Shard::committed_row, Shard::check_integrity, Shard::committed_chunk,
        Shard::tombstones_in_range, Shard::repair_row, Shard::last_scrub_time, Shard::set_last_scrub_time,
        Shard::mark_settled, Shard::count_tombstones, Shard::digest_up_to_floor);
    let _ = (Store::non_empty_shards_of, Store::has_non_empty_shards, Store::is_complete, Store::mark_complete,
        Store::summaries_with_tombstones, Store::problem, Store::disk_full_reason, Store::is_transient,
        Store::poison_as_damaged, Store::begin_restoring, Store::end_restoring, Store::replace_failed_file,
        Store::committed_row_without_opening, Store::mark_unsettled, Store::mark_settled, Store::add_local_write,
        Store::remove_local_write, Store::adjust_expiry_clock, Store::get_if_open);
}

fn store_compare() {
    use outrigger::store::compare::{ScanPosition};
    |it: ScanPosition| match it { ScanPosition::Start | ScanPosition::Key(..) | ScanPosition::Row(..) |
        ScanPosition::End => () };
}

fn store_digest() {
    use outrigger::store::digest::{Buckets, Root};
    let _ = (Buckets::contains_key);
    let _ = (Root::replace_summary);
}

fn store_error() {
    use outrigger::store::error::{Error};
    let _ = (Error::affects_whole_disk);
}

fn store_feed() {
    use outrigger::store::feed::{EventBatch, Watch, WatchEnd};
    |EventBatch { events: _, upto: _, more: _ }: EventBatch| ();
    let _ = (Watch::skip_to_latest);
    |it: WatchEnd| match it { WatchEnd::Overrun | WatchEnd::Lost | WatchEnd::Stopping => () };
}

fn store_replicator() {
    use outrigger::store::replicator::{Op};
    let _ = (Op::value_bytes);
}

fn store_transaction() {
    use outrigger::store::transaction::{TransactionOutcome};
    |TransactionOutcome { succeeded: _, outcomes: _ }: TransactionOutcome| ();
}

fn store_update() {
    use outrigger::store::update::{Change, Op, Update};
    let _ = (Change::value_bytes);
    let _ = (Op::value_bytes);
    let _ = (Update::min_chosen_ballot, Update::local_write_version);
}

fn types() {
    use outrigger::types::{Ballot, Value};
    let _ = (Ballot::is_overwritten);
    let _ = (Value::is_stream);
}
