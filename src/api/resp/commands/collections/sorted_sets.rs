//! Commands on single members of a sorted set. Those on ranges are in `ranges.rs`.
//!
//! `read` and `edit_request` (`typed.rs`) run a closure on the sorted set that argument 1 names. A small set is stored as one value, in the order
//! of its scores, so finding a member by name scans it. CPU work is counted in *steps* of about a nanosecond.

use std::collections::BTreeMap;

use super::arguments::{double, refuse};
use super::typed::{
    CHARGED_SEARCHES_MAX, ELEMENT_STEPS, QuotaGrowth, ReadCost, edit_request, length, read, scan_steps,
};
use crate::api::admission::budget::Stop;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, syntax, wrong_arity};
use crate::api::resp::commands::spec::{O_1, O_LOG, ONE_KEY, Spec};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::api::resp::workspace::Workspace;
use crate::collections::{Collection as _, SortedSet};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("zadd", -4, "write", ONE_KEY, |a, l| add(a, l, false))
        .about("sorted-set", "1.2.0", O_LOG, "Adds members, or changes their scores")
        .costs(score_parsing_steps),
    Spec::new("zincrby", 4, "write", ONE_KEY, |a, l| add(a, l, true))
        .about("sorted-set", "1.2.0", O_LOG, "Adds to the score of a member"),
    Spec::new("zrem", -3, "write", ONE_KEY, remove)
        .about("sorted-set", "1.2.0", O_LOG, "Removes members"),
    Spec::new("zcard", 2, "readonly", ONE_KEY, length::<SortedSet>)
        .about("sorted-set", "1.2.0", O_1, "How many members there are"),
    Spec::new("zscore", 3, "readonly", ONE_KEY, |a, l| read(a, l, ReadCost::Scan, write_scores))
        .about("sorted-set", "1.2.0", O_LOG, "The score of a member"),
    Spec::new("zmscore", -3, "readonly", ONE_KEY, zmscore)
        .about("sorted-set", "6.2.0", O_LOG, "The scores of members"),
    Spec::new("zrank", -3, "readonly", ONE_KEY, |a, l| rank(a, l, false))
        .about("sorted-set", "2.0.0", O_LOG, "How many members come before a given one"),
    Spec::new("zrevrank", -3, "readonly", ONE_KEY, |a, l| rank(a, l, true))
        .about("sorted-set", "2.0.0", O_LOG, "How many members come after a given one"),
];

/// The cost in steps of parsing a command that consists mostly of numbers.
pub(super) fn score_parsing_steps(bytes: usize) -> usize {
    ELEMENT_STEPS + 8 * bytes
}

/// The options of `ZADD`. In the order of the fields: `NX`, `XX`, `CH`, `GT`, `LT` and `INCR`.
#[derive(Clone, Copy, Default)]
pub(super) struct ZaddOptions {
    pub(super) only_new: bool,
    pub(super) only_existing: bool,
    pub(super) counts_changed: bool,
    pub(super) only_greater: bool,
    pub(super) only_less: bool,
    pub(super) increments: bool,
}

impl ZaddOptions {
    /// The score that a member gets. `None` if the member is left unchanged.
    fn new_score(self, before: Option<f64>, given: f64) -> Result<Option<f64>, Refusal> {
        let Some(before) = before else { return Ok((!self.only_existing).then_some(given)) };
        if self.only_new {
            return Ok(None);
        }
        let after = if self.increments { before + given } else { given };
        if after.is_nan() {
            return refuse("resulting score is not a number (NaN)");
        }
        let is_wrong_direction = (self.only_greater && after <= before) || (self.only_less && after >= before);
        Ok((!is_wrong_direction).then_some(after))
    }

    /// Builds the request that gives members these `scores`. The arguments end with a group of `width` words for each score, and each group
    /// ends with its member: `score member` for `ZADD`, `longitude latitude member` for `GEOADD`.
    pub(super) fn request(
        self,
        args: Args<'_>,
        limits: Limits<'_>,
        scores: Vec<f64>,
        width: usize,
    ) -> Result<Request, Refusal> {
        let first_group = args.len() - scores.len() * width;
        let first_member = first_group + width - 1;
        edit_request(args, limits, QuotaGrowth::Arguments, move |set: &SortedSet, context, reply| {
            let members = context.args.from(first_member).step_by(width);
            charge_searches(set, scores.len(), context.workspace)?;
            let stored_scores = set.scores(members.clone());
            let (mut changed_scores, mut reply_count, mut last_score) = (BTreeMap::new(), 0, None);
            for ((stored, member), given) in stored_scores.into_iter().zip(members).zip(&scores) {
                // A member that is named twice sees its first change.
                let before = changed_scores.get(member).copied().or(stored);
                last_score = self.new_score(before, *given)?;
                if let Some(after) = last_score
                    && last_score != before
                {
                    reply_count += usize::from(before.is_none() || self.counts_changed);
                    changed_scores.insert(member, after);
                }
            }
            if !changed_scores.is_empty() {
                let after = set.with(changed_scores.into_iter().map(|(member, score)| (score, member)));
                context.save(&after, if self.increments { "zincr" } else { "zadd" })?;
            }
            if self.increments {
                score_or_nil(last_score, reply);
            } else {
                reply.count(reply_count);
            }
            Ok(())
        })
    }
}

/// Charges for finding this many members by name: one pass over the set for each, up to a limit. `edit_request` has already charged for the first.
fn charge_searches(set: &SortedSet, names: usize, workspace: &Workspace<'_>) -> Result<(), Stop> {
    workspace.budget.charge(names.saturating_sub(1).min(CHARGED_SEARCHES_MAX) * scan_steps(set))
}

/// Parses `ZADD`, or `ZINCRBY` if `increments` is set.
fn add(args: Args<'_>, limits: Limits<'_>, increments: bool) -> Result<Request, Refusal> {
    let mut options = OptionReader::new(args, 2);
    let [only_new, only_old, counts_changed, only_up, only_down, incr] =
        options.flags(["NX", "XX", "CH", "GT", "LT", "INCR"]);
    let (operands, increments) = (options.remaining(), increments || incr);
    if operands == 0 || !operands.is_multiple_of(2) {
        return Err(syntax());
    }
    if only_new && only_old {
        return refuse("XX and NX options at the same time are not compatible");
    }
    if only_up && only_down || only_new && (only_up || only_down) {
        return refuse("GT, LT, and/or NX options at the same time are not compatible");
    }
    if increments && operands > 2 {
        return refuse("INCR option supports a single increment-element pair");
    }
    let scores = args.from(args.len() - operands).step_by(2).map(double).collect::<Result<_, _>>()?;
    ZaddOptions {
        only_new,
        only_existing: only_old,
        counts_changed,
        only_greater: only_up,
        only_less: only_down,
        increments,
    }
    .request(args, limits, scores, 2)
}

fn remove(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit_request(args, limits, QuotaGrowth::Nothing, |set: &SortedSet, context, reply| {
        charge_searches(set, context.args.len() - 2, context.workspace)?;
        context.save_if_resized_and_reply(set, &set.without(context.args.from(2)), "zrem", reply)
    })
}

fn score_or_nil(score: Option<f64>, reply: &mut Reply<'_>) {
    match score {
        Some(score) => reply.double(score),
        None => reply.nil(),
    }
}

fn write_scores(set: &SortedSet, args: Args<'_>, reply: &mut Reply<'_>) {
    set.scores(args.from(2)).into_iter().for_each(|score| score_or_nil(score, reply));
}

fn zmscore(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    read(args, limits, ReadCost::Scan, |set, args, reply| {
        reply.array(args.len() - 2);
        write_scores(set, args, reply);
    })
}

fn rank(args: Args<'_>, limits: Limits<'_>, is_reverse: bool) -> Result<Request, Refusal> {
    let with_score = match args.len() {
        3 => false,
        4 if args.is(3, "WITHSCORE") => true,
        4 => return Err(syntax()),
        _ => return Err(wrong_arity(if is_reverse { "zrevrank" } else { "zrank" })),
    };
    read(args, limits, ReadCost::Scan, move |set: &SortedSet, args, reply| {
        let reported_rank = |rank| if is_reverse { set.len() - 1 - rank } else { rank };
        match set.rank(args.at(2)) {
            None if with_score => reply.nil_array(),
            None => reply.nil(),
            Some(rank) if with_score => {
                reply.array(2);
                reply.count(reported_rank(rank));
                reply.double(set.score(rank));
            }
            Some(rank) => reply.count(reported_rank(rank)),
        }
    })
}
