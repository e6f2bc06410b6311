//! All Redis commands, with one file for each family: their syntax, description, cost and implementation.
//!
//! Each family begins with its table of [`Spec`]s. A spec's function parses the arguments and returns a [`Request`], which carries the
//! command's meaning as an update or a closure. Nothing outside this folder knows a command on keys by name.
//!
//! The families of commands on keys are pure. `database` and `scripting` also have *jobs*: commands that wait for the service.

mod bitfield;
mod bits;
mod bounded_counters;
mod channels;
mod client;
mod collections;
mod conditional;
mod connection;
mod counters;
mod database;
mod dump;
mod expiry;
mod float;
mod hyperloglog;
mod introspection;
mod keys;
mod lcs;
mod missing;
mod replicas;
mod scripting;
mod server;
mod slowlog;
mod span;
mod spec;
mod strings;
mod tracking;
mod transactions;

use std::sync::LazyLock;

use crate::api::resp::args::{Args, Limits, Refusal, SHOWN_BYTES_MAX, excerpt, wrong_arity};
use crate::api::resp::request::Request;

pub(super) use self::missing::{is_for_scripts_in_redis, unknown_command};
pub(super) use self::spec::Spec;
pub(super) use self::transactions::EXEC;

/// The tables of all families. Lookups search them in this order, so the most used come first.
static FAMILIES: &[&[Spec]] = &[
    strings::COMMANDS,
    counters::COMMANDS,
    keys::COMMANDS,
    expiry::COMMANDS,
    collections::hashes::COMMANDS,
    collections::lists::COMMANDS,
    collections::pops::COMMANDS,
    collections::sets::COMMANDS,
    collections::sorted_sets::COMMANDS,
    collections::ranges::COMMANDS,
    collections::field_expiry::COMMANDS,
    collections::algebra::COMMANDS,
    collections::random_members::COMMANDS,
    collections::scans::COMMANDS,
    collections::sort::COMMANDS,
    collections::geo::COMMANDS,
    collections::geo_search::COMMANDS,
    collections::streams::entries::COMMANDS,
    collections::streams::reads::COMMANDS,
    collections::streams::claims::COMMANDS,
    collections::streams::references::COMMANDS,
    collections::streams::groups::COMMANDS,
    collections::streams::info::COMMANDS,
    bits::COMMANDS,
    bitfield::COMMANDS,
    hyperloglog::COMMANDS,
    conditional::COMMANDS,
    bounded_counters::COMMANDS,
    lcs::COMMANDS,
    dump::COMMANDS,
    database::COMMANDS,
    connection::COMMANDS,
    client::COMMANDS,
    tracking::COMMANDS,
    server::COMMANDS,
    replicas::COMMANDS,
    slowlog::COMMANDS,
    introspection::COMMANDS,
    transactions::COMMANDS,
    scripting::COMMANDS,
    channels::COMMANDS,
];

/// The commands by their first letter, and whether each has subcommands.
static INDEX: LazyLock<[Vec<(&Spec, bool)>; LETTERS]> = LazyLock::new(|| {
    std::array::from_fn(|letter| {
        let specs = commands().filter(|spec| first_letter(spec.name.as_bytes()) == letter);
        specs.map(|spec| (spec, subcommands(spec.name).next().is_some())).collect()
    })
});

/// The distance between upper and lower case in ASCII. So modulo this number, both cases of a letter have the same index.
const LETTERS: usize = 32;

fn first_letter(name: &[u8]) -> usize {
    name.first().map_or(0, |letter| usize::from(*letter) % LETTERS)
}

/// Commands and subcommands.
pub(super) fn specs() -> impl Iterator<Item = &'static Spec> + Clone {
    FAMILIES.iter().copied().flatten()
}

/// The commands without their subcommands, whose names have a bar, as in `client|id`.
fn commands() -> impl Iterator<Item = &'static Spec> + Clone {
    specs().filter(|spec| !spec.name.contains('|'))
}

fn subcommands(command: &'static str) -> impl Iterator<Item = &'static Spec> + Clone {
    specs().filter(move |spec| spec.subcommand_of(command).is_some())
}

/// A command's spec, and its parsed request.
pub(super) type Parsed = Result<(&'static Spec, Request), Refusal>;

pub(super) fn parse(args: Args<'_>, limits: Limits<'_>) -> Parsed {
    let spec = spec_of(args)?;
    Ok((spec, spec.parse(args, limits)?))
}

/// Parses a command that a client has sent outside a transaction.
pub(super) fn parse_alone(args: Args<'_>, limits: Limits<'_>) -> Parsed {
    let spec = spec_of(args)?;
    Ok((spec, spec.parse_alone(args, limits)?))
}

/// The CPU cost of parsing a command of this many bytes, in *steps* of about a nanosecond (`api/admission/budget.rs`). A refused command is
/// charged as the most expensive kind, `RESTORE`.
pub(super) fn parse_steps(parsed: &Parsed, bytes: usize) -> usize {
    parsed.as_ref().map_or_else(|_| dump::restore_steps(bytes), |(spec, _)| (spec.steps)(bytes))
}

/// The command's spec, if the command exists and accepts this number of arguments.
pub(super) fn spec_of(args: Args<'_>) -> Result<&'static Spec, Refusal> {
    let spec = spec_named(args)?;
    let count = i64::try_from(args.len()).unwrap_or(i64::MAX);
    if (spec.arity >= 0 && count != spec.arity) || count < -spec.arity {
        return Err(wrong_arity(spec.name));
    }
    Ok(spec)
}

/// The command's spec, without checking the number of arguments.
pub(super) fn spec_named(args: Args<'_>) -> Result<&'static Spec, Refusal> {
    let name = args.at(0);
    let candidates = INDEX.get(first_letter(name)).map(Vec::as_slice).unwrap_or_default();
    let Some(&(spec, has_subcommands)) =
        candidates.iter().find(|(spec, _)| spec.name.as_bytes().eq_ignore_ascii_case(name))
    else {
        return Err(unknown(args));
    };
    if has_subcommands && args.len() > 1 { subcommand(spec, args) } else { Ok(spec) }
}

fn subcommand(spec: &Spec, args: Args<'_>) -> Result<&'static Spec, Refusal> {
    specs().find(|sub| sub.subcommand_of(spec.name).is_some_and(|word| args.is(1, word))).ok_or_else(|| {
        let what = excerpt(args.at(1));
        let why = format!("unknown subcommand '{what}'. Try {} HELP.", spec.name.to_uppercase());
        unknown_command(&why, &format!("{}|{what}", spec.name))
    })
}

/// Redis' error for an unknown command, which quotes the first arguments. If Redis has the command, it also says why it is missing
/// here.
fn unknown(args: Args<'_>) -> Refusal {
    let mut beginning = String::new();
    for argument in args.from(1) {
        let Some(room) = SHOWN_BYTES_MAX.checked_sub(beginning.len()).filter(|room| *room > 0) else { break };
        let argument = excerpt(argument.get(..room).unwrap_or(argument));
        beginning.extend(["'", &*argument, "' "]);
    }
    let name = excerpt(args.at(0));
    unknown_command(&format!("unknown command '{name}', with args beginning with: {beginning}"), &name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_described() {
        for spec in specs() {
            assert!(!spec.about.summary.is_empty(), "{}", spec.name);
            assert_eq!(specs().filter(|other| other.name == spec.name).count(), 1, "{}", spec.name);
        }
    }
}
