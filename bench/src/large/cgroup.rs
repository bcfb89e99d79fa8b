//! Runs servers in a constrained environment: with a memory limit that includes the page cache, and optionally a slow disk.

use crate::process::{peak_resident_bytes, written_bytes};
use crate::systems::wait_until_ready;
use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The kind of disk that a server appears to have.
#[derive(Clone, Copy, PartialEq)]
pub enum Disk {
    /// The machine's own disk, with no added delay.
    Local,
    /// A simulated network disk: each read that misses the page cache takes 1 ms longer.
    Network,
}

/// A cgroup for servers. Dropping it kills its processes and removes it.
pub struct Cgroup {
    /// The directory of the cgroup, below `/sys/fs/cgroup`.
    path: PathBuf,
    /// The `LD_PRELOAD` library that delays reads for [`Disk::Network`].
    slow_disk_library: PathBuf,
}

impl Cgroup {
    /// Creates the cgroup and compiles the slow-disk library into `directory`. Needs root and a C compiler.
    pub fn new(directory: &Path, memory_bytes: u64) -> anyhow::Result<Self> {
        let (source, slow_disk_library) = (directory.join("slow_disk.c"), directory.join("slow_disk.so"));
        fs::write(&source, include_str!("slow_disk.c"))?;
        let mut compile = Command::new("cc");
        compile.args(["-std=c23", "-O2", "-Wall", "-Werror", "-shared", "-fPIC", "-DREAD_DELAY_US=1000", "-o"]);
        ensure!(
            compile.arg(&slow_disk_library).arg(&source).status().context("running cc")?.success(),
            "cc failed"
        );
        let own_cgroups = fs::read_to_string("/proc/self/cgroup")?;
        let (parent, limit_file) = match own_cgroups.lines().find_map(|line| line.split_once(":memory:")) {
            // With cgroup v1, the parent is this process's own memory cgroup.
            Some((_, own)) => (format!("/sys/fs/cgroup/memory{own}"), "memory.limit_in_bytes"),
            // With cgroup v2, the parent is the root. No other cgroup can limit its children while it contains a process itself.
            None => (String::from("/sys/fs/cgroup"), "memory.max"),
        };
        let path = Path::new(&parent).join(format!("annulus-bench-{}", std::process::id()));
        fs::create_dir(&path).with_context(|| format!("creating {}, which needs root", path.display()))?;
        let cgroup = Self { path, slow_disk_library };
        fs::write(cgroup.path.join(limit_file), memory_bytes.to_string()).context("limiting memory")?;
        Ok(cgroup)
    }

    /// Returns a shell command that joins the cgroup and then executes `env`. The caller appends the arguments of `env`: any
    /// `NAME=value` variables, and then the program to run.
    pub fn command(&self, disk: Disk) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", r#"echo $$ >"$0/cgroup.procs" && exec env "$@""#]).arg(&self.path);
        command.args((disk == Disk::Network).then(|| format!("LD_PRELOAD={}", self.slow_disk_library.display())));
        command
    }

    pub fn pids(&self) -> anyhow::Result<Vec<u32>> {
        let pids = fs::read_to_string(self.path.join("cgroup.procs"))?;
        Ok(pids.lines().map(str::parse).collect::<Result<_, _>>()?)
    }

    /// Sends SIGKILL to all processes in the cgroup, and repeats that until none is left.
    pub fn kill(&self) -> anyhow::Result<()> {
        wait_until_ready("the servers to exit", || {
            let pids = self.pids()?;
            for &pid in &pids {
                let _ = kill(Pid::from_raw(i32::try_from(pid)?), Signal::SIGKILL);
            }
            ensure!(pids.is_empty(), "{pids:?} are still running");
            Ok(())
        })
    }

    /// Returns the highest peak resident memory of any running process.
    pub fn peak_memory_mib(&self) -> anyhow::Result<f64> {
        let peaks: anyhow::Result<Vec<u64>> = self.pids()?.into_iter().map(peak_resident_bytes).collect();
        Ok((peaks?.into_iter().max().unwrap_or(0) >> 20) as f64)
    }

    /// Returns the bytes that the running processes have written to disk.
    pub fn written_bytes(&self) -> anyhow::Result<u64> {
        written_bytes(&self.pids()?)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = self.kill();
        let _ = fs::remove_dir(&self.path);
    }
}
