//! The rules of the house that no compiler checks: imports run downward, deciding code stays pure, files stay small,
//! tables are complete, and nothing in the repository knows the machine it was written on.

mod cycles;
mod names;
mod versions;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The storeys, top first. A room may import what is below its own storey, and itself.
const LAYERS: &[&[&str]] = &[
    &["main"],
    &["cli"],
    &["node"],
    &["config"],
    &["backup"],
    &["api", "admin", "client", "embedded"],
    &["replication"],
    &["cluster"],
    &["store", "traces", "transport"],
    &[
        "allocator",
        "blocking",
        "checksums",
        "clock",
        "collections",
        "disk",
        "memory",
        "messagepack",
        "status",
        "telemetry",
        "timers",
        "token",
        "web",
    ],
    &["text", "types"],
];
/// The map of the house: it names every room.
const MAP: &str = "lib";
/// Files and folders that decide, and so are pure. Those of `src/protocol` need no entry: that crate has nothing impure to call.
const PURE: &[&str] = &[
    "src/api/access/rules.rs",
    "src/api/http/conditions.rs",
    "src/api/http/browsers.rs",
    "src/api/access/limits.rs",
    "src/api/messages/table.rs",
    "src/api/resp/commands",
    "src/replication/journal/blocks.rs",
    "src/api/admission/org_in_flight.rs",
    "src/api/admission/connection_in_flight.rs",
    "src/api/resp/operation.rs",
    "src/api/resp/order.rs",
    "src/api/resp/views.rs",
    "src/api/resp/wait.rs",
    "src/api/resp/workspace.rs",
    "src/api/execution/engine/outbox/queue.rs",
    "src/api/execution/executor/hot_keys.rs",
    "src/api/execution/executor/receipt.rs",
    "src/api/execution/executor/schedule.rs",
    "src/api/execution/watch/log/cursor.rs",
    "src/api/execution/watch/log/ids.rs",
    "src/api/resp/key_encoding.rs",
    "src/api/execution/transaction_buffer",
    "src/backup/precedence.rs",
    "src/backup/objects/xml.rs",
    "src/backup/scheduler/dates.rs",
    "src/backup/typos.rs",
    "src/collections",
    "src/log/comparison/verdict.rs",
    "src/log/conversion/configurations.rs",
    "src/log/conversion/disputes.rs",
    "src/log/conversion/undecided.rs",
    "src/log/groups.rs",
    "src/log/journal/needed.rs",
    "src/log/kept.rs",
    "src/log/leader/deliveries.rs",
    "src/log/leader/in_flight.rs",
    "src/log/leader/sessions.rs",
    "src/log/lease",
    "src/log/origin/unanswered.rs",
    "src/log/raft/membership.rs",
    "src/log/raft/rest.rs",
    "src/log/request.rs",
    "src/log/voters.rs",
    "src/memory.rs",
    "src/replication/quorum/garbage/round_robin.rs",
    "src/replication/quorum/garbage/sweep_plan.rs",
    "src/replication/peer_protocol",
    "src/replication/patch",
    "src/cluster/gossip/star.rs",
    "src/api/messages/duplicates.rs",
    "src/api/messages/reach.rs",
    "src/store/feed/key_watches.rs",
    "src/store/feed/event.rs",
    "src/store/feed/prefix_index.rs",
    "src/store/feed/ring/mod.rs",
    "src/store/feed/ring/remote.rs",
    "src/api/execution/remote/interest.rs",
    "src/traces/context.rs",
    "src/traces/otlp.rs",
    "src/web/retry_after.rs",
    "src/traces/settings.rs",
    "client/src/text.rs",
    "client/src/types",
];
/// What no pure file mentions: I/O, the clock, and ambient randomness.
const IMPURE: &[&str] = &["tokio", "rusqlite", "quinn", "SystemTime", "Instant", "rand"];
/// The longest file, in lines, its tests apart.
const FILE_LINES_MAX: usize = 650;
/// Files and folders that programs made.
const MADE: &[&str] = &[".git", "target", "outrigger-data", "outrigger-dev", "proptest-regressions"];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

/// A source file, named from the root, with its code apart from comments, texts and tests.
struct Source {
    path: String,
    code: String,
}

impl Source {
    /// Its path within its crate's sources.
    fn inside(&self) -> &str {
        self.path
            .trim_start_matches("client/")
            .trim_start_matches("src/")
            .trim_start_matches("protocol/")
            .trim_start_matches("log/")
            .trim_end_matches(".rs")
    }

    /// That crate is one room, below `transport`.
    fn is_of_log(&self) -> bool {
        self.path.starts_with("src/log/")
    }

    /// The room that it belongs to.
    fn module(&self) -> &str {
        self.inside().split('/').next().unwrap()
    }

    /// How many `super::` lead from this file's module to the root of the crate.
    fn depth(&self) -> usize {
        self.inside().split('/').filter(|part| *part != "mod").count()
    }
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if MADE.contains(&name) || path.is_symlink() {
            continue;
        }
        if path.is_dir() {
            found.extend(files_below(&path));
        } else if path.is_file() {
            found.push(path);
        }
    }
    found
}

/// The files with this extension below these folders of the repository.
fn files(folders: &[&str], extension: &str) -> Vec<PathBuf> {
    let all = folders.iter().flat_map(|folder| files_below(&root().join(folder)));
    all.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

fn relative(path: &Path) -> String {
    path.strip_prefix(root()).unwrap().to_str().unwrap().to_owned()
}

/// Every source file of the program itself: files of tests are apart.
fn sources() -> Vec<Source> {
    let is_source = |path: &&PathBuf| !path.ends_with("tests.rs") && !relative(path).contains("/tests/");
    let read = |path: &PathBuf| Source { path: relative(path), code: code_of(&fs::read_to_string(path).unwrap()) };
    files(&["client/src", "src"], "rs").iter().filter(is_source).map(read).collect()
}

/// The code of a file: comments and texts blanked, line by line, and everything from its inline tests on cut off.
fn code_of(text: &str) -> String {
    let blanked = blank(text);
    let tests = blanked.find("#[cfg(test)]\nmod tests {").unwrap_or(blanked.len());
    blanked[..tests].to_owned()
}

/// Replaces comments, texts and characters by nothing, and keeps the lines.
fn blank(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let skipped = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            rest.find("*/").map_or(rest.len(), |end| end + 2)
        } else if let Some(length) = raw_text(rest) {
            length
        } else if first == '"' {
            quoted(rest, '"')
        } else if let Some(length) = character(rest) {
            length
        } else {
            out.push(first);
            rest = &rest[first.len_utf8()..];
            continue;
        };
        out.extend(rest[..skipped].chars().filter(|c| *c == '\n'));
        rest = &rest[skipped..];
    }
    out
}

/// The length of a raw text at the start of `rest`.
fn raw_text(rest: &str) -> Option<usize> {
    let hashes = rest.strip_prefix('r')?.chars().take_while(|c| *c == '#').count();
    if !rest[1 + hashes..].starts_with('"') {
        return None;
    }
    let end = format!("\"{}", "#".repeat(hashes));
    let body = hashes + 2;
    Some(rest[body..].find(&end).map_or(rest.len(), |at| body + at + end.len()))
}

/// The length of what `quote` opens at the start of `rest`.
fn quoted(rest: &str, quote: char) -> usize {
    let mut escaped = false;
    for (at, c) in rest.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            _ if c == quote => return at + 1,
            _ => {}
        }
    }
    rest.len()
}

/// The length of a character literal at the start of `rest`; a lifetime is none.
fn character(rest: &str) -> Option<usize> {
    let mut inside = rest.strip_prefix('\'')?.chars();
    let (first, second) = (inside.next()?, inside.next()?);
    (first == '\\' || second == '\'').then(|| quoted(rest, '\''))
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !is_word(c)).filter(|word| !word.is_empty())
}

fn layer(module: &str) -> Option<usize> {
    LAYERS.iter().position(|modules| modules.contains(&module))
}

/// The imports of a source that do not run downward.
fn upward(source: &Source) -> Vec<String> {
    let module = source.module();
    let own =
        layer(module).unwrap_or_else(|| panic!("{}: no layer; give {module} its place in tests/tidy", source.path));
    // The program names the library's rooms through the library.
    let roots = [vec!["crate"], vec!["super"; source.depth()], vec!["outrigger"], vec!["outrigger_protocol"]];
    let paths = cycles::paths(source);
    let named =
        paths.iter().filter_map(|path| roots.iter().find_map(|root| path.strip_prefix(&root[..])?.first().copied()));
    let is_wrong = |other: &&str| *other != module && layer(other).is_some_and(|theirs| theirs <= own);
    let wrong: BTreeSet<&str> = named.filter(is_wrong).collect();
    wrong.into_iter().map(|other| format!("{} imports {other}", source.path)).collect()
}

#[test]
fn imports_run_downward() {
    let wrong: Vec<String> =
        sources().iter().filter(|source| source.module() != MAP && !source.is_of_log()).flat_map(upward).collect();
    assert!(wrong.is_empty(), "these run upward or sideways: {wrong:#?}");
}

#[test]
fn what_decides_is_pure() {
    let sources = sources();
    for pure in PURE {
        let is_here = |source: &&Source| source.path == *pure || source.path.starts_with(&format!("{pure}/"));
        let files: Vec<_> = sources.iter().filter(is_here).collect();
        assert!(!files.is_empty(), "{pure} is gone; correct the list in tests/tidy");
        for source in files {
            let found: Vec<_> = words(&source.code).filter(|word| IMPURE.contains(word)).collect();
            assert!(found.is_empty(), "{} is to be pure but mentions {found:?}", source.path);
        }
    }
}

#[test]
fn files_stay_small() {
    let long = |source: &Source| {
        let lines = source.code.lines().count();
        (lines > FILE_LINES_MAX).then(|| format!("{} has {lines} lines", source.path))
    };
    let long: Vec<String> = sources().iter().filter_map(long).collect();
    assert!(long.is_empty(), "more than {FILE_LINES_MAX}; what are its two parts called? {long:#?}");
}

#[test]
fn a_folder_has_its_face_inside() {
    let mut paths = files(&["client", "src", "tests"], "rs");
    paths.retain(|path| path.with_extension("").is_dir());
    assert!(paths.is_empty(), "these belong into their folders, as mod.rs: {paths:#?}");
}

#[test]
fn every_metric_is_used() {
    let table = fs::read_to_string(root().join("src/telemetry.rs")).unwrap();
    let name_of = |line: &str| {
        let (name, rest) = line.trim().split_once(", ")?;
        let is_row = ["Counter, ", "Gauge, ", "Histogram, "].iter().any(|kind| rest.starts_with(kind));
        is_row.then(|| name.to_owned())
    };
    let names: BTreeSet<String> = table.lines().filter_map(name_of).collect();
    assert_eq!(names.len(), outrigger::telemetry::METRICS.len(), "the table is read wrongly: {names:?}");
    let sources = sources();
    let used: BTreeSet<&str> =
        sources.iter().filter(|source| source.path != "src/telemetry.rs").flat_map(|s| words(&s.code)).collect();
    let unused: Vec<_> = names.iter().filter(|name| !used.contains(name.as_str())).collect();
    assert!(unused.is_empty(), "in the table of metrics, but nowhere counted: {unused:?}");
}

#[test]
fn every_configuration_key_is_in_the_documented_file() {
    let text = fs::read_to_string(root().join("config/outrigger.toml")).unwrap();
    for key in outrigger::config::KEYS {
        let (section, name) = key.path.split_once('.').unwrap();
        let section = section_of(&text, section);
        for part in name.split('.') {
            assert!(words(section).any(|word| word == part), "config/outrigger.toml lacks {}", key.path);
        }
    }
}

fn section_of<'a>(text: &'a str, section: &str) -> &'a str {
    let Some((_, after)) = text.split_once(&format!("\n[{section}]\n")) else {
        panic!("config/outrigger.toml has no [{section}]");
    };
    after.split("\n[").next().unwrap()
}

/// The numbers of the protocol's rules that comments name, as in "rule 4", "rules 1-3, 5, 8" and "rules 1 to 3".
fn rules_named(text: &str) -> BTreeSet<u32> {
    // A comment goes on over the end of a line.
    let lines = text.lines().map(|line| line.trim_start().trim_start_matches(['/', '!']).trim());
    let text = lines.collect::<Vec<_>>().join(" ").to_lowercase();
    let mut named = BTreeSet::new();
    for (at, _) in text.match_indices("rule").filter(|(at, _)| !text[..*at].ends_with(is_word)) {
        let after = &text[at + "rule".len()..];
        if let Some(one) = after.strip_prefix(' ') {
            named.extend(number(one).map(|(first, _)| first));
        } else if let Some(mut rest) = after.strip_prefix("s ") {
            let mut from = None;
            while let Some((next, behind)) = number(rest) {
                named.extend(from.unwrap_or(next)..=next);
                let range = ["-", "–", " to "].iter().find_map(|mark| behind.strip_prefix(mark));
                let list = [", and ", ", ", " and "].iter().find_map(|mark| behind.strip_prefix(mark));
                from = range.map(|_| next);
                rest = range.or(list).unwrap_or_default();
            }
        }
    }
    named
}

/// The number at the start of `text`, and what is behind it.
fn number(text: &str) -> Option<(u32, &str)> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    Some((text[..digits].parse().ok()?, &text[digits..]))
}

#[test]
fn every_rule_that_the_code_names_is_in_the_protocol() {
    let protocol = fs::read_to_string(root().join("docs/protocol.md")).unwrap();
    let heading = |line: &str| Some(number(line.strip_prefix("### Rule ")?)?.0);
    let written: BTreeSet<u32> = protocol.lines().filter_map(heading).collect();
    let mut missing = Vec::new();
    for path in files(&["src"], "rs") {
        let named = rules_named(&fs::read_to_string(&path).unwrap());
        missing.extend(named.difference(&written).map(|rule| format!("rule {rule}, in {}", relative(&path))));
    }
    assert!(missing.is_empty(), "docs/protocol.md has no heading `### Rule n: ...` for these: {missing:#?}");
}

/// What is wrong with a mutant of the program (`tests/sim/mutants`): each hunk of its patch must still find its place.
fn unfit(patch: &str, read: impl Fn(&str) -> Option<String>) -> Option<String> {
    let mut lines = patch.lines().peekable();
    let preamble = std::iter::from_fn(|| lines.next_if(|line| !line.starts_with("--- ")));
    if preamble.collect::<String>().is_empty() {
        return Some("does not say what it does and what it breaks".to_owned());
    }
    let (mut file, mut hunks) = (None, 0);
    while let Some(line) = lines.next() {
        if let Some(path) = line.strip_prefix("+++ b/") {
            file = read(path).map(|text| (path, text));
        } else if line.starts_with("@@ ") {
            hunks += 1;
            let hunk =
                std::iter::from_fn(|| lines.next_if(|line| !line.starts_with("@@ ") && !line.starts_with("--- ")));
            let (added, before): (Vec<&str>, Vec<&str>) = hunk.partition(|line| line.starts_with('+'));
            if added.is_empty() && before.iter().all(|line| !line.starts_with('-')) {
                return Some(format!("changes nothing at {line}"));
            }
            let before = before.iter().map(|line| line.get(1..).unwrap_or_default()).collect::<Vec<_>>().join("\n");
            match &file {
                Some((_, text)) if text.contains(&before) => {}
                Some((path, _)) => return Some(format!("{path} has no such lines: {line}\n{before}")),
                None => return Some(format!("no such file at {line}")),
            }
        }
    }
    (hunks == 0).then(|| "changes nothing".to_owned())
}

#[test]
fn every_mutant_still_applies() {
    let paths = files(&["tests/sim/mutants"], "patch");
    assert!(!paths.is_empty(), "tests/sim/mutants is empty");
    let read = |path: &str| fs::read_to_string(root().join(path)).ok();
    let wrong = |path: &PathBuf| {
        let why = unfit(&fs::read_to_string(path).unwrap(), read)?;
        Some(format!("{} {why}", relative(path)))
    };
    let wrong: Vec<String> = paths.iter().filter_map(wrong).collect();
    assert!(wrong.is_empty(), "make them anew for what is there now: {wrong:#?}");
}

#[test]
fn no_file_knows_the_machine_it_was_written_on() {
    // Put together here, so that this file holds none of them.
    let machine: Vec<String> = ["work", "root", "home"].iter().map(|folder| format!("/{folder}/")).collect();
    let mut wrong = Vec::new();
    for path in files_below(&root()) {
        // What is not text is not ours.
        let Ok(text) = fs::read_to_string(&path) else { continue };
        for (number, line) in text.lines().enumerate() {
            // Every container has this path, which leads to the files of its first process.
            let line = line.replace("/proc/1/root", "");
            if machine.iter().any(|folder| line.contains(folder.as_str())) {
                wrong.push(format!("{}:{}: {}", relative(&path), number + 1, line.trim()));
            }
        }
    }
    assert!(wrong.is_empty(), "paths of one machine: {wrong:#?}");
}

/// A made-up file.
fn source(path: &str, text: &str) -> Source {
    Source { path: path.into(), code: code_of(text) }
}

/// The checks themselves, on made-up files: a check that cannot fail checks nothing.
mod checked {
    use super::*;

    #[test]
    fn upward_and_sideways_imports_are_found_however_they_are_written() {
        for text in [
            "use crate::api::Command;",
            "use crate::{clock::Clock, api};",
            "use crate::{\n    types::{Key, Value},\n    api::{self, error},\n};",
            "fn f() { crate::api::serve() }",
            "use super::super::api::Command;",
            "const A: char = '\"'; use crate::api; const B: &str = \"\";",
        ] {
            assert_eq!(upward(&source("src/store/shard.rs", text)), ["src/store/shard.rs imports api"], "{text}");
        }
        assert_eq!(
            upward(&source("src/store/mod.rs", "use super::transport;")),
            ["src/store/mod.rs imports transport"]
        );
        assert_eq!(upward(&source("src/main.rs", "use outrigger::node;")), Vec::<String>::new());
        assert_eq!(upward(&source("src/cli/dev.rs", "use outrigger::main;")), ["src/cli/dev.rs imports main"]);
        assert_eq!(upward(&source("src/clock.rs", "use crate::telemetry;")), ["src/clock.rs imports telemetry"]);
        for (path, text) in [
            ("src/store/mod.rs", "use outrigger_protocol::cluster::hello;"),
            ("src/protocol/store/rows.rs", "use super::super::cluster::hello;"),
        ] {
            assert_eq!(upward(&source(path, text)), [format!("{path} imports cluster")]);
        }
    }

    #[test]
    fn rules_are_found_however_they_are_named() {
        let named = |text| rules_named(text).into_iter().collect::<Vec<_>>();
        assert_eq!(named("/// Rule 12: stops (rule 3).\n/// The rules of the house; rule of thumb"), [3, 12]);
        assert_eq!(
            named("//! Promises (rules 1-3, 5, 8), and (rules\n//! 10 to 12 and 14)"),
            [1, 2, 3, 5, 8, 10, 11, 12, 14]
        );
        assert_eq!(named("rule 2, 7 of them; overrule 9"), [2]);
    }

    #[test]
    fn a_mutant_that_lost_its_place_is_found() {
        let read = |path: &str| (path == "src/a.rs").then(|| "fn a() {\n    b();\n\n    c();\n}\n".to_owned());
        let patch = |hunk: &str| format!("Breaks a.\n\n--- a/src/a.rs\n+++ b/src/a.rs\n@@ -1,3 +1,2 @@\n{hunk}");
        assert_eq!(unfit(&patch(" fn a() {\n-    b();\n \n     c();\n"), read), None);
        for wrong in [
            patch(" fn a() {\n-    gone();\n"),
            patch(" fn a() {\n-    b();\n     c();\n"),
            patch(" fn a() {\n"),
            patch("-    b();\n").replace("Breaks a.", ""),
            patch("-    b();\n").replace("src/a.rs", "src/b.rs"),
            "Breaks nothing.\n".to_owned(),
        ] {
            assert!(unfit(&wrong, read).is_some(), "{wrong}");
        }
    }

    #[test]
    fn downward_imports_comments_texts_and_tests_are_left_alone() {
        for text in [
            "use crate::{clock::Clock, types::Key};",
            "use crate::store::Manager;",
            "use super::api;",
            "// use crate::api;\n/* crate::api */",
            "const A: &str = \"crate::api\"; const B: &str = r#\"\" crate::api\"#;",
            "fn f<'a>(x: &'a str) {}\n#[cfg(test)]\nmod tests {\n    use crate::api;\n}",
            "use other_crate::api;",
        ] {
            assert_eq!(upward(&source("src/store/shard.rs", text)), Vec::<String>::new(), "{text}");
        }
    }
}
