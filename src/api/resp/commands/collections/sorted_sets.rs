//! Commands on single members of a sorted set. Those on ranges are in `ranges.rs`.
//!
//! `spec.rs` explains the rows of `COMMANDS`. An arity counts the command's name, and a negative one is a minimum.
//! `read` and `edit` (`typed.rs`) run a closure on the sorted set that argument 1 names. `Effort` is the cost class of a read, and `Adds`
//! is what an edit counts against the quota. *Steps* are the unit in which a connection's work is counted, so that it yields in time.

use std::collections::BTreeMap;

use super::arguments::{double, refuse};
use super::typed::{Adds, ELEMENT_STEPS, Effort, edit, length, pass_steps, read};
use crate::api::admission::budget::Stop;
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, syntax, wrong_arity};
use crate::api::resp::commands::spec::{O_1, O_LOG, ONE_KEY, Spec};
use crate::api::resp::operation::Workspace;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, SortedSet};

#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("zadd", -4, "write", ONE_KEY, |a, l| add(a, l, false))
        .about("sorted-set", "1.2.0", O_LOG, "Adds members, or changes their scores")
        .costs(number_steps),
    Spec::new("zincrby", 4, "write", ONE_KEY, |a, l| add(a, l, true))
        .about("sorted-set", "1.2.0", O_LOG, "Adds to the score of a member"),
    Spec::new("zrem", -3, "write", ONE_KEY, remove)
        .about("sorted-set", "1.2.0", O_LOG, "Removes members"),
    Spec::new("zcard", 2, "readonly", ONE_KEY, length::<SortedSet>)
        .about("sorted-set", "1.2.0", O_1, "How many members there are"),
    Spec::new("zscore", 3, "readonly", ONE_KEY, |a, l| read(a, l, Effort::Pass, scores))
        .about("sorted-set", "1.2.0", O_LOG, "The score of a member"),
    Spec::new("zmscore", -3, "readonly", ONE_KEY, each_score)
        .about("sorted-set", "6.2.0", O_LOG, "The scores of members"),
    Spec::new("zrank", -3, "readonly", ONE_KEY, |a, l| rank(a, l, false))
        .about("sorted-set", "2.0.0", O_LOG, "How many members come before a given one"),
    Spec::new("zrevrank", -3, "readonly", ONE_KEY, |a, l| rank(a, l, true))
        .about("sorted-set", "2.0.0", O_LOG, "How many members come after a given one"),
];

/// The cost in steps of parsing a command that consists mostly of numbers.
pub(super) fn number_steps(bytes: usize) -> usize {
    ELEMENT_STEPS + 8 * bytes
}

/// The options of `ZADD`. In the order of the fields: `NX`, `XX`, `CH`, `GT`, `LT` and `INCR`.
#[derive(Clone, Copy, Default)]
pub(super) struct Scoring {
    pub(super) only_new: bool,
    pub(super) only_old: bool,
    pub(super) counts_changed: bool,
    pub(super) only_up: bool,
    pub(super) only_down: bool,
    pub(super) increments: bool,
}

impl Scoring {
    /// The score that a member gets. `None` if the member is left unchanged.
    fn score(self, before: Option<f64>, given: f64) -> Result<Option<f64>, Refusal> {
        let Some(before) = before else { return Ok((!self.only_old).then_some(given)) };
        match if self.increments { before + given } else { given } {
            _ if self.only_new => Ok(None),
            after if after.is_nan() => refuse("resulting score is not a number (NaN)"),
            after if self.only_up && after <= before || self.only_down && after >= before => Ok(None),
            after => Ok(Some(after)),
        }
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
        let first = args.len() - scores.len() * width + width - 1;
        edit(args, limits, Adds::Arguments, move |set: &SortedSet, editor, reply| {
            let names = editor.args.from(first).step_by(width);
            pay_search(set, scores.len(), editor.work)?;
            // `new` has the changed scores, so that a member named twice sees its first change. `counted` is the reply, or `last` with
            // `INCR`.
            let (mut new, mut counted, mut last) = (BTreeMap::new(), 0, None);
            for ((old, member), given) in set.scores(names.clone()).into_iter().zip(names).zip(&scores) {
                let before = new.get(member).copied().or(old);
                last = self.score(before, *given)?;
                if let Some(after) = last.filter(|_| last != before) {
                    counted += usize::from(before.is_none() || self.counts_changed);
                    new.insert(member, after);
                }
            }
            if !new.is_empty() {
                let after = set.with(new.into_iter().map(|(member, score)| (score, member)));
                editor.save(&after, if self.increments { "zincr" } else { "zadd" })?;
            }
            if self.increments {
                score_or_nil(last, reply);
            } else {
                reply.count(counted);
            }
            Ok(())
        })
    }
}

/// Charges for finding this many members by name: one pass over the set for each, up to eight. `edit` has already charged for the first.
fn pay_search(set: &SortedSet, names: usize, work: &Workspace<'_>) -> Result<(), Stop> {
    work.budget.pay(names.saturating_sub(1).min(8) * pass_steps(set))
}

/// Parses `ZADD`, or `ZINCRBY` if `increments` is set.
fn add(args: Args<'_>, limits: Limits<'_>, increments: bool) -> Result<Request, Refusal> {
    let mut options = OptionReader::new(args, 2);
    let [only_new, only_old, counts_changed, only_up, only_down, incr] =
        options.flags(["NX", "XX", "CH", "GT", "LT", "INCR"]);
    let (left, increments) = (options.left(), increments || incr);
    if left == 0 || !left.is_multiple_of(2) {
        return Err(syntax());
    }
    if only_new && only_old {
        return refuse("XX and NX options at the same time are not compatible");
    }
    if only_up && only_down || only_new && (only_up || only_down) {
        return refuse("GT, LT, and/or NX options at the same time are not compatible");
    }
    if increments && left > 2 {
        return refuse("INCR option supports a single increment-element pair");
    }
    let scores = args.from(args.len() - left).step_by(2).map(double).collect::<Result<_, _>>()?;
    Scoring { only_new, only_old, counts_changed, only_up, only_down, increments }.request(args, limits, scores, 2)
}

fn remove(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    edit(args, limits, Adds::Nothing, |set: &SortedSet, editor, reply| {
        pay_search(set, editor.args.len() - 2, editor.work)?;
        editor.save_counted(set, &set.without(editor.args.from(2)), "zrem", reply)
    })
}

fn score_or_nil(score: Option<f64>, reply: &mut Reply<'_>) {
    match score {
        Some(score) => reply.double(score),
        None => reply.nil(),
    }
}

fn scores(set: &SortedSet, args: Args<'_>, reply: &mut Reply<'_>) {
    set.scores(args.from(2)).into_iter().for_each(|score| score_or_nil(score, reply));
}

fn each_score(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    read(args, limits, Effort::Pass, |set, args, reply| {
        reply.array(args.len() - 2);
        scores(set, args, reply);
    })
}

fn rank(args: Args<'_>, limits: Limits<'_>, is_reverse: bool) -> Result<Request, Refusal> {
    let with_score = match args.len() {
        3 => false,
        4 if args.is(3, "WITHSCORE") => true,
        4 => return Err(syntax()),
        _ => return Err(wrong_arity(if is_reverse { "zrevrank" } else { "zrank" })),
    };
    read(args, limits, Effort::Pass, move |set: &SortedSet, args, reply| {
        let told = |rank| if is_reverse { set.len() - 1 - rank } else { rank };
        match set.rank(args.at(2)) {
            None if with_score => reply.nil_array(),
            None => reply.nil(),
            Some(rank) if with_score => {
                reply.array(2);
                reply.count(told(rank));
                reply.double(set.score(rank));
            }
            Some(rank) => reply.count(told(rank)),
        }
    })
}
