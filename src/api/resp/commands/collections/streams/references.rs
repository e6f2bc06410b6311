//! Deleting entries with regard to the consumer groups that still refer to them: `XDELEX`, `XACKDEL`, and the same options of trimming.
//!
//! A group *refers* to an entry that it has not been given yet, or that is pending in it.

use std::ops::{ControlFlow, Range};

use super::super::arguments::refuse;
use super::super::typed::{CommandContext, QuotaGrowth, RunResult, edit_request};
use super::common::parse_id;
use crate::api::resp::args::{Args, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{O_LOG, ONE_KEY, Spec};
use crate::api::resp::reply::Reply;
use crate::api::resp::workspace::Workspace;
use crate::collections::Collection as _;
use crate::collections::stream::{ConsumerGroup, Stream, StreamEdit, StreamId};
use crate::types::KeyspaceEvents;

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("xdelex", -5, "write", ONE_KEY, |a, l| edit_request(a, l, QuotaGrowth::Nothing, xdelex))
        .about("stream", "8.2.0", O_LOG, "Deletes entries, with regard to the groups that refer to them"),
    Spec::new("xackdel", -6, "write", ONE_KEY, |a, l| edit_request(a, l, QuotaGrowth::Nothing, xackdel))
        .about("stream", "8.2.0", O_LOG, "Acknowledges entries, and deletes them"),
];

// What the two commands answer for each id.
const NOT_FOUND: i64 = -1;
const DELETED: i64 = 1;
const STILL_REFERRED_TO: i64 = 2;

/// What the groups' references to an entry mean for its deletion.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum ReferencePolicy {
    /// `KEEPREF`: the deleted entry stays pending.
    #[default]
    Keep,
    /// `DELREF`: it is no longer pending in any group.
    Delete,
    /// `ACKED`: it is deleted only if no group refers to it.
    Respect,
}

impl ReferencePolicy {
    /// Takes the next option into `policy`, if it names one and is the first to do so.
    pub(super) fn parse_option(policy: &mut Option<Self>, options: &mut OptionReader<'_>) -> bool {
        if policy.is_some() {
            return false;
        }
        let all = [("KEEPREF", Self::Keep), ("DELREF", Self::Delete), ("ACKED", Self::Respect)];
        *policy = all.into_iter().find_map(|(name, named)| options.take_flag(name).then_some(named));
        policy.is_some()
    }

    /// Removes at most `count` of the oldest entries at the indexes `candidates`, which begin with the first. Returns how many.
    pub(super) fn trim(
        self,
        stream: &Stream,
        (candidates, count): (Range<usize>, usize),
        edit: &mut StreamEdit<'_>,
        workspace: &Workspace<'_>,
    ) -> RunResult<usize> {
        let groups = self.groups(stream, 1, workspace)?;
        if self == Self::Respect && !groups.is_empty() {
            return trim_acknowledged(stream, (candidates, count), &groups, edit, workspace);
        }
        for group in &groups {
            let pending = stream.pending_in(
                &group.name,
                None,
                &(stream.first_entry_id()..=stream.entry(candidates.start + count - 1).id),
            );
            workspace.charge_pending_entries(pending.len(), group.name.len())?;
            for id in pending.map(|index| stream.pending_at(index).id).filter(|id| stream.find_entry(*id).is_some()) {
                edit.remove_pending(&group.name, id);
            }
        }
        edit.trim(count);
        Ok(count)
    }

    /// The groups that matter under this policy. Charges for looking up `ids` pending entries in each.
    fn groups(self, stream: &Stream, ids: usize, workspace: &Workspace<'_>) -> RunResult<Vec<ConsumerGroup>> {
        if self == Self::Keep || !stream.has_groups() {
            return Ok(Vec::new());
        }
        let indexes = stream.groups();
        workspace.charge_elements(indexes.len())?;
        let groups: Vec<_> = indexes.map(|index| stream.group_at(index)).collect();
        let name_bytes = groups.iter().map(|group| group.name.len()).max().unwrap_or(0);
        workspace.charge_pending_entries(ids.saturating_mul(groups.len()), name_bytes)?;
        Ok(groups)
    }

    /// Whether the entry may be deleted. If so, removes the references that go with it.
    fn release(self, id: StreamId, groups: &[ConsumerGroup], edit: &mut StreamEdit<'_>) -> bool {
        if self == Self::Delete {
            for group in groups {
                edit.remove_pending(&group.name, id);
            }
            return true;
        }
        groups.iter().all(|group| id <= group.last_delivered_id && edit.pending_entry(&group.name, id).is_none())
    }
}

/// Trimming with `ACKED`, which passes over the entries that a group refers to.
fn trim_acknowledged(
    stream: &Stream,
    (candidates, count): (Range<usize>, usize),
    groups: &[ConsumerGroup],
    edit: &mut StreamEdit<'_>,
    workspace: &Workspace<'_>,
) -> RunResult<usize> {
    let delivered = groups.iter().map(|group| group.last_delivered_id).min().unwrap_or(StreamId::MAX);
    let end = stream.entries_after(delivered).start.min(candidates.end).max(candidates.start);
    let ids = stream.first_entry_id()..=delivered;
    let pending: Vec<_> = groups.iter().map(|group| stream.pending_in(&group.name, None, &ids)).collect();

    // The entries before the first pending one go as a range, without being read.
    let first_pending = pending.iter().filter_map(|indexes| Some(stream.pending_at(indexes.clone().next()?).id)).min();
    let range_end = first_pending.map_or(end, |id| stream.entries_from(id).start.clamp(candidates.start, end));
    let mut removed = count.min(range_end - candidates.start);
    edit.trim(removed);
    if removed == count {
        return Ok(removed);
    }

    let passed_max: usize = pending.iter().map(ExactSizeIterator::len).sum();
    let visited = range_end..end.min(range_end + (count - removed) + passed_max);
    workspace.charge_pending_entries(visited.len().saturating_mul(groups.len()), 0)?;
    let mut visited_ids = Vec::new();
    stream.walk_entries(visited, false, |entry| {
        visited_ids.push(entry.id);
        ControlFlow::Continue(())
    });
    // Unlike a deletion, trimming does not count for this id.
    let max_deleted_id = edit.header.max_deleted_id;
    for id in visited_ids {
        if removed < count && ReferencePolicy::Respect.release(id, groups, edit) {
            removed += usize::from(edit.delete_entry(id));
        }
    }
    edit.header.max_deleted_id = max_deleted_id;
    Ok(removed)
}

/// Parses `[KEEPREF | DELREF | ACKED] IDS count id...`, in any order. Redis looks at the ids themselves only later.
fn parse_options(args: Args<'_>, from: usize) -> Result<(ReferencePolicy, Vec<&[u8]>), Refusal> {
    let (mut options, mut policy, mut ids) = (OptionReader::new(args, from), None, None);
    while options.remaining() > 0 {
        if options.take_with_operands("IDS", 1) {
            let count = integer(options.next_arg()).ok().and_then(|count| usize::try_from(count).ok());
            let Some(count @ 1..) = count else { return refuse("Number of IDs must be a positive integer") };
            if count > options.remaining() {
                return refuse("The `numids` parameter must match the number of arguments");
            }
            ids = Some((0..count).map(|_| options.next_arg()).collect());
        } else if !ReferencePolicy::parse_option(&mut policy, &mut options) {
            return Err(syntax());
        }
    }
    Ok((policy.unwrap_or_default(), ids.ok_or_else(syntax)?))
}

/// `XDELEX key [policy] IDS count id...`
fn xdelex(stream: &Stream, context: &mut CommandContext<'_, '_>, reply: &mut Reply<'_>) -> RunResult {
    delete_each(stream, None, context, reply)
}

/// `XACKDEL key group [policy] IDS count id...`
fn xackdel(stream: &Stream, context: &mut CommandContext<'_, '_>, reply: &mut Reply<'_>) -> RunResult {
    delete_each(stream, Some(context.args.at(2)), context, reply)
}

/// With a group that `acknowledges` them, only the entries that are pending in it are deleted.
fn delete_each(
    stream: &Stream,
    acknowledges: Option<&[u8]>,
    context: &mut CommandContext<'_, '_>,
    reply: &mut Reply<'_>,
) -> RunResult {
    let (policy, ids) = parse_options(context.args, 2 + usize::from(acknowledges.is_some()))?;
    let mut results = vec![NOT_FOUND; ids.len()];
    if !stream.is_empty() && acknowledges.is_none_or(|group| stream.group(group).is_some()) {
        let ids: Vec<_> = ids.into_iter().map(parse_id).collect::<Result<_, _>>()?;
        context.workspace.charge_pending_entries(ids.len(), acknowledges.map_or(0, <[u8]>::len))?;
        let groups = policy.groups(stream, ids.len(), context.workspace)?;
        let (mut edit, mut event) = (stream.edit(), KeyspaceEvents::NO_EVENT);
        for (id, result) in ids.into_iter().zip(&mut results) {
            if acknowledges.is_some_and(|group| !edit.remove_pending(group, id)) {
                continue;
            }
            if !policy.release(id, &groups, &mut edit) {
                *result = STILL_REFERRED_TO;
            } else if edit.delete_entry(id) {
                (*result, event) = (DELETED, "xdel");
            } else if acknowledges.is_some() {
                // It was deleted while it was pending.
                *result = DELETED;
            }
        }
        context.workspace.save_edit(context.key, edit, event)?;
    }
    reply.array(results.len());
    results.into_iter().for_each(|result| reply.integer(result));
    Ok(())
}
