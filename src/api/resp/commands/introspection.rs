//! `COMMAND` and `HELP`: what the tables say of every command, in the fields of Redis 7. Pure.

use bytes::Bytes;

use super::spec::{NO_KEY, O_1, O_NAMES, Spec, TABLE_STEPS};
use super::{commands, specs, subcommands};
use crate::api::resp::args::{Args, Refusal, topics};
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
    Spec::new("command|help", 2, "", NO_KEY, |_, _| Ok(help("command")))
        .about("server", "5.0.0", O_1, "The subcommands of COMMAND"),
    Spec::new("command|info", -2, "", NO_KEY, |a, _| of_names(a, some))
        .about("server", "2.8.13", O_NAMES, "Describes commands")
        .costs(|_| TABLE_STEPS),
    Spec::new("command|list", 2, "", NO_KEY, |_, _| Ok(Request::constant(names)))
        .about("server", "7.0.0", O_NAMES, "The names of all commands"),
];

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

fn describe(spec: &Spec, reply: &mut Reply<'_>) {
    let is_fast = spec.about.complexity == O_1;
    let (first, last, step) = spec.keys;
    reply.array(10);
    reply.bulk(spec.name.as_bytes());
    reply.integer(spec.arity);
    words(reply, &[spec.flag, if is_fast && spec.flag != "fast" { "fast" } else { "" }]);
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
        "bitmap" => "@bitmap",
        "pubsub" => "@pubsub",
        "transactions" => "@transaction",
        "scripting" => "@scripting",
        "connection" | "cluster" => "@connection",
        _ => "",
    };
    words(reply, &[category, of_group, if is_fast { "@fast" } else { "@slow" }]);
    reply.array(0);
    reply.array(usize::from(first > 0));
    if first > 0 {
        key_places(spec, reply);
    }
    reply.array(subcommands(spec.name).count());
    subcommands(spec.name).for_each(|sub| describe(sub, reply));
}

/// Where the keys are, as Redis 7 tells it.
fn key_places(spec: &Spec, reply: &mut Reply<'_>) {
    let (first, last, step) = spec.keys;
    reply.map(3);
    reply.bulk(b"flags");
    words(reply, &[if spec.flag == "write" { "RW" } else { "RO" }]);
    reply.bulk(b"begin_search");
    reply.map(2);
    reply.bulk(b"type");
    reply.bulk(b"index");
    reply.bulk(b"spec");
    reply.map(1);
    reply.bulk(b"index");
    reply.integer(first);
    reply.bulk(b"find_keys");
    reply.map(2);
    reply.bulk(b"type");
    reply.bulk(b"range");
    reply.bulk(b"spec");
    reply.map(3);
    reply.bulk(b"lastkey");
    // Counted from the first key, or from the end.
    reply.integer(if last < 0 { last } else { last - first });
    reply.bulk(b"keystep");
    reply.integer(step);
    reply.bulk(b"limit");
    reply.integer(0);
}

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
