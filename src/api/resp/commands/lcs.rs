//! `LCS`: the longest common subsequence of two values. Pure.
//!
//! If several have the same length, it finds the one that Redis finds.

use std::ops::RangeInclusive;

use super::bits::{bit, put_bit};
use super::spec::{Spec, TWO_KEYS};
use crate::api::admission::budget::{Budget, Stop};
use crate::api::resp::args::{Args, Limits, OptionReader, Refusal, integer, syntax};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("lcs", -3, "readonly", TWO_KEYS, parse)
        .about("string", "7.0.0", "O(N*M) where N and M are the lengths of the values", "What two values have in common"),
];

/// What to answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LcsForm {
    Text,
    Length,
    /// The positions of the matches in both values.
    Indexes {
        /// Leaves out shorter runs.
        run_min: usize,
        with_lengths: bool,
    },
}

/// The most pairs of bytes that are compared: half a second's work. Redis has the same limit, because it needs 512 MiB for that many.
const PAIRS_MAX: usize = 512 * 1024 * 1024 / 4;

/// The longest common subsequence.
#[derive(Debug, Default, PartialEq, Eq)]
struct Lcs {
    length: usize,
    /// Empty if only the length was asked for.
    text: Vec<u8>,
    /// The runs of bytes that are consecutive in both values, last run first.
    runs: Vec<(RangeInclusive<usize>, RangeInclusive<usize>)>,
}

fn parse(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let keys = [limits.key(args.at(1))?, limits.key(args.at(2))?];
    let (mut is_length, mut wants_indexes, mut run_min, mut with_lengths) = (false, false, 0, false);
    let mut options = OptionReader::new(args, 3);
    while options.remaining() > 0 {
        if options.take_flag("IDX") {
            wants_indexes = true;
        } else if options.take_flag("LEN") {
            is_length = true;
        } else if options.take_flag("WITHMATCHLEN") {
            with_lengths = true;
        } else if options.take_with_operands("MINMATCHLEN", 1) {
            run_min = usize::try_from(integer(options.next_arg())?).unwrap_or(0);
        } else {
            return Err(syntax());
        }
    }
    let form = match (is_length, wants_indexes) {
        (true, true) => {
            let why = "ERR If you want both the length and indexes, please just use IDX.";
            return Err(Refusal::new(why));
        }
        (true, _) => LcsForm::Length,
        (_, true) => LcsForm::Indexes { run_min, with_lengths },
        _ => LcsForm::Text,
    };
    Ok(Request::query(keys.clone(), move |workspace, reply| {
        let [one, other] = keys.each_ref().map(|key| workspace.buffer.get(key).unwrap_or_default());
        match check(one.as_bytes(), other.as_bytes()) {
            _ if one.is_collection() || other.is_collection() => {
                reply.error("ERR The specified keys must contain string values");
            }
            Ok(()) => Lcs::of(one.as_bytes(), other.as_bytes(), form, workspace.budget)?.answer(form, reply),
            Err(refusal) => reply.refusal(&refusal),
        }
        Ok(())
    }))
}

/// Refuses values that are too long together.
fn check(one: &[u8], other: &[u8]) -> Result<(), Refusal> {
    if (one.len() + 1).saturating_mul(other.len() + 1) > PAIRS_MAX {
        let why = "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len";
        return Err(Refusal::new(why));
    }
    Ok(())
}

/// The cost of comparing two values, in steps of the CPU budget: four, or about four nanoseconds, for each pair of bytes.
fn steps(one: &[u8], other: &[u8]) -> usize {
    (one.len() + 1).saturating_mul(other.len() + 1).saturating_mul(4)
}

impl Lcs {
    /// Takes time proportional to the number of byte pairs of `one` and `other`, and one bit of memory for each pair.
    fn of(one: &[u8], other: &[u8], form: LcsForm, budget: &Budget) -> Result<Self, Stop> {
        // Charge the whole cost first, so that a budget that is too small stops the work before it begins.
        budget.charge(steps(one, other))?;
        // One bit for each pair of prefixes: whether dropping the last byte of the first leaves a longer common subsequence than
        // dropping the last byte of the second.
        let mut drops_first = vec![0; if form == LcsForm::Length { 0 } else { (one.len() * other.len()).div_ceil(8) }];
        // For each prefix of `other`, the length of its longest common subsequence with the current prefix of `one`.
        let mut lengths = vec![0_u32; other.len() + 1];
        for (row, byte) in one.iter().enumerate() {
            // Charge each row again: a budget of time checks its deadline only when it is charged.
            budget.charge(steps(&[], other))?;
            // `diagonal`, `left` and `above` are the neighbours of the current cell in the usual dynamic-programming table.
            let (mut diagonal, mut left) = (0, 0);
            for (column, (length, candidate)) in lengths.iter_mut().skip(1).zip(other).enumerate() {
                let above = *length;
                if byte == candidate {
                    left = diagonal + 1;
                } else if above > left {
                    left = above;
                    put_bit(&mut drops_first, row * other.len() + column, true);
                }
                (diagonal, *length) = (above, left);
            }
        }
        let mut common = Self { length: lengths.last().map_or(0, |length| *length as usize), ..Self::default() };
        if form != LcsForm::Length {
            common.backtrack(one, other, &drops_first);
        }
        Ok(common)
    }

    /// Backtracks from the ends of both values.
    fn backtrack(&mut self, one: &[u8], other: &[u8], drops_first: &[u8]) {
        let (mut in_one, mut in_other) = (one.len(), other.len());
        let mut run = 0;
        while let (Some(row), Some(column)) = (in_one.checked_sub(1), in_other.checked_sub(1)) {
            if one.get(row) == other.get(column) {
                self.text.extend(one.get(row));
                (in_one, in_other) = (row, column);
                run += 1;
                continue;
            }
            self.end_run(in_one, in_other, std::mem::take(&mut run));
            if bit(drops_first, row * other.len() + column) { in_one = row } else { in_other = column }
        }
        self.end_run(in_one, in_other, run);
        self.text.reverse();
    }

    fn end_run(&mut self, in_one: usize, in_other: usize, length: usize) {
        if length > 0 {
            self.runs.push((in_one..=in_one + length - 1, in_other..=in_other + length - 1));
        }
    }

    fn answer(&self, form: LcsForm, reply: &mut Reply<'_>) {
        let (run_min, with_lengths) = match form {
            LcsForm::Text => return reply.bulk(&self.text),
            LcsForm::Length => return reply.count(self.length),
            LcsForm::Indexes { run_min, with_lengths } => (run_min, with_lengths),
        };
        let length = |run: &RangeInclusive<usize>| run.end() - run.start() + 1;
        let runs = self.runs.iter().filter(|(run, _)| length(run) >= run_min);
        reply.map(2);
        reply.bulk(b"matches");
        reply.array(runs.clone().count());
        for (in_one, in_other) in runs {
            reply.array(2 + usize::from(with_lengths));
            for run in [in_one, in_other] {
                reply.array(2);
                reply.count(*run.start());
                reply.count(*run.end());
            }
            if with_lengths {
                reply.count(length(in_one));
            }
        }
        reply.bulk(b"len");
        reply.count(self.length);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ALL: LcsForm = LcsForm::Indexes { run_min: 0, with_lengths: false };

    fn of(one: &[u8], other: &[u8], form: LcsForm) -> Lcs {
        Lcs::of(one, other, form, &Budget::of_steps(usize::MAX)).unwrap()
    }

    /// The example of Redis' documentation.
    #[test]
    fn the_longest_common_subsequence_is_found_with_its_places() {
        let common = of(b"ohmytext", b"mynewtext", ALL);
        assert_eq!(common, Lcs { length: 6, text: b"mytext".to_vec(), runs: vec![(4..=7, 5..=8), (2..=3, 0..=1)] });
        assert_eq!(of(b"", b"a", ALL), Lcs::default());
    }

    #[test]
    fn long_values_are_refused_where_redis_refuses_them() {
        let value = vec![0; 1 << 14];
        assert!(check(&value[1..], &value[..PAIRS_MAX / value.len() - 1]).is_ok());
        assert!(check(&value, &value[..PAIRS_MAX / value.len() - 1]).is_err());
    }

    /// The length of the longest common subsequence, computed naively from its definition.
    fn length(one: &[u8], other: &[u8]) -> usize {
        match (one, other) {
            ([a, one @ ..], [b, other @ ..]) if a == b => 1 + length(one, other),
            ([_, shorter @ ..], [_, less @ ..]) => length(shorter, other).max(length(one, less)),
            _ => 0,
        }
    }

    proptest! {
        #[test]
        fn the_result_is_a_subsequence_of_both_values_and_none_is_longer(one in "[abc]{0,9}", other in "[abc]{0,9}") {
            let (one, other) = (one.as_bytes(), other.as_bytes());
            let common = of(one, other, ALL);
            prop_assert_eq!(common.length, length(one, other));
            prop_assert_eq!(of(one, other, LcsForm::Length).length, common.length);
            for (value, which) in [(one, 0), (other, 1)] {
                let runs = common.runs.iter().rev().map(|run| if which == 0 { &run.0 } else { &run.1 });
                let from_runs: Vec<u8> = runs.flat_map(|run| value[run.clone()].iter().copied()).collect();
                prop_assert_eq!(&from_runs, &common.text);
            }
            prop_assert_eq!(common.text.len(), common.length);
        }
    }
}
