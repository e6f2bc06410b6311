//! Leaving a test out. With `CI=true` that is a failure, unless `tests/skips.txt` lists the name of the cause.

#![allow(dead_code, reason = "each test program uses a part of it")]

use std::path::Path;
use std::process::Command;

/// How tools say that the system refuses. The last is what `mount` makes of a refusal by AppArmor.
const REFUSALS: [&str; 4] = ["permission denied", "not permitted", "must be superuser", "cannot mount tmpfs read-only"];

/// Says that this test, or a part of it, is left out. The notice comes from another process, so the harness does not capture it.
pub(crate) fn skip(name: &str, why: &str) {
    let folders = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let program = folders.map(|folder| folder.join("tests/skip")).find(|path| path.exists()).unwrap();
    let why = format!("{why}, in {}", std::thread::current().name().unwrap_or("a test"));
    assert!(Command::new(program).arg(name).arg(&why).status().unwrap().success(), "may not be skipped: {why}");
}

/// Skips for want of something that can be installed, which CI never may.
pub(crate) fn not_installed(what: &str) {
    skip("not-installed", &format!("{what} is missing (.ci/install rust)"));
}

/// Whether the program is on the `PATH`. Skips if not.
pub(crate) fn has_program(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_found = std::env::split_paths(&path).any(|folder| folder.join(program).is_file());
    if !is_found {
        not_installed(program);
    }
    is_found
}

/// Whether a tool's complaint is that the system does not allow what it tried.
pub(crate) fn is_refusal(said: &str) -> bool {
    REFUSALS.iter().any(|refusal| said.to_lowercase().contains(refusal))
}

/// Runs the command. False, and a skip under `name`, if the system refuses it. Any other failure is the test's.
pub(crate) fn run_if_allowed(name: &str, command: &mut Command) -> bool {
    if !has_program(command.get_program().to_str().unwrap()) {
        return false;
    }
    let output = command.env("LC_ALL", "C").output().unwrap();
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(is_refusal(&said), "{command:?}: {said}");
        skip(name, said.trim());
    }
    output.status.success()
}

/// Mounts a tmpfs of this size. False, and a skip, if the system refuses.
pub(crate) fn mount_tmpfs(size: &str, at: &Path) -> bool {
    run_if_allowed("mount", Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(at))
}
