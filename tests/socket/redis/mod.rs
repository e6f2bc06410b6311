//! The same commands to a node and to a real `redis-server`: are the answers the same, byte for byte?
//!
//! `tests/clients/compare` runs these. `SEED` and `COUNT` say which commands are drawn from the files in `redis/`, and how many.
//! A family of commands that came after Redis 7.2 needs a file there, and a test that calls [`compare_with_redis_8`].

mod collections;
mod grammar;
mod servers;
mod streams;

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use self::grammar::{Grammar, bytes};
use self::servers::{Answer, REDIS_7_2, REDIS_8_8, Release, Servers, VALKEY_9_1, shown};
use crate::socket::support::VALUE_BYTES_MAX;

type Words = Vec<Vec<u8>>;

/// Parts of errors for limits that Redis does not have: see the guide.
const LIMITS: [&str; 7] = [
    "_size_max",
    "of one database",
    "of several namespaces",
    "ERR the key ",
    "cannot be part of a transaction",
    "a name has at most",
    "'restore' command",
];
/// Rounds between two fresh starts: few, so that keys are often missing.
const ROUNDS: u64 = 25;

fn from_environment(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).map_or(otherwise, |number| number.parse().unwrap())
}

fn words(line: &str) -> Words {
    line.split(' ').map(bytes).collect()
}

fn is(word: &[u8], names: &str) -> bool {
    names.split(' ').any(|name| word.eq_ignore_ascii_case(name.as_bytes()))
}

/// Redis 8 takes some such commands, depending on the order of the conditions: see the guide.
fn has_several_conditions(words: &Words) -> bool {
    let count = |names| words.iter().filter(|word| is(word, names)).count();
    is(&words[0], "set") && count("ifeq ifne ifdeq ifdne") > 0 && count("ifeq ifne ifdeq ifdne nx xx") > 1
}

/// Redis 8.8 sends the old value, and then the error for a digest of the wrong length.
fn is_answered_twice(words: &Words) -> bool {
    words.iter().any(|word| is(word, "get"))
        && words.windows(2).any(|pair| is(&pair[0], "ifdeq ifdne") && pair[1].len() != 16)
}

struct Draw {
    grammar: Grammar,
    random: StdRng,
}

impl Draw {
    fn new(file: &str) -> Self {
        Self { grammar: Grammar::read(file), random: StdRng::seed_from_u64(from_environment("SEED", 1)) }
    }

    fn text(&mut self, rule: &str) -> String {
        self.grammar.draw(rule, &mut self.random)
    }

    /// A third of them have mistakes.
    fn command(&mut self, rule: &str) -> Words {
        let mut words = words(&self.text(rule));
        while self.random.random_bool(0.33) {
            self.spoil(&mut words);
        }
        if has_several_conditions(&words)
            || is_answered_twice(&words)
            || collections::is_open(&words)
            || streams::is_open(rule, &words)
        {
            return self.command(rule);
        }
        // Redis checks a name only as far as its first NUL.
        if is(&words[0], "client") {
            words.iter_mut().for_each(|word| word.retain(|byte| *byte != 0));
        }
        // No value may expire while the test runs, and no two at nearly the same time.
        for place in 2..words.len() {
            let is_life = is(&words[place - 1], "ex px")
                || place == 2 && is(&words[0], "setex psetex expire pexpire hexpire hpexpire restore");
            if is_life && shown(&words[place]).parse::<u32>().is_ok_and(|life| life > 0) {
                words[place] = self.text("life").into_bytes();
            }
        }
        words
    }

    fn spoil(&mut self, words: &mut Words) {
        let [one, other] = [(); 2].map(|()| self.random.random_range(0..words.len()));
        match self.random.random_range(0..7) {
            0 if one > 0 => drop(words.remove(one)),
            1 => words.insert(one + 1, bytes(&self.text("any"))),
            2 | 3 if one > 0 => words[one] = bytes(&self.text("any")),
            4 if one > 0 && other > 0 => words.swap(one, other),
            5 => words.extend_from_within(one + 1..),
            _ => words[one].iter_mut().filter(|_| self.random.random_bool(0.7)).for_each(u8::make_ascii_lowercase),
        }
    }

    /// Commands to send, each with the name of the command that answers in the end.
    fn round(&mut self) -> Vec<(Vec<u8>, Words)> {
        let named = |words: Words| (words[0].clone(), words);
        let mut round = Vec::new();
        match self.random.random_range(0..4) {
            0 => {
                round.extend(self.text("begin").split(", ").map(words).map(named));
                round.extend((0..self.random.random_range(0..5)).map(|_| named(self.command("queued"))));
                round.push(named(words(&self.text("end"))));
            }
            1 => {
                let command = self.command("on-keys");
                round.push((command[0].clone(), self.scripted(command)));
            }
            _ => round.push(named(self.command("command"))),
        }
        round.extend(self.text("look").split(", ").map(words).map(named));
        round
    }

    fn scripted(&mut self, command: Words) -> Words {
        let is_key = |word: &&Vec<u8>| word.len() <= 1024;
        let keys: Words = command.iter().filter(is_key).filter(|_| self.random.random_bool(0.5)).cloned().collect();
        let name = *["EVAL", "EVAL", "EVAL", "EVAL_RO"].choose(&mut self.random).unwrap();
        // To Redis it is a write there: see the guide.
        let name = if is(&command[0], "pfcount") { "EVAL" } else { name };
        let head = [name.to_owned(), self.text("caller"), keys.len().to_string()];
        head.map(String::into_bytes).into_iter().chain(keys).chain(command).collect()
    }
}

fn meets_limit(answer: &Answer) -> bool {
    let is_limit = |line: String| !line.contains("wrong number") && LIMITS.iter().any(|limit| line.contains(limit));
    answer.error().is_some_and(is_limit) || answer.items.iter().any(meets_limit)
}

/// In a script the highest integers become 2^63. What Redis answers for that depends on the processor.
fn is_saturated(answer: &Answer) -> bool {
    answer.number() == Some(i64::MAX) || answer.items.iter().any(is_saturated)
}

/// Whether two answers to the command of this name say the same.
fn agree(name: &[u8], want: &Answer, got: &Answer) -> bool {
    if want == got {
        return true;
    }
    if let (Some(want), Some(got)) = (want.error(), got.error()) {
        // Errors show arguments as text and cut at 128 bytes, where Redis repeats their bytes.
        return want == got
            || got.contains(char::REPLACEMENT_CHARACTER) && want.get(..20) == got.get(..20)
            || got.len() > 128 && want.starts_with(got.split(" script: ").next().unwrap());
    }
    match (want.head[0], got.head[0], want.number(), got.number()) {
        (b':', b':', Some(want @ 0..), Some(got @ 0..)) if is(name, "ttl pttl expiretime pexpiretime") => {
            let second = if is(name, "ttl expiretime") { 1 } else { 1_000 };
            // Time passes between the two, and ours ends in 2262.
            (want - got).abs() < 60 * second || want > got && got > 6_000_000_000 * second
        }
        (b'*', b'*', ..) if is(name, "httl hpttl hexpiretime hpexpiretime") => {
            want.head == got.head && want.items.iter().zip(&got.items).all(|(want, got)| agree(&name[1..], want, got))
        }
        // What these say depends on how a server keeps its keys. Dumps have a test of their own.
        (one, other, Some(0..), Some(0..)) if is(name, "dump object scan") => one == other,
        (b'*', b'*', ..) if is(name, "keys") => {
            want.head == got.head && want.items.iter().all(|key| got.items.contains(key))
        }
        _ if is(name, "xadd xinfo xpending") => streams::agree(name, want, got),
        _ => collections::agree(name, want, got),
    }
}

enum Ended {
    Same,
    AtLimit,
    /// In which command, and how.
    Different(String, String),
}

async fn compare(servers: &mut Servers, round: &[(Vec<u8>, Words)]) -> Ended {
    let (mut queued, mut said) = (Vec::new(), Vec::new());
    for (name, words) in round {
        said.push(words.iter().map(|word| shown(word)).collect::<Vec<_>>().join(" "));
        let got = servers.ours.ask(words).await;
        if meets_limit(&got) || is(&words[0], "eval eval_ro") && is_saturated(&got) {
            return Ended::AtLimit;
        }
        let want = servers.redis.ask(words).await;
        if want.head == b"+QUEUED\r\n" {
            queued.push(name);
        }
        let pairs = if is(name, "exec") && want.head == got.head {
            queued.drain(..).zip(want.items.iter().zip(&got.items)).collect()
        } else {
            vec![(name, (&want, &got))]
        };
        if let Some((name, (want, got))) = pairs.into_iter().find(|(name, (want, got))| !agree(name, want, got)) {
            return Ended::Different(
                shown(name).to_uppercase(),
                format!("{}\n  Redis {want:?}\n  here  {got:?}", said.join("; ")),
            );
        }
    }
    Ended::Same
}

fn assert_none(differences: BTreeMap<String, String>) {
    let told: Vec<String> = differences.into_values().collect();
    assert!(told.is_empty(), "{}", told.join("\n"));
}

/// Alone, within transactions, and from scripts.
#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn random_commands_are_answered_as_redis_answers_them() {
    compare_rounds(REDIS_7_2, Draw::new("commands.txt"), 0..6).await;
}

#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn random_commands_on_collections_are_answered_as_redis_answers_them() {
    let mut draw = Draw::new("commands.txt");
    draw.grammar.overrule("collections.txt");
    compare_rounds(REDIS_7_2, draw, 4..24).await;
}

#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn random_commands_on_streams_are_answered_as_redis_answers_them() {
    let mut draw = Draw::new("commands.txt");
    draw.grammar.overrule("streams.txt");
    compare_rounds(REDIS_7_2, draw, 4..24).await;
}

#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn random_commands_on_hyperloglogs_are_answered_as_redis_answers_them() {
    let mut draw = Draw::new("commands.txt");
    draw.grammar.overrule("hyperloglog.txt");
    compare_rounds(REDIS_7_2, draw, 0..4).await;
}

#[tokio::test]
#[ignore = "needs redis-server 8.8"]
async fn random_commands_on_strings_are_answered_as_redis_8_answers_them() {
    compare_with_redis_8(&["strings-8.txt"], 0..6).await;
}

#[tokio::test]
#[ignore = "needs redis-server 8.8"]
async fn random_deletions_from_streams_are_answered_as_redis_8_answers_them() {
    compare_with_redis_8(&["streams.txt", "streams-8.txt"], 4..32).await;
}

#[tokio::test]
#[ignore = "needs redis-server 8.8"]
async fn random_commands_on_fields_that_expire_are_answered_as_redis_8_answers_them() {
    compare_with_redis_8(&["fields-8.txt"], 1..6).await;
}

/// Alone and without mistakes, since Valkey has errors of its own.
#[tokio::test]
#[ignore = "needs valkey-server 9.1"]
async fn random_commands_on_fields_that_expire_are_answered_as_valkey_answers_them() {
    let (mut servers, mut draw) = (Servers::beside(VALKEY_9_1).await, Draw::new("commands.txt"));
    ["fields-8.txt", "fields-valkey-9.txt"].iter().for_each(|file| draw.grammar.overrule(file));
    for round in 0..from_environment("COUNT", 3_000) {
        if round % ROUNDS == 0 {
            servers.reset(draw.random.random_range(2..=3)).await;
        }
        let lines =
            [if round % ROUNDS < 4 { "start" } else { "command" }, "look"].map(|rule| draw.text(rule)).join(", ");
        let commands: Vec<_> = lines.split(", ").map(words).map(|words| (words[0].clone(), words)).collect();
        if let Ended::Different(_, how) = compare(&mut servers, &commands).await {
            panic!("round {round}: {how}");
        }
    }
}

/// The rules of each of the `files` take the place of those before it, beginning with commands.txt.
async fn compare_with_redis_8(files: &[&str], starts: std::ops::Range<i32>) {
    let mut draw = Draw::new("commands.txt");
    files.iter().for_each(|file| draw.grammar.overrule(file));
    compare_rounds(REDIS_8_8, draw, starts).await;
}

/// `starts`: how many commands fill the keys at a fresh start.
async fn compare_rounds(release: Release, mut draw: Draw, starts: std::ops::Range<i32>) {
    let mut servers = Servers::beside(release).await;
    let (count, mut at_limit, mut differences) = (from_environment("COUNT", 3_000), 0, BTreeMap::new());
    for round in 1..=count {
        match compare(&mut servers, &draw.round()).await {
            Ended::Same if round % ROUNDS != 0 => continue,
            Ended::Same => {}
            Ended::AtLimit => at_limit += 1,
            Ended::Different(name, how) => drop(differences.insert(name, format!("round {round}: {how}"))),
        }
        servers.reset(draw.random.random_range(2..=3)).await;
        for _ in 0..draw.random.random_range(starts.clone()) {
            let words = words(&draw.text("start"));
            assert_eq!(servers.ours.ask(&words).await, servers.redis.ask(&words).await);
        }
    }
    assert_none(differences);
    assert!(at_limit <= count / 10, "{at_limit} of {count} rounds met a limit, and were not compared");
}

#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn random_scripts_are_answered_as_redis_answers_them() {
    let (mut servers, mut draw) = (Servers::start().await, Draw::new("scripts.txt"));
    let mut differences = BTreeMap::new();
    for round in 0..from_environment("COUNT", 3_000) {
        if round % ROUNDS == 0 {
            servers.reset(draw.random.random_range(2..=3)).await;
        }
        let script = draw.text("script");
        let words = ["EVAL", &script, "2", "a", "b"];
        let (want, got) = (servers.redis.ask(&words).await, servers.ours.ask(&words).await);
        assert!(!want.head.starts_with(b"-ERR Error compiling"), "{script}: {want:?}");
        if want != got {
            differences
                .insert(script.chars().take(22).collect(), format!("{script}\n  Redis {want:?}\n  here  {got:?}"));
        }
    }
    assert_none(differences);
}

#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn each_restores_what_the_other_dumps() {
    let mut servers = Servers::start().await;
    let mut random = StdRng::seed_from_u64(from_environment("SEED", 1));
    let (mut from, mut to) = (&mut servers.ours, &mut servers.redis);
    for length in [0, 1, 20, 21, 63, 64, 16_383, 16_384, VALUE_BYTES_MAX - 15, VALUE_BYTES_MAX] {
        // Both ways with bytes that Redis compresses, and with bytes that it cannot.
        for highest in [1, 1, u8::MAX, u8::MAX] {
            let value: Vec<u8> = (0..length).map(|_| random.random_range(0..=highest)).collect();
            from.ask(&[&b"SET"[..], b"a", &value]).await;
            let dumped = from.ask(&["DUMP", "a"]).await.bulk;
            assert_eq!(to.ask(&[&b"RESTORE"[..], b"b", b"0", &dumped, b"REPLACE"]).await.error(), None, "{length}");
            assert!(to.ask(&["GET", "b"]).await.bulk == value, "{length}");
            std::mem::swap(&mut from, &mut to);
        }
    }
}

#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn each_restores_the_collections_that_the_other_dumps() {
    let mut servers = Servers::start().await;
    let (mut from, mut to) = (&mut servers.ours, &mut servers.redis);
    for (add, look) in [
        ("HSET", "HMGET _ 1 -8 27"),
        ("RPUSH", "LRANGE _ 0 -1"),
        ("SADD", "SORT _ ALPHA"),
        ("ZADD", "ZRANGE _ 0 -1 WITHSCORES"),
    ] {
        // Redis packs few and short elements, and integers in several widths.
        for (count, width) in [(3, 0), (100, 0), (600, 0), (50, 40), (200, 130), (3, 5_000), (2, 16_378)] {
            let pair = |n: i64| format!(" {} {:x>width$}", n.pow(3) * (n % 2 * 2 - 1), n.pow(6));
            let fill = format!("{add} a{}", (1..=count).map(pair).collect::<String>());
            for _ in 0..2 {
                from.ask(&["DEL", "a"]).await;
                assert_eq!(from.ask(&words(&fill)).await.error(), None);
                let dumped = from.ask(&["DUMP", "a"]).await.bulk;
                assert_eq!(
                    to.ask(&[&b"RESTORE"[..], b"b", b"0", &dumped, b"REPLACE"]).await.error(),
                    None,
                    "{add} {count}"
                );
                let [there, here] = ["a", "b"].map(|key| words(&look.replace('_', key)));
                assert!(from.ask(&there).await == to.ask(&here).await, "{add} {count}");
                std::mem::swap(&mut from, &mut to);
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn subscribers_are_answered_as_redis_answers_them() {
    let mut servers = Servers::start().await;
    for version in [2, 3] {
        servers.reset(version).await;
        for line in ["SUBSCRIBE __keyspace@0__:a", "GET", "NOTHING", "CLIENT GETNAME", "PING", "PING a", "SET a 1"] {
            assert_eq!(servers.ours.ask(&words(line)).await, servers.redis.ask(&words(line)).await, "{line}");
        }
    }
    assert_eq!(servers.ours.next().await, servers.redis.next().await, "the message comes behind the reply");
}

#[tokio::test]
#[ignore = "needs redis-server 7.2"]
async fn every_command_of_redis_is_there_or_says_where_to_look() {
    let mut servers = Servers::start().await;
    let mut missing = 0;
    for name in servers.redis.ask(&["COMMAND", "LIST"]).await.items {
        let name = shown(&name.bulk);
        if servers.ours.ask(&["COMMAND", "INFO", &name]).await.items[0].items.is_empty() {
            let line = servers.ours.ask(&name.split('|').collect::<Vec<_>>()).await.error().unwrap();
            assert!(line.starts_with("ERR unknown ") && line.contains("docs/guide/redis.md"), "{line}");
            missing += 1;
        }
    }
    assert!(missing > 0);
}
