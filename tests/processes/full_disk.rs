//! Rings whose disks are all full: scaling out, deleting, flushing and expiry each free space, so that writes resume.
//! In cache mode, nodes instead evict keys before their disks fill.

mod outage;

use annulus_tests::capacity::{Filler, Metrics, disk_use, eventually};
use annulus_tests::ring::{Ring, free_ports, supervise};
use anyhow::ensure;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

const DISK_BYTES: u64 = 256 << 20;
/// Gives each node the minimum memory (256 MiB), and lowers the disk space that it keeps free to 32 MiB, to suit its small disk.
const ENVIRONMENT: [(&str, &str); 2] =
    [("ANNULUS_MEMORY_BYTES", "268435456"), ("ANNULUS_DISK_RESERVE_BYTES", "33554432")];
/// A node without data uses less disk space than this, not counting its write-ahead log.
const EMPTY_BYTES: u64 = 12 << 20;
/// The HTTP port of node i is the RESP port of node 0, plus this offset, plus i.
const HTTP_PORT_OFFSET: u16 = 3000;
const TIMEOUT: Duration = Duration::from_secs(240);

/// A file system of a fixed size, which is unmounted when dropped.
struct Disk(PathBuf);

impl Disk {
    fn mount(path: PathBuf, bytes: u64) -> anyhow::Result<Self> {
        std::fs::create_dir(&path)?;
        let size = format!("size={bytes}");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "none"]).arg(&path).status()?;
        ensure!(mounted.success(), "mounting a file system requires root");
        Ok(Self(path))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Three nodes, each on its own disk.
struct SmallRing {
    /// The client. It remembers the keys whose writes were acknowledged: `verify` reads them back, and `forget` clears the list.
    /// `fill` writes until the disks are full, and returns `false` if it times out first.
    filler: Filler,
    disks: Vec<Disk>,
    ring: Ring,
}

impl SmallRing {
    fn start() -> anyhow::Result<Self> {
        Self::with_disks([DISK_BYTES; 3], &ENVIRONMENT, &[])
    }

    /// Starts a ring whose disks have these sizes. The client connects to the first node.
    fn with_disks(sizes: [u64; 3], environment: &[(&str, &str)], flags: &[&str]) -> anyhow::Result<Self> {
        let (dir, resp_port) = (tempfile::tempdir()?, free_ports()?);
        let disks = (0..3).map(|node| Disk::mount(dir.path().join(format!("node-{node}")), sizes[node]));
        let disks = disks.collect::<anyhow::Result<_>>()?;
        // Run `annulus-node dev`, which starts the nodes.
        let supervisor = supervise(dir.path(), resp_port, environment, &[&["--nodes", "3"], flags].concat())?;
        let ring = Ring { supervisor, dir, resp_port };
        Ok(Self { filler: Filler::connect(&ring.address(0))?, disks, ring })
    }

    /// Returns a ring whose disks are full, and the number of bytes that it has accepted.
    fn full() -> anyhow::Result<(Self, u64)> {
        let mut ring = Self::start()?;
        ensure!(ring.filler.fill(TIMEOUT)?, "the disks did not fill up");
        let bytes = ring.filler.bytes();
        ensure!(bytes > DISK_BYTES / 4, "only {bytes} bytes were accepted");
        Ok((ring, bytes))
    }

    /// Waits until each node's disk usage, without its write-ahead log, is within a limit. `bytes_max` computes the limit from the
    /// node's metrics.
    fn wait_until_freed(&self, bytes_max: impl Fn(&Metrics) -> anyhow::Result<u64>) -> anyhow::Result<()> {
        for (node, disk) in (0..).zip(&self.disks) {
            eventually(TIMEOUT, || {
                let metrics =
                    Metrics::read(&format!("127.0.0.1:{}", self.ring.resp_port + HTTP_PORT_OFFSET + node))?;
                let (table_bytes, _log_bytes) = disk_use(&disk.0);
                let bytes_max = bytes_max(&metrics)?;
                ensure!(
                    table_bytes <= bytes_max,
                    "node {node} uses {table_bytes} bytes, expected at most {bytes_max}: {metrics:?}"
                );
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Checks that the disks become empty, and that the ring then accepts half of `bytes_before`, the amount that had filled it.
    fn wait_until_empty_and_writable(&mut self, bytes_before: u64) -> anyhow::Result<()> {
        self.wait_until_freed(|_| Ok(EMPTY_BYTES))?;
        self.filler.write(bytes_before / 2, TIMEOUT)?;
        self.filler.verify()
    }
}

impl Drop for SmallRing {
    fn drop(&mut self) {
        let _ = self.ring.stop();
    }
}

#[test]
#[ignore = "needs root, to mount a file system: make unit-system"]
fn scaling_out_frees_the_old_nodes_and_writes_resume() -> anyhow::Result<()> {
    let (mut ring, bytes) = SmallRing::full()?;
    ring.ring.scale(6)?;
    ring.wait_until_freed(|metrics| {
        let live_bytes = metrics.get("annulus_stored_bytes")?;
        ensure!(live_bytes < bytes * 2 / 3, "{live_bytes} of {bytes} bytes are still stored");
        // Allow 30% of storage overhead, plus a constant.
        Ok(live_bytes * 13 / 10 + EMPTY_BYTES / 2)
    })?;
    ring.filler.write(bytes / 3, TIMEOUT)?;
    ring.filler.verify()
}

#[test]
#[ignore = "needs root, to mount a file system: make unit-system"]
fn deleting_keys_frees_the_disks_and_writes_resume() -> anyhow::Result<()> {
    let (mut ring, bytes) = SmallRing::full()?;
    ring.filler.delete_all()?;
    ring.wait_until_empty_and_writable(bytes)
}

#[test]
#[ignore = "needs root, to mount a file system: make unit-long"]
fn flushall_frees_the_disks_and_writes_resume() -> anyhow::Result<()> {
    let (mut ring, bytes) = SmallRing::full()?;
    ring.filler.execute(&redis::cmd("FLUSHALL"))?;
    ring.filler.forget();
    ring.wait_until_empty_and_writable(bytes)
}

#[test]
#[ignore = "needs root, to mount a file system: make unit-long"]
fn expiry_frees_the_disks_and_writes_resume() -> anyhow::Result<()> {
    let mut ring = SmallRing::start()?;
    // All keys expire at the same time. If the disks are not full by then, retry with twice the TTL.
    let mut ttl = Duration::from_secs(25);
    loop {
        let expires_at = SystemTime::UNIX_EPOCH.elapsed()? + ttl;
        ring.filler.expires_at_ms = Some(expires_at.as_millis().try_into()?);
        if ring.filler.fill(ttl)? {
            break;
        }
        ring.filler.forget();
        ttl *= 2;
        ensure!(ttl < TIMEOUT, "the disks did not fill up");
    }
    let bytes = ring.filler.bytes();
    ring.filler.expires_at_ms = None;
    ring.filler.forget();
    ring.wait_until_empty_and_writable(bytes)
}

#[test]
#[ignore = "needs root, to mount a file system: make unit-long"]
fn a_cache_accepts_writes_of_five_times_its_disk_size() -> anyhow::Result<()> {
    // The client's node has a larger disk and never runs short of space. It must still delay writes, so that the two other nodes
    // can evict fast enough.
    let mut ring = SmallRing::with_disks(
        [4 * DISK_BYTES, DISK_BYTES, DISK_BYTES],
        &ENVIRONMENT,
        &["--eviction", "allkeys-lrm"],
    )?;
    for _ in 0..5 {
        ring.filler.write(DISK_BYTES, 2 * TIMEOUT)?;
        assert_eq!(ring.filler.bytes_at_first_refusal, None);
    }
    ring.filler.forget();
    ring.filler.write(DISK_BYTES / 50, TIMEOUT)?;
    ring.filler.verify()?;
    for node in 0..3 {
        let metrics = Metrics::read(&format!("127.0.0.1:{}", ring.ring.resp_port + HTTP_PORT_OFFSET + node))?;
        ensure!(metrics.get("annulus_stored_bytes")? > DISK_BYTES / 5, "too much was evicted: {metrics:?}");
    }
    Ok(())
}

/// The memtables of a node with much memory can hold more than a small disk. They must neither displace keys nor fill the disk.
#[test]
#[ignore = "needs root, to mount a file system: make unit-long"]
fn a_cache_with_more_memory_than_disk_space_retains_its_keys() -> anyhow::Result<()> {
    const MEGABYTE: u64 = 1_000_000;
    let environment = [("ANNULUS_MEMORY_BYTES", "4294967296")];
    let mut ring = SmallRing::with_disks([300 * MEGABYTE; 3], &environment, &["--eviction", "allkeys-lru"])?;
    ring.filler.write(40 * MEGABYTE, TIMEOUT)?;
    for _ in 0..20 {
        ring.filler.write(8 * MEGABYTE, TIMEOUT)?;
        assert_eq!(ring.filler.bytes_at_first_refusal, None);
        let metrics = Metrics::read(&format!("127.0.0.1:{}", ring.ring.resp_port + HTTP_PORT_OFFSET))?;
        let bytes = metrics.get("annulus_stored_bytes")?;
        ensure!(bytes > 20 * MEGABYTE, "only {bytes} bytes are left");
    }
    Ok(())
}
