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
        ("src/checksums/Cargo.toml", "version = "),
        ("src/log/Cargo.toml", "version = "),
        ("src/protocol/Cargo.toml", "version = "),
        ("helm/Chart.yaml", "version: "),
        ("helm/Chart.yaml", "appVersion: "),
        ("CHANGELOG.md", "## ["),
    ] {
        assert_eq!(first(file, prefix).as_deref(), Some(VERSION), "{file}: {prefix}");
    }
}

/// The chart pulls the tag of its own version, so the manual has to push that one.
#[test]
fn the_manual_tags_images_with_this_version() {
    for (file, prefix) in [
        ("README.md", "registry.example/outrigger:"),
        ("docs/kubernetes.md", "registry.example/outrigger:"),
        ("docs/upgrading.md", "--reset-then-reuse-values --set image.tag="),
    ] {
        let text = fs::read_to_string(root().join(file)).unwrap();
        let mut tags: Vec<_> = text.split(prefix).skip(1).filter_map(|rest| rest.split_whitespace().next()).collect();
        tags.dedup();
        assert_eq!(tags, [VERSION], "{file}: {prefix}");
    }
}
