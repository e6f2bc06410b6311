//! `COMMAND` and `HELP`: report the command tables, with the fields of Redis 7. Pure.
//!
//! `spec.rs` explains the rows of `COMMANDS`. An arity counts the command's name, and a negative one is a minimum.
//! *Movable* keys are those whose positions depend on other arguments. A `place` is an index into the arguments.

use bytes::Bytes;

use super::spec::{MovableKeys, NO_KEY, O_1, O_KEYS, O_NAMES, Spec, TABLE_STEPS};
use super::{commands, spec_of, specs, subcommands};
use crate::api::resp::args::{Args, Refusal, topics};
use crate::api::resp::inline::LineWords;
use crate::api::resp::parse::parse_i64;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::Request;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("command", -1, "", NO_KEY, |_, _| Ok(Request::constant(all)))
        .about("server", "2.8.13", O_NAMES, "Describes every command")
        .costs(|_| TABLE_STEPS),
    Spec::new("command|count", 2, "", NO_KEY, |_, _| Ok(Request::constant(|reply| reply.count(commands().count()))))
        .about("server", "2.8.13", O_1, "How many commands there are"),
    Spec::new("command|docs", -2, "", NO_KEY, |a, _| of_names(a, docs))
        .about("server", "7.0.0", O_NAMES, "What commands do")
        .costs(|_| TABLE_STEPS),
    Spec::new("command|getkeys", -3, "", NO_KEY, |a, _| get_keys(a))
        .about("server", "2.8.13", O_KEYS, "The keys that a command names"),
    Spec::new("command|help", 2, "", NO_KEY, |_, _| Ok(help("command")))
        .about("server", "5.0.0", O_1, "The subcommands of COMMAND"),
    Spec::new("command|info", -2, "", NO_KEY, |a, _| of_names(a, some))
        .about("server", "2.8.13", O_NAMES, "Describes commands")
        .costs(|_| TABLE_STEPS),
    Spec::new("command|list", 2, "", NO_KEY, |_, _| Ok(Request::constant(names)))
        .about("server", "7.0.0", O_NAMES, "The names of all commands"),
];

/// A request that `answer` replies to, given the command names that follow the subcommand.
fn of_names(args: Args<'_>, answer: fn(&[Bytes], &mut Reply<'_>)) -> Result<Request, Refusal> {
    let names = topics(args, 2)?;
    Ok(Request::constant(move |reply| answer(&names, reply)))
}

/// A command, or a subcommand as `client|id`.
fn find(name: &[u8]) -> Option<&'static Spec> {
    specs().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// `COMMAND`
fn all(reply: &mut Reply<'_>) {
    reply.array(commands().count());
    commands().for_each(|spec| describe(spec, reply));
}

/// `COMMAND INFO`
fn some(names: &[Bytes], reply: &mut Reply<'_>) {
    if names.is_empty() {
        return all(reply);
    }
    reply.array(names.len());
    for name in names {
        match find(name) {
            Some(spec) => describe(spec, reply),
            None => reply.nil_array(),
        }
    }
}

/// `COMMAND LIST`
fn names(reply: &mut Reply<'_>) {
    reply.array(commands().count());
    commands().for_each(|spec| reply.bulk(spec.name.as_bytes()));
}

/// Writes one entry of `COMMAND`: name, arity, flags, first key, last key, key step, ACL categories, tips, key specs, subcommands.
fn describe(spec: &Spec, reply: &mut Reply<'_>) {
    let is_fast = spec.about.complexity == O_1;
    let (first, last, step) = spec.keys;
    reply.array(10);
    reply.bulk(spec.name.as_bytes());
    reply.integer(spec.arity);
    let (blocking, of_blocking) = if spec.may_block { ("blocking", "@blocking") } else { ("", "") };
    let fast = if is_fast && spec.flag != "fast" { "fast" } else { "" };
    words(reply, &[spec.flag, blocking, fast, spec.movable.map_or("", |_| "movablekeys")]);
    reply.integer(first);
    reply.integer(last);
    reply.integer(step);
    let category = match spec.flag {
        "readonly" => "@read",
        "write" => "@write",
        _ => "",
    };
    let of_group = match spec.about.group {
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
    words(reply, &[category, of_group, if is_fast { "@fast" } else { "@slow" }, of_blocking]);
    reply.array(0);
    key_specs(spec, reply);
    reply.array(subcommands(spec.name).count());
    subcommands(spec.name).for_each(|sub| describe(sub, reply));
}

/// Writes the positions of the keys, in the format of Redis 7.
fn key_specs(spec: &Spec, reply: &mut Reply<'_>) {
    let (first, last, step) = spec.keys;
    reply.array(usize::from(first > 0) + usize::from(spec.movable.is_some()));
    // Writes one key spec. Its two parts say where the search for keys begins, and how to find them from there. Each is a type with named
    // numbers.
    let mut tell = |searches: [(&str, &[(&str, i64)]); 2]| {
        reply.map(3);
        reply.bulk(b"flags");
        words(reply, &[if spec.flag == "write" || spec.flag.is_empty() { "RW" } else { "RO" }]);
        for (stage, (kind, numbers)) in ["begin_search", "find_keys"].into_iter().zip(searches) {
            reply.bulk(stage.as_bytes());
            reply.map(2);
            ["type", kind, "spec"].iter().for_each(|word| reply.bulk(word.as_bytes()));
            reply.map(numbers.len() + usize::from(kind == "keyword"));
            if kind == "keyword" {
                ["keyword", "STREAMS"].iter().for_each(|word| reply.bulk(word.as_bytes()));
            }
            for (name, number) in numbers {
                reply.bulk(name.as_bytes());
                reply.integer(*number);
            }
        }
    };
    if first > 0 {
        // Redis counts `lastkey` from the first key or, if it is negative, from the end of the arguments.
        let last = if last < 0 { last } else { last - first };
        tell([("index", &[("index", first)]), ("range", &[("lastkey", last), ("keystep", step), ("limit", 0)])]);
    }
    match spec.movable {
        Some(MovableKeys::Counted(place)) => {
            tell([
                ("index", &[("index", place as i64)]),
                ("keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", 1)]),
            ]);
        }
        Some(MovableKeys::Streams(from)) => tell([
            ("keyword", &[("startfrom", from as i64)]),
            ("range", &[("lastkey", -1), ("keystep", 1), ("limit", 2)]),
        ]),
        Some(MovableKeys::Stored(_)) => tell([("unknown", &[]); 2]),
        None => {}
    }
}

/// `COMMAND GETKEYS`
fn get_keys(args: Args<'_>) -> Result<Request, Refusal> {
    let mut command = LineWords::default();
    args.from(2).for_each(|word| command.push(word));
    let places = match spec_of(command.args()) {
        Ok(spec) if spec.keys == NO_KEY && spec.movable.is_none() => Err("ERR The command has no key arguments"),
        Ok(spec) => key_positions(spec, command.args()).ok_or("ERR Invalid arguments specified for command"),
        Err(_) if find(args.at(2)).is_some() => Err("ERR Invalid number of arguments specified for command"),
        Err(_) => Err("ERR Invalid command specified"),
    };
    let places = places.map_err(Refusal::new)?;
    Ok(Request::constant(move |reply| {
        reply.array(places.len());
        places.into_iter().for_each(|place| reply.bulk(command.args().at(place)));
    }))
}

/// The indexes of the arguments that are keys. `None` if the arguments do not fit the command.
fn key_positions(spec: &Spec, args: Args<'_>) -> Option<Vec<usize>> {
    let [first, last, step] = <[i64; 3]>::from(spec.keys).map(|number| number.unsigned_abs() as usize);
    let last = if spec.keys.1 < 0 { args.len().checked_sub(last)? } else { last };
    let mut places: Vec<_> = (first.max(1)..=last).step_by(step.max(1)).collect();
    match spec.movable {
        Some(MovableKeys::Counted(place)) => {
            let count = usize::try_from(parse_i64(args.at(place))?).ok()?;
            places.extend((count < args.len() - place).then(|| place + 1..=place + count)?);
        }
        Some(MovableKeys::Stored(from)) => {
            // Walk through the options, skipping their operands. The key is the operand of the last `STORE` or `STOREDIST`.
            let stores = |place: &usize| args.is(*place, "STORE") || args.is(*place, "STOREDIST");
            let has_operand = |place: &usize| stores(place) || args.is(*place, "BY") || args.is(*place, "GET");
            let options = std::iter::successors(Some(from), |place| Some(place + 1 + usize::from(has_operand(place))));
            places.extend(
                options.take_while(|place| place + 1 < args.len()).filter(stores).last().map(|place| place + 1),
            );
        }
        Some(MovableKeys::Streams(from)) => {
            let first = (from..args.len() - 2).find(|place| args.is(*place, "STREAMS"))? + 1;
            places.extend(first..first + (args.len() - first) / 2);
        }
        None => {}
    }
    Some(places)
}

/// Writes the words that are not empty, as a set.
fn words(reply: &mut Reply<'_>, words: &[&str]) {
    let words = words.iter().filter(|word| !word.is_empty());
    reply.set(words.clone().count());
    words.for_each(|word| reply.simple(word));
}

/// `COMMAND DOCS`
fn docs(names: &[Bytes], reply: &mut Reply<'_>) {
    let found: Vec<&Spec> = match names {
        [] => commands().collect(),
        _ => names.iter().filter_map(|name| find(name)).collect(),
    };
    docs_of(found.into_iter(), reply);
}

fn docs_of<'a>(specs: impl Iterator<Item = &'a Spec> + Clone, reply: &mut Reply<'_>) {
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
            docs_of(subcommands(spec.name), reply);
        }
    }
}

/// `CLIENT HELP` and the like.
pub(super) fn help(command: &'static str) -> Request {
    Request::constant(move |reply| {
        reply.array(1 + 2 * subcommands(command).count());
        reply.simple(&format!("{} <subcommand> [<arg> ...]. Subcommands are:", command.to_uppercase()));
        for spec in subcommands(command) {
            reply.simple(&spec.word_after(command).unwrap_or_default().to_uppercase());
            reply.simple(&format!("    {}.", spec.about.summary));
        }
    })
}
