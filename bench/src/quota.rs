//! Gives processes a fixed share of a core, so that one machine can stand in for many.

use anyhow::{Context, ensure};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The period in which a node may use its CPU quota.
const PERIOD_MICROS: u32 = 20_000;

/// A cgroup that limits the CPU time of one process, until it is dropped.
pub struct CpuQuota {
    path: PathBuf,
    pid: u32,
}

impl CpuQuota {
    /// Limits a process. Up to 100%, also [pins](Self::pin) it to `cpu`.
    pub fn new(pid: u32, percent: u32, cpu: usize) -> anyhow::Result<Self> {
        // As for memory in `large`, the parent is this process's own cgroup in version 1, and the root in version 2.
        let own_cgroups = fs::read_to_string("/proc/self/cgroup")?;
        let version_1 =
            own_cgroups.lines().find_map(|line| line.split_once(":cpu:").or(line.split_once(":cpu,cpuacct:")));
        let parent = version_1
            .map_or_else(|| String::from("/sys/fs/cgroup"), |(_, own)| format!("/sys/fs/cgroup/cpu{own}"));
        let path = Path::new(&parent).join(format!("annulus-bench-{pid}"));
        fs::create_dir(&path).with_context(|| format!("creating {}, which needs root", path.display()))?;
        let (quota, micros) = (Self { path, pid }, PERIOD_MICROS * percent / 100);
        if version_1.is_some() {
            fs::write(quota.path.join("cpu.cfs_period_us"), PERIOD_MICROS.to_string())?;
            fs::write(quota.path.join("cpu.cfs_quota_us"), micros.to_string())?;
        } else {
            fs::write(quota.path.join("cpu.max"), format!("{micros} {PERIOD_MICROS}"))?;
        }
        fs::write(quota.path.join("cgroup.procs"), pid.to_string())?;
        if percent <= 100 {
            quota.pin(cpu)?;
        }
        Ok(quota)
    }

    /// Runs all threads on one CPU, modulo their number. The kernel gives a CPU 5 ms of the quota at a time, so with a smaller quota,
    /// one busy thread would starve those on other CPUs.
    fn pin(&self, cpu: usize) -> anyhow::Result<()> {
        let cpu = cpu % std::thread::available_parallelism()?;
        let output = Command::new("taskset").args(["-acp", &cpu.to_string(), &self.pid.to_string()]).output()?;
        ensure!(output.status.success(), "taskset: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }
}

impl Drop for CpuQuota {
    fn drop(&mut self) {
        let _ = fs::write(self.path.with_file_name("cgroup.procs"), self.pid.to_string());
        let _ = fs::remove_dir(&self.path);
    }
}
