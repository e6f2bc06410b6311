//! Unions, intersections and differences of sets and of sorted sets. All keys are read atomically.
//!
//! Each command opens its keys as the *operands* of a `Combination`, which computes the result.
//!
//! - `command_fn` wraps a command's body, which runs after its keys are read, and again if its write conflicts.
//! - `workspace` is the body's access to keys, memory and CPU time. Work is charged to it beforehand, in *steps* of about a nanosecond.
//!   A charge or a reservation of memory fails if it exceeds the command's limit.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::ops::Range;

use self::SetOperator::{Difference, Intersection, Union};
use self::SetOutput::{Count, Members, Stored};
use super::arguments::{abs_as_usize, double_or_error, or_unlimited, parse_at_least, refuse};
use super::listing::{begin_scored, write_members};
use super::typed::{ELEMENT_MEMORY_BYTES, ELEMENT_STEPS, RunResult, command_fn};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{ALL_KEYS, NO_KEY, ONE_KEY, Spec};
use crate::api::resp::reply::check_reply_bytes;
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::{Collection as _, Set, SortedSet};
use crate::types::{Key, ValueType};

/// Each row is `Spec::new(name, arity, flag, key positions, parser)`; see `spec.rs`. A negative arity is a minimum. In a parser, `a` is the
/// arguments and `l` the size limits.
/// `counts_keys(n)` says that argument `n` is the number of the keys that follow it.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("sunion", -2, "readonly", ALL_KEYS, |a, l| parse_set_operation(a, l, Union, None))
        .about("set", "1.0.0", O_ALL, "The members of any of the sets"),
    Spec::new("sinter", -2, "readonly", ALL_KEYS, |a, l| parse_set_operation(a, l, Intersection, None))
        .about("set", "1.0.0", O_ALL, "The members of all of the sets"),
    Spec::new("sdiff", -2, "readonly", ALL_KEYS, |a, l| parse_set_operation(a, l, Difference, None))
        .about("set", "1.0.0", O_ALL, "The members of the first set alone"),
    Spec::new("sunionstore", -3, "write", ALL_KEYS, |a, l| parse_set_operation(a, l, Union, Some("sunionstore")))
        .about("set", "1.0.0", O_ALL, "Sets a key to the result of SUNION"),
    Spec::new("sinterstore", -3, "write", ALL_KEYS, |a, l| parse_set_operation(a, l, Intersection, Some("sinterstore")))
        .about("set", "1.0.0", O_ALL, "Sets a key to the result of SINTER"),
    Spec::new("sdiffstore", -3, "write", ALL_KEYS, |a, l| parse_set_operation(a, l, Difference, Some("sdiffstore")))
        .about("set", "1.0.0", O_ALL, "Sets a key to the result of SDIFF"),
    Spec::new("sintercard", -3, "readonly", NO_KEY, parse_sintercard)
        .about("set", "7.0.0", O_ALL, "How many members the sets have in common")
        .counts_keys(1),
    Spec::new("zunion", -3, "readonly", NO_KEY, |a, l| parse_sorted_set_operation(a, l, "zunion", Union, Members))
        .about("sorted-set", "6.2.0", O_ALL, "The members of any of the sets")
        .counts_keys(1),
    Spec::new("zinter", -3, "readonly", NO_KEY, |a, l| parse_sorted_set_operation(a, l, "zinter", Intersection, Members))
        .about("sorted-set", "6.2.0", O_ALL, "The members of all of the sets")
        .counts_keys(1),
    Spec::new("zdiff", -3, "readonly", NO_KEY, |a, l| parse_sorted_set_operation(a, l, "zdiff", Difference, Members))
        .about("sorted-set", "6.2.0", O_ALL, "The members of the first set alone")
        .counts_keys(1),
    Spec::new("zunionstore", -4, "write", ONE_KEY, |a, l| parse_sorted_set_operation(a, l, "zunionstore", Union, Stored))
        .about("sorted-set", "2.0.0", O_ALL, "Sets a key to the result of ZUNION")
        .counts_keys(2),
    Spec::new("zinterstore", -4, "write", ONE_KEY, |a, l| parse_sorted_set_operation(a, l, "zinterstore", Intersection, Stored))
        .about("sorted-set", "2.0.0", O_ALL, "Sets a key to the result of ZINTER")
        .counts_keys(2),
    Spec::new("zdiffstore", -4, "write", ONE_KEY, |a, l| parse_sorted_set_operation(a, l, "zdiffstore", Difference, Stored))
        .about("sorted-set", "6.2.0", O_ALL, "Sets a key to the result of ZDIFF")
        .counts_keys(2),
    Spec::new("zintercard", -3, "readonly", NO_KEY, |a, l| parse_sorted_set_operation(a, l, "zintercard", Intersection, Count))
        .about("sorted-set", "7.0.0", O_ALL, "How many members the sets have in common")
        .counts_keys(1),
];

const O_ALL: &str = "O(N log N) where N is the number of members of all sets";

/// The memory overhead of one member of a union. It counts against the size limit of a reply.
const UNION_MEMBER_BYTES: usize = 64;

/// The cost of going through a sorted set to find scores.
const STEPS_PER_SCANNED_BYTE: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum SetOperator {
    Union,
    Intersection,
    Difference,
}

/// What a command does with its result: replies with the members, stores them under a key, or replies with their number.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SetOutput {
    Members,
    Stored,
    Count,
}

type ScoredMembers<'a> = Vec<(f64, &'a [u8])>;

/// A set or a sorted set that takes part in an operation. The members of a plain set have the score 1.
enum SetOperand {
    Plain(Set),
    Sorted(SortedSet),
}

impl SetOperand {
    fn len(&self) -> usize {
        match self {
            Self::Plain(set) => set.len(),
            Self::Sorted(set) => set.len(),
        }
    }

    /// All members with their weighted scores. Also charges the cost of sorting them and writing them to the reply.
    fn entries(&self, weight: f64, workspace: &Workspace<'_>) -> RunResult<ScoredMembers<'_>> {
        let weighted = |(score, member)| (nan_to_zero(weight * score), member);
        match self {
            Self::Plain(set) => {
                workspace.charge_whole_collection(set).map(|()| set.names().map(|member| (weight, member)).collect())
            }
            Self::Sorted(set) => workspace.charge_whole_collection(set).map(|()| set.entries().map(weighted).collect()),
        }
    }

    /// The members at the indexes `indexes`, each with the score 0. Charges only for these members.
    fn members_at(&self, indexes: Range<usize>, workspace: &Workspace<'_>) -> RunResult<ScoredMembers<'_>> {
        workspace.reserve_element_memory(indexes.len() * ELEMENT_MEMORY_BYTES)?;
        workspace.charge_elements(indexes.len())?;
        Ok(match self {
            Self::Plain(set) => indexes.map(|index| (0.0, set.name(index))).collect(),
            Self::Sorted(set) => indexes.map(|index| (0.0, set.name(index))).collect(),
        })
    }

    /// The score that each of `wanted` has here.
    fn scores(&self, wanted: &[(f64, &[u8])], workspace: &Workspace<'_>) -> RunResult<Vec<Option<f64>>> {
        let names = wanted.iter().map(|(_, member)| *member);
        workspace.budget.charge(names.clone().map(|name| ELEMENT_STEPS + name.len()).sum())?;
        match self {
            Self::Plain(set) => Ok(names.map(|member| set.contains(member).then_some(1.0)).collect()),
            Self::Sorted(set) => {
                workspace.budget.charge(STEPS_PER_SCANNED_BYTE * set.bytes().len())?;
                Ok(set.scores(names))
            }
        }
    }
}

/// Redis turns a score that is NaN, such as 0 times infinity, into 0.
fn nan_to_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

/// An operation with its operands and options.
struct Combination {
    operator: SetOperator,
    /// Each with its weight.
    operands: Vec<(SetOperand, f64)>,
    /// Combines the scores that a member has in two operands.
    aggregate: fn(f64, f64) -> f64,
    with_scores: bool,
    /// The `LIMIT` of `SINTERCARD` and `ZINTERCARD`.
    count_max: usize,
}

impl Combination {
    /// Opens the keys as operands of weight 1. Without `allows_sorted`, a sorted set is a type error.
    fn open(
        operator: SetOperator,
        keys: &[Key],
        allows_sorted: bool,
        workspace: &mut Workspace<'_>,
    ) -> RunResult<Self> {
        let open = |key| match workspace.buffer.get(key).as_ref() {
            Some(value) if allows_sorted && value.value_type() == ValueType::SortedSet => {
                workspace.decode(Some(value)).map(SetOperand::Sorted)
            }
            value => workspace.decode(value).map(SetOperand::Plain),
        };
        let operands = keys.iter().map(open).map(|operand| Ok((operand?, 1.0))).collect::<RunResult<_>>()?;
        Ok(Self { operator, operands, aggregate: aggregate(b"sum")?, with_scores: false, count_max: usize::MAX })
    }

    fn read_options(&mut self, mut options: OptionReader<'_>, output: SetOutput) -> Result<(), Refusal> {
        // Differences and counts accept neither `WEIGHTS` nor `AGGREGATE`.
        let allows_weights = self.operator != Difference && output != Count;
        while options.remaining() > 0 {
            if allows_weights && options.take_with_operands("WEIGHTS", self.operands.len()) {
                for (_, weight) in &mut self.operands {
                    *weight = double_or_error(options.next_arg(), "weight value is not a float")?;
                }
            } else if allows_weights && options.take_with_operands("AGGREGATE", 1) {
                self.aggregate = aggregate(options.next_arg())?;
            } else if output == Members && options.take_flag("WITHSCORES") {
                self.with_scores = true;
            } else if output == Count {
                self.count_max = parse_limit(&mut options)?;
            } else {
                return Err(syntax());
            }
        }
        Ok(())
    }

    /// The resulting members, unordered.
    fn result(&self, workspace: &Workspace<'_>) -> RunResult<ScoredMembers<'_>> {
        let mut operands: Vec<_> = self.operands.iter().collect();
        // The smallest first: that is the least work, and the order in which Redis rounds its sums.
        if self.operator != Difference {
            operands.sort_by_key(|(operand, _)| operand.len());
        }
        match (self.operator, operands.split_first()) {
            // These two filter the first operand by the others.
            (Intersection | Difference, Some(((first, weight), others))) => {
                self.filter(first.entries(*weight, workspace)?, others, workspace)
            }
            (Union, _) | (_, None) => self.union(&operands, workspace),
        }
    }

    /// The size of an intersection, up to `count_max`. Goes through the smallest operand in chunks of doubling size, and stops as early
    /// as possible.
    fn count(&self, workspace: &Workspace<'_>) -> RunResult<usize> {
        let mut operands: Vec<_> = self.operands.iter().collect();
        operands.sort_by_key(|(operand, _)| operand.len());
        let [(first, _), others @ ..] = operands.as_slice() else { return Ok(0) };
        let (mut count, mut seen) = (0, 0);
        while count < self.count_max && seen < first.len() {
            // The next chunk is `seen..end`. The first has `count_max` members, and each later one as many as all before it.
            let end = seen.saturating_add(seen.max(self.count_max)).min(first.len());
            count += self.filter(first.members_at(seen..end, workspace)?, others, workspace)?.len();
            seen = end;
        }
        Ok(count.min(self.count_max))
    }

    /// Keeps the members that are in all of `others`, or for a difference, in none of them.
    fn filter<'a>(
        &self,
        mut kept: ScoredMembers<'a>,
        others: &[&(SetOperand, f64)],
        workspace: &Workspace<'_>,
    ) -> RunResult<ScoredMembers<'a>> {
        let keeps_common_members = self.operator == Intersection;
        for (other, weight) in others {
            let mut scores = other.scores(&kept, workspace)?.into_iter();
            kept.retain_mut(|(score, _)| {
                let Some(other_score) = scores.next().flatten() else { return !keeps_common_members };
                *score = (self.aggregate)(*score, weight * other_score);
                keeps_common_members
            });
        }
        Ok(kept)
    }

    fn union<'a>(&self, operands: &[&'a (SetOperand, f64)], workspace: &Workspace<'_>) -> RunResult<ScoredMembers<'a>> {
        let (mut all, mut bytes) = (HashMap::new(), 0);
        for (operand, weight) in operands {
            for (score, member) in operand.entries(*weight, workspace)? {
                all.entry(member).and_modify(|so_far| *so_far = (self.aggregate)(*so_far, score)).or_insert_with(
                    || {
                        bytes += member.len() + UNION_MEMBER_BYTES;
                        score
                    },
                );
                check_reply_bytes(bytes)?;
                workspace.reserve_element_memory(bytes)?;
            }
        }
        Ok(all.into_iter().map(|(member, score)| (score, member)).collect())
    }
}

/// The function that an `AGGREGATE` option names.
fn aggregate(name: &[u8]) -> Result<fn(f64, f64) -> f64, Refusal> {
    match &*name.to_ascii_lowercase() {
        b"sum" => Ok(|so_far, next| nan_to_zero(so_far + next)),
        b"min" => Ok(|so_far, next| if next < so_far { next } else { so_far }),
        b"max" => Ok(|so_far, next| if next > so_far { next } else { so_far }),
        _ => Err(syntax()),
    }
}

/// Parses `LIMIT n`, in which 0 means no limit.
fn parse_limit(options: &mut OptionReader<'_>) -> Result<usize, Refusal> {
    if !options.take_with_operands("LIMIT", 1) {
        return Err(syntax());
    }
    parse_at_least(0, options.next_arg(), "LIMIT can't be negative").map(or_unlimited)
}

/// `SUNION`, `SINTER` and `SDIFF`. If there is an `event` (the name of a keyspace notification), the result is stored under the first key.
fn parse_set_operation(
    args: Args<'_>,
    limits: Limits<'_>,
    operator: SetOperator,
    event: Option<&'static str>,
) -> Result<Request, Refusal> {
    let target = event.map(|_| limits.key(args.at(1))).transpose()?;
    let first_source = if event.is_some() { 2 } else { 1 };
    let sources = limits.keys(args.from(first_source))?;
    let keys = target.iter().chain(&sources).cloned().collect();
    let run = command_fn(args, move |_, workspace, reply| {
        let allows_sorted = false;
        let combination = Combination::open(operator, &sources, allows_sorted, workspace)?;
        let result = Set::default().with(combination.result(workspace)?.into_iter().map(|(_, member)| member));
        match target.as_ref().zip(event) {
            Some((target, event)) => workspace.store_result_and_reply(target, &result, event, reply)?,
            None => write_members(&result, reply),
        }
        Ok(())
    });
    Ok(Request::atomic(keys, run))
}

/// `SINTERCARD`.
fn parse_sintercard(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let count = parse_at_least(1, args.at(1), "numkeys should be greater than 0")?;
    if count > args.len() - 2 {
        return refuse("Number of keys can't be greater than number of args");
    }
    let (mut options, mut count_max) = (OptionReader::new(args, 2 + count), usize::MAX);
    while options.remaining() > 0 {
        count_max = parse_limit(&mut options)?;
    }
    let sources = limits.keys(args.from(2).take(count))?;
    let keys = sources.clone();
    let run = command_fn(args, move |_, workspace, reply| {
        let allows_sorted = false;
        let mut combination = Combination::open(Intersection, &sources, allows_sorted, workspace)?;
        combination.count_max = count_max;
        reply.count(combination.count(workspace)?);
        Ok(())
    });
    Ok(Request::atomic(keys, run))
}

/// `ZUNION`, `ZINTER`, `ZDIFF` and their forms that store or count.
fn parse_sorted_set_operation(
    args: Args<'_>,
    limits: Limits<'_>,
    name: &'static str,
    operator: SetOperator,
    output: SetOutput,
) -> Result<Request, Refusal> {
    // The source keys are the arguments `first..end`, and their number comes just before them.
    let first = if output == Stored { 3 } else { 2 };
    let end = match integer(args.at(first - 1))? {
        ..1 => return refuse(&format!("at least 1 input key is needed for '{name}' command")),
        count if abs_as_usize(count) > args.len() - first => return Err(syntax()),
        count => first + abs_as_usize(count),
    };
    let target = (output == Stored).then(|| limits.key(args.at(1))).transpose()?;
    let sources = limits.keys(args.from(first).take(end - first))?;
    let keys = target.iter().chain(&sources).cloned().collect();
    let run = command_fn(args, move |args, workspace, reply| {
        let allows_sorted = true;
        let mut combination = Combination::open(operator, &sources, allows_sorted, workspace)?;
        combination.read_options(OptionReader::new(args, end), output)?;
        if output == Count {
            return combination.count(workspace).map(|count| reply.count(count));
        }
        let mut result = combination.result(workspace)?;
        match &target {
            Some(target) => {
                workspace.store_result_and_reply(target, &SortedSet::default().with(result), name, reply)?;
            }
            None => {
                // No score is NaN.
                result.sort_unstable_by(|one, other| one.partial_cmp(other).unwrap_or(Ordering::Equal));
                let write_member = begin_scored(result.len(), combination.with_scores, reply);
                result.iter().for_each(|(score, member)| write_member(*score, member, reply));
            }
        }
        Ok(())
    });
    Ok(Request::atomic(keys, run))
}
