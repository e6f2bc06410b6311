//! Names the commit for `--version`, and exports the simulation's `getrandom`.

use std::env;
use std::path::Path;
use std::process::Command;

/// What the program is made of. A commit that changes none of these builds nothing anew, and the program keeps the name of the one before.
const SOURCES: [&str; 6] = ["build.rs", "Cargo.lock", "Cargo.toml", "client/Cargo.toml", "client/src", "src"];

fn main() {
    for source in SOURCES.iter().filter(|source| Path::new(source).exists()) {
        println!("cargo::rerun-if-changed={source}");
    }
    println!("cargo::rerun-if-env-changed=BUILD_COMMIT");
    let commit = env::var("BUILD_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(checked_out);
    let commit = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    // `cargo run` sets it for the program too, which warns of unknown variables that begin with its name.
    println!("cargo::rustc-env=VERSION_WITH_COMMIT={}{commit}", env!("CARGO_PKG_VERSION"));

    // The simulation brings its own `getrandom` (tests/sim/random.rs). Those who look the symbol up while the program runs
    // find it only if it is exported.
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        println!("cargo::rustc-link-arg-tests=-rdynamic");
    }
}

/// The commit of this checkout, and whether the sources differ from it.
fn checked_out() -> Option<String> {
    let commit = git(&["rev-parse", "--short=8", "HEAD"])?;
    if git(&[&["status", "--porcelain", "--untracked-files=no", "--"], SOURCES.as_slice()].concat())?.is_empty() {
        return Some(commit);
    }
    // Committing these changes touches no source, and makes the name untrue.
    if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| Path::new(log).exists()) {
        println!("cargo::rerun-if-changed={log}");
    }
    Some(format!("{commit}, modified"))
}

fn git(arguments: &[&str]) -> Option<String> {
    let mut git = Command::new("git");
    // This repository alone: not that of a project that has a copy of these sources, or whose hook runs the build.
    git.args(["--git-dir=.git", "--no-optional-locks"]).env_remove("GIT_INDEX_FILE").env_remove("GIT_WORK_TREE");
    let output = git.args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
