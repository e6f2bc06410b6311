//! Gathers a connection's run of reads (`read_run.rs`) in a shard of which this node has no copy.
//!
//! Each run costs a round trip or two unless all its keys are leased. So it takes in all reads of named keys that wait, with any number
//! of keys. Its first sixteen unknown strings show how many of them fit into the next run of the same pipeline.

use std::sync::Arc;

use super::connection::Connection;
use super::context::Context;
use super::operation::SingleKeyOp;
use super::order::Order;
use super::read_run::{DraftReplies, RUN_BYTES_MAX, ReadRun, RowSource, RunRead, UNKNOWN_VALUE_BYTES};
use super::replica_reads::{named_read, named_read_keys};
use super::request::{Exclusive, Request};
use super::transaction::tracked_keys;
use super::views::needs_pages;
use crate::api::access::Permission;
use crate::api::admission::budget::{READ_STEPS, SMALL_STEPS_MAX, copy_steps};
use crate::api::error::ApiError;
use crate::api::execution::checked::ReadSet;
use crate::api::execution::command::ReadConsistency;
use crate::api::execution::executor::FORWARDED_BYTES_MAX;
use crate::api::execution::remote::follower::PollWait;
use crate::api::execution::remote::messages::SentRead;
use crate::api::metrics::Class;
use crate::blocking::in_place_if_long;
use crate::store::transaction::BASELINE_KEYS_MAX;
use crate::types::{Key, ShardId, Value};

/// The most reads of a run.
const RUN_READS_MAX: usize = 4_096;
/// What a collection counts for if it is not remembered. Its row has at most an eighth of the size that a string may have.
const UNKNOWN_COLLECTION_BYTES: usize = UNKNOWN_VALUE_BYTES / 8;

/// A run while it is being gathered.
struct Gathering {
    run: ReadRun,
    /// The size of its commands.
    command_bytes: usize,
    /// The expected size of its values and replies.
    value_bytes: usize,
    /// For `CLIENT TRACKING`: each command's number and keys.
    tracked: Vec<(u64, Vec<Key>)>,
}

impl Connection {
    /// The request's shard, if that has no copy here and the request only reads keys that it names. Also how many those are.
    pub(super) fn remote_read_shard(&self, request: &Request) -> Option<(ShardId, usize)> {
        let (service, keyspace) = (self.caller.service(), &self.session.keyspace);
        let (shard, keys) = match request {
            Request::Exclusive(Exclusive::Exec(queue)) => {
                (keyspace.single_shard().filter(|_| self.watched.lock().is_empty())?.clone(), queue.read_keys()?)
            }
            _ => {
                let keys = named_read_keys(request, self.raw_args.as_ref()?.args())?;
                (keyspace.common_shard(&keys.iter().collect::<Vec<_>>()).ok()?.into_owned(), keys.len())
            }
        };
        // A local read waits until it is decided whether the shard is copied.
        let lacks_copy = match self.caller.read_consistency(&shard, self.session.read_consistency) {
            ReadConsistency::Local => service.replicator.is_remote(&shard),
            ReadConsistency::Fresh | ReadConsistency::Quorum => service.needs_follower(&shard),
        };
        // No replica knows of a local write.
        let has_local_writes = || service.store().loaded_shard(&shard).is_some_and(|shard| shard.has_local_writes());
        (lacks_copy && (1..=BASELINE_KEYS_MAX).contains(&keys) && !has_local_writes()).then_some((shard, keys))
    }

    /// Starts this read and those that directly follow it. `bytes` is the size of its command.
    pub(super) fn begin_remote_reads(&mut self, (shard, keys): (ShardId, usize), request: Request, bytes: usize) {
        let mut run = ReadRun::new(shard, 1);
        (run.rows, run.draft) = (Some(ReadSet::new(self.caller.service(), keys)), Some(DraftReplies::new(1)));
        let mut gathering = Gathering { run, command_bytes: 0, value_bytes: 0, tracked: Vec::new() };
        if let Err(why) = self.add_to_run(&mut gathering, request, bytes) {
            return self.fail(&why);
        }
        // The run takes its place among the replies first, because parsing on may reply to a malformed command.
        let first = self.reserve_command();
        while gathering.value_bytes < RUN_BYTES_MAX
            && gathering.run.commands.len() < RUN_READS_MAX
            && self.extend_remote_run(&mut gathering).is_some()
        {}
        let Gathering { mut run, command_bytes, tracked, .. } = gathering;
        let tracking_waits = match &mut *self.client.tracking.lock() {
            Some(tracking) => tracking.follow_and_record(&self.shared.trackers, &self.session.keyspace, tracked),
            None => Vec::new(),
        };
        let span = first.span.as_ref().map(|span| span.as_parent().clone());
        let is_atomic = run.commands.iter().any(|command| matches!(command.read, RunRead::Atomic(_)));
        let is_fresh = !is_atomic
            && self.caller.read_consistency(&run.shard, self.session.read_consistency) != ReadConsistency::Quorum;
        let is_remote = self.caller.service().replicator.is_remote(&run.shard);
        run.rows.take_if(|_| !tracking_waits.is_empty() || !is_remote);
        let needs_pages = run.rows.as_ref().is_some_and(|rows| run.needs_pages(rows.rows()));
        let is_for_replica = needs_pages && self.caller.service().reads_on_replicas(&run.shard);
        self.time_slice.spend(copy_steps(run.rows.as_ref().map_or(0, ReadSet::bytes)));
        if is_fresh && !is_for_replica && self.answer_if_leased(&mut run, &first) {
            return;
        }
        self.time_slice.spend(run.keys.len() * READ_STEPS);
        let is_last_of_pipeline = self.waiting_request.is_none() && self.input.is_empty();
        let order = Order::Run((!is_last_of_pipeline).then_some(run.keys.len()));
        let read_consistency = if is_fresh { ReadConsistency::Fresh } else { ReadConsistency::Quorum };
        let mut context =
            Context { caller: self.caller.prepaid(), span, raw_args: None, read_consistency, ..self.context() };
        let job = async move {
            let source = if is_for_replica {
                RowSource::Replica(Vec::new().into_iter())
            } else {
                Box::pin(context.wait_until_followed(&mut run, tracking_waits)).await
            };
            Ok(context.answer_run(run, source).await)
        };
        let (presence, job) = (self.caller.client_probe().clone(), Box::pin(job));
        let job = async move { presence.unless_disconnected(job).await? };
        self.start_reserved(first, order, Class::Read, command_bytes.into(), job);
    }

    /// Adds the next request to the run. Any request that cannot join waits, to be started after the run.
    fn extend_remote_run(&mut self, gathering: &mut Gathering) -> Option<()> {
        let number = self.session.command_count + 1;
        let (request, bytes) = self.next_request()?;
        let fits = |(shard, keys)| {
            shard == gathering.run.shard
                && gathering.run.keys.len() + keys <= BASELINE_KEYS_MAX
                && gathering.command_bytes + bytes <= FORWARDED_BYTES_MAX
        };
        // With another number, a command in between was refused, and its reply follows the run's.
        if self.session.command_count != number || !self.remote_read_shard(&request).is_some_and(fits) {
            self.waiting_request = Some((request, bytes));
            return None;
        }
        self.add_to_run(gathering, request, bytes).inspect_err(|why| self.fail(why)).ok()?;
        gathering.run.accounting.push((self.session.last_command, self.span.take()));
        Some(())
    }

    /// Checks the rights and limits of a request that has a [`Self::remote_read_shard`], and adds it with what is remembered of its rows.
    fn add_to_run(&mut self, gathering: &mut Gathering, request: Request, bytes: usize) -> Result<(), ApiError> {
        let Gathering { run, command_bytes, value_bytes, tracked } = gathering;
        let own_tracked =
            self.session.is_tracking.then(|| tracked_keys(&request, self.session.command_count, &self.caller));
        let (sent, request) = match request {
            Request::Exclusive(Exclusive::Exec(queue)) => {
                *command_bytes += queue.bytes;
                (Some(SentRead::Transaction(Arc::new(queue.commands))), None)
            }
            request => (self.raw_args.take().map(SentRead::Command), Some(request)),
        };
        let not_a_read = || ApiError::Invalid("the command is no read of named keys".to_owned());
        let sent = sent.ok_or_else(not_a_read)?;
        let (keys, read) =
            in_place_if_long(sent.bytes(), || named_read(&sent, request, &self.caller)).ok_or_else(not_a_read)?;
        self.caller.check(Permission::Read(&run.shard))?;
        self.caller.charge_requests(&run.shard.org, keys.len())?;
        // Other reads count as uses when they are parsed.
        if matches!(read, RunRead::Atomic(_)) {
            self.caller.touch(&run.shard, &keys);
        }
        let service = self.caller.service();
        let (remembered, draft_bytes_max) =
            (service.store().loaded_shard(&run.shard), service.pools.large_responses.allowance());
        for key in &keys {
            let stored = remembered.as_ref().and_then(|shard| shard.remote_row_after_flush(key));
            let row = stored.as_ref().and_then(|stored| stored.row.as_ref());
            let value = row.and_then(|row| row.op.value());
            *value_bytes += match stored {
                Some(_) => value.map_or(0, |value| expected_bytes(&read, value)),
                None if run.keys.last() == Some(key) => 0,
                None => self.order.sampled_value_bytes.unwrap_or(match &read {
                    RunRead::OneKey(read) if read.expects_collection() => UNKNOWN_COLLECTION_BYTES,
                    _ => UNKNOWN_VALUE_BYTES,
                }),
            };
            let is_drafted = match (&read, &mut run.draft) {
                (RunRead::OneKey(one_key), Some(draft)) if stored.is_some() && *value_bytes <= draft_bytes_max => {
                    let steps = value.map_or(0, |value| one_key.steps(value.as_bytes().len()));
                    self.time_slice.spend(steps.min(SMALL_STEPS_MAX));
                    steps <= SMALL_STEPS_MAX
                        && !needs_pages(&**one_key, value)
                        && draft.add(self.session.version, &**one_key, value.zip(row.map(|row| row.upd)))
                        && draft.encoded.len() <= draft_bytes_max
                }
                _ => false,
            };
            run.draft.take_if(|_| !is_drafted);
            run.rows.take_if(|rows| match stored {
                Some(stored) => rows.add(service, &run.shard, key, stored).is_none(),
                None => {
                    rows.add_unknown();
                    false
                }
            });
        }
        *command_bytes += bytes;
        tracked.extend(own_tracked);
        run.sent.push(sent);
        run.push(keys.into_iter(), read);
        Ok(())
    }

    /// Whether the request may go to a replica of a shard without a copy, as a read or a search. That needs a copy of its arguments.
    pub(super) fn may_run_on_replica(&self, request: &Request) -> bool {
        let (service, keyspace) = (self.caller.service(), &self.session.keyspace);
        !service.replicator.holds_every_shard()
            && match request {
                Request::OnKey(key, SingleKeyOp::Read(_)) => {
                    keyspace.shard_of(key.as_str()).is_ok_and(|shard| service.needs_follower(&shard))
                }
                Request::Exclusive(Exclusive::Job(job)) => job.in_transaction.is_some() && !job.may_write,
                _ => false,
            }
    }
}

/// The size of a value, or of the reply if only that comes to this node.
fn expected_bytes(read: &RunRead, value: &Value) -> usize {
    match read {
        RunRead::OneKey(read) if value.is_paged() => read.as_paged().map_or(0, |paged| paged.reply_bytes(value)),
        _ => value.as_bytes().len(),
    }
}

impl Context {
    /// Waits until a replica follows the keys that the client tracks. Only a read after that is sure to be followed by an invalidation.
    ///
    /// Rows that may be heads are confirmed meanwhile. That replica has every change that it will not report, so it then answers from
    /// its own copy, without a further round trip.
    async fn wait_until_followed(&mut self, run: &mut ReadRun, waits: Vec<PollWait>) -> RowSource {
        let may_need_pages = !waits.is_empty() && run.commands.iter().any(|command| command.read.may_need_pages());
        let followed = futures_util::future::join_all(waits);
        if !may_need_pages {
            followed.await;
            return RowSource::NextSnapshot;
        }
        let mut early = self.clone();
        let (_, source) =
            tokio::join!(followed, early.next_snapshot(&run.shard, &run.keys, None, run.may_leave_values()));
        let service = self.caller.service();
        let is_for_replica = match &source {
            RowSource::Snapshot(rows) => run.needs_pages(rows.as_slice()),
            other => matches!(other, RowSource::Versions(_)),
        };
        if let Some(first_key) = run.keys.first().filter(|_| is_for_replica)
            && service.reads_on_replicas(&run.shard)
            && let Some(replies) = service
                .read_where_followed(&run.shard, first_key, self.read_request(&run.shard, &run.sent, &source))
                .await
        {
            return RowSource::Replica(replies.into_iter());
        }
        RowSource::NextSnapshot
    }
}
