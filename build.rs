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
    println!("cargo::rerun-if-env-changed=OUTRIGGER_COMMIT");
    let commit = env::var("OUTRIGGER_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(checked_out);
    let commit = commit.map(|commit| format!(" ({commit})")).unwrap_or_default();
    println!("cargo::rustc-env=OUTRIGGER_VERSION={}{commit}", env!("CARGO_PKG_VERSION"));

    // The simulation brings its own `getrandom` (tests/sim/random.rs). Those who look the symbol up while the program runs
    // find it only if it is exported.
    if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        println!("cargo::rustc-link-arg-tests=-rdynamic");
    }
}

/// The commit of this checkout, and whether the sources differ from it.
fn checked_out() -> Option<String> {
    // Named, or git would find the repository of a project that has a copy of these sources.
    let git = |arguments: &[&str]| {
        let output =
            Command::new("git").args(["--git-dir=.git", "--no-optional-locks"]).args(arguments).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let commit = git(&["rev-parse", "--short=8", "HEAD"])?;
    let changes = git(&[&["status", "--porcelain", "--"], SOURCES.as_slice()].concat())?;
    Some(if changes.is_empty() { commit } else { format!("{commit}, modified") })
}
