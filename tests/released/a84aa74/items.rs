//! The public items as rustdoc listed them. This no longer compiles where one is gone, or where a new field or variant would break
//! a struct literal or a `match`.

#![allow(unused, clippy::all, clippy::needless_pass_by_value)]

fn root() {
    use outrigger::{CROSS_NAMESPACE_KINDS, Client, Decision, Error, Frame, IDLE_EVICT_AFTER, LocalReplicator, Manager,
        QuorumReplicator, Replicator, SENTINEL_ORG, Shard, copy_file, is_cross_namespace_prefix, ns_from_key,
        split_prefix};
    let _ = (Client::lock, Client::holders, Client::transaction, Client::get, Client::del, Client::page, Client::list,
        Client::batch, Client::copyable, Client::copy, Client::watch, Client::cluster, Client::add_voter,
        Client::remove_voter, Client::replace_voter, Client::set_replication_factor, Client::move_shard,
        Client::recover, Client::clear, Client::scrub, Client::scrubbing, Client::shards, Client::health);
    |it: Decision<()>| match it { Decision::Accept(_) | Decision::Reject(_) | Decision::Timeout => () };
    |it: Error| match it { Error::Closed | Error::Invalid(_) | Error::Rejected(_) | Error::Timeout | Error::Unsettled |
        Error::Io { doing: _, path: _, source: _ } | Error::Sqlite { doing: _, path: _, source: _ } |
        Error::UnreadableRow { path: _, why: _ } | Error::UnusableFile { path: _, why: _ } | Error::Callback(_) |
        Error::Stalled(_) => () };
    let _ = (Error::without_path);
    |Frame { shard: _, seq: _, key: _, op: _, upd: _, ballot: _ }: Frame| ();
    let _ = (LocalReplicator::new);
    let _ = (Manager::time, Manager::set_time, Manager::shards_with_expired, Manager::with_config, Manager::get,
        Manager::open, Manager::cached, Manager::known, Manager::read_ahead, Manager::exists, Manager::find,
        Manager::update, Manager::orgs, Manager::shards_of, Manager::filled_shards_of, Manager::has_filled_shards,
        Manager::stored_bytes, Manager::summaries, Manager::remembering, Manager::root, Manager::list_shards,
        Manager::open_shard_count, Manager::with_replicator, Manager::replicator, Manager::feed, Manager::root_dir,
        Manager::shard_path, Manager::evict_idle, Manager::is_whole, Manager::mark_whole, Manager::apply_backlog,
        Manager::is_overloaded, Manager::trouble, Manager::failure, Manager::is_passing, Manager::unsettle,
        Manager::settle, Manager::show, Manager::hide, Manager::sync_all, Manager::close_shard, Manager::close);
    let _ = (QuorumReplicator::start, QuorumReplicator::retire, QuorumReplicator::avoid, QuorumReplicator::scrub,
        QuorumReplicator::scrub_status, QuorumReplicator::status, QuorumReplicator::look, QuorumReplicator::membership,
        QuorumReplicator::change, QuorumReplicator::recover, QuorumReplicator::change_status, QuorumReplicator::watch);
    let _ = (Shard::next_pairs, Shard::versions, Shard::pairs, Shard::raised, Shard::digest, Shard::copy,
        Shard::walk_keys, Shard::any_key, Shard::expired, Shard::update, Shard::transact, Shard::write_local,
        Shard::damage, Shard::verify_digest, Shard::agreed, Shard::deleted, Shard::mend, Shard::scrubbed,
        Shard::set_scrubbed, Shard::bytes_on_disk, Shard::id, Shard::namespace, Shard::org, Shard::path, Shard::get,
        Shard::del, Shard::has_own, Shard::read, Shard::read_elsewhere, Shard::stored, Shard::known, Shard::page,
        Shard::rows, Shard::stats, Shard::gc_floor, Shard::settle, Shard::checkpoint, Shard::tombstones,
        Shard::digest_of_old, Shard::raise_floor);
}

fn admin() {
    use outrigger::admin::{Admin, CONNECTIONS_MAX, CONNECTION_LIFETIME, Error, HEADER_TIMEOUT, SHUTDOWN_TIMEOUT,
        install_metrics};
    let _ = (Admin::start, Admin::local_addr, Admin::shutdown);
    |it: Error| match it { Error::Listen { listen: _, source: _ } | Error::Metrics(_) => () };
}

fn api() {
    use outrigger::api::{ApiError, CONNECTIONS_MAX, Config, Copied, Error, Gate, INPUT_BYTES_MAX, REFUSALS_MAX,
        REPLIES_BYTES_MAX, REPLIES_TOTAL_BYTES_MAX, SOCKET_MODE, Server, Service, ServiceConfig, TOKENS_REREAD_EVERY,
        serve};
    |it: ApiError| match it { ApiError::ConditionFailed { current: _ } | ApiError::ChangeRefused(_) |
        ApiError::Rejected(_) | ApiError::NoQuorum(_) | ApiError::Timeout(_) | ApiError::TooLarge(_) |
        ApiError::TargetTooLong(_) | ApiError::Invalid(_) | ApiError::DiskFull(_) | ApiError::Busy(_) |
        ApiError::NotFound(_) | ApiError::MethodNotAllowed(_) | ApiError::SlowClient(_) |
        ApiError::UnsupportedMediaType(_) | ApiError::NotSupported(_) | ApiError::Unhealthy(_) |
        ApiError::TokenNeeded(_) | ApiError::TokenUnknown(_) | ApiError::Forbidden(_) | ApiError::QuotaExceeded(_) |
        ApiError::RateLimited(_) | ApiError::LockHeld(_) | ApiError::LockLost(_) | ApiError::Unfinished { deleted: _,
        why: _ } | ApiError::Internal { detail: _, written: _ } => () };
    let _ = (ApiError::row, ApiError::from_store, ApiError::timeout_as_no_quorum, ApiError::resp_line,
        ApiError::problem);
    |Config { path: _, mode: _, connections_max: _, refusals_max: _, replies_bytes_max: _, replies_total_bytes_max: _,
        gate: _ }: Config| ();
    |Copied { copy: _, .. }: Copied| ();
    |it: Error| match it { Error::InUse { path: _ } | Error::NotASocket { path: _ } | Error::Io { doing: _, path: _,
        source: _ } => () };
    let _ = (Gate::open, Gate::new, Gate::renew, Gate::rules);
    let _ = (Server::path, Server::obstacle, Server::shutdown);
    let _ = (Service::shards_to_copy, Service::copy, Service::list, Service::new, Service::drain, Service::in_flight,
        Service::drained, Service::config, Service::get, Service::write, Service::batch, Service::orgs,
        Service::shards_of, Service::count, Service::scrub, Service::checkpoint, Service::transact, Service::watch);
    |ServiceConfig { key_bytes_max: _, value_bytes_max: _, input_bytes_max: _, timeout_default: _, timeout_max: _,
        max_skew: _ }: ServiceConfig| ();
}

fn api_access() {
    use outrigger::api::access::{Denial, Grant, Pattern, Peer, RULES_MAX, RULE_ITEMS_MAX, Rule, Tokens, Want, Who,
        check};
    |it: Denial| match it { Denial::TokenNeeded | Denial::TokenUnknown | Denial::Forbidden => () };
    |it: Grant| match it { Grant::Read | Grant::Write => () };
    |it: Pattern| match it { Pattern::Any | Pattern::Prefix(_) | Pattern::Exact(_) => () };
    let _ = (Pattern::of_orgs, Pattern::of_namespaces, Pattern::matches);
    |Peer { uid: _, gid: _ }: Peer| ();
    |Rule { uids: _, gids: _, token_file: _, orgs: _, namespaces: _, allow: _, admin: _ }: Rule| ();
    let _ = (Rule::is_for_anyone);
    let _ = (Tokens::know);
    |it: Want| match it { Want::Anything | Want::Read(_) | Want::Write(_) | Want::Govern | Want::KeepSome |
        Want::Keep(_) => () };
    |Who { peer: _, token: _ }: Who| ();
}

fn api_command() {
    use outrigger::api::command::{Address, Batch, BatchOp, Consistency, Get, List, Scope, Write};
    |Address { shard: _, key: _ }: Address| ();
    |Batch { shard: _, ops: _, reads: _, writes: _, timeout: _ }: Batch| ();
    |it: BatchOp| match it { BatchOp::Get(_) | BatchOp::Write(_, _) => () };
    let _ = (BatchOp::key);
    |it: Consistency| match it { Consistency::Local | Consistency::Quorum => () };
    let _ = (Consistency::parse);
    |Get { at: _, consistency: _, timeout: _ }: Get| ();
    |List { scope: _, prefix: _, after: _, limit: _, keys_only: _ }: List| ();
    |it: Scope| match it { Scope::Shard(_) | Scope::Org(_) => () };
    |Write { at: _, update: _, consistency: _, timeout: _ }: Write| ();
}

fn api_error() {
    use outrigger::api::error::{ApiError, Holder, PROBLEM_TYPE_PREFIX, Problem, RETRY_AFTER_SECONDS, Row, Written};
    |Holder { lock: _, name: _, expires: _ }: Holder| ();
    |Problem { kind: _, title: _, status: _, detail: _, written: _, holder: _, expires: _ }: Problem| ();
    |Row { status: _, label: _, title: _, written: _, resp: _, retry_after: _, exit: _ }: Row| ();
    |it: Written| match it { Written::No | Written::Unknown => () };
    let _ = (Written::as_str);
}

fn api_limits() {
    use outrigger::api::limits::{Buckets, LIMITS_MAX, OrgLimit, Usage, growth, limit_of};
    let _ = (Buckets::take);
    |OrgLimit { org: _, bytes_max: _, requests_per_second_max: _ }: OrgLimit| ();
    let _ = (Usage::of, Usage::found, Usage::add);
}

fn api_list() {
    use outrigger::api::list::{Listing, ORG_LIST_BYTES_MAX, PAGE_BYTES_MAX, PAGE_KEYS_DEFAULT, PAGE_KEYS_MAX};
    |Listing { items: _, next: _ }: Listing| ();
}

fn api_service() {
    use outrigger::api::service::{Service, ServiceConfig};
}

fn api_watch() {
    use outrigger::api::watch::{HEARTBEAT, PORTION_BYTES_SOFT_MAX, PORTION_EVENTS_MAX, Told, Watching};
    |it: Told| match it { Told::Snapshot | Told::Put { key: _, value: _, upd: _, id: _ } | Told::Del { key: _, upd: _,
        has_expired: _, id: _ } | Told::SnapshotEnd(_) | Told::Idle(_) => () };
    let _ = (Watching::is_resumed, Watching::next);
}

fn blocking() {
    use outrigger::blocking::{Worker, is_inline, owe, owing, run_inline, spawn, timed};
}

fn client() {
    use outrigger::client::{ANSWER_BYTES_MAX, ANSWER_SLACK, ANSWER_WITHIN, BATCH_BYTES_SOFT_MAX, BATCH_OPS_MAX,
        BatchDone, BatchOp, Builder, CLEARED_WITHIN, COPY_BEGINS_WITHIN, Cas, Change, Client, Condition, Consistency,
        Copy, Copyable, Error, Expect, Health, Holder, Holders, Item, Listing, Lock, Mirror, Operation, PAGE_ITEMS_MAX,
        Page, Problem, Transacted, Transaction, Versioned, WATCH_SILENCE_MAX, Watch, Written};
    |BatchDone { value: _, upd: _, expires: _ }: BatchDone| ();
    |it: BatchOp| match it { BatchOp::Get(_) | BatchOp::Put { key: _, value: _, expect: _, ttl: _ } | BatchOp::Del(_) =>
        () };
    let _ = (Builder::token, Builder::shard, Builder::consistency, Builder::timeout, Builder::answer_within,
        Builder::build);
    |it: Cas| match it { Cas::Written(_) | Cas::Mismatch(_) => () };
    |it: Change| match it { Change::Snapshot | Change::SnapshotEnd | Change::Put { key: _, value: _, upd: _, expires: _
        } | Change::Del { key: _, upd: _, has_expired: _ } => () };
    |it: Condition| match it { Condition::Absent | Condition::Present | Condition::Upd(_) | Condition::Value(_) => () };
    let _ = (Condition::still);
    |it: Consistency| match it { Consistency::Local | Consistency::Quorum => () };
    let _ = (Consistency::as_str);
    let _ = (Copy::bytes, Copy::next);
    |Copyable { cluster: _, node: _, version: _, shards: _ }: Copyable| ();
    |it: Error| match it { Error::NotReachable { socket: _, reason: _ } | Error::Problem(_) | Error::Broken { socket: _,
        tried: _, reason: _ } | Error::WatchEnded { socket: _, reason: _ } | Error::Unreadable(_) | Error::Invalid(_) |
        Error::MalformedRequest { path: _, reason: _ } => () };
    let _ = (Error::is_unavailable, Error::is_bad_request);
    |it: Expect| match it { Expect::Absent | Expect::Upd(_) => () };
    |it: Health| match it { Health::Ready | Health::Degraded(_) | Health::Unready(_) => () };
    |Holder { name: _, token: _ }: Holder| ();
    let _ = (Holders::next);
    |Item { key: _, value: _, upd: _, expires: _ }: Item| ();
    let _ = (Listing::next);
    let _ = (Lock::token, Lock::time_left, Lock::is_held, Lock::lost, Lock::lost_in, Lock::release);
    let _ = (Mirror::apply, Mirror::rows, Mirror::is_whole);
    |it: Operation| match it { Operation::Get { key: _ } | Operation::Put { key: _, value: _, ttl: _ } | Operation::Del
        { key: _ } => () };
    |Page { items: _, next: _ }: Page| ();
    |Problem { kind: _, title: _, status: _, detail: _, written: _ }: Problem| ();
    |Transacted { succeeded: _, upd: _, results: _ }: Transacted| ();
    let _ = (Transaction::then, Transaction::otherwise, Transaction::send);
    |Versioned { value: _, upd: _, expires: _ }: Versioned| ();
    let _ = (Watch::id, Watch::resume, Watch::next);
    |it: Written| match it { Written::No | Written::Unknown => () };
}

fn clock() {
    use outrigger::clock::{Clock, CorrectedClock, HybridClock, ManualClock, Now, OsClock, TooFarAhead, correction,
        is_correction_obsolete, is_system_clock_right};
    let _ = (CorrectedClock::new, CorrectedClock::correction, CorrectedClock::correct);
    let _ = (HybridClock::new, HybridClock::set_horizon, HybridClock::set_slot, HybridClock::issue, HybridClock::is_own,
        HybridClock::time, HybridClock::reached, HybridClock::latest, HybridClock::merge, HybridClock::follow,
        HybridClock::check, HybridClock::overshoot);
    let _ = (ManualClock::new, ManualClock::advance, ManualClock::jump);
    |Now { wall: _, monotonic: _ }: Now| ();
    let _ = (OsClock::shared);
    |TooFarAhead { ahead: _, max_skew: _ }: TooFarAhead| ();
}

fn cluster_change() {
    use outrigger::cluster::change::{ChangeError, InvalidFactor, Refused, VoterChange};
    |it: ChangeError| match it { ChangeError::Refused(_, _) | ChangeError::NotLost(_) | ChangeError::Unavailable(_) =>
        () };
    |it: Refused| match it { Refused::Unknown(_, _) | Refused::NoMember(_, _) | Refused::NotAVoter(_, _) |
        Refused::LastVoter(_) | Refused::UnderWay(_) | Refused::NoOtherDisk(_) | Refused::TooMany | Refused::Everywhere
        | Refused::TooManyReplicas(_, _) | Refused::TooManyPins(_) | Refused::OwnShard(_) | Refused::NoReplicas |
        Refused::NotJoined => () };
    |it: VoterChange| match it { VoterChange::Add(_) | VoterChange::Remove(_) | VoterChange::Replace { node: _, with: _
        } | VoterChange::Factor(_) | VoterChange::Move { shard: _, to: _ } => () };
    let _ = (VoterChange::needs, VoterChange::factor);
}

fn cluster_founding() {
    use outrigger::cluster::founding::{Founding, founding};
    |it: Founding| match it { Founding::Found(_) | Founding::Meet(_) | Founding::LeftTo(_) => () };
}

fn cluster_gossip() {
    use outrigger::cluster::gossip::{ADDRESSES_PER_SEED_MAX, Card, Config, Dns, Error, GOSSIP_BYTES_MAX,
        GOSSIP_INTERVAL, Gossip, LOOKUP_INTERVAL, PEERS_MAX, Peer, Resolve, SEEDS_MAX};
    |Card { address: _, storage_id: _, slot: _, epoch: _, run: _, ceiling: _, position: _, protocol: _, boot: _,
        open_shards: _, pending_frames: _, lag_frames: _, ready: _, root: _ }: Card| ();
    let _ = (Card::figures);
    |Config { node: _, advertise: _, since_ms: _, cluster_id: _, seeds: _, lookup_interval: _, voters: _, interval: _ }:
        Config| ();
    |it: Error| match it { Error::TooManySeeds(_) | Error::BadSeed(_) | Error::TooLate(_) | Error::Start { node: _,
        reason: _ } => () };
    let _ = (Gossip::start, Gossip::start_with_resolver, Gossip::say, Gossip::peers, Gossip::watch, Gossip::malformed,
        Gossip::leave, Gossip::close);
    |Peer { node: _, card: _, live: _, address: _ }: Peer| ();
}

fn cluster_hello() {
    use outrigger::cluster::hello::{BadHello, CLUSTER_ID_BYTES_MAX, HELLO_BYTES_MAX, Hello, Local, PROTOCOL_VERSIONS,
        Refusal, Versions, judge};
    |it: BadHello| match it { BadHello::TooLarge(_) | BadHello::Unreadable(_) => () };
    |Hello { versions: _, cluster: _, node: _, boot: _, slot: _, epoch: _, voters: _, replication_factor: _, wall: _,
        storage_id: _, run: _, ceiling: _, position: _, is_new: _, remembered: _ }: Hello| ();
    let _ = (Hello::encode, Hello::decode, Hello::figures);
    |Local { versions: _, cluster: _, node: _, membership: _ }: Local| ();
    |it: Refusal| match it { Refusal::NoCommonVersion { node: _, us: _, theirs: _, ours: _ } | Refusal::OtherCluster {
        node: _, us: _, theirs: _, ours: _ } | Refusal::OtherName { claimed: _, certified: _ } | Refusal::OurName(_) |
        Refusal::Twin { node: _, us: _ } | Refusal::VotersDiffer { node: _, us: _, epoch: _, theirs: _, ours: _ } |
        Refusal::FactorsDiffer { node: _, us: _, epoch: _, theirs: _, ours: _ } | Refusal::OtherSlot { node: _,
        theirs: _, ours: _, epoch: _ } => () };
    |Versions { min: _, max: _ }: Versions| ();
    let _ = (Versions::common);
}

fn cluster_horizon() {
    use outrigger::cluster::horizon::{Horizon, Known, PATIENCE};
    |Known { slot: _, ceiling: _, in_reach: _, is_off: _ }: Known| ();
}

fn cluster_membership() {
    use outrigger::cluster::membership::{FIRST_EPOCH, InvalidMembership, MEMBERS_MAX, Member, Membership, NO_EPOCH,
        Quorums, VOTERS_MAX, majority};
    |it: InvalidMembership| match it { InvalidMembership::NoVoters | InvalidMembership::TooManyVoters(_) |
        InvalidMembership::TooManyMembers(_) | InvalidMembership::Twice(_) | InvalidMembership::NotAMember(_) |
        InvalidMembership::Pinned(_) | InvalidMembership::TooManyPins(_) | InvalidMembership::NoReplicas |
        InvalidMembership::NoEpoch | InvalidMembership::Unreadable(_) => () };
    |Member { node: _, slot: _, storage_id: _ }: Member| ();
    let _ = (Member::replica, Member::is);
    let _ = (Membership::register, Membership::begin, Membership::finish, Membership::forced, Membership::unknown,
        Membership::epoch_one, Membership::with_replication_factor, Membership::encode, Membership::decode,
        Membership::epoch, Membership::is_written, Membership::is_joint, Membership::follows_on, Membership::members,
        Membership::member, Membership::voters, Membership::voter_names, Membership::old_voter_names,
        Membership::old_voters, Membership::placement, Membership::next_placement, Membership::new_voters,
        Membership::will_vote, Membership::is_voter, Membership::slot_of, Membership::newest_disk, Membership::quorums,
        Membership::old_replicas, Membership::new_replicas, Membership::replica_names, Membership::names_of,
        Membership::quorums_on, Membership::is_replica, Membership::is_everywhere, Membership::moves,
        Membership::moved_pins, Membership::gains, Membership::may_gain);
    let _ = (Quorums::and, Quorums::replicas);
}

fn cluster_memory() {
    use outrigger::cluster::memory::{Figures, Observed, PeerMemory, Remembered, Standing, self_standing};
    |Figures { storage_id: _, run: _, ceiling: _, position: _ }: Figures| ();
    |Observed { standing: _, changed_durably: _ }: Observed| ();
    let _ = (PeerMemory::observe, PeerMemory::expect, PeerMemory::raise, PeerMemory::voted, PeerMemory::standing,
        PeerMemory::remembered);
    |Remembered { storage_id: _, ceiling: _, position: _ }: Remembered| ();
    |it: Standing| match it { Standing::Good | Standing::Forgot { reason: _ } => () };
}

fn cluster_placement() {
    use outrigger::cluster::placement::{Electorate, Electors, PINS_MAX, Placement};
    let _ = (Electorate::of, Electorate::on);
    |Electors { quorums: _, replicas: _ }: Electors| ();
    |Placement { voters: _, replication_factor: _, pins: _ }: Placement| ();
    let _ = (Placement::copies, Placement::is_everywhere, Placement::spare);
}

fn cluster_status() {
    use outrigger::cluster::status::{ChangeStatus, ClusterStatus, DecisionCounts, Govern, NodeStatus, Observe,
        OutboxFigures, Pin, Role, ScrubStatus, ShardStatus};
    |ChangeStatus { change: _, step: _, failed: _ }: ChangeStatus| ();
    |ClusterStatus { cluster: _, node: _, version: _, epoch: _, voters: _, replication_factor: _, pins: _, joint: _,
        change: _, nodes: _, open_shards: _, decisions: _, pending_frames: _, outbox: _, scrub: _, unready: _,
        degraded: _, notes: _, ahead_of_time_ms: _, refusals: _ }: ClusterStatus| ();
    let _ = (ClusterStatus::with_missing_votes);
    |DecisionCounts { accept: _, reject: _, timeout: _ }: DecisionCounts| ();
    |NodeStatus { node: _, me: _, live: _, role: _, storage_id: _, address: _, round_trip_us: _, epoch: _,
        open_shards: _, pending_frames: _, clock_skew_us: _, in_step: _, lag_frames: _ }: NodeStatus| ();
    |OutboxFigures { entries: _, bytes: _, oldest_ms: _, drained: _, superseded: _, replaced: _ }: OutboxFigures| ();
    |Pin { org: _, namespace: _, nodes: _ }: Pin| ();
    let _ = (Pin::shard);
    |it: Role| match it { Role::Voter | Role::Observer | Role::Barred => () };
    |ScrubStatus { every_s: _, running: _, shards: _, done: _, failed: _, rows: _, bytes: _, mended: _, unclear: _,
        damaged: _, last_pass: _ }: ScrubStatus| ();
    let _ = (ScrubStatus::every);
    |ShardStatus { org: _, namespace: _, keys: _, bytes: _, last_upd: _, tombstones: _, scrubbed: _, replicas: _,
        in_step: _ }: ShardStatus| ();
}

fn config() {
    use outrigger::config::{AdminConfig, ClusterConfig, Config, ConfigError, Durability, Environment, FILE_BYTES_MAX,
        Identity, KEYS, KeyKind, KeySpec, NodeConfig, OrgLimit, Overrides, PeerConfig, REPLIES_BYTES_LIMIT, Rule,
        SEEDS_MAX, SOCKET_PATH_BYTES_MAX, SocketConfig, StoreConfig, TimeoutConfig};
    |AdminConfig { listen: _ }: AdminConfig| ();
    |ClusterConfig { id: _, voters: _, replication_factor: _, identity: _, max_skew: _, ceiling_lead: _ }:
        ClusterConfig| ();
    |Config { node: _, socket: _, access: _, limits: _, peer: _, cluster: _, admin: _, store: _, timeouts: _ }: Config|
        ();
    let _ = (Config::load, Config::is_alone, Config::to_toml);
    |it: ConfigError| match it { ConfigError::Unreadable { path: _, reason: _ } | ConfigError::NotToml { path: _,
        line: _, reason: _ } | ConfigError::UnknownKey { key: _, origin: _, hint: _ } | ConfigError::InvalidTable {
        key: _, origin: _, place: _, why: _ } | ConfigError::Invalid { key: _, origin: _, got: _, want: _ } => () };
    |it: Durability| match it { Durability::Fsync | Durability::Os => () };
    let _ = (Environment::of_process);
    |it: Identity| match it { Identity::KeyFile(_) | Identity::Pem { ca: _, cert: _, key: _ } => () };
    let _ = (Identity::check_permissions);
    |it: KeyKind| match it { KeyKind::Text | KeyKind::List | KeyKind::Tables => () };
    |KeySpec { path: _, kind: _, flag: _ }: KeySpec| ();
    |NodeConfig { name: _, data_dir: _ }: NodeConfig| ();
    let _ = (Overrides::text, Overrides::list);
    |PeerConfig { listen: _, advertise: _, seeds: _ }: PeerConfig| ();
    |SocketConfig { path: _, mode: _, replies_size_max: _, replies_total_size_max: _ }: SocketConfig| ();
    |StoreConfig { idle_evict_after: _, cache_size: _, unused_drop_after: _, durability: _, tombstone_grace: _,
        scrub_every: _, scrub_rate: _, value_size_max: _, key_size_max: _, outbox_entries_max: _, outbox_size_max: _ }:
        StoreConfig| ();
    |TimeoutConfig { propose: _ }: TimeoutConfig| ();
}

fn disk() {
    use outrigger::disk::{Disk, File, Kind, Lock, OsDisk, create_directory, open_itself, read};
    |it: Kind| match it { Kind::File(_) | Kind::Directory | Kind::Other => () };
    let _ = (OsDisk::shared);
}

fn node() {
    use outrigger::node::{Error, Member, Network, Node, OPEN_FILES_MIN, OPEN_FILES_WANTED, Reader, Surroundings};
    |it: Error| match it { Error::DataDirectory { path: _, source: _ } | Error::ForeignData { path: _, owner: _, node: _
        } | Error::ResetKey { path: _, source: _ } | Error::Journal(_) | Error::Store(_) | Error::Voters(_) |
        Error::NoIdentity | Error::Transport(_) | Error::Driver(_) | Error::Advertise { address: _, reason: _ } |
        Error::Gossip(_) | Error::TooFewFiles { limit: _, min: _, wanted: _ } | Error::Access(_) | Error::Socket(_) |
        Error::Admin(_) => () };
    let _ = (Member::start, Member::mind, Member::service, Member::manager, Member::view, Member::govern,
        Member::peer_addr, Member::wait_ready, Member::must_start_over, Member::failed, Member::leave, Member::close);
    |it: Network| match it { Network::Quic | Network::Memory(_) => () };
    let _ = (Node::start, Node::start_in, Node::follow, Node::member, Node::admin_addr, Node::drain);
    |Surroundings { clock: _, disk: _, network: _, segment_bytes: _, open_files_max: _ }: Surroundings| ();
}

fn replication() {
    use outrigger::replication::{LocalReplicator, QuorumReplicator};
}

fn replication_collection() {
    use outrigger::replication::collection::{Agreement, LOOKS_MAX, Schedule};
    let _ = (Agreement::look);
    let _ = (Schedule::new, Schedule::note, Schedule::keep, Schedule::count, Schedule::due, Schedule::put_off,
        Schedule::total, Schedule::age);
}

fn replication_journal() {
    use outrigger::replication::journal::{DIRECTORY, Durability, Header, Journal, JournalConfig, JournalError,
        JournalWriter, Recovered, SEGMENT_BYTES, SEGMENT_BYTES_MIN, Submission, WriterEvent};
    let _ = (Header::storage_id, Header::boot, Header::ceiling, Header::position, Header::barred, Header::displaced,
        Header::needs_configuration, Header::displace, Header::was_level, Header::set_level, Header::peers,
        Header::set_peers, Header::bar);
    let _ = (Journal::open, Journal::header, Journal::header_mut, Journal::position, Journal::bytes,
        Journal::closed_segments, Journal::append, Journal::rotate, Journal::drop_before, Journal::next_number);
    |JournalConfig { data_dir: _, segment_bytes: _, durability: _, disk: _, may_start_over: _ }: JournalConfig| ();
    |it: JournalError| match it { JournalError::Locked(_) | JournalError::Linked(_) | JournalError::Full { path: _,
        source: _ } | JournalError::Io { doing: _, path: _, source: _ } | JournalError::HeaderLost(_) |
        JournalError::Newer { path: _, what: _ } | JournalError::Encoding(_) => () };
    let _ = (JournalWriter::spawn, JournalWriter::submit);
    |Recovered { restored: _, chosen: _, outbox: _, damage: _ }: Recovered| ();
    |it: Submission| match it { Submission::Append { entries: _, lsn: _, rotate: _ } | Submission::DropBefore(_) |
        Submission::Remember(_) | Submission::Bar(_) | Submission::Displace(_) | Submission::Level(_) => () };
    |it: WriterEvent| match it { WriterEvent::Durable { durable: _, position: _, rotated_at: _, closed_segments: _ } |
        WriterEvent::Full(_) | WriterEvent::RoomAgain | WriterEvent::Remembered | WriterEvent::Failed(_) => () };
}

fn replication_local() {
    use outrigger::replication::local::{LocalReplicator};
}

fn replication_outbox() {
    use outrigger::replication::outbox::{DRAINED_AT_ONCE, OUTBOX_BYTES_LIMIT, OUTBOX_ENTRIES_LIMIT, Outbox,
        OutboxBounds, OutboxCounts, Overtaken};
    let _ = (Outbox::new, Outbox::len, Outbox::is_empty, Outbox::bytes, Outbox::oldest, Outbox::counts,
        Outbox::addresses, Outbox::get, Outbox::check_room, Outbox::put, Outbox::restore, Outbox::on_durable,
        Outbox::on_chosen, Outbox::next, Outbox::propose, Outbox::decided, Outbox::entries);
    |OutboxBounds { entries_max: _, bytes_max: _ }: OutboxBounds| ();
    |OutboxCounts { drained: _, superseded: _, replaced: _ }: OutboxCounts| ();
    |Overtaken { address: _, upd: _ }: Overtaken| ();
}

fn replication_quorum() {
    use outrigger::replication::quorum::{Foundations, Greeter, Installed, OutboxStatus, PeerStatus, QuorumConfig,
        QuorumReplicator, QuorumStatus, ScrubConfig, StartError};
    |Foundations { clock: _, greeter: _, manager: _, transport: _, events: _, calls: _, journal: _, recovered: _,
        installed: _ }: Foundations| ();
    let _ = (Greeter::new, Greeter::membership, Greeter::slot, Greeter::node, Greeter::disk_of, Greeter::figures,
        Greeter::boot, Greeter::heard);
    |Installed { membership: _, .. }: Installed| ();
    let _ = (Installed::read);
    |OutboxStatus { entries: _, bytes: _, oldest_age: _, counts: _ }: OutboxStatus| ();
    |PeerStatus { node: _, slot: _, is_voter: _, live: _, forgot: _, caught_up: _, in_step: _, storage_id: _,
        clock_skew_us: _ }: PeerStatus| ();
    |QuorumConfig { node: _, max_skew: _, ceiling_lead: _, propose_timeout: _, value_bytes_max: _, outbox: _,
        tombstone_grace: _, unused_drop_after: _, scrub: _, seed: _ }: QuorumConfig| ();
    |QuorumStatus { peers: _, reachable: _, not_joined: _, not_replaced: _, no_quorum: _, not_compared: _, barred: _,
        full: _, pending: _, unsettled: _, outbox: _, decisions: _, clock_correction_us: _, ahead_of_time: _,
        overshoot: _, forwarded: _, ceiling: _ }: QuorumStatus| ();
    let _ = (QuorumStatus::health, QuorumStatus::ready, QuorumStatus::notes);
    |ScrubConfig { every: _, rate_bytes: _ }: ScrubConfig| ();
    |it: StartError| match it { StartError::Journal(_) | StartError::Store(_) | StartError::Configuration { shard: _,
        why: _ } => () };
}

fn replication_register() {
    use outrigger::replication::register::{Acceptor, AcceptorConfig, Action, Address, Body, BrokenRule, Bundle,
        BundleBody, BundleMessage, Commit, Durable, Entry, LINEAGE_MAX, Learned, Lineage, LocalWrite, Lsn, Message,
        OpId, Proposer, ProposerConfig, ProposerCounts, Record, Refusal, Restored, Sealed, SealedQueue, Vote};
    let _ = (Acceptor::stale, Acceptor::pending_of, Acceptor::all_pending, Acceptor::kept_entries, Acceptor::new,
        Acceptor::floor, Acceptor::ceiling, Acceptor::set_horizon, Acceptor::pending_bytes, Acceptor::pending,
        Acceptor::take_entries, Acceptor::has_entries, Acceptor::hasten, Acceptor::on_durable, Acceptor::extend_ceiling,
        Acceptor::check_leaving, Acceptor::check_bundle_leaving, Acceptor::on_slow_tick, Acceptor::peek,
        Acceptor::on_prepare, Acceptor::on_accept, Acceptor::on_read, Acceptor::on_commit, Acceptor::install,
        Acceptor::on_applied, Acceptor::on_stored, Acceptor::is_ahead, Acceptor::is_past, Acceptor::on_read_all,
        Acceptor::on_prepare_all, Acceptor::on_accept_all, Acceptor::on_learn, Acceptor::lying, Acceptor::known_beneath,
        Acceptor::settle, Acceptor::stale_bundles, Acceptor::refuse_upto, Acceptor::refusing, Acceptor::is_settled,
        Acceptor::on_floor, Acceptor::refused_upto);
    |AcceptorConfig { ceiling_lead: _, max_skew: _, promises_max: _, lineages_max: _ }: AcceptorConfig| ();
    |it: Action| match it { Action::Start(_) | Action::Ask { ballot: _, message: _ } | Action::Chosen { address: _,
        record: _, announce: _, decisions: _ } | Action::Decide(_, _) | Action::Contended(_) | Action::AskAll {
        ballot: _, message: _ } | Action::Settled { bundle: _, noted: _, ended: _ } | Action::Transacted(_, _) => () };
    |Address { shard: _, key: _ }: Address| ();
    |it: Body| match it { Body::Prepare { ballot: _, holds: _ } | Body::Promised { ballot: _, vote: _ } | Body::Accept {
        record: _, next: _ } | Body::Accepted { ballot: _, granted: _ } | Body::Refused { ballot: _, above: _, why: _ }
        | Body::Read { round: _, holds: _ } | Body::Held { round: _, vote: _ } | Body::Commit { ballot: _ } | Body::Pull
        { ballot: _ } | Body::Chosen { record: _ } | Body::Propose { id: _, update: _, within_ms: _ } | Body::Decided {
        id: _, decision: _, ballot: _ } => () };
    let _ = (Body::is_of_epoch);
    |it: BrokenRule| match it { BrokenRule::TwoRecords { address: _, ballot: _ } | BrokenRule::TwoBundles { shard: _,
        ballot: _ } | BrokenRule::AboveCeiling { ballot: _, ceiling: _ } | BrokenRule::NotDurable { address: _,
        ballot: _ } | BrokenRule::BelowFloor { address: _, ballot: _, floor: _ } => () };
    |Bundle { shard: _, id: _, ballot: _, records: _ }: Bundle| ();
    let _ = (Bundle::keys);
    |it: BundleBody| match it { BundleBody::Read { round: _, keys: _ } | BundleBody::Held { round: _, votes: _ } |
        BundleBody::Prepare { ballot: _, keys: _ } | BundleBody::Promised { ballot: _, votes: _, bundles: _ } |
        BundleBody::Accept(_) | BundleBody::Accepted(_) | BundleBody::Learn(_) | BundleBody::Noted(_) |
        BundleBody::Refused { ballot: _, above: _, why: _ } | BundleBody::Settled(_) | BundleBody::Chosen(_) => () };
    |BundleMessage { shard: _, body: _ }: BundleMessage| ();
    let _ = (BundleMessage::is_of_epoch, BundleMessage::is_sound, BundleMessage::keys, BundleMessage::ballot,
        BundleMessage::weight);
    |Commit { address: _, record: _ }: Commit| ();
    let _ = (Durable::lsn);
    |it: Entry| match it { Entry::Accepted(_, _) | Entry::Chosen(_, _) | Entry::Committed(_, _) | Entry::Ceiling(_) |
        Entry::Local(_, _) | Entry::Refused(_, _) | Entry::Dropped(_, _) | Entry::Bundled(_) | Entry::Noted(_, _) |
        Entry::Settled(_, _) => () };
    |it: Learned| match it { Learned::Known | Learned::Commit(_) | Learned::Missing => () };
    |LocalWrite { upd: _, op: _ }: LocalWrite| ();
    |Lsn(_): Lsn| ();
    |Message { address: _, body: _ }: Message| ();
    let _ = (Message::weight);
    |OpId(_): OpId| ();
    let _ = (Proposer::transact, Proposer::settle_bundles, Proposer::on_bundle_message, Proposer::new,
        Proposer::take_actions, Proposer::counts, Proposer::observe, Proposer::is_busy, Proposer::set_reachable,
        Proposer::set_slot, Proposer::propose, Proposer::settle, Proposer::start, Proposer::not_begun,
        Proposer::on_message, Proposer::on_chosen, Proposer::on_tick, Proposer::find_quorum, Proposer::electors,
        Proposer::issue, Proposer::reached, Proposer::set_horizon, Proposer::overshoot);
    |ProposerConfig { me: _, electorate: _, value_bytes_max: _, step_timeout: _, direct_age_max: _,
        direct_age_max_apart: _, back_off: _, fold_max: _, queue_max: _, seed: _ }: ProposerConfig| ();
    |ProposerCounts { prepared: _, direct: _, refused: _ }: ProposerCounts| ();
    |Record { ballot: _, upd: _, op: _, lineage: _ }: Record| ();
    |it: Refusal| match it { Refusal::Outbid | Refusal::ClockAhead | Refusal::Barred | Refusal::Full | Refusal::Bundled
        => () };
    |Restored { ceiling: _, pending: _, refused: _, bundles: _ }: Restored| ();
    |it: Vote| match it { Vote::Absent(_) | Vote::Record { ballot: _, upd: _, op: _, lineage: _, chosen: _ } => () };
}

fn replication_repair() {
    use outrigger::replication::repair::{Comparison, Doubt, KEYS_PER_REQUEST_MAX, LOOKS_MAX, Next, Seen, portions};
    let _ = (Comparison::begin, Comparison::shards, Comparison::is_first_look, Comparison::buckets,
        Comparison::pass_over, Comparison::end_look);
    let _ = (Doubt::look);
    |it: Next| match it { Next::Same | Next::Again | Next::Different => () };
    |it: Seen| match it { Seen::Same | Seen::Unsure | Seen::Compare => () };
}

fn replication_scrub() {
    use outrigger::replication::scrub::{SUSPECTS_MAX, Suspects, Told, VERIFY_AGAIN_AFTER, Verdict, judge};
    let _ = (Suspects::differ);
    |Told { floor: _, seen: _ }: Told| ();
    |it: Verdict| match it { Verdict::Stays | Verdict::Mend(_) | Verdict::Unclear => () };
}

fn replication_wire() {
    use outrigger::replication::wire::{Answer, BATCH_MESSAGES_MAX, Batch, Collection, Malformed, PAIRS_PER_ANSWER_MAX,
        ROWS_BYTES_PER_ANSWER, ROWS_PER_ANSWER_MAX, Refused, Request, SHARDS_PER_ANSWER_MAX, decode, encode};
    |it: Answer| match it { Answer::Shards(_) | Answer::Digest(_) | Answer::Pairs(_) | Answer::Rows(_) |
        Answer::Scanned(_, _) | Answer::Refused(_) | Answer::SamePrints(_) | Answer::Prints(_, _) | Answer::Root(_) |
        Answer::Ceiling(_) | Answer::Disk(_) | Answer::Done | Answer::Failed(_) => () };
    |Batch { epoch: _, wall: _, correction: _, messages: _, bundles: _ }: Batch| ();
    |Collection { shard: _, floor: _, epoch: _ }: Collection| ();
    |Refused { floor: _, storage_id: _ }: Refused| ();
    |it: Request| match it { Request::Shards | Request::Digest(_) | Request::Pairs(_, _) | Request::Rows(_, _) |
        Request::Settle(_) | Request::Inherited { epoch: _, slot: _ } | Request::Raised(_) | Request::Scanned |
        Request::Level(_) | Request::Register(_) | Request::DiskOf(_) | Request::Follow { shards: _, anew: _ } |
        Request::Root | Request::Refuse(_) | Request::Old(_, _) | Request::Forget(_, _) | Request::Prints { shard: _,
        after: _, upto: _, sum: _ } => () };
}

fn store() {
    use outrigger::store::{APPLIERS, APPLY_BACKLOG_BYTES_MAX, APPLY_BACKLOG_FRAMES_MAX, APPLY_BATCH_BYTES_SOFT_MAX,
        APPLY_BATCH_FRAMES_MAX, Agreed, CANONICAL_KINDS, COPY_ROOM_KEPT_BYTES, CROSS_NAMESPACE_KINDS, Error,
        FILES_PER_SHARD_MAX, GATHERED_FRAMES_MAX, IDLE_EVICT_AFTER, Item, KEY_BYTES_MAX, LIST_STALL_MAX, LIST_WAIT_MAX,
        ListQuery, Manager, Mend, OPEN_SHARDS_MAX, PAGE_BYTES_MAX, PAGE_ITEMS_MAX, Page, PageQuery, Printed, Reads,
        Rows, SENTINEL_ORG, Seen, Shard, ShardCopy, ShardStats, Shown, StoreConfig, Stored, StoredRow, Tombstones,
        VALUE_BYTES_MAX, Walked, copy_file, is_cross_namespace_prefix, is_forgotten, is_missed, ns_from_key,
        split_prefix};
    |Agreed { rows: _, bytes: _, next: _ }: Agreed| ();
    let _ = (Agreed::sum);
    |Item { key: _, value: _, upd: _ }: Item| ();
    |ListQuery { prefix: _, after: _, keys_only: _ }: ListQuery| ();
    |Mend { key: _, floor: _, seen: _, to: _ }: Mend| ();
    |Page { items: _, next: _ }: Page| ();
    |PageQuery { prefix: _, after: _, limit: _, keys_only: _, bytes_max: _ }: PageQuery| ();
    |Printed { key: _, upd: _, print: _ }: Printed| ();
    let _ = (Reads::would_wait);
    let _ = (Rows::next);
    |Seen { upd: _, print: _ }: Seen| ();
    let _ = (Seen::of);
    let _ = (ShardCopy::bytes, ShardCopy::read_at);
    |ShardStats { keys: _, bytes: _, last_upd: _, tombstones: _ }: ShardStats| ();
    |StoreConfig { root_dir: _, idle_evict_after: _, key_bytes_max: _, value_bytes_max: _, open_shards_max: _,
        cache_bytes_max: _, disk: _ }: StoreConfig| ();
    |Stored { row: _, floor: _ }: Stored| ();
    let _ = (Stored::ballot);
    |StoredRow { op: _, upd: _, ballot: _ }: StoredRow| ();
    let _ = (StoredRow::into_row);
    |Tombstones { count: _, oldest: _ }: Tombstones| ();
    |Walked { keys: _, cursor: _ }: Walked| ();
}

fn store_compare() {
    use outrigger::store::compare::{PAIRS_PER_SCAN_MAX, Place, Table, Versions};
    |it: Place| match it { Place::Start | Place::Key(_) | Place::Row(_, _) | Place::End => () };
    |it: Table| match it { Table::Live | Table::Dead => () };
    |Versions { buckets: _, .. }: Versions| ();
    let _ = (Versions::out_of, Versions::add, Versions::sort, Versions::of);
}

fn store_digest() {
    use outrigger::store::digest::{BUCKETS, Buckets, Digest, Fingerprint, NoSuchBucket, Root, Sum, Summary, bucket_of};
    let _ = (Buckets::contains, Buckets::is_empty, Buckets::len, Buckets::iter, Buckets::and, Buckets::or, Buckets::not,
        Buckets::all, Buckets::to_bits, Buckets::hold);
    let _ = (Digest::new, Digest::add, Digest::merge, Digest::raise, Digest::correct, Digest::summary, Digest::floor,
        Digest::differing);
    let _ = (Fingerprint::of, Fingerprint::plus);
    |Root(_): Root| ();
    let _ = (Root::exchange);
    |Sum { live: _, dead: _ }: Sum| ();
    let _ = (Sum::of, Sum::above, Sum::of_stored, Sum::plus, Sum::minus);
    |Summary { sum: _, floor: _ }: Summary| ();
    let _ = (Summary::agrees);
}

fn store_error() {
    use outrigger::store::error::{Error};
}

fn store_expiry() {
    use outrigger::store::expiry::{Expired};
    |Expired { key: _, expires: _, bytes: _ }: Expired| ();
}

fn store_feed() {
    use outrigger::store::feed::{Cut, Event, EventId, FEED_BYTES_MAX, FEED_EVENTS_MAX, Feed, InvalidEventId, KEPT_FOR,
        RECORDED_SHARDS_MAX, Taken, WATCHED_PREFIXES_MAX, WATCHERS_MAX, Watch};
    |it: Cut| match it { Cut::Overrun | Cut::Lost | Cut::Stopping => () };
    |Event { number: _, key: _, op: _, upd: _, has_expired: _ }: Event| ();
    let _ = (Event::bytes);
    |EventId { storage_id: _, number: _ }: EventId| ();
    let _ = (Feed::set_storage_id, Feed::close, Feed::id, Feed::watch, Feed::is_watched, Feed::watched);
    |Taken { events: _, upto: _, more: _ }: Taken| ();
    let _ = (Watch::is_resumed, Watch::begin_now, Watch::set_prefixes, Watch::changed, Watch::check_open, Watch::take,
        Watch::event_id);
}

fn store_replicator() {
    use outrigger::store::replicator::{Decision, Frame, Op, Proposal, Rejection, Replicator, Subscriber};
    |it: Op| match it { Op::Put(_) | Op::Del => () };
    let _ = (Op::weight, Op::value);
    |Proposal { shard: _, key: _, update: _, timeout: _ }: Proposal| ();
    |it: Rejection| match it { Rejection::Refused(_) | Rejection::NoQuorum(_) | Rejection::Busy(_) |
        Rejection::DiskFull(_) => () };
    let _ = (Rejection::no_copy_within);
}

fn store_transaction() {
    use outrigger::store::transaction::{Before, InvalidTransaction, TRANSACTION_BYTES_MAX, TRANSACTION_KEYS_MAX,
        TRANSACTION_PARTS_MAX, Transacted, Transaction};
    |it: InvalidTransaction| match it { InvalidTransaction::Empty | InvalidTransaction::WrittenTwice(_) |
        InvalidTransaction::TooManyKeys(_) | InvalidTransaction::TooLarge(_) => () };
    |Transacted { succeeded: _, outcomes: _ }: Transacted| ();
    |Transaction { when: _, then: _, otherwise: _ }: Transaction| ();
    let _ = (Transaction::keys, Transaction::weight, Transaction::is_read, Transaction::check, Transaction::evaluate,
        Transaction::writes);
}

fn store_update() {
    use outrigger::store::update::{Change, Condition, ExpiryIs, InvalidChange, Op, Outcome, Row, Update, VERSIONS_MAX,
        Verdict};
    |it: Change| match it { Change::Read | Change::Put(_) | Change::PutKeepingExpiry(_) | Change::Expire(_) |
        Change::Del | Change::Append(_) | Change::Add(_) => () };
    let _ = (Change::value, Change::expires, Change::weight);
    |it: Condition| match it { Condition::Always | Condition::Absent | Condition::Present | Condition::UpdIs(_) |
        Condition::UpdAmong { upds: _, except: _, or_absent: _ } | Condition::ValueIs(_) | Condition::ValueIsNot(_) |
        Condition::Expires(_) | Condition::Below(_) => () };
    |it: ExpiryIs| match it { ExpiryIs::Never | ExpiryIs::Ever | ExpiryIs::Before(_) | ExpiryIs::After(_) |
        ExpiryIs::AfterOrNever(_) => () };
    |it: InvalidChange| match it { InvalidChange::NotAnInteger | InvalidChange::Overflow | InvalidChange::TooLarge {
        max: _ } => () };
    |Outcome { verdict: _, before: _, after: _ }: Outcome| ();
    |Row { value: _, upd: _ }: Row| ();
    |Update { condition: _, change: _ }: Update| ();
    let _ = (Update::always, Update::put, Update::del, Update::read_above, Update::least, Update::blind, Update::read,
        Update::is_read, Update::kept_version, Update::version, Update::evaluate);
    |it: Verdict| match it { Verdict::Written | Verdict::Unchanged | Verdict::ConditionFailed | Verdict::Invalid(_) =>
        () };
}

fn telemetry() {
    use outrigger::telemetry::{ACCESS_OUTDATED, AHEAD_OF_TIME, APPLY_BACKLOG, APPLY_SECONDS, BATCH_ENTRIES,
        CERTIFICATE_EXPIRY, CLOCK_REFUSED, CLOCK_SKEW, COLLECTIONS, COMPARED_BYTES, COMPARED_ROWS, COMPARISONS,
        COMPARISON_SECONDS, CONNECTIONS, DECISIONS, DIGESTS_BUILT, EPOCH, EXPIRED, FOLDED_UPDATES, FORWARDED,
        FSYNC_SECONDS, IDENTITY_CHANGES, IDENTITY_OUTDATED, INBOX_DEPTH, JOINT, JOURNAL_BYTES, Kind, MEMBERS,
        MESSAGES_DROPPED, MESSAGES_MALFORMED, METRICS, Metric, OPEN_SHARDS, OUTBOX_BYTES, OUTBOX_ENDED, OUTBOX_OLDEST,
        OUTBOX_WRITES, PEERS_LIVE, PEERS_REFUSED, PEER_BATCH, PEER_ROUND_TRIP, PENDING_FRAMES, PROPOSE_SECONDS, READY,
        REPLIES_BOUND_MET, REPLIES_WAITING, REQUESTS, REQUEST_ERRORS, REQUEST_SECONDS, ROUNDS, ROUNDS_REFUSED,
        SCRUBBED_BYTES, SCRUBBED_ROWS, SCRUB_DAMAGED, SCRUB_FOUND, SCRUB_MENDED, SCRUB_PASS, SCRUB_UNCLEAR, SOCKET_LOST,
        SYNCED_ROWS, TOMBSTONES, TOMBSTONES_DROPPED, TOMBSTONE_AGE, VOTERS, VOTES, WATCHERS, WATCHES_CUT, WATCH_EVENTS,
        describe};
    |it: Kind| match it { Kind::Counter | Kind::Gauge | Kind::Histogram => () };
    |Metric { name: _, kind: _, help: _ }: Metric| ();
}

fn token() {
    use outrigger::token::{Error, FILE_BYTES_MAX, FILE_TOKENS_MAX, TOKEN_BYTES_MAX, TOKEN_BYTES_MIN, Token, TokenDigest,
        read_file};
    |it: Error| match it { Error::Unreadable { path: _, source: _ } | Error::OpenToOthers { path: _, mode: _ } |
        Error::Malformed { path: _, what: _ } => () };
    let _ = (Token::parse, Token::reveal);
    let _ = (TokenDigest::of, TokenDigest::is_among);
}

fn transport() {
    use outrigger::transport::{CALLS_PER_PEER_MAX, CALL_ANSWERS_MAX, Call, CallError, DIALS_MAX, Event, Greeter,
        HELLO_BYTES_MAX, INBOX_CALLS_MAX, INBOX_EVENTS_MAX, Inbox, LANE_BYTES_MAX, LANE_MESSAGES_MAX, Lane, Link,
        MESSAGE_BYTES_MAX, PEERS_MAX, REQUEST_BYTES_MAX, Refusal, SendError, Transport};
    |Call { node: _, request: _, answers: _ }: Call| ();
    |it: CallError| match it { CallError::NotConnected(_) | CallError::Broken(_, _) | CallError::TooLarge { bytes: _ }
        => () };
    |it: Event| match it { Event::Up { node: _, hello: _ } | Event::Down { node: _, reason: _ } | Event::Message {
        node: _, message: _ } => () };
    |Inbox { events: _, calls: _, gossip: _ }: Inbox| ();
    |it: Lane| match it { Lane::Protocol | Lane::Gossip => () };
    |Link { node: _, addr: _, round_trip: _ }: Link| ();
    |Refusal { node: _, addr: _, reason: _ }: Refusal| ();
    |it: SendError| match it { SendError::NotConnected | SendError::QueueFull | SendError::TooLarge => () };
}

fn transport_memory() {
    use outrigger::transport::memory::{Ending, Fate, KEEP_ALIVE, MemoryTransport, Network, Weather, Words};
    |it: Ending| match it { Ending::Reset | Ending::Silent => () };
    |it: Fate| match it { Fate::Arrives(_) | Fate::Twice(_, _) | Fate::Lost => () };
    let _ = (Network::new, Network::under, Network::join, Network::cut, Network::heal, Network::kill);
    |it: Words| match it { Words::Hello | Words::Message | Words::Request | Words::Answer => () };
}

fn transport_quic() {
    use outrigger::transport::quic::{Config, Error, QuicTransport};
    |Config { node: _, listen: _, identity: _, reset_key: _, reload_every: _ }: Config| ();
    let _ = (Config::new);
    |it: Error| match it { Error::Identity(_) | Error::Listen { listen: _, source: _ } | Error::Setup(_) => () };
    let _ = (QuicTransport::start, QuicTransport::identity_changes, QuicTransport::trouble);
}

fn transport_tls() {
    use outrigger::transport::tls::{ALPN, Error, Identity, KEYS_MAX, Line, PEM_BYTES_MAX};
    |it: Error| match it { Error::Read { what: _, path: _, source: _ } | Error::Exposed { what: _, path: _, mode: _ } |
        Error::TooLarge { what: _, path: _, max: _ } | Error::SecretTooShort { path: _, bytes: _, line: _ } |
        Error::ByteOrderMark { path: _ } | Error::TooManyKeys { path: _, keys: _ } | Error::Pem { what: _, path: _,
        reason: _ } | Error::OtherName { node: _, found: _ } | Error::NoName(_) | Error::Unfit(_) | Error::Make(_) |
        Error::Tls(_) => () };
}

fn types() {
    use outrigger::types::{Ballot, Expiry, InvalidInput, KEY_BYTES_LIMIT, Key, KeyMap, NAME_BYTES_MAX, Namespace,
        NodeId, Org, SENTINEL_ORG, SYSTEM_ORG, Seeded, ShardId, Slot, StorageId, VALUE_BYTES_LIMIT, Value};
    |Ballot(_): Ballot| ();
    let _ = (Ballot::ZERO, Ballot::TICK, Ballot::at, Ballot::nanos, Ballot::overwritten, Ballot::adjacent,
        Ballot::next_of, Ballot::slot);
    |Expiry(_): Expiry| ();
    let _ = (Expiry::at_millis, Expiry::millis, Expiry::after, Expiry::is_past);
    |it: InvalidInput| match it { InvalidInput::Name { what: _, name: _ } | InvalidInput::Reserved |
        InvalidInput::EmptyKey | InvalidInput::KeyNotUtf8 | InvalidInput::KeyHasNul | InvalidInput::KeyTooLarge {
        bytes: _, max: _ } | InvalidInput::ValueTooLarge { bytes: _, max: _ } => () };
    let _ = (InvalidInput::is_too_large);
    let _ = (Key::as_str, Key::parse, Key::configuration, Key::parse_bytes);
    let _ = (Namespace::as_str, Namespace::parse, Namespace::default_name);
    let _ = (NodeId::as_str, NodeId::parse);
    let _ = (Org::as_str, Org::parse, Org::of_any, Org::sentinel);
    |ShardId { org: _, namespace: _ }: ShardId| ();
    let _ = (ShardId::parse, ShardId::system, ShardId::is_system);
    let _ = (Slot::new, Slot::number, Slot::replica);
    |StorageId(_): StorageId| ();
    let _ = (Value::parse, Value::as_bytes, Value::into_bytes, Value::expires, Value::expiring, Value::has_expired);
}
