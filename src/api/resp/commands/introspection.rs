//! `COMMAND` and `HELP`: report the command tables, with the fields of Redis 7. Pure.
//!
//! A `Spec` is a row of those tables. *Movable* keys are those whose positions depend on other arguments.

use bytes::Bytes;

use super::spec::{MovableKeys, NO_KEY, O_1, O_KEYS, O_NAMES, Spec, TABLE_SCAN_STEPS};
use super::{commands, spec_of, specs, subcommands};
use crate::api::admission::budget::Budget;
use crate::api::glob::Glob;
use crate::api::resp::args::{Args, Limits, Refusal, queried_names, syntax};
use crate::api::resp::inline::OwnedArgs;
use crate::api::resp::parse::parse_i64;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;

/// Each row reads `Spec::new(name, arity, flag, key positions, parser).about(group, first Redis version, complexity, summary)`. The arity
/// counts the command's name, and a negative one is a minimum. A parser takes the arguments `a` and the size limits `l`.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("command", -1, "", NO_KEY, |_, _| Ok(Request::constant(describe_all)))
        .about("server", "2.8.13", O_NAMES, "Describes every command")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("command|count", 2, "", NO_KEY, |_, _| Ok(Request::constant(|reply| reply.count(commands().count()))))
        .about("server", "2.8.13", O_1, "How many commands there are"),
    Spec::new("command|docs", -2, "", NO_KEY, |a, _| with_command_names(a, docs))
        .about("server", "7.0.0", O_NAMES, "What commands do")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("command|getkeys", -3, "", NO_KEY, |a, _| get_keys(a))
        .about("server", "2.8.13", O_KEYS, "The keys that a command names"),
    Spec::new("command|help", 2, "", NO_KEY, |_, _| Ok(help("command")))
        .about("server", "5.0.0", O_1, "The subcommands of COMMAND"),
    Spec::new("command|info", -2, "", NO_KEY, |a, _| with_command_names(a, info))
        .about("server", "2.8.13", O_NAMES, "Describes commands")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("command|list", -2, "", NO_KEY, list_names)
        .about("server", "7.0.0", O_NAMES, "The names of all commands, or of some")
        .costs(|_| TABLE_SCAN_STEPS),
];

/// A request that `answer` replies to, given the command names that follow the subcommand.
fn with_command_names(args: Args<'_>, answer: fn(&[Bytes], &mut Reply<'_>)) -> Result<Request, Refusal> {
    let names = queried_names(args, 2)?;
    Ok(Request::constant(move |reply| answer(&names, reply)))
}

/// A command, or a subcommand as `client|id`.
fn find(name: &[u8]) -> Option<&'static Spec> {
    specs().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// `COMMAND`
fn describe_all(reply: &mut Reply<'_>) {
    reply.array(commands().count());
    commands().for_each(|spec| describe(spec, reply));
}

/// `COMMAND INFO`
fn info(names: &[Bytes], reply: &mut Reply<'_>) {
    if names.is_empty() {
        return describe_all(reply);
    }
    reply.array(names.len());
    for name in names {
        match find(name) {
            Some(spec) => describe(spec, reply),
            None => reply.nil_array(),
        }
    }
}

/// `COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]`
fn list_names(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let is_filter = |name| args.len() == 5 && args.is(2, "FILTERBY") && args.is(3, name);
    let found: Vec<_> = if args.len() == 2 {
        commands().collect()
    } else if is_filter("PATTERN") {
        // The names are short, which bounds what a pattern can cost.
        let (glob, budget) =
            (Glob::new(&limits.pattern(args.at(4))?.to_ascii_lowercase()), Budget::of_steps(usize::MAX));
        specs().filter(|spec| glob.matches(spec.name.as_bytes(), &budget) == Ok(true)).collect()
    } else if is_filter("ACLCAT") {
        let is_asked = |category: &str| category.strip_prefix('@').is_some_and(|name| args.is(4, name));
        specs().filter(|spec| categories(spec).into_iter().any(is_asked)).collect()
    } else if is_filter("MODULE") {
        Vec::new()
    } else {
        return Err(syntax());
    };
    Ok(Request::constant(move |reply| {
        reply.array(found.len());
        found.iter().for_each(|spec| reply.bulk(spec.name.as_bytes()));
    }))
}

/// A command's categories in Redis' ACLs. Some may be empty.
fn categories(spec: &Spec) -> [&'static str; 4] {
    let category = match spec.flag {
        "readonly" => "@read",
        "write" => "@write",
        _ => "",
    };
    let group_category = match spec.about.group {
        "generic" => "@keyspace",
        "string" => "@string",
        "hash" => "@hash",
        "list" => "@list",
        "set" => "@set",
        "sorted-set" => "@sortedset",
        "stream" => "@stream",
        "geo" => "@geo",
        "bitmap" => "@bitmap",
        "pubsub" => "@pubsub",
        "transactions" => "@transaction",
        "scripting" => "@scripting",
        "connection" | "cluster" => "@connection",
        _ => "",
    };
    let speed = if spec.about.complexity == O_1 { "@fast" } else { "@slow" };
    [category, group_category, speed, if spec.may_block { "@blocking" } else { "" }]
}

/// Writes one entry of `COMMAND`: name, arity, flags, first key, last key, key step, ACL categories, tips, key specs, subcommands.
fn describe(spec: &Spec, reply: &mut Reply<'_>) {
    let is_fast = spec.about.complexity == O_1;
    let (first, last, step) = spec.keys;
    reply.array(10);
    reply.bulk(spec.name.as_bytes());
    reply.integer(spec.arity);
    let blocking = if spec.may_block { "blocking" } else { "" };
    let fast = if is_fast && spec.flag != "fast" { "fast" } else { "" };
    write_flags(reply, &[spec.flag, blocking, fast, spec.movable.map_or("", |_| "movablekeys")]);
    reply.integer(first);
    reply.integer(last);
    reply.integer(step);
    write_flags(reply, &categories(spec));
    // No tips.
    reply.array(0);
    write_key_specs(spec, reply);
    reply.array(subcommands(spec.name).count());
    subcommands(spec.name).for_each(|sub| describe(sub, reply));
}

/// One of the two parts of a key spec: where the search for keys begins, or how to find them from there.
#[derive(Clone, Copy)]
struct KeySpecPart<'a> {
    kind: &'a str,
    /// The argument to search for, if the kind is `keyword`.
    keyword: Option<&'a str>,
    numbers: &'a [(&'a str, i64)],
}

impl<'a> KeySpecPart<'a> {
    fn new(kind: &'a str, numbers: &'a [(&'a str, i64)]) -> Self {
        Self { kind, keyword: None, numbers }
    }

    fn write(self, reply: &mut Reply<'_>) {
        reply.map(2);
        reply.bulk(b"type");
        reply.bulk(self.kind.as_bytes());
        reply.bulk(b"spec");
        reply.map(self.numbers.len() + usize::from(self.keyword.is_some()));
        if let Some(keyword) = self.keyword {
            reply.bulk(b"keyword");
            reply.bulk(keyword.as_bytes());
        }
        for (name, number) in self.numbers {
            reply.bulk(name.as_bytes());
            reply.integer(*number);
        }
    }
}

fn write_key_spec(spec: &Spec, begin_search: KeySpecPart<'_>, find_keys: KeySpecPart<'_>, reply: &mut Reply<'_>) {
    reply.map(3);
    reply.bulk(b"flags");
    write_flags(reply, &[if spec.flag == "write" || spec.flag.is_empty() { "RW" } else { "RO" }]);
    reply.bulk(b"begin_search");
    begin_search.write(reply);
    reply.bulk(b"find_keys");
    find_keys.write(reply);
}

/// Writes the *key specs*, Redis 7's format for the positions of a command's keys: one for the fixed keys, and one for the movable keys.
fn write_key_specs(spec: &Spec, reply: &mut Reply<'_>) {
    let (first, last, step) = spec.keys;
    let has_fixed_keys = first > 0;
    reply.array(usize::from(has_fixed_keys) + usize::from(spec.movable.is_some()));
    if has_fixed_keys {
        // Redis counts `lastkey` from the first key or, if it is negative, from the end of the arguments.
        let last = if last < 0 { last } else { last - first };
        write_key_spec(
            spec,
            KeySpecPart::new("index", &[("index", first)]),
            KeySpecPart::new("range", &[("lastkey", last), ("keystep", step), ("limit", 0)]),
            reply,
        );
    }
    match spec.movable {
        Some(MovableKeys::Counted { index: count_index, step }) => write_key_spec(
            spec,
            KeySpecPart::new("index", &[("index", count_index as i64)]),
            KeySpecPart::new("keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", step.into())]),
            reply,
        ),
        Some(MovableKeys::Streams(from)) => write_key_spec(
            spec,
            KeySpecPart { kind: "keyword", keyword: Some("STREAMS"), numbers: &[("startfrom", from as i64)] },
            KeySpecPart::new("range", &[("lastkey", -1), ("keystep", 1), ("limit", 2)]),
            reply,
        ),
        Some(MovableKeys::Stored(_)) => {
            let unknown = KeySpecPart::new("unknown", &[]);
            write_key_spec(spec, unknown, unknown, reply);
        }
        None => {}
    }
}

/// `COMMAND GETKEYS`
fn get_keys(args: Args<'_>) -> Result<Request, Refusal> {
    let mut command = OwnedArgs::default();
    args.from(2).for_each(|word| command.push(word));
    let indexes = match spec_of(command.args()) {
        Ok(spec) if spec.keys == NO_KEY && spec.movable.is_none() => Err("ERR The command has no key arguments"),
        Ok(spec) => key_positions(spec, command.args()).ok_or("ERR Invalid arguments specified for command"),
        Err(_) if find(args.at(2)).is_some() => Err("ERR Invalid number of arguments specified for command"),
        Err(_) => Err("ERR Invalid command specified"),
    };
    let indexes = indexes.map_err(Refusal::new)?;
    Ok(Request::constant(move |reply| {
        reply.array(indexes.len());
        indexes.into_iter().for_each(|index| reply.bulk(command.args().at(index)));
    }))
}

/// The indexes of the arguments that are keys. `None` if the arguments do not fit the command.
fn key_positions(spec: &Spec, args: Args<'_>) -> Option<Vec<usize>> {
    let mut indexes = fixed_key_positions(spec, args)?;
    match spec.movable {
        Some(MovableKeys::Counted { index: count_index, step }) => {
            let count = usize::try_from(parse_i64(args.at(count_index))?).ok()?.checked_mul(step.into())?;
            // Only a script may have no keys.
            if count >= args.len() - count_index || (count == 0 && !spec.name.starts_with("eval")) {
                return None;
            }
            indexes.extend((count_index + 1..=count_index + count).step_by(step.into()));
        }
        Some(MovableKeys::Stored(from)) => indexes.extend(store_key_position(args, from)),
        Some(MovableKeys::Streams(from)) => {
            let first = (from..args.len() - 2).find(|index| args.is(*index, "STREAMS"))? + 1;
            indexes.extend(first..first + (args.len() - first) / 2);
        }
        None => {}
    }
    Some(indexes)
}

/// The indexes of the keys that are not movable.
fn fixed_key_positions(spec: &Spec, args: Args<'_>) -> Option<Vec<usize>> {
    if spec.keys == NO_KEY {
        return Some(Vec::new());
    }
    let (first, last, step) = spec.keys;
    // A negative `last` counts from the end.
    let last = if last < 0 { args.len().checked_sub(last.unsigned_abs() as usize)? } else { last as usize };
    Some((first as usize..=last).step_by(step.max(1) as usize).collect())
}

/// The index of the operand of the last `STORE` or `STOREDIST`, among the options that begin at `index`.
fn store_key_position(args: Args<'_>, mut index: usize) -> Option<usize> {
    let mut found = None;
    while index + 1 < args.len() {
        let is_store = args.is(index, "STORE") || args.is(index, "STOREDIST");
        if is_store {
            found = Some(index + 1);
        }
        // Skip an operand, which might itself be the word `STORE`.
        let has_operand = is_store || args.is(index, "BY") || args.is(index, "GET");
        index += if has_operand { 2 } else { 1 };
    }
    found
}

/// Writes the flags that are not empty, as a set.
fn write_flags(reply: &mut Reply<'_>, flags: &[&str]) {
    let flags = flags.iter().filter(|flag| !flag.is_empty());
    reply.set(flags.clone().count());
    flags.for_each(|flag| reply.simple(flag));
}

/// `COMMAND DOCS`
fn docs(names: &[Bytes], reply: &mut Reply<'_>) {
    let found: Vec<&Spec> = match names {
        [] => commands().collect(),
        _ => names.iter().filter_map(|name| find(name)).collect(),
    };
    write_docs(found.into_iter(), reply);
}

fn write_docs<'a>(specs: impl Iterator<Item = &'a Spec> + Clone, reply: &mut Reply<'_>) {
    reply.map(specs.clone().count());
    for spec in specs {
        reply.bulk(spec.name.as_bytes());
        let has_subcommands = subcommands(spec.name).next().is_some();
        reply.map(4 + usize::from(has_subcommands));
        let fields = [
            ("summary", spec.about.summary),
            ("since", spec.about.since),
            ("group", spec.about.group),
            ("complexity", spec.about.complexity),
        ];
        fields.iter().flat_map(|(name, text)| [name, text]).for_each(|text| reply.bulk(text.as_bytes()));
        if has_subcommands {
            reply.bulk(b"subcommands");
            write_docs(subcommands(spec.name), reply);
        }
    }
}

/// `CLIENT HELP` and the like.
pub(super) fn help(command: &'static str) -> Request {
    Request::constant(move |reply| {
        reply.array(1 + 2 * subcommands(command).count());
        reply.simple(&format!("{} <subcommand> [<arg> ...]. Subcommands are:", command.to_uppercase()));
        for spec in subcommands(command) {
            reply.simple(&spec.subcommand_of(command).unwrap_or_default().to_uppercase());
            reply.simple(&format!("    {}.", spec.about.summary));
        }
    })
}
