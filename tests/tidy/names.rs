//! A search for a private type's name finds that type alone. Public names are released, and stay as they are.

use std::collections::BTreeMap;

use super::{Source, source, sources, words};

/// The words of every Redis command. Public types of the peers' protocol have them too; no second private type may.
const SHARED_WITH_PUBLIC: &[&str] = &["Answer", "Refusal", "Request"];

/// The type that a line declares, and whether it is private. An indented `type` belongs to a trait.
fn declared(line: &str) -> Option<(&str, bool)> {
    let item = line.trim_start();
    let public = item.strip_prefix("pub ");
    let restricted = item.strip_prefix("pub(").and_then(|rest| Some(rest.split_once(") ")?.1));
    let (kind, rest) = public.or(restricted).unwrap_or(item).split_once(' ')?;
    let is_type = ["struct", "enum", "trait"].contains(&kind) || (kind == "type" && item == line);
    Some((words(rest).next().filter(|_| is_type)?, public.is_none()))
}

fn crate_of(source: &Source) -> &'static str {
    match source.module() {
        _ if source.path.starts_with("client/") => "client",
        _ if source.is_of_log() => "log",
        "checksums" => "checksums",
        _ if source.path.contains("/register/model/") => "model",
        _ if source.path.contains("/catch_up/model/") => "model of catching up",
        "main" | "cli" | "allocator" => "program",
        _ => "library",
    }
}

fn shared_names(sources: &[Source]) -> Vec<String> {
    let mut homes = BTreeMap::<_, Vec<_>>::new();
    for source in sources {
        for (name, is_private) in source.code.lines().filter_map(declared) {
            if is_private || !SHARED_WITH_PUBLIC.contains(&name) {
                homes.entry((crate_of(source), name)).or_default().push((source.path.as_str(), is_private));
            }
        }
    }
    homes.retain(|_, homes| homes.len() > 1 && homes.iter().any(|(_, is_private)| *is_private));
    let paths = |homes: &[(&str, bool)]| homes.iter().map(|(path, _)| *path).collect::<Vec<_>>().join(", ");
    homes.iter().map(|((_, name), homes)| format!("{name}: {}", paths(homes))).collect()
}

#[test]
fn a_private_type_has_its_name_alone_in_its_crate() {
    let shared = shared_names(&sources());
    assert!(shared.is_empty(), "give the private ones names of their own: {shared:#?}");
}

#[test]
fn shared_names_are_found() {
    let shared = |a, b| shared_names(&[source("src/a.rs", a), source("src/b.rs", b)]);
    assert_eq!(shared("pub(in crate::a) enum Peer<T> {}", "pub struct Peer;"), ["Peer: src/a.rs, src/b.rs"]);
    assert_eq!(shared("type Answer = u8;", "    struct Answer;"), ["Answer: src/a.rs, src/b.rs"]);
    assert!(shared("pub enum Error {}", "pub enum Error {}\n    type Error = u8;").is_empty());
}
