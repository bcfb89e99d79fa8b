//! Slows down either the network between the nodes of a local ring, or their disk syncs. Needs a C compiler.

use anyhow::{Context, ensure};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};
use std::{fs, thread};

/// The time that is added to a round trip or a sync. It is far above the latency on loopback, and below the nodes' timeouts.
pub const DELAY: Duration = Duration::from_millis(20);
/// The distance from a node's peer port to the port of its proxy.
const PROXY_OFFSET: u16 = 50;
/// Maximum number of chunks in transit in one direction of a connection, and the maximum size of each.
const CHUNKS_MAX: usize = 256;
const CHUNK_BYTES: usize = 64 << 10;

/// What takes [`DELAY`] longer.
#[derive(Clone, Copy, PartialEq)]
pub enum Slow {
    Nothing,
    RoundTrips,
    Syncs,
}

pub struct Delays {
    /// The nodes must run with this library in `LD_PRELOAD`.
    pub library: PathBuf,
    slow_sync_file: PathBuf,
    is_network_slow: Arc<AtomicBool>,
}

impl Delays {
    /// Compiles the library into `directory`, and starts a proxy for each node. The proxies run until the process exits.
    pub fn start(directory: &Path, peer_port: u16, nodes: u16) -> anyhow::Result<Self> {
        let [source, library, slow_sync_file] = ["delays.c", "delays.so", "slow"].map(|name| directory.join(name));
        fs::write(&source, include_str!("delays.c"))?;
        let mut compile = Command::new("cc");
        compile
            .args(["-std=c23", "-O2", "-Wall", "-Werror", "-shared", "-fPIC", "-o"])
            .args([&library, &source])
            .args([
                format!("-DSLOW_SYNC_FILE=\"{}\"", slow_sync_file.display()),
                format!("-DDELAY_US={}", DELAY.as_micros()),
                format!("-DPEER_PORT={peer_port}"),
                format!("-DPROXY_PORT={}", peer_port + PROXY_OFFSET),
                format!("-DNODES={nodes}"),
            ]);
        ensure!(compile.status().context("running cc")?.success(), "cc failed");
        let is_network_slow = Arc::new(AtomicBool::new(false));
        for port in peer_port..peer_port + nodes {
            let (listener, is_slow) =
                (TcpListener::bind((Ipv4Addr::LOCALHOST, port + PROXY_OFFSET))?, is_network_slow.clone());
            // A connection fails while its node is starting. The peer then tries again.
            thread::spawn(move || {
                listener.incoming().flatten().for_each(|peer| drop(proxy(peer, port, &is_slow)))
            });
        }
        Ok(Self { library, slow_sync_file, is_network_slow })
    }

    pub fn set(&self, slow: Slow) -> io::Result<()> {
        self.is_network_slow.store(slow == Slow::RoundTrips, Relaxed);
        match slow {
            Slow::Syncs => fs::write(&self.slow_sync_file, ""),
            _ if self.slow_sync_file.exists() => fs::remove_file(&self.slow_sync_file),
            _ => Ok(()),
        }
    }
}

fn proxy(peer: TcpStream, port: u16, is_slow: &Arc<AtomicBool>) -> io::Result<()> {
    let node = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
    for (mut from, mut to) in [(peer.try_clone()?, node.try_clone()?), (node, peer)] {
        to.set_nodelay(true)?;
        let ((sender, in_transit), is_slow) = (mpsc::sync_channel(CHUNKS_MAX), is_slow.clone());
        thread::spawn(move || {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(bytes @ 1..) = from.read(&mut buffer) {
                let due = Instant::now() + if is_slow.load(Relaxed) { DELAY / 2 } else { Duration::ZERO };
                let Ok(()) = sender.send((due, buffer[..bytes].to_vec())) else { return };
            }
        });
        thread::spawn(move || {
            let _ = in_transit.into_iter().try_for_each(|(due, chunk)| {
                thread::sleep(due.saturating_duration_since(Instant::now()));
                to.write_all(&chunk)
            });
            to.shutdown(Shutdown::Both)
        });
    }
    Ok(())
}
