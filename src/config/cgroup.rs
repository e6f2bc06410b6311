//! Reads the memory limit that cgroups, version 1 or 2, put on this process.

use std::fs;
use std::path::Path;

/// Version 1 reports "unlimited" as a number near 2^63.
const UNLIMITED_BYTES_MIN: u64 = 1 << 60;

/// The lowest limit of the process's group and its ancestors, in bytes. `root` is `/` except in tests.
///
/// In a container, the root of the mount may be the container's own group, while `/proc` gives the group's path on the host. That path
/// does not exist then, but its last ancestor is the root of the mount, so the limit is still found.
pub(super) fn memory_limit(root: &Path) -> Option<u64> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let limit_of = |line: &str| {
        // A line is `ID:CONTROLLERS:/GROUP`. Version 2 names no controllers.
        let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
        let (mount, files): (_, &[&str]) = match controllers {
            // Above `memory.high` a process is not killed, but slowed to a halt.
            "" => ("sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        let paths = Path::new(group).ancestors().flat_map(|group| files.iter().map(move |file| group.join(file)));
        paths.filter_map(|path| fs::read_to_string(root.join(mount).join(path)).ok()?.trim().parse().ok()).min()
    };
    groups.lines().filter_map(limit_of).min().filter(|bytes: &u64| *bytes < UNLIMITED_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The limit for this content of `/proc/self/cgroup`, and these files (path and content) below `/sys/fs/cgroup`.
    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let limits = files.iter().map(|(path, text)| (format!("sys/fs/cgroup/{path}"), *text));
        for (path, text) in limits.chain([("proc/self/cgroup".to_owned(), groups)]) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        }
        memory_limit(root.path())
    }

    #[test]
    fn the_lowest_limit_of_a_group_and_its_ancestors_applies() {
        assert_eq!(limit("0::/", &[("memory.max", "1073741824")]), Some(1 << 30));
        assert_eq!(limit("0::/", &[("memory.max", "max")]), None);
        assert_eq!(limit("0::/", &[("memory.max", "500"), ("memory.high", "400")]), Some(400));
        let nested = [("a/b/c/memory.max", "max"), ("a/b/memory.max", "500"), ("a/memory.max", "300")];
        assert_eq!(limit("0::/a/b/c", &nested), Some(300));
        // Version 1, in turn: a limit at the root of the mount, "unlimited", and a limit in the group of another controller.
        let v1_groups = "5:cpu,cpuacct:/other\n4:memory:/docker/f00\n0::/";
        assert_eq!(limit(v1_groups, &[("memory/memory.limit_in_bytes", "700")]), Some(700));
        assert_eq!(limit(v1_groups, &[("memory/docker/f00/memory.limit_in_bytes", "9223372036854771712")]), None);
        assert_eq!(limit(v1_groups, &[("memory/other/memory.limit_in_bytes", "700")]), None);
    }
}
