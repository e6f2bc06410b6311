//! Commands on ranges of a sorted set: by rank, by score, or by name where all scores are equal.

use std::ops::Range;

use self::RangeBy::{Name, Rank, Score};
use super::arguments::{Indexes, lenient_double, refuse};
use super::listing::{Listed, scored};
use super::typed::{Adds, Effort, HELD_ELEMENT_BYTES, edit, program, read};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::commands::spec::{O_ANSWERED, O_LENGTH, O_LOG, ONE_KEY, Spec, TWO_KEYS};
use crate::api::resp::request::Request;
use crate::collections::{Collection as _, SortedSet};

/// Each row has a name, an arity (negative: at least that many words), a flag, the keys' positions and a parser (`spec.rs`). A parser takes
/// the arguments `a` and the size limits `l`.
#[rustfmt::skip]
pub(in crate::api::resp::commands) static COMMANDS: &[Spec] = &[
    Spec::new("zrange", -4, "readonly", ONE_KEY, |a, l| range(a, l, None))
        .about("sorted-set", "1.2.0", O_ANSWERED, "The members in a range of ranks, scores or names"),
    Spec::new("zrevrange", -4, "readonly", ONE_KEY, |a, l| range(a, l, Some((Rank, true))))
        .about("sorted-set", "1.2.0", O_ANSWERED, "The members in a range of ranks, downward"),
    Spec::new("zrangebyscore", -4, "readonly", ONE_KEY, |a, l| range(a, l, Some((Score, false))))
        .about("sorted-set", "1.0.5", O_ANSWERED, "The members in a range of scores"),
    Spec::new("zrevrangebyscore", -4, "readonly", ONE_KEY, |a, l| range(a, l, Some((Score, true))))
        .about("sorted-set", "2.2.0", O_ANSWERED, "The members in a range of scores, downward"),
    Spec::new("zrangebylex", -4, "readonly", ONE_KEY, |a, l| range(a, l, Some((Name, false))))
        .about("sorted-set", "2.8.9", O_ANSWERED, "The members in a range of names"),
    Spec::new("zrevrangebylex", -4, "readonly", ONE_KEY, |a, l| range(a, l, Some((Name, true))))
        .about("sorted-set", "2.8.9", O_ANSWERED, "The members in a range of names, downward"),
    Spec::new("zrangestore", -5, "write", TWO_KEYS, store)
        .about("sorted-set", "6.2.0", O_LENGTH, "Sets a key to a range of a sorted set"),
    Spec::new("zcount", 4, "readonly", ONE_KEY, |a, l| count(a, l, Score))
        .about("sorted-set", "2.0.0", O_LOG, "How many members are in a range of scores"),
    Spec::new("zlexcount", 4, "readonly", ONE_KEY, |a, l| count(a, l, Name))
        .about("sorted-set", "2.8.9", O_LOG, "How many members are in a range of names"),
    Spec::new("zremrangebyrank", 4, "write", ONE_KEY, |a, l| remove(a, l, Rank, "zremrangebyrank"))
        .about("sorted-set", "2.0.0", O_LENGTH, "Removes the members in a range of ranks"),
    Spec::new("zremrangebyscore", 4, "write", ONE_KEY, |a, l| remove(a, l, Score, "zremrangebyscore"))
        .about("sorted-set", "1.2.0", O_LENGTH, "Removes the members in a range of scores"),
    Spec::new("zremrangebylex", 4, "write", ONE_KEY, |a, l| remove(a, l, Name, "zremrangebylex"))
        .about("sorted-set", "2.8.9", O_LENGTH, "Removes the members in a range of names"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum RangeBy {
    Rank,
    Score,
    Name,
}

/// A boundary between two members. With `true` it comes after the members that equal the score or name.
enum RangeEdge {
    Lowest,
    Highest,
    Score(f64, bool),
    Name(Vec<u8>, bool),
}

impl RangeEdge {
    fn parse(by: RangeBy, word: &[u8], is_upper: bool) -> Result<Self, Refusal> {
        let excluded = word.strip_prefix(b"(");
        // The boundary comes after equal members for an inclusive upper end, and for an exclusive lower end.
        let is_behind = is_upper == excluded.is_none();
        match word {
            _ if by == Score => match lenient_double(excluded.unwrap_or(word)) {
                Some(score) => Ok(Self::Score(score, is_behind)),
                None => refuse("min or max is not a float"),
            },
            b"-" => Ok(Self::Lowest),
            b"+" => Ok(Self::Highest),
            [b'(' | b'[', name @ ..] => Ok(Self::Name(name.to_vec(), is_behind)),
            _ => refuse("min or max not valid string range item"),
        }
    }

    /// How many members come before it.
    fn rank(&self, set: &SortedSet) -> usize {
        match self {
            Self::Lowest => 0,
            Self::Highest => set.len(),
            Self::Score(edge, is_behind) => set.rank_of_score(*edge, *is_behind),
            Self::Name(edge, is_behind) => set.rank_of_name(edge, *is_behind),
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
            _ => Ok(Self::Between(RangeEdge::parse(by, low, false)?, RangeEdge::parse(by, high, true)?)),
        }
    }

    /// The ranks of the members that are in this range.
    fn of(&self, set: &SortedSet) -> Range<usize> {
        match self {
            Self::Ranks(indexes) => indexes.of(set.len()),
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
    skipped: usize,
    count_max: usize,
}

impl RangeQuery {
    /// `fixed` is what the command's name already determines: the kind of range, and whether it is reversed. `stores` is true for
    /// `ZRANGESTORE`, which has a second key before the range.
    fn parse(args: Args<'_>, fixed: Option<(RangeBy, bool)>, stores: bool) -> Result<Self, Refusal> {
        let mut options = OptionReader::new(args, 2 + usize::from(stores));
        let (from, to) = (options.word(), options.word());
        // `limit` is the offset and the count of `LIMIT`. In `takes`, the number says how many operands must follow the option.
        let ((mut by, mut is_reverse), mut with_scores, mut limit) = (fixed.unzip(), false, (0, -1));
        while options.left() > 0 {
            if !stores && options.takes("WITHSCORES", 0) {
                with_scores = true;
            } else if options.takes("LIMIT", 2) {
                limit = (integer(options.word())?, integer(options.word())?);
            } else if is_reverse.is_none() && options.takes("REV", 0) {
                is_reverse = Some(true);
            } else if by.is_none() && options.takes("BYSCORE", 0) {
                by = Some(Score);
            } else if by.is_none() && options.takes("BYLEX", 0) {
                by = Some(Name);
            } else {
                return Err(syntax());
            }
        }
        let is_reverse = is_reverse == Some(true);
        let range = match by.unwrap_or(Rank) {
            Rank if limit.1 != -1 => {
                refuse("syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
            }
            Name if with_scores => refuse("syntax error, WITHSCORES not supported in combination with BYLEX"),
            by @ (Score | Name) if is_reverse => MemberRange::parse(by, to, from),
            by => MemberRange::parse(by, from, to),
        }?;
        let [skipped, count_max] = match range {
            MemberRange::Ranks(indexes) => [0, indexes.count_max()],
            // A negative offset skips all, and a negative count takes all.
            MemberRange::Between(..) => [limit.0, limit.1].map(|number| usize::try_from(number).unwrap_or(usize::MAX)),
        };
        Ok(Self { range, is_reverse, with_scores, skipped, count_max })
    }

    /// The ranks to reply with, after `LIMIT` is applied.
    fn span(&self, set: &SortedSet) -> Listed {
        let all = self.range.of(set);
        let skipped = self.skipped.min(all.len());
        let count = self.count_max.min(all.len() - skipped);
        let start = match self.range {
            _ if !self.is_reverse => all.start + skipped,
            // In reverse, the ranks that the client gave count from the highest member.
            MemberRange::Ranks(_) => set.len() - all.end,
            MemberRange::Between(..) => all.end - skipped - count,
        };
        (start..start + count, self.is_reverse)
    }
}

/// `ZRANGE` and its older variants, such as `ZREVRANGEBYSCORE`. `fixed` is as in `RangeQuery::parse`.
fn range(args: Args<'_>, limits: Limits<'_>, fixed: Option<(RangeBy, bool)>) -> Result<Request, Refusal> {
    let asked = RangeQuery::parse(args, fixed, false)?;
    read(args, limits, Effort::Elements(asked.count_max), move |set, _, reply| {
        scored(set, asked.span(set), asked.with_scores, reply);
    })
}

/// `ZRANGESTORE`.
fn store(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (asked, to, from) = (RangeQuery::parse(args, None, true)?, limits.key(args.at(1))?, limits.key(args.at(2))?);
    let keys = vec![to.clone(), from.clone()];
    let run = program(args, move |_, work, reply| {
        // The source is only read. Opening it and `pay_each` charge the command's work budget, and `check_collection` bounds its memory.
        let set = work.open_to_change(&from)?;
        let (ranks, _) = asked.span(&set);
        work.pay_each(ranks.len())?;
        work.check_collection(ranks.len() * HELD_ELEMENT_BYTES)?;
        let entries = ranks.map(|rank| set.entry(rank));
        work.store(&to, &SortedSet::default().with(entries), "zrangestore", reply)
    });
    Ok(Request::atomic(keys, run))
}

/// `ZCOUNT` and `ZLEXCOUNT`.
fn count(args: Args<'_>, limits: Limits<'_>, by: RangeBy) -> Result<Request, Refusal> {
    let range = MemberRange::parse(by, args.at(2), args.at(3))?;
    read(args, limits, Effort::Lookup, move |set, _, reply| reply.count(range.of(set).len()))
}

/// The `ZREMRANGEBY` commands. `event` is the name of the keyspace notification.
fn remove(args: Args<'_>, limits: Limits<'_>, by: RangeBy, event: &'static str) -> Result<Request, Refusal> {
    let range = MemberRange::parse(by, args.at(2), args.at(3))?;
    edit(args, limits, Adds::Nothing, move |set: &SortedSet, editor, reply| {
        let ranks = range.of(set);
        if set.is_paged() {
            editor.work.pay_each(ranks.len())?;
        }
        editor.save_counted(set, &set.without_ranks(ranks), event, reply)
    })
}
