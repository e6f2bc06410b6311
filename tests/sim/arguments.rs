//! The command line: ours, and as much of the usual test harness's as `cargo test` and its kin rely on.

use std::ops::Range;

use crate::children::{CHILD, Until};

/// What `cargo test` does.
const SHORT: Tier = Tier {
    seeds: 6,
    seeds_twice: 1,
    checks: &[
        Check::Determinism,
        Check::Seeds,
        Check::Log,
        Check::Refounding,
        Check::Absences,
        Check::OldKeys,
        Check::HotKeys,
    ],
};
/// What `--ignored` and `--include-ignored` do.
const LONG: Tier = Tier {
    seeds: 40,
    seeds_twice: 6,
    checks: &[
        Check::Determinism,
        Check::Bugs,
        Check::Seeds,
        Check::Log,
        Check::Refounding,
        Check::Absences,
        Check::WithoutCopies,
        Check::OldKeys,
        Check::HotKeys,
        Check::Fleet,
    ],
};
/// The harness's flags that mean nothing here, and those of them that take a value.
const FLAGS: &[&str] = &["--nocapture", "--no-capture", "--show-output", "--report-time", "-q", "--quiet"];
const VALUED: &[&str] = &["--test-threads", "--format", "--color", "--logfile", "-Z"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Check {
    Seeds,
    Log,
    Determinism,
    Bugs,
    /// This and the following run in this very process, so they come last.
    Refounding,
    Absences,
    WithoutCopies,
    OldKeys,
    HotKeys,
    Fleet,
}

impl Check {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Seeds => "seeds",
            Self::Log => "log",
            Self::Determinism => "determinism",
            Self::Bugs => "bugs",
            Self::Refounding => "refounding",
            Self::Absences => "absences",
            Self::WithoutCopies => "without-copies",
            Self::OldKeys => "old-keys",
            Self::HotKeys => "hot-keys",
            Self::Fleet => "fleet",
        }
    }
}

/// How much a run does unless its arguments name a number.
struct Tier {
    seeds: u64,
    /// How many of them it lives through twice.
    seeds_twice: u64,
    checks: &'static [Check],
}

pub(crate) struct Arguments {
    tier: Tier,
    pub(crate) checks: Vec<Check>,
    pub(crate) from: u64,
    count: Option<u64>,
    pub(crate) until: Until,
    /// `--ignored`: what does not depend on a seed is left to a plain `cargo test`.
    pub(crate) only_ignored: bool,
}

impl Arguments {
    pub(crate) fn seeds(&self, check: Check) -> Range<u64> {
        let usual = if matches!(check, Check::Seeds | Check::Log) { self.tier.seeds } else { self.tier.seeds_twice };
        self.from..self.from.saturating_add(self.count.unwrap_or(usual))
    }

    /// Whether it is a run that has to see all that is to be seen.
    pub(crate) fn is_whole(&self) -> bool {
        self.until == Until::End && self.count.unwrap_or(self.tier.seeds) >= LONG.seeds
    }
}

pub(crate) enum Task {
    /// One world, for a parent.
    Child(u64),
    /// One world, with its story.
    Replay(u64),
    Checks(Arguments),
    Nothing,
}

/// What this process is for; `Err` says what is wrong with its arguments.
pub(crate) fn read() -> Result<Task, String> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let seed = std::env::var("SEED").ok();
    parse(&arguments, seed.as_deref())
}

fn parse(arguments: &[String], seed: Option<&str>) -> Result<Task, String> {
    let (mut filters, mut skips) = (Vec::new(), Vec::new());
    let (mut exact, mut list, mut only_ignored, mut tier) = (false, false, false, SHORT);
    let (mut from, mut count, mut until) = (0, None, Until::End);
    let mut rest = arguments.iter();
    while let Some(argument) = rest.next() {
        let (flag, joined) = match argument.split_once('=') {
            Some((flag, value)) if flag.starts_with('-') => (flag, Some(value)),
            _ => (argument.as_str(), None),
        };
        let mut value = || joined.or_else(|| rest.next().map(String::as_str)).ok_or(format!("{flag} wants a value"));
        match flag {
            CHILD => return Ok(Task::Child(number(flag, value()?)?)),
            "--seeds" => count = Some(number(flag, value()?)?),
            "--from" => from = number(flag, value()?)?,
            "--until-failure" => until = Until::Failure,
            "--skip" => skips.push(value()?.to_owned()),
            "--exact" => exact = true,
            "--list" => list = true,
            "--ignored" => (only_ignored, tier) = (true, LONG),
            "--include-ignored" => tier = LONG,
            _ if FLAGS.contains(&flag) || flag == "-Zunstable-options" => {}
            _ if VALUED.contains(&flag) => drop(value()?),
            _ if flag.starts_with('-') => {
                return Err(format!("{flag} is not known: --seeds N, --from S, --until-failure, or SEED=n"));
            }
            _ => filters.push(argument.clone()),
        }
    }
    let fits = |name: &str, filter: &String| if exact { name == filter } else { name.contains(filter.as_str()) };
    let wanted = |check: &Check| {
        let name = check.name();
        (filters.is_empty() || filters.iter().any(|filter| fits(name, filter)))
            && !skips.iter().any(|skip| fits(name, skip))
    };
    if list {
        // For nextest, a check is ignored or it is not.
        let is_listed = |check: &Check| wanted(check) && !(only_ignored && SHORT.checks.contains(check));
        let checks: Vec<Check> = LONG.checks.iter().copied().filter(is_listed).collect();
        checks.iter().for_each(|check| println!("{}: test", check.name()));
        return Ok(Task::Nothing);
    }
    let is_run = |check: &Check| tier.checks.contains(check) || filters.iter().any(|filter| filter == check.name());
    let checks: Vec<Check> = LONG.checks.iter().copied().filter(wanted).filter(is_run).collect();
    match seed {
        _ if checks.is_empty() => Ok(Task::Nothing),
        Some(seed) => Ok(Task::Replay(number("SEED", seed)?)),
        None => Ok(Task::Checks(Arguments { tier, checks, from, count, until, only_ignored })),
    }
}

fn number(what: &str, value: &str) -> Result<u64, String> {
    value.parse().map_err(|_| format!("{what} wants a number, not {value:?}"))
}
