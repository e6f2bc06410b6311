//! The table of commands: what each is called, how many arguments it takes, and who reads them.

use bytes::Bytes;

use super::args::{
    Args, Limits, Refusal, SHOWN_BYTES_MAX, check_database, copy, integer, keys, lowered, shown, syntax, topics,
    until_nul, wrong_arity,
};
use super::meta::{auth, client_name, flush_scripts, hello, kill, list, meta, on_or_off, ping, set_info, writes};
use super::missing::explained;
use super::pubsub::{By, Pubsub};
use super::request::{Answer, Meta, Queue, ReadAs, Request, Scan, Since, Unit};
use super::script::{Call, call};
use super::{dump, expiry, lcs, object, set, several, strings};
use crate::store::update::{Change, Condition, Update};

/// One command that is understood, as `COMMAND` tells clients of it.
pub(super) struct Spec {
    /// In lower case.
    pub(super) name: &'static str,
    /// How many arguments, the name included; at least so many where negative.
    pub(super) arity: i64,
    /// `write`, `readonly`, `pubsub`, `admin`, or `fast` for those that touch no key.
    pub(super) flag: &'static str,
    /// Places of the first and the last key (-1: the last argument), and the step between keys.
    pub(super) keys: (i64, i64, i64),
    parse: fn(Args<'_>, Limits<'_>) -> Result<Request, Refusal>,
}

impl Spec {
    /// False where a script is refused the command, whatever its arguments are.
    pub(super) fn is_for_scripts(&self) -> bool {
        self.keys != NO_KEY && self.name != "watch" || matches!(self.name, "ping" | "echo" | "time" | "select")
    }
}

const fn spec(
    name: &'static str,
    arity: i64,
    flag: &'static str,
    keys: (i64, i64, i64),
    parse: fn(Args<'_>, Limits<'_>) -> Result<Request, Refusal>,
) -> Spec {
    Spec { name, arity, flag, keys, parse }
}

const NO_KEY: (i64, i64, i64) = (0, 0, 0);
const ONE_KEY: (i64, i64, i64) = (1, 1, 1);
const ALL_KEYS: (i64, i64, i64) = (1, -1, 1);

/// Every command. Those of one key come first, as they are looked up most.
pub(super) static COMMANDS: &[Spec] = &[
    spec("get", 2, "readonly", ONE_KEY, |a, l| read(a, l, ReadAs::Value)),
    spec("set", -3, "write", ONE_KEY, set::set),
    spec("incr", 2, "write", ONE_KEY, |a, l| add(a, l, 1)),
    spec("decr", 2, "write", ONE_KEY, |a, l| add(a, l, -1)),
    spec("incrby", 3, "write", ONE_KEY, |a, l| add(a, l, integer(a.at(2))?)),
    spec("decrby", 3, "write", ONE_KEY, decrby),
    spec("del", -2, "write", ALL_KEYS, del),
    spec("unlink", -2, "write", ALL_KEYS, del),
    spec("exists", -2, "readonly", ALL_KEYS, exists),
    spec("strlen", 2, "readonly", ONE_KEY, |a, l| read(a, l, ReadAs::Length)),
    spec("type", 2, "readonly", ONE_KEY, |a, l| read(a, l, ReadAs::Type)),
    spec("append", 3, "write", ONE_KEY, |a, l| {
        Ok(Request::Write(l.key(a.at(1))?, Update::always(Change::Append(l.value(a.at(2))?)), Answer::LengthAfter))
    }),
    spec("setnx", 3, "write", ONE_KEY, |a, l| {
        let change = Change::Put(l.value(a.at(2))?);
        Ok(Request::Write(l.key(a.at(1))?, Update { condition: Condition::Absent, change }, Answer::OneIfWritten))
    }),
    spec("getset", 3, "write", ONE_KEY, |a, l| {
        Ok(Request::Write(l.key(a.at(1))?, Update::put(l.value(a.at(2))?), Answer::Before))
    }),
    spec("setex", 4, "write", ONE_KEY, |a, l| expiry::set("setex", a, l, Unit::Seconds)),
    spec("psetex", 4, "write", ONE_KEY, |a, l| expiry::set("psetex", a, l, Unit::Millis)),
    spec("getex", -2, "write", ONE_KEY, set::get),
    spec("expire", -3, "write", ONE_KEY, |a, l| expiry::expire("expire", a, l, Unit::Seconds, Since::Now)),
    spec("pexpire", -3, "write", ONE_KEY, |a, l| expiry::expire("pexpire", a, l, Unit::Millis, Since::Now)),
    spec("expireat", -3, "write", ONE_KEY, |a, l| expiry::expire("expireat", a, l, Unit::Seconds, Since::Epoch)),
    spec("pexpireat", -3, "write", ONE_KEY, |a, l| expiry::expire("pexpireat", a, l, Unit::Millis, Since::Epoch)),
    spec("persist", 2, "write", ONE_KEY, expiry::persist),
    spec("ttl", 2, "readonly", ONE_KEY, |a, l| expiry::ask(a, l, Unit::Seconds, Since::Now)),
    spec("pttl", 2, "readonly", ONE_KEY, |a, l| expiry::ask(a, l, Unit::Millis, Since::Now)),
    spec("expiretime", 2, "readonly", ONE_KEY, |a, l| expiry::ask(a, l, Unit::Seconds, Since::Epoch)),
    spec("pexpiretime", 2, "readonly", ONE_KEY, |a, l| expiry::ask(a, l, Unit::Millis, Since::Epoch)),
    spec("getdel", 2, "write", ONE_KEY, |a, l| Ok(Request::Write(l.key(a.at(1))?, Update::del(), Answer::Before))),
    spec("getrange", 4, "readonly", ONE_KEY, strings::get_range),
    spec("substr", 4, "readonly", ONE_KEY, strings::get_range),
    spec("setrange", 4, "write", ONE_KEY, strings::set_range),
    spec("incrbyfloat", 3, "write", ONE_KEY, strings::add_float),
    spec("getbit", 3, "readonly", ONE_KEY, strings::get_bit),
    spec("setbit", 4, "write", ONE_KEY, strings::set_bit),
    spec("bitcount", -2, "readonly", ONE_KEY, strings::count_bits),
    spec("bitpos", -3, "readonly", ONE_KEY, strings::find_bit),
    spec("bitfield", -2, "write", ONE_KEY, |a, l| strings::bit_field(a, l, false)),
    spec("bitfield_ro", -2, "readonly", ONE_KEY, |a, l| strings::bit_field(a, l, true)),
    spec("bitop", -4, "write", (2, -1, 1), several::combine),
    spec("mget", -2, "readonly", ALL_KEYS, |a, l| Ok(Request::MGet(keys(a, l)?))),
    spec("mset", -3, "write", (1, -1, 2), |a, l| Ok(Request::MSet(several::pairs("mset", a, l)?))),
    spec("msetnx", -3, "write", (1, -1, 2), |a, l| Ok(Request::MSetNx(several::pairs("msetnx", a, l)?))),
    spec("rename", 3, "write", (1, 2, 1), |a, l| several::rename(a, l, true)),
    spec("renamenx", 3, "write", (1, 2, 1), |a, l| several::rename(a, l, false)),
    spec("copy", -3, "write", (1, 2, 1), several::copy),
    spec("touch", -2, "readonly", ALL_KEYS, exists),
    spec("lcs", -3, "readonly", (1, 2, 1), lcs::parse),
    spec("object", -2, "", NO_KEY, |_, _| Err(syntax())),
    spec("dump", 2, "readonly", ONE_KEY, |a, l| read(a, l, ReadAs::Dump)),
    spec("restore", -4, "write", ONE_KEY, dump::restore),
    spec("ping", -1, "fast", NO_KEY, ping),
    spec("echo", 2, "fast", NO_KEY, |a, _| meta(Meta::Echo(copy(a.at(1))))),
    spec("hello", -1, "fast", NO_KEY, hello),
    spec("auth", -2, "fast", NO_KEY, auth),
    spec("select", 2, "fast", NO_KEY, |a, _| check_database(a.at(1)).and_then(|()| meta(Meta::Select))),
    spec("client", -2, "", NO_KEY, |_, _| Err(syntax())),
    spec("command", -1, "", NO_KEY, |_, _| meta(Meta::CommandList)),
    spec("info", -1, "", NO_KEY, info),
    spec("config", -2, "", NO_KEY, |_, _| Err(syntax())),
    spec("multi", 1, "fast", NO_KEY, |_, _| meta(Meta::Multi)),
    spec("exec", 1, "", NO_KEY, |_, _| Ok(Request::Exec(Queue::default()))),
    spec("discard", 1, "fast", NO_KEY, |_, _| meta(Meta::Unwatch)),
    spec("watch", -2, "fast", ALL_KEYS, |a, l| Ok(Request::Watch(keys(a, l)?))),
    spec("unwatch", 1, "fast", NO_KEY, |_, _| meta(Meta::Unwatch)),
    spec("eval", -3, "", NO_KEY, |a, l| Ok(Request::Eval(call::parse(a, l, Call::text)?))),
    spec("eval_ro", -3, "readonly", NO_KEY, |a, l| Ok(Request::Eval(call::parse(a, l, Call::text)?))),
    spec("evalsha", -3, "", NO_KEY, |a, l| Ok(Request::Eval(call::parse(a, l, Call::digest)?))),
    spec("evalsha_ro", -3, "readonly", NO_KEY, |a, l| Ok(Request::Eval(call::parse(a, l, Call::digest)?))),
    spec("script", -2, "", NO_KEY, |_, _| Err(syntax())),
    spec("time", 1, "fast", NO_KEY, |_, l| meta(Meta::Time(l.lead().date_at(l.time())))),
    spec("reset", 1, "fast", NO_KEY, |_, _| meta(Meta::Reset)),
    spec("quit", -1, "fast", NO_KEY, |_, _| meta(Meta::Quit)),
    spec("readonly", 1, "fast", NO_KEY, |_, _| meta(Meta::ReadOnly)),
    spec("readwrite", 1, "fast", NO_KEY, |_, _| meta(Meta::ReadWrite)),
    spec("subscribe", -2, "pubsub", NO_KEY, |a, l| subscribe(a, l, By::Channel)),
    spec("psubscribe", -2, "pubsub", NO_KEY, |a, l| subscribe(a, l, By::Pattern)),
    spec("unsubscribe", -1, "pubsub", NO_KEY, |a, _| Ok(Request::Pubsub(Pubsub::Unsubscribe(By::Channel, names(a))))),
    spec("punsubscribe", -1, "pubsub", NO_KEY, |a, _| Ok(Request::Pubsub(Pubsub::Unsubscribe(By::Pattern, names(a))))),
    spec("dbsize", 1, "readonly", NO_KEY, |_, _| Ok(Request::DbSize)),
    spec("flushdb", -1, "write", NO_KEY, flush),
    spec("flushall", -1, "write", NO_KEY, flush),
    spec("randomkey", 1, "readonly", NO_KEY, |_, _| Ok(Request::RandomKey)),
    spec("keys", 2, "readonly", NO_KEY, |a, l| Ok(Request::Keys(l.pattern(a.at(1))?))),
    spec("scan", -2, "readonly", NO_KEY, scan),
];

/// Parses a whole command, and says which it is.
pub(super) fn parse(args: Args<'_>, limits: Limits<'_>) -> Result<(&'static str, Request), Refusal> {
    let spec = spec_of(args)?;
    Ok((spec.name, (spec.parse)(args, limits)?))
}

/// Which command it is, if there is such a one that takes so many arguments.
pub(super) fn spec_of(args: Args<'_>) -> Result<&'static Spec, Refusal> {
    let name = args.at(0);
    let Some(spec) = COMMANDS.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name)) else {
        return Err(unknown(args));
    };
    let spec = subcommand(spec, args)?;
    let count = i64::try_from(args.len()).unwrap_or(i64::MAX);
    if (spec.arity >= 0 && count != spec.arity) || count < -spec.arity {
        return Err(wrong_arity(spec.name));
    }
    Ok(spec)
}

fn unknown(args: Args<'_>) -> Refusal {
    let mut beginning = String::new();
    for argument in args.from(1) {
        let Some(room) = SHOWN_BYTES_MAX.checked_sub(beginning.len()).filter(|room| *room > 0) else { break };
        let argument = shown(argument.get(..room).unwrap_or(argument));
        beginning.extend(["'", &*argument, "' "]);
    }
    let name = shown(args.at(0));
    Refusal::new(explained(format!("ERR unknown command '{name}', with args beginning with: {beginning}"), &name))
}

fn subscribe(args: Args<'_>, limits: Limits<'_>, by: By) -> Result<Request, Refusal> {
    let names = args.from(1).map(|name| limits.pattern(name)).collect::<Result<_, _>>()?;
    Ok(Request::Pubsub(Pubsub::Subscribe(by, names)))
}

fn names(args: Args<'_>) -> Vec<Bytes> {
    args.from(1).map(copy).collect()
}

/// Refuses what RESP2 has no words for between messages of subscriptions.
pub(super) fn check_while_subscribed(args: Args<'_>) -> Result<(), Refusal> {
    const ALLOWED: [&str; 7] = ["subscribe", "psubscribe", "unsubscribe", "punsubscribe", "ping", "quit", "reset"];
    let name = spec_of(args)?.name;
    if ALLOWED.contains(&name) {
        return Ok(());
    }
    Err(Refusal::new(format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
    )))
}

fn read(args: Args<'_>, limits: Limits<'_>, as_what: ReadAs) -> Result<Request, Refusal> {
    Ok(Request::Read(limits.key(args.at(1))?, as_what))
}

fn add(args: Args<'_>, limits: Limits<'_>, by: i64) -> Result<Request, Refusal> {
    Ok(Request::Write(limits.key(args.at(1))?, Update::always(Change::Add(by)), Answer::IntegerAfter))
}

fn decrby(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let by = integer(args.at(2))?.checked_neg().ok_or_else(|| Refusal::new("ERR decrement would overflow"))?;
    add(args, limits, by)
}

fn del(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() == 2 {
        return Ok(Request::Write(limits.key(args.at(1))?, Update::del(), Answer::OneIfWritten));
    }
    Ok(Request::DelMany(keys(args, limits)?))
}

fn exists(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() == 2 {
        return read(args, limits, ReadAs::Existence);
    }
    Ok(Request::ExistsMany(keys(args, limits)?))
}

/// It is answered when all is deleted, whether `SYNC` or `ASYNC` is asked for.
fn flush(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    match args.len() {
        1 => Ok(Request::Flush),
        2 if args.is(1, "SYNC") || args.is(1, "ASYNC") => Ok(Request::Flush),
        _ => Err(syntax()),
    }
}

fn info(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let sections = topics(args, 1)?;
    let counts = |section: &Bytes| [&b"keyspace"[..], b"all", b"everything"].contains(&&**section);
    if sections.iter().any(counts) { Ok(Request::InfoOfKeyspace(sections)) } else { meta(Meta::Info(sections)) }
}

/// A cursor as Redis reads one: nothing is 0, and there may be a sign.
fn cursor(text: &[u8]) -> Option<u64> {
    let (is_negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        [] => return Some(0),
        digits => (false, digits),
    };
    let digits = std::str::from_utf8(digits).ok().filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
    let cursor: u64 = digits?.parse().ok()?;
    Some(if is_negative { cursor.wrapping_neg() } else { cursor })
}

fn scan(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let cursor = cursor(until_nul(args.at(1))).ok_or_else(|| Refusal::new("ERR invalid cursor"))?;
    let mut scan = Scan { cursor, pattern: None, count: 10, strings: true };
    let mut place = 2;
    while place < args.len() {
        if place + 1 >= args.len() {
            return Err(syntax());
        }
        let argument = args.at(place + 1);
        if args.is(place, "MATCH") {
            scan.pattern = Some(limits.pattern(argument)?);
        } else if args.is(place, "COUNT") {
            scan.count = usize::try_from(integer(argument)?).ok().filter(|count| *count > 0).ok_or_else(syntax)?;
        } else if args.is(place, "TYPE") {
            scan.strings = argument.eq_ignore_ascii_case(b"string");
        } else {
            return Err(syntax());
        }
        place += 2;
    }
    Ok(Request::Scan(scan))
}

/// The key behind a subcommand.
const SECOND: (i64, i64, i64) = (2, 2, 1);

/// The commands that are told by their second word, too.
pub(super) static SUBCOMMANDS: &[Spec] = &[
    spec("client|getname", 2, "", NO_KEY, |_, _| meta(Meta::ClientGetName)),
    spec("client|help", 2, "", NO_KEY, |_, _| meta(Meta::Help("client"))),
    spec("client|id", 2, "", NO_KEY, |_, _| meta(Meta::ClientId)),
    spec("client|info", 2, "", NO_KEY, |_, _| meta(Meta::ClientInfo)),
    spec("client|kill", -3, "admin", NO_KEY, kill),
    spec("client|list", -2, "admin", NO_KEY, list),
    spec("client|no-evict", 3, "admin", NO_KEY, on_or_off),
    spec("client|no-touch", 3, "", NO_KEY, on_or_off),
    spec("client|reply", 3, "", NO_KEY, |a, _| if a.is(2, "ON") { meta(Meta::ClientOther) } else { Err(syntax()) }),
    spec("client|setinfo", 4, "", NO_KEY, set_info),
    spec("client|setname", 3, "", NO_KEY, |a, _| meta(Meta::ClientSetName(client_name(a.at(2))?))),
    spec("client|writes", 3, "", NO_KEY, writes),
    spec("command|count", 2, "", NO_KEY, |_, _| meta(Meta::CommandCount)),
    spec("command|docs", -2, "", NO_KEY, |a, _| meta(Meta::CommandDocs(topics(a, 2)?))),
    spec("command|help", 2, "", NO_KEY, |_, _| meta(Meta::Help("command"))),
    spec("command|info", -2, "", NO_KEY, |a, _| meta(Meta::CommandInfo(topics(a, 2)?))),
    spec("command|list", 2, "", NO_KEY, |_, _| meta(Meta::CommandNames)),
    spec("config|get", -3, "admin", NO_KEY, |a, _| meta(Meta::ConfigGet(topics(a, 2)?))),
    spec("config|help", 2, "", NO_KEY, |_, _| meta(Meta::Help("config"))),
    spec("object|encoding", 3, "readonly", SECOND, |a, l| ask_of_object(a, l, object::Asked::Encoding)),
    spec("object|freq", 3, "readonly", SECOND, |a, l| ask_of_object(a, l, object::Asked::Frequency)),
    spec("object|help", 2, "", NO_KEY, |_, _| meta(Meta::Help("object"))),
    spec("object|idletime", 3, "readonly", SECOND, |a, l| ask_of_object(a, l, object::Asked::IdleTime)),
    spec("object|refcount", 3, "readonly", SECOND, |a, l| ask_of_object(a, l, object::Asked::References)),
    spec("script|exists", -3, "", NO_KEY, |a, _| meta(Meta::HasScripts(lowered(a, 2)))),
    spec("script|flush", -2, "", NO_KEY, flush_scripts),
    spec("script|help", 2, "", NO_KEY, |_, _| meta(Meta::Help("script"))),
    spec("script|load", 3, "", NO_KEY, |a, _| Ok(Request::LoadScript(copy(a.at(2))))),
];

/// The subcommand that the second word names, where `spec` has any.
fn subcommand(spec: &'static Spec, args: Args<'_>) -> Result<&'static Spec, Refusal> {
    if !matches!(spec.name, "client" | "command" | "config" | "object" | "script") || args.len() < 2 {
        return Ok(spec);
    }
    let is_meant = |sub: &&Spec| sub.name.split_once('|').is_some_and(|(of, name)| of == spec.name && args.is(1, name));
    SUBCOMMANDS.iter().find(is_meant).ok_or_else(|| {
        let what = shown(args.at(1));
        let line = format!("ERR unknown subcommand '{what}'. Try {} HELP.", spec.name.to_uppercase());
        Refusal::new(explained(line, &format!("{}|{what}", spec.name)))
    })
}

fn ask_of_object(args: Args<'_>, limits: Limits<'_>, what: object::Asked) -> Result<Request, Refusal> {
    Ok(Request::Read(limits.key(args.at(2))?, ReadAs::Object(what)))
}
