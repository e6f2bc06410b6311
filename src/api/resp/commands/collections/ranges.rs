//! Commands on ranges of a sorted set: by rank, by score, or by name (lexicographically) if all scores are equal.
//!
//! A member's *rank* is its index in the set's order. `read` and `edit_request` (`typed.rs`) run a closure on the set that argument 1 names.

use std::ops::Range;

use self::RangeBy::{Lex, Rank, Score};
use super::arguments::{Indexes, lenient_double, refuse};
use super::listing::{IndexSpan, write_scored_members};
use super::typed::{ELEMENT_MEMORY_BYTES, QuotaGrowth, ReadCost, command_fn, edit_request, read};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{O_LENGTH, O_LOG, O_REPLY_LENGTH, ONE_KEY, Spec, TWO_KEYS};
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, SortedSet};

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("zrange", -4, "readonly", ONE_KEY, |a, l| range(a, l, RangePreset::NONE))
        .about("sorted-set", "1.2.0", O_REPLY_LENGTH, "The members in a range of ranks, scores or names"),
    Spec::new("zrevrange", -4, "readonly", ONE_KEY, |a, l| range(a, l, RangePreset::descending(Rank)))
        .about("sorted-set", "1.2.0", O_REPLY_LENGTH, "The members in a range of ranks, downward"),
    Spec::new("zrangebyscore", -4, "readonly", ONE_KEY, |a, l| range(a, l, RangePreset::ascending(Score)))
        .about("sorted-set", "1.0.5", O_REPLY_LENGTH, "The members in a range of scores"),
    Spec::new("zrevrangebyscore", -4, "readonly", ONE_KEY, |a, l| range(a, l, RangePreset::descending(Score)))
        .about("sorted-set", "2.2.0", O_REPLY_LENGTH, "The members in a range of scores, downward"),
    Spec::new("zrangebylex", -4, "readonly", ONE_KEY, |a, l| range(a, l, RangePreset::ascending(Lex)))
        .about("sorted-set", "2.8.9", O_REPLY_LENGTH, "The members in a range of names"),
    Spec::new("zrevrangebylex", -4, "readonly", ONE_KEY, |a, l| range(a, l, RangePreset::descending(Lex)))
        .about("sorted-set", "2.8.9", O_REPLY_LENGTH, "The members in a range of names, downward"),
    Spec::new("zrangestore", -5, "write", TWO_KEYS, store)
        .about("sorted-set", "6.2.0", O_LENGTH, "Sets a key to a range of a sorted set"),
    Spec::new("zcount", 4, "readonly", ONE_KEY, |a, l| count(a, l, Score))
        .about("sorted-set", "2.0.0", O_LOG, "How many members are in a range of scores"),
    Spec::new("zlexcount", 4, "readonly", ONE_KEY, |a, l| count(a, l, Lex))
        .about("sorted-set", "2.8.9", O_LOG, "How many members are in a range of names"),
    Spec::new("zremrangebyrank", 4, "write", ONE_KEY, |a, l| remove(a, l, Rank, "zremrangebyrank"))
        .about("sorted-set", "2.0.0", O_LENGTH, "Removes the members in a range of ranks"),
    Spec::new("zremrangebyscore", 4, "write", ONE_KEY, |a, l| remove(a, l, Score, "zremrangebyscore"))
        .about("sorted-set", "1.2.0", O_LENGTH, "Removes the members in a range of scores"),
    Spec::new("zremrangebylex", 4, "write", ONE_KEY, |a, l| remove(a, l, Lex, "zremrangebylex"))
        .about("sorted-set", "2.8.9", O_LENGTH, "Removes the members in a range of names"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum RangeBy {
    Rank,
    Score,
    Lex,
}

/// What a command's name already determines, as `ZREVRANGEBYSCORE` does. `None` leaves the choice to the command's options.
#[derive(Clone, Copy)]
struct RangePreset {
    by: Option<RangeBy>,
    is_reverse: Option<bool>,
}

impl RangePreset {
    const NONE: Self = Self { by: None, is_reverse: None };

    fn ascending(by: RangeBy) -> Self {
        Self { by: Some(by), is_reverse: Some(false) }
    }

    fn descending(by: RangeBy) -> Self {
        Self { by: Some(by), is_reverse: Some(true) }
    }
}

#[derive(Clone, Copy)]
enum RangeSide {
    Lower,
    Upper,
}

/// A boundary between two members. It lies just before the members that equal its score or name, or just after them.
enum RangeEdge {
    Lowest,
    Highest,
    Score { score: f64, is_after_equal: bool },
    Lex { name: Vec<u8>, is_after_equal: bool },
}

impl RangeEdge {
    /// Parses one end of a range. After a `(`, the range excludes the score or name itself.
    fn parse(by: RangeBy, word: &[u8], side: RangeSide) -> Result<Self, Refusal> {
        let excluded = word.strip_prefix(b"(");
        let is_after_equal = match side {
            RangeSide::Lower => excluded.is_some(),
            RangeSide::Upper => excluded.is_none(),
        };
        if by == Score {
            let Some(score) = lenient_double(excluded.unwrap_or(word)) else {
                return refuse("min or max is not a float");
            };
            return Ok(Self::Score { score, is_after_equal });
        }
        match word {
            b"-" => Ok(Self::Lowest),
            b"+" => Ok(Self::Highest),
            [b'(' | b'[', name @ ..] => Ok(Self::Lex { name: name.to_vec(), is_after_equal }),
            _ => refuse("min or max not valid string range item"),
        }
    }

    /// How many members come before it.
    fn rank(&self, set: &SortedSet) -> usize {
        match self {
            Self::Lowest => 0,
            Self::Highest => set.len(),
            Self::Score { score, is_after_equal } => set.rank_of_score(*score, *is_after_equal),
            Self::Lex { name, is_after_equal } => set.rank_of_name(name, *is_after_equal),
        }
    }
}

enum MemberRange {
    Ranks(Indexes),
    Between(RangeEdge, RangeEdge),
}

impl MemberRange {
    fn parse(by: RangeBy, low: &[u8], high: &[u8]) -> Result<Self, Refusal> {
        match by {
            Rank => Indexes::parse(low, high).map(Self::Ranks),
            _ => Ok(Self::Between(
                RangeEdge::parse(by, low, RangeSide::Lower)?,
                RangeEdge::parse(by, high, RangeSide::Upper)?,
            )),
        }
    }

    /// The ranks of the members that are in this range.
    fn ranks_in(&self, set: &SortedSet) -> Range<usize> {
        match self {
            Self::Ranks(indexes) => indexes.resolve(set.len()),
            Self::Between(low, high) => {
                let start = low.rank(set);
                start..high.rank(set).max(start)
            }
        }
    }
}

/// What `ZRANGE` asks for.
struct RangeQuery {
    range: MemberRange,
    is_reverse: bool,
    with_scores: bool,
    /// The offset of `LIMIT`.
    offset: usize,
    count_max: usize,
}

impl RangeQuery {
    /// `stores` is true for `ZRANGESTORE`, which has a second key before the range.
    fn parse(args: Args<'_>, preset: RangePreset, stores: bool) -> Result<Self, Refusal> {
        let mut options = OptionReader::new(args, 2 + usize::from(stores));
        let (from, to) = (options.next_arg(), options.next_arg());
        let RangePreset { mut by, mut is_reverse } = preset;
        let mut with_scores = false;
        // The operands of `LIMIT`.
        let (mut offset, mut count) = (0, -1);
        while options.remaining() > 0 {
            if !stores && options.take_flag("WITHSCORES") {
                with_scores = true;
            } else if options.take_with_operands("LIMIT", 2) {
                (offset, count) = (integer(options.next_arg())?, integer(options.next_arg())?);
            } else if is_reverse.is_none() && options.take_flag("REV") {
                is_reverse = Some(true);
            } else if by.is_none() && options.take_flag("BYSCORE") {
                by = Some(Score);
            } else if by.is_none() && options.take_flag("BYLEX") {
                by = Some(Lex);
            } else {
                return Err(syntax());
            }
        }
        let is_reverse = is_reverse == Some(true);
        let range = match by.unwrap_or(Rank) {
            Rank if count != -1 => {
                refuse("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
            }
            Lex if with_scores => refuse("syntax error, WITHSCORES not supported in combination with BYLEX"),
            by @ (Score | Lex) if is_reverse => MemberRange::parse(by, to, from),
            by => MemberRange::parse(by, from, to),
        }?;
        let [offset, count_max] = match range {
            MemberRange::Ranks(indexes) => [0, indexes.count_max()],
            // A negative offset skips all, and a negative count takes all.
            MemberRange::Between(..) => [offset, count].map(|number| usize::try_from(number).unwrap_or(usize::MAX)),
        };
        Ok(Self { range, is_reverse, with_scores, offset, count_max })
    }

    /// The ranks to reply with, after `LIMIT` is applied.
    fn span(&self, set: &SortedSet) -> IndexSpan {
        let all = self.range.ranks_in(set);
        let offset = self.offset.min(all.len());
        let count = self.count_max.min(all.len() - offset);
        let start = match self.range {
            _ if !self.is_reverse => all.start + offset,
            // In reverse, the ranks that the client gave count from the highest member.
            MemberRange::Ranks(_) => set.len() - all.end,
            MemberRange::Between(..) => all.end - offset - count,
        };
        IndexSpan { indexes: start..start + count, is_reverse: self.is_reverse }
    }
}

/// `ZRANGE` and its older variants, such as `ZREVRANGEBYSCORE`.
fn range(args: Args<'_>, limits: Limits<'_>, preset: RangePreset) -> Result<Request, Refusal> {
    let query = RangeQuery::parse(args, preset, false)?;
    read(args, limits, ReadCost::Elements(query.count_max), move |set, _, reply| {
        write_scored_members(set, query.span(set), query.with_scores, reply);
    })
}

/// `ZRANGESTORE`.
fn store(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (query, to, from) =
        (RangeQuery::parse(args, RangePreset::NONE, true)?, limits.key(args.at(1))?, limits.key(args.at(2))?);
    let keys = vec![to.clone(), from.clone()];
    let run = command_fn(args, move |_, workspace, reply| {
        let set = workspace.open_and_charge(&from)?;
        let ranks = query.span(&set).indexes;
        workspace.charge_elements(ranks.len())?;
        workspace.reserve_element_memory(ranks.len() * ELEMENT_MEMORY_BYTES)?;
        let entries = ranks.map(|rank| set.entry(rank));
        workspace.store_result_and_reply(&to, &SortedSet::default().with(entries), "zrangestore", reply)
    });
    Ok(Request::atomic(keys, run))
}

/// `ZCOUNT` and `ZLEXCOUNT`.
fn count(args: Args<'_>, limits: Limits<'_>, by: RangeBy) -> Result<Request, Refusal> {
    let range = MemberRange::parse(by, args.at(2), args.at(3))?;
    read(args, limits, ReadCost::Lookup, move |set, _, reply| reply.count(range.ranks_in(set).len()))
}

/// The `ZREMRANGEBY` commands. `event` is the name of the keyspace notification.
fn remove(args: Args<'_>, limits: Limits<'_>, by: RangeBy, event: &'static str) -> Result<Request, Refusal> {
    let range = MemberRange::parse(by, args.at(2), args.at(3))?;
    edit_request(args, limits, QuotaGrowth::Nothing, move |set: &SortedSet, context, reply| {
        let ranks = range.ranks_in(set);
        if set.is_paged() {
            context.workspace.charge_elements(ranks.len())?;
        }
        context.save_if_resized_and_reply(set, &set.without_ranks(ranks), event, reply)
    })
}
