//! The documented public items, as rustdoc listed them, that `a84aa74/items.rs` does not have. This no longer compiles where one
//! is gone, or where a new field or variant would break a struct literal or a `match`.

#![allow(unused, clippy::all, clippy::needless_pass_by_value)]

fn outrigger_client() {
    use outrigger_client::{ANSWER_BYTES_MAX, ANSWER_SLACK, ANSWER_WITHIN, BATCH_BYTES_SOFT_MAX, BATCH_OPS_MAX,
        BatchDone, BatchOp, Builder, CLEARED_WITHIN, COPY_BEGINS_WITHIN, Cas, Change, Client, Condition, Consistency,
        Copy, Copyable, Described, Error, Expect, Health, Holder, Holders, Item, Listing, Lock, Mirror, Operation,
        PAGE_ITEMS_MAX, Page, Problem, Shape, Transacted, Transaction, Upload, Versioned, WATCH_SILENCE_MAX, Watch,
        Written};
    let _ = (Client::describe, Client::upload, Client::get_typed, Client::del_if, Client::batch_typed, Client::salvage,
        Client::cluster_report);
    let _ = (Copy::flaw);
    |Described { kind: _, upd: _, expires: _, .. }: Described| ();
    let _ = (Error::is_lock_lost);
    let _ = (Listing::next_typed, Listing::next_shaped);
    let _ = (Mirror::apply_shaped, Mirror::shape);
    |Shape { kind: _, length: _, .. }: Shape| ();
    let _ = (Upload::finish, Upload::discard);
    let _ = (Watch::next_typed, Watch::next_shaped);
}

fn outrigger_client_status() {
    use outrigger_client::status::{ChangeStatus, ClusterReport, ClusterStatus, DecisionCounts, NodeStatus,
        OutboxFigures, Pin, Role, ScrubStatus, ShardStatus, Vitals};
    |ClusterReport { status: _, versions: _, protocol_level: _, vitals: _, .. }: ClusterReport| ();
    |Vitals { admin: _, uptime_s: _, requests_per_s: _, proposals_per_s: _, timeouts_per_s: _, connections: _,
        cpu_percent: _, memory_bytes: _, keys: _, stored_bytes: _, disk_free_bytes: _, outbox_writes: _, .. }: Vitals|
        ();
}

fn outrigger_client_token() {
    use outrigger_client::token::{Error, FILE_BYTES_MAX, FILE_TOKENS_MAX, TOKEN_BYTES_MAX, TOKEN_BYTES_MIN, Token,
        TokenDigest, read_file};
}

fn outrigger_client_types() {
    use outrigger_client::types::{Ballot, Expiry, Flaw, InvalidInput, KEY_BYTES_LIMIT, Key, KeyMap, Kind,
        NAME_BYTES_MAX, Namespace, NodeId, Org, SENTINEL_ORG, SYSTEM_ORG, Seeded, ShardId, Slot, StorageId,
        VALUE_BYTES_LIMIT, Value};
    |it: Flaw| match it { Flaw::Behind | Flaw::Torn | Flaw::Damaged => (), _ => () };
    |it: Kind| match it { Kind::String | Kind::Hash | Kind::List | Kind::Set | Kind::SortedSet => () };
    let _ = (Kind::name, Kind::named, Kind::is_string);
    let _ = (Value::kind, Value::is_collection);
}

fn root() {
    use outrigger::{Error, Manager, Shard, Store, client, token, types};
    let _ = (Error::is_of_disk);
    let _ = (Manager::full, Manager::failures, Manager::give_up, Manager::lacks, Manager::has_all_again,
        Manager::renew);
    let _ = (Shard::close);
}

fn config() {
    use outrigger::config::{BackupConfig, Location, Setup, ShardPattern};
    |Setup { config: _, listen: _, org_metrics_max: _, quorum_reads: _, browser: _, backup: _, .. }: Setup| ();
    let _ = (Setup::load, Setup::to_toml);
}

fn node() {
    use outrigger::node::{Node, PortError};
    let _ = (Node::start_over, Node::start_with, Node::start_over_with, Node::listen);
}

fn store() {
    use outrigger::store::{Frame, Rejection, Store, Subscriber};
    |it: Rejection| match it { Rejection::Refused(_) | Rejection::NoQuorum(_) | Rejection::Busy(_) |
        Rejection::DiskFull(_) => () };
}

fn store_transaction() {
    use outrigger::store::transaction::{Transaction};
    let _ = (Transaction::may_write);
}

fn store_update() {
    use outrigger::store::update::{Change, Writes};
    let _ = (Change::may_write);
    |it: Writes| match it { Writes::Nothing | Writes::Deletions | Writes::Values => () };
}
