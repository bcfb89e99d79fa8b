//! A sandbox in which networks and disks can fail without affecting the machine. Each node has its own network namespace, and its
//! own file system in an image file. A bridge named `ring` connects the namespaces, and has no external connectivity.
//!
//! Everything is created inside this program's private namespaces (see [`enter`]), so it disappears when the program exits for
//! any reason.

use anyhow::{Context, bail, ensure};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const IN_SANDBOX_VARIABLE: &str = "ANNULUS_FAULTS_INSIDE";
/// The size of each disk, which is close to the minimum for XFS. Only the disk-full scenarios fill a disk.
const DISK_BYTES: &str = "400M";

/// Re-executes this program in private network, mount and PID namespaces. When the re-executed program calls this
/// function again, it creates the bridge and returns.
///
/// # Errors
/// Fails without root privileges.
pub fn enter() -> anyhow::Result<()> {
    if std::env::var_os(IN_SANDBOX_VARIABLE).is_some() {
        std::fs::create_dir_all("/run/netns")?;
        run("mount", &["-t", "tmpfs", "tmpfs", "/run/netns"])?;
        run("ip", &["link", "set", "lo", "up"])?;
        run("ip", &["link", "add", "ring", "type", "bridge"])?;
        run("ip", &["addr", "add", "10.199.0.1/24", "dev", "ring"])?;
        // Ignore errors: a machine without IPv6 can still run the IPv4 scenarios.
        let _ = run("ip", &["addr", "add", "fd00:199::1/64", "dev", "ring", "nodad"]);
        return run("ip", &["link", "set", "ring", "up"]);
    }
    let user = std::fs::metadata("/proc/self")?.uid();
    ensure!(user == 0, "namespaces, mounts and packet filters require root");
    let program = std::env::current_exe()?;
    let error = Command::new("unshare")
        .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"])
        .arg(program)
        .args(std::env::args_os().skip(1))
        .env(IN_SANDBOX_VARIABLE, "1")
        .exec();
    Err(error).context("unshare")
}

/// Runs a program to completion.
///
/// # Errors
/// Fails if the program cannot be started or exits with a failure. In the second case, the error includes its standard error output.
pub fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("{program} is missing; `make faults` installs it"))?;
    if !output.status.success() {
        bail!("{program} {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

/// The IP family over which nodes communicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Family {
    /// IPv4 only.
    V4,
    /// IPv6 only.
    V6,
}

/// The network of one node: a namespace with one address.
#[derive(Debug)]
pub struct Net {
    name: String,
    /// Its address.
    pub address: String,
}

impl Net {
    /// Creates the network of a node.
    ///
    /// # Errors
    /// Fails if `ip` fails.
    pub fn new(ordinal: usize, family: Family) -> anyhow::Result<Self> {
        let (address, prefix_length, family_letter) = match family {
            Family::V4 => (format!("10.199.0.{}", 10 + ordinal), 24, 'a'),
            Family::V6 => (format!("fd00:199::{}", 10 + ordinal), 64, 'b'),
        };
        // The names of the namespace, and of the two ends of a veth pair: `outer` is on the bridge, and `inner` is in the namespace.
        let [name, outer, inner] = ["node", "o", "i"].map(|role| format!("{role}-{family_letter}{ordinal}"));
        run("ip", &["netns", "add", &name])?;
        run("ip", &["link", "add", &outer, "type", "veth", "peer", "name", &inner, "netns", &name])?;
        run("ip", &["link", "set", &outer, "master", "ring", "up"])?;
        let net = Self { name, address };
        let address = format!("{}/{prefix_length}", net.address);
        // Skip duplicate address detection, so that the address is usable immediately.
        net.run("ip", &["addr", "add", &address, "dev", &inner, "nodad"])?;
        net.run("ip", &["link", "set", &inner, "up"])?;
        net.run("ip", &["link", "set", "lo", "up"])?;
        Ok(net)
    }

    /// Returns the `host:port` of one of this node's ports.
    #[must_use]
    pub fn endpoint(&self, port: u16) -> String {
        if self.address.contains(':') {
            format!("[{}]:{port}", self.address)
        } else {
            format!("{}:{port}", self.address)
        }
    }

    /// Returns a command that runs in this network namespace. The command shares this program's mount namespace. If it had its own,
    /// the node's disk would stay mounted there after this program has unmounted the disk.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", self.name)).arg(program);
        command
    }

    fn run(&self, program: &str, arguments: &[&str]) -> anyhow::Result<()> {
        let network = format!("--net=/run/netns/{}", self.name);
        let arguments: Vec<&str> = [network.as_str(), program].iter().chain(arguments).copied().collect();
        run("nsenter", &arguments)
    }

    /// Drops all incoming packets from this address.
    ///
    /// # Errors
    /// Fails if `iptables` fails.
    pub fn drop_packets_from(&self, address: &str) -> anyhow::Result<()> {
        self.run("iptables", &["-w", "-A", "INPUT", "-s", address, "-j", "DROP"])
    }

    /// Stops dropping packets.
    ///
    /// # Errors
    /// Fails if `iptables` fails.
    pub fn heal(&self) -> anyhow::Result<()> {
        self.run("iptables", &["-w", "-F", "INPUT"])
    }
}

/// The disk of one node: XFS in a file.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    /// Where it is mounted.
    pub mount: PathBuf,
}

impl Disk {
    /// Creates an empty disk.
    ///
    /// # Errors
    /// Fails if `mkfs.xfs` or `mount` fails.
    pub fn new(directory: &Path, ordinal: usize) -> anyhow::Result<Self> {
        let disk = Self {
            image: directory.join(format!("disk-{ordinal}")),
            mount: directory.join(format!("node-{ordinal}")),
        };
        std::fs::create_dir_all(&disk.mount)?;
        disk.format_and_mount()?;
        Ok(disk)
    }

    fn format_and_mount(&self) -> anyhow::Result<()> {
        let _ = std::fs::remove_file(&self.image);
        run("truncate", &["-s", DISK_BYTES, &self.image.to_string_lossy()])?;
        run("mkfs.xfs", &["-q", "-f", &self.image.to_string_lossy()])?;
        self.mount()
    }

    fn mount(&self) -> anyhow::Result<()> {
        run("mount", &["-o", "loop", &self.image.to_string_lossy(), &self.mount.to_string_lossy()])
    }

    fn unmount(&self) -> anyhow::Result<()> {
        run("umount", &[&self.mount.to_string_lossy()])
    }

    /// Emulates a power failure: all unsynced data is lost, including the file system's log buffers. Processes that use the disk
    /// get errors from now on, but a sync in flight may falsely report success. To prevent a false success, [stop the
    /// processes](crate::process::wait_until_stopped) first.
    ///
    /// # Errors
    /// Fails if `xfs_io` fails.
    pub fn lose_power(&self) -> anyhow::Result<()> {
        run("xfs_io", &["-x", "-c", "shutdown", &self.mount.to_string_lossy()])
    }

    /// Remounts the file system, which recovers from its log. The disk must not be in use.
    ///
    /// # Errors
    /// Fails if `umount` or `mount` fails.
    pub fn restore_power(&self) -> anyhow::Result<()> {
        self.unmount()?;
        self.mount()
    }

    /// Replaces the disk with an empty one. The disk must not be in use.
    ///
    /// # Errors
    /// Fails if `umount`, `mkfs.xfs` or `mount` fails.
    pub fn replace(&self) -> anyhow::Result<()> {
        self.unmount()?;
        self.format_and_mount()
    }

    /// Takes a snapshot of the disk. The disk must not be in use.
    ///
    /// # Errors
    /// Fails if `cp` fails.
    pub fn snapshot(&self) -> anyhow::Result<()> {
        self.unmount()?;
        run("cp", &["--sparse=always", &self.image.to_string_lossy(), &self.snapshot_path().to_string_lossy()])?;
        self.mount()
    }

    /// Restores the snapshot. The disk must not be in use.
    ///
    /// # Errors
    /// Fails if there is no snapshot.
    pub fn roll_back(&self) -> anyhow::Result<()> {
        self.unmount()?;
        std::fs::rename(self.snapshot_path(), &self.image)?;
        self.mount()
    }

    fn snapshot_path(&self) -> PathBuf {
        self.image.with_extension("kept")
    }

    /// Fills the disk until only `mib` MiB are free.
    ///
    /// # Errors
    /// Fails if the free space cannot be determined.
    pub fn fill_leaving_mib(&self, mib: u64) -> anyhow::Result<()> {
        let stat = nix::sys::statvfs::statvfs(&self.mount)?;
        let free = stat.blocks_available() * stat.fragment_size();
        let bytes = free.saturating_sub(mib << 20).to_string();
        run("fallocate", &["-l", &bytes, &self.ballast().to_string_lossy()])
    }

    /// Deletes the file that [`fill_leaving_mib`](Self::fill_leaving_mib) has created.
    ///
    /// # Errors
    /// Fails if that file does not exist.
    pub fn undo_fill(&self) -> anyhow::Result<()> {
        Ok(std::fs::remove_file(self.ballast())?)
    }

    fn ballast(&self) -> PathBuf {
        self.mount.join("ballast")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = self.unmount();
        let _ = std::fs::remove_file(&self.image);
        let _ = std::fs::remove_file(self.snapshot_path());
    }
}
