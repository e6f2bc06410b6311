//! No two files import each other, however long the way round: each can be read knowing only what is below it.
//!
//! A module's own face and the files beneath it may know each other, so that what a file imports from the modules that it
//! lies in does not count. Re-exports are followed to where the item is.

use std::collections::{BTreeMap, BTreeSet};

use super::{Source, is_word, source, sources};

/// Folders of tests alone.
const TESTS: &[&str] = &["src/protocol/replication/register/model/", "src/protocol/replication/catch_up/model/"];

/// One name that a `use` brings in.
struct Import<'a> {
    path: Vec<&'a str>,
    name: &'a str,
    is_public: bool,
}

/// A file as a module of the crate.
struct Module<'a> {
    file: &'a str,
    imports: Vec<Import<'a>>,
    /// The paths that its code names outside of imports.
    paths: Vec<Vec<&'a str>>,
}

type Modules<'a> = BTreeMap<Vec<&'a str>, Module<'a>>;

/// The parts of a group of imports: what is between commas that are in no group of their own.
fn parts(group: &str) -> Vec<&str> {
    let mut depth = 0_usize;
    let split = |c: char| {
        match c {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        c == ',' && depth == 0
    };
    group.split(split).filter(|part| !part.trim().is_empty()).collect()
}

fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split("::").map(str::trim).filter(|segment| !segment.is_empty())
}

/// What `tree` brings in, as in `a::{b, c::{self, D as E}}`.
fn flatten<'a>(tree: &'a str, before: &[&'a str], is_public: bool, into: &mut Vec<Import<'a>>) {
    let mut path = before.to_vec();
    if let Some((head, group)) = tree.split_once('{') {
        path.extend(segments(head));
        let group = group.trim_end().strip_suffix('}').unwrap();
        parts(group).into_iter().for_each(|part| flatten(part, &path, is_public, into));
        return;
    }
    let (named, alias) = tree.split_once(" as ").map_or((tree, None), |(named, alias)| (named, Some(alias.trim())));
    path.extend(segments(named));
    if path.len() > 1 && path.last() == Some(&"self") {
        path.pop();
    }
    let name = alias.or(path.last().copied()).unwrap_or_default();
    into.push(Import { path, name, is_public });
}

fn module(source: &Source) -> (Vec<&str>, Module<'_>) {
    let place = source.inside().split('/').filter(|part| !["mod", "lib", "main"].contains(part)).collect();
    let (mut imports, mut paths) = (Vec::new(), Vec::new());
    let mut statements = source.code.split_inclusive(['\n', ';']).peekable();
    let mut at = 0;
    while let Some(piece) = statements.next() {
        let start = at;
        at += piece.len();
        let trimmed = piece.trim_start();
        let is_import = trimmed.starts_with("use ") || (trimmed.starts_with("pub") && trimmed.contains(" use "));
        if !is_import {
            let words = piece.split(|c: char| !is_word(c) && c != ':').map(|word| word.trim_end_matches(':'));
            paths.extend(words.filter(|word| word.contains("::")).map(|word| segments(word).collect::<Vec<_>>()));
            continue;
        }
        while !source.code[start..at].ends_with(';') {
            at += statements.next().unwrap().len();
        }
        let (before, tree) = source.code[start..at - 1].split_once("use ").unwrap();
        flatten(tree, &[], before.contains("pub"), &mut imports);
    }
    (place, Module { file: &source.path, imports, paths })
}

/// Every path that a source imports or names in its code.
pub(super) fn paths(source: &Source) -> Vec<Vec<&str>> {
    let (_, Module { imports, paths, .. }) = module(source);
    imports.into_iter().map(|import| import.path).chain(paths).collect()
}

/// The module in which the item is that `path` means within `from`; none for what is not of this crate, and for modules
/// themselves: what is used of them is seen where it is used.
fn home<'a>(modules: &Modules<'a>, from: &[&'a str], path: &[&'a str], depth: usize) -> Option<Vec<&'a str>> {
    let (first, mut rest) = path.split_first()?;
    let mut at = from.to_vec();
    let child = |at: &[&'a str], name: &'a str| [at, &[name]].concat();
    match *first {
        "crate" | "outrigger" => at.clear(),
        "self" => {}
        "super" => {
            at.pop();
            while let Some(("super", further)) = rest.split_first().map(|(first, further)| (*first, further)) {
                at.pop();
                rest = further;
            }
        }
        name if modules.contains_key(&child(&at, name)) => at.push(name),
        name => {
            // Of something that is imported by name.
            let import = modules.get(from)?.imports.iter().find(|import| import.name == name && depth < 8)?;
            let whole = [&import.path, rest].concat();
            return if import.path[0] == name { None } else { home(modules, from, &whole, depth + 1) };
        }
    }
    while let Some((next, further)) = rest.split_first().filter(|(next, _)| modules.contains_key(&child(&at, next))) {
        // A face may offer a function under the name of the file that it is in.
        let is_offered = |face: &Module<'_>| face.imports.iter().any(|import| import.path.ends_with(&[next, next]));
        if further.is_empty() && modules.get(&at).is_some_and(is_offered) {
            return Some(child(&at, next));
        }
        at.push(next);
        rest = further;
    }
    let item = rest.first()?;
    let imports = modules.get(&at).map_or(&[][..], |module| &module.imports);
    let handed_on = imports.iter().find(|import| import.name == *item && depth < 8);
    handed_on.and_then(|import| home(modules, &at, &import.path, depth + 1)).or(Some(at))
}

/// Which files each file imports from, but for the modules that it lies in.
fn imported(sources: &[Source]) -> BTreeMap<&str, BTreeSet<&str>> {
    let modules: Modules<'_> = sources.iter().map(module).collect();
    let of = |(place, module): (&Vec<&str>, &Module<'_>)| {
        let imports = module.imports.iter().filter(|import| !import.is_public).map(|import| &import.path);
        let homes = imports.chain(&module.paths).filter_map(|path| home(&modules, place, path, 0));
        homes.filter(|home| !place.starts_with(home)).map(|home| modules[&home].file).collect()
    };
    modules.iter().map(|(place, module)| (module.file, of((place, module)))).collect()
}

fn reach<'a>(from: &'a str, imported: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<&'a str> {
    let (mut reached, mut next) = (BTreeSet::new(), vec![from]);
    while let Some(file) = next.pop() {
        next.extend(imported[file].iter().filter(|file| reached.insert(**file)));
    }
    reached
}

/// The files that import each other, group by group.
fn circles(sources: &[Source]) -> BTreeSet<Vec<String>> {
    let imported = imported(sources);
    let reached: BTreeMap<&str, BTreeSet<&str>> = imported.keys().map(|file| (*file, reach(file, &imported))).collect();
    let circle = |(file, reached_from): (&&str, &BTreeSet<&str>)| {
        let back = reached_from.iter().filter(|other| reached[**other].contains(file));
        back.map(|other| (*other).to_owned()).collect::<Vec<_>>()
    };
    reached.iter().map(circle).filter(|circle| !circle.is_empty()).collect()
}

#[test]
fn imports_between_files_run_one_way() {
    let mut sources = sources();
    sources.retain(|source| !TESTS.iter().any(|folder| source.path.starts_with(folder)));
    // The crates have modules of the same names, and the compiler lets no imports between them form a circle.
    let (protocol, rest): (Vec<_>, Vec<_>) =
        sources.into_iter().partition(|source| source.path.starts_with("src/protocol/"));
    let (log, rest): (Vec<_>, Vec<_>) = rest.into_iter().partition(Source::is_of_log);
    let found: BTreeSet<_> = [protocol, log, rest].iter().flat_map(|sources| circles(sources)).collect();
    assert!(found.is_empty(), "these import each other; what both need belongs into a file below them: {found:#?}");
}

#[test]
fn circles_are_found_however_they_are_closed() {
    let face = "mod a;\nmod b;\nmod c;\npub use b::{B, b};\nuse a::A;";
    let b = "use super::{a::{self, A}, c};\npub struct B;";
    for a in [
        "use super::b::B;",
        "use crate::store::{self, b::{B as Other}};",
        "pub(super) use super::c::C;\nfn f(b: super::B) {}",
        "fn f() { crate::store::b::f() }",
        "use super::b;\nfn f() { b::f() }",
        "use super::{\n    b,\n    c,\n};\nfn f() { b::f() }",
        "use super::c::C;",
        "fn f() { super::b() }",
    ] {
        let c = if a.ends_with("C;") { "use super::b::B;\npub struct C;" } else { "" };
        let files = [("mod", face), ("a", a), ("b", b), ("c", c)];
        let sources = files.map(|(name, text)| source(&format!("src/store/{name}.rs"), text));
        let found = circles(&sources);
        assert!(found.len() == 1 && found.iter().all(|circle| circle[0] == "src/store/a.rs"), "{a}: {found:?}");
    }
}

#[test]
fn a_face_and_what_is_beneath_it_may_know_each_other() {
    let files = [
        ("src/store/mod.rs", "mod a;\nmod b;\nuse self::a::A;\npub struct Face(A);"),
        ("src/store/a.rs", "use super::Face;\nuse crate::types::Key;\nuse super::b;\nfn f() { b::f() }"),
        (
            "src/store/b.rs",
            "mod c;\nuse c::C;\n// use super::a::A;\n#[cfg(test)]\nmod tests {\n    use super::super::a::A;\n}",
        ),
        ("src/store/b/c.rs", "use super::super::{Face, b::B};\nuse std::fmt;"),
        ("src/types.rs", "use serde::Serialize;"),
    ];
    assert_eq!(circles(&files.map(|(path, text)| source(path, text))), BTreeSet::new());
}
