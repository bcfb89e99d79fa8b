//! Divides a node's memory among the caches, queues and buffers that grow with load.
//!
//! A process uses more memory than it accounts for: the allocator rounds sizes up and retains freed memory for a while, objects
//! in flight exist two or three times, and the kernel charges socket buffers and the page cache to the same limit. Part of the
//! memory is therefore left as headroom, and only the rest is divided.

use crate::cgroup;
use std::fs::read_to_string;
use std::path::Path;

const MEBIBYTE: u64 = 1 << 20;

/// Minimum memory that a node needs under load, in bytes. With less, it starts but may be OOM-killed.
pub const MEMORY_BYTES_MIN: u64 = 256 * MEBIBYTE;
/// Memory use of an idle node, in bytes.
const IDLE_BYTES: u64 = 48 * MEBIBYTE;
/// Percentage of the memory beyond `IDLE_BYTES` that is divided into budgets. The rest is headroom.
const BUDGETED_PERCENT: u64 = 65;
/// Memory per connection in bytes: its idle footprint, plus a buffer allowance that other connections cannot take away.
const CONNECTION_BYTES: u64 = 16 << 10;
/// Without a memory limit, a node uses the machine's memory divided by this number, because other processes need memory too.
const MACHINE_MEMORY_DIVISOR: u64 = 4;
/// Assumed memory of the machine if it cannot be determined, in bytes.
const MACHINE_BYTES_DEFAULT: u64 = 4096 * MEBIBYTE;
/// For an unlimited group, cgroup v1 reports a limit of nearly 2^63 bytes.
const UNLIMITED_BYTES_MIN: u64 = 1 << 62;
/// A node with less memory than this, in bytes, disables transparent huge pages.
const HUGE_PAGES_MEMORY_BYTES_MIN: u64 = 2048 * MEBIBYTE;

/// Memory budgets of a node, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudgets {
    /// Cache for the blocks of the storage engine's tables.
    pub block_cache: u64,
    /// Cache for recently read or written objects.
    pub object_cache: u64,
    /// Memtables: new objects that the engine has not yet flushed to tables.
    pub write_buffers: u64,
    /// Writes that are queued for the next group commit.
    pub commit_queue: u64,
    /// In-flight requests to other nodes. Incoming requests from other nodes use about as much again, and are not tracked.
    pub peers: u64,
    /// Requests and replies of clients.
    pub clients: u64,
}

impl MemoryBudgets {
    /// Divides `memory_bytes`. Each buffer and queue gets a percentage, up to a size beyond which more does not help. The caches
    /// get the rest.
    #[must_use]
    pub fn new(memory_bytes: u64) -> Self {
        let budgeted = memory_bytes.max(MEMORY_BYTES_MIN).saturating_sub(IDLE_BYTES) / 100 * BUDGETED_PERCENT;
        let share = |percent: u64, mebibytes_max: u64| (budgeted / 100 * percent).min(mebibytes_max * MEBIBYTE);
        let write_buffers = share(30, 256);
        let commit_queue = share(10, 64);
        let peers = share(10, 256);
        let clients = share(22, 8192);
        // `peers` counts twice: once for outgoing requests, and once for incoming requests.
        let caches = budgeted - write_buffers - commit_queue - 2 * peers - clients;
        let block_cache = caches / 3;
        Self { block_cache, object_cache: caches - block_cache, write_buffers, commit_queue, peers, clients }
    }

    /// Returns the size at which the engine flushes a memtable. Up to five memtables of objects may exist at a time. The last sixth
    /// of the budget is for the memtables of the engine's other keyspaces (column families).
    #[must_use]
    pub fn memtable_bytes(&self) -> u64 {
        self.write_buffers / 6
    }

    /// Returns the number of client connections that the budget allows.
    #[must_use]
    pub fn connections_max(&self) -> usize {
        usize::try_from(self.clients / CONNECTION_BYTES).unwrap_or(usize::MAX)
    }
}

/// Returns the memory that this process may use, in bytes: the lowest limit of its cgroups, up to the machine's memory. If they
/// have no limit, returns a quarter of the machine's memory.
#[must_use]
pub fn available_bytes() -> u64 {
    available_bytes_in(Path::new("/"))
}

/// Turns transparent huge pages off for the process if it has little memory.
///
/// The allocator keeps separate pages for each thread and size class, and most stay nearly empty. Huge pages make them fully
/// resident. Over all threads, including those that read from disk, this wastes 40 to 100 MiB. A small node needs that memory for
/// the kernel's page cache.
pub fn limit_huge_pages(memory_bytes: u64) {
    if memory_bytes < HUGE_PAGES_MEMORY_BYTES_MIN {
        // Otherwise the allocator returns memory to the kernel only in whole huge pages.
        mimalloc::option_set_enabled(mimalloc::sys::mi_option_allow_thp, false);
        #[cfg(target_os = "linux")]
        if let Err(error) = nix::sys::prctl::set_thp_disable(true) {
            tracing::debug!(%error, "cannot turn off transparent huge pages");
        }
    }
}

fn available_bytes_in(root: &Path) -> u64 {
    let machine = machine_bytes(root).unwrap_or(MACHINE_BYTES_DEFAULT);
    let limit = cgroup_limits(root).into_iter().filter(|limit| *limit < UNLIMITED_BYTES_MIN).min();
    limit.map_or(machine / MACHINE_MEMORY_DIVISOR, |limit| limit.min(machine))
}

fn machine_bytes(root: &Path) -> Option<u64> {
    let text = read_to_string(root.join("proc/meminfo")).ok()?;
    let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = total.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// Returns the limits of this process's cgroups and their ancestors.
fn cgroup_limits(root: &Path) -> Vec<u64> {
    // The last one is that of cgroup v1.
    const FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];
    let files = cgroup::directories(root, "memory")
        .into_iter()
        .flat_map(|directory| FILES.map(|file| directory.join(file)));
    files.filter_map(|file| read_to_string(file).ok()?.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sum(budgets: &MemoryBudgets) -> u64 {
        as_array(budgets).iter().sum()
    }

    fn as_array(budgets: &MemoryBudgets) -> [u64; 6] {
        let MemoryBudgets { block_cache, object_cache, write_buffers, commit_queue, peers, clients } = *budgets;
        [block_cache, object_cache, write_buffers, commit_queue, peers, clients]
    }

    proptest! {
        #[test]
        fn budgets_fit_in_memory_and_grow_with_it(
            bytes in MEMORY_BYTES_MIN..1 << 42,
            extra_bytes in 0..1u64 << 40,
        ) {
            let (less, more) = (MemoryBudgets::new(bytes), MemoryBudgets::new(bytes + extra_bytes));
            prop_assert!(sum(&less) + IDLE_BYTES < bytes / 100 * 80, "{less:?}");
            // Rounding may take a few bytes from any budget.
            let grown = as_array(&less).into_iter().zip(as_array(&more)).all(|(less, more)| less <= more + 1000);
            prop_assert!(grown, "{less:?}\n{more:?}");
            prop_assert!(as_array(&less).iter().all(|part| *part >= 4 * MEBIBYTE), "{less:?}");
        }
    }

    #[test]
    fn large_memory_goes_mostly_to_caches_and_extreme_sizes_are_handled() {
        let gibibyte = 1 << 30;
        let large = MemoryBudgets::new(64 * gibibyte);
        assert!(large.object_cache + large.block_cache > 30 * gibibyte, "{large:?}");
        assert_eq!(MemoryBudgets::new(0), MemoryBudgets::new(MEMORY_BYTES_MIN));
        assert!(sum(&MemoryBudgets::new(u64::MAX)) < u64::MAX);
    }

    /// Returns the available memory in MiB, on a simulated 16 GiB machine whose root file system contains these `(path, text)`
    /// files.
    fn available_mib(files: &[(&str, &str)]) -> u64 {
        let root = tempfile::tempdir().unwrap();
        let machine = ("proc/meminfo", "MemTotal:       16777216 kB\nMemFree:        1 kB\n");
        for (path, text) in files.iter().chain([&machine]) {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        available_bytes_in(root.path()) / MEBIBYTE
    }

    #[test]
    fn lowest_cgroup_limit_applies() {
        let version_2 = ("proc/self/cgroup", "0::/a/b\n");
        let (outer, inner) = ("sys/fs/cgroup/a/memory.max", "sys/fs/cgroup/a/b/memory.max");
        assert_eq!(available_mib(&[version_2, (outer, "314572800\n"), (inner, "max\n")]), 300);
        assert_eq!(available_mib(&[version_2, (outer, "max\n"), (inner, "629145600\n")]), 600);
        assert_eq!(
            available_mib(&[version_2, (inner, "629145600\n"), ("sys/fs/cgroup/a/b/memory.high", "1048576\n")]),
            1
        );
        // A container sees its own cgroup as the root.
        assert_eq!(
            available_mib(&[("proc/self/cgroup", "0::/\n"), ("sys/fs/cgroup/memory.max", "314572800\n")]),
            300
        );
        assert_eq!(
            available_mib(&[("proc/self/cgroup", "0::/../x\n"), ("sys/fs/cgroup/x/memory.max", "1048576")]),
            1
        );
    }

    /// gVisor and LXCFS report the container's limit as the machine's memory, rounded down.
    #[test]
    fn limit_applies_up_to_the_memory_of_the_machine() {
        for limit in [16 << 30, (16 << 30) + 1000, 64_u64 << 30].map(|bytes| bytes.to_string()) {
            for (groups, file) in [
                ("0::/\n", "sys/fs/cgroup/memory.max"),
                ("4:memory:/\n", "sys/fs/cgroup/memory/memory.limit_in_bytes"),
            ] {
                assert_eq!(available_mib(&[("proc/self/cgroup", groups), (file, &limit)]), 16_384, "{limit}");
            }
        }
    }

    #[test]
    fn cgroup_v1_limits_apply_and_default_is_a_quarter_of_the_machine() {
        let groups = ("proc/self/cgroup", "5:cpu:/x\n4:memory:/pods/one\n0::/\n");
        let unlimited = "9223372036854771712\n";
        let (top, own) =
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "sys/fs/cgroup/memory/pods/one/memory.limit_in_bytes");
        assert_eq!(available_mib(&[groups, (top, unlimited), (own, "314572800\n")]), 300);
        // The cgroup's path is the one on the host, which does not exist in the container.
        assert_eq!(available_mib(&[groups, (top, "314572800\n")]), 300);
        assert_eq!(available_mib(&[groups, (top, unlimited)]), 4096);
        assert_eq!(available_mib(&[]), 4096);
    }
}
