//! All that is released together has one version.

use std::fs;

use super::root;

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The program said 0.1.0 while the manual said that 0.1.0 cannot run beside it.
#[test]
fn program_client_chart_and_changelog_agree() {
    let first = |file: &str, prefix: &str| {
        let text = fs::read_to_string(root().join(file)).unwrap();
        let mut values =
            text.lines().filter_map(|line| line.strip_prefix(prefix)?.trim_start_matches('"').split(['"', ']']).next());
        values.find(|value| *value != "Unreleased").map(str::to_owned)
    };
    for (file, prefix) in [
        ("client/Cargo.toml", "version = "),
        ("client/src/types/Cargo.toml", "version = "),
        ("src/protocol/Cargo.toml", "version = "),
        ("helm/Chart.yaml", "version: "),
        ("helm/Chart.yaml", "appVersion: "),
        ("CHANGELOG.md", "## ["),
    ] {
        assert_eq!(first(file, prefix).as_deref(), Some(VERSION), "{file}: {prefix}");
    }
}
