//! Names the commit for `--version`, builds the mended parts of Lua, and exports the simulation's `getrandom`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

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

    // Linked as a whole, it comes before the same symbols in Lua's library.
    let lua = lua_sources();
    cc::Build::new()
        .file("src/api/resp/script/string_hash.c")
        .file("src/api/resp/script/parser.c")
        .file("src/api/resp/script/collector.c")
        .file("src/api/resp/script/allocation_failure.c")
        // Its bounds check for the index -2^31 holds only if integers wrap around (CVE-2025-46817).
        .file(lua.join("ltable.c"))
        .flag("-fwrapv")
        .flag("-Wno-implicit-fallthrough")
        .include(&lua)
        .link_lib_modifier("+whole-archive")
        .compile("lua_fixes");

    // The simulation brings its own `getrandom` (tests/sim/random.rs). Those who look the symbol up while the program runs
    // find it only if it is exported. The packaged crate has no tests, and cargo refuses the instruction there.
    if Path::new("tests/sim").exists() && env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        println!("cargo::rustc-link-arg-tests=-rdynamic");
    }
}

/// The folder of the sources that mlua builds. Their crate does not tell it, but the C compiler does when it lists what it has read.
#[expect(clippy::expect_used, reason = "a build script fails by a panic")]
fn lua_sources() -> PathBuf {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it")).join("lua");
    let listed = || {
        let mut files = fs::read_dir(out.join("lib")).ok()?.flatten().map(|entry| entry.path());
        let rule = fs::read_to_string(files.find(|file| file.to_string_lossy().ends_with("lstring.d"))?).ok()?;
        let rule = rule.replace("\\ ", "\0");
        let folder = rule.split_whitespace().find_map(|word| word.strip_suffix("lstring.c"))?.replace('\0', " ");
        Some(PathBuf::from(folder)).filter(|folder| folder.exists())
    };
    listed().unwrap_or_else(|| {
        let flags = env::var("CFLAGS").unwrap_or_default();
        // SAFETY: no other thread runs.
        #[expect(unsafe_code)]
        unsafe {
            env::set_var("CFLAGS", format!("{flags} -MD"));
        }
        lua_src::Build::new().out_dir(&out).opt_level("0").debug(false).build(lua_src::Lua51);
        listed().expect("the C compiler has to know -MD, as gcc and clang do")
    })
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
