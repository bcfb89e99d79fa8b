//! Reads the control groups of this process.

use std::fs::read_to_string;
use std::path::{Component, Path, PathBuf};

/// Returns the directories of this process's cgroups with a controller, and those of their ancestors, the outermost first.
///
/// A container sees its own cgroup as the root, although `/proc/self/cgroup` often shows the path on the host. So some of the
/// directories may not exist.
pub(crate) fn directories(root: &Path, controller: &str) -> Vec<PathBuf> {
    let groups = read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    let mut directories = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let mut directory = root.join("sys/fs/cgroup");
        // With cgroup v2, the list of controllers is empty.
        if controllers.split(',').any(|name| name == controller) {
            directory.push(controller);
        } else if !controllers.is_empty() {
            continue;
        }
        directories.push(directory.clone());
        for part in Path::new(group).components().filter(|part| matches!(part, Component::Normal(_))) {
            directory.push(part);
            directories.push(directory.clone());
        }
    }
    directories
}

/// Returns how long a CPU limit has throttled this process's cgroup, in microseconds. Returns zero if that is unknown.
pub(crate) fn throttled_micros(root: &Path) -> u64 {
    let parse = |line: &str| match line.split_once(' ')? {
        ("throttled_usec", micros) => micros.parse().ok(),
        // cgroup v1 counts nanoseconds.
        ("throttled_time", nanos) => nanos.parse().ok().map(|nanos: u64| nanos / 1000),
        _ => None,
    };
    let read = |directory: PathBuf| read_to_string(directory.join("cpu.stat")).ok()?.lines().find_map(parse);
    directories(root, "cpu").into_iter().filter_map(read).max().unwrap_or(0)
}

#[test]
fn throttling_is_read_from_both_versions() -> std::io::Result<()> {
    for (groups, file, statistics) in [
        ("0::/pod/node\n", "sys/fs/cgroup/pod/node/cpu.stat", "usage_usec 9\nthrottled_usec 1500\n"),
        ("3:cpu,cpuacct:/on/host\n", "sys/fs/cgroup/cpu/cpu.stat", "nr_throttled 9\nthrottled_time 1500000\n"),
    ] {
        let root = tempfile::tempdir()?;
        assert_eq!(throttled_micros(root.path()), 0);
        for (file, text) in [("proc/self/cgroup", groups), (file, statistics)] {
            let path = root.path().join(file);
            path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            std::fs::write(path, text)?;
        }
        assert_eq!(throttled_micros(root.path()), 1500);
    }
    Ok(())
}
