//! Sources with several real servers: a primary with replicas, a load balancer, and a Redis Cluster.

use super::world::wait_until;
use annulus_tests::redis_server::RedisServer;
use anyhow::{Context, Result, bail};
use redis::{Cmd, Connection, FromRedisValue, Value, cmd};
use std::collections::BTreeSet;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::ops::RangeInclusive;
use std::time::Duration;

const FAST_SYNC: [&str; 2] = ["--repl-diskless-sync-delay", "0"];

/// Sends a command, whose words are separated by spaces, on a new connection.
pub fn query<T: FromRedisValue>(server: &RedisServer, line: &str) -> Result<T> {
    command(line).query(&mut server.connect()?).with_context(|| format!("{line} on port {}", server.port))
}

pub fn execute(server: &RedisServer, line: &str) -> Result<()> {
    query::<Value>(server, line).map(drop)
}

pub fn command(line: &str) -> Cmd {
    let mut command = Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>());
    command
}

/// Returns a field of `INFO`, or an empty string.
pub fn info(server: &RedisServer, field: &str) -> Result<String> {
    let text: String = query(server, "INFO all")?;
    Ok(text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')).unwrap_or_default().to_owned())
}

/// Returns how many `SCAN` commands the servers have executed. Only a pass over all keys sends any.
pub fn scans(servers: &[RedisServer]) -> Result<Vec<String>> {
    servers.iter().map(|server| info(server, "cmdstat_scan")).collect()
}

/// Creates the user `copy` with the command in the manual. It lacks the permissions in `without`.
pub fn create_manual_user(server: &RedisServer, without: &[&str]) -> Result<()> {
    let manual = include_str!("../../../docs/from-redis.md");
    let line = manual.lines().find_map(|line| line.trim().strip_prefix("> ACL SETUSER")).context("no ACL")?;
    let rules: Vec<&str> = line.split_whitespace().filter(|rule| !without.contains(rule)).collect();
    execute(server, &format!("ACL SETUSER {}", rules.join(" ")))
}

/// The environment with which a copy logs in as the user of [`create_manual_user`].
pub const MANUAL_LOGIN: [(&str, &str); 2] = [("REDIS_USERNAME", "copy"), ("REDIS_PASSWORD", "swordfish")];

/// The permissions that the manual of version 0.10.0 did not list. A user without them must keep working.
pub const PERMISSIONS_ADDED_AFTER_0_10: [&str; 3] = ["+subscribe", "+asking", "+pexpiretime"];

/// Makes a server unreachable for the copy, but not for the test or the other servers.
pub fn lock_out(server: &RedisServer) -> Result<()> {
    execute(server, "ACL SETUSER copy off")?;
    execute(server, "CLIENT KILL USER copy")
}

/// Ends a [`lock_out`].
pub fn admit(server: &RedisServer) -> Result<()> {
    execute(server, "ACL SETUSER copy on")
}

/// Makes a replica stop applying changes for a time. It still answers reads.
pub fn lag(replica: &RedisServer, duration: Duration) -> Result<()> {
    execute(replica, &format!("CLIENT PAUSE {} WRITE", duration.as_millis()))
}

/// Waits until `replica` has every write that `primary` has now.
pub fn wait_for_replica(replica: &RedisServer, primary: &RedisServer) -> Result<()> {
    let offset = |server| Ok::<u64, anyhow::Error>(info(server, "master_repl_offset")?.parse()?);
    let target = offset(primary)?;
    wait_until("the replica catches up", || {
        Ok(info(replica, "master_link_status")? == "up"
            && info(replica, "master_replid")? == info(primary, "master_replid")?
            && offset(replica)? >= target)
    })
}

/// Starts a primary, which is the first server, and its replicas.
pub fn start_replicated(replicas: usize) -> Result<Vec<RedisServer>> {
    let mut servers = vec![RedisServer::start(&FAST_SYNC)?];
    for _ in 0..replicas {
        let replica = RedisServer::start(&FAST_SYNC)?;
        execute(&replica, &format!("REPLICAOF 127.0.0.1 {}", servers[0].port))?;
        wait_for_replica(&replica, &servers[0])?;
        servers.push(replica);
    }
    Ok(servers)
}

/// Starts a load balancer, which forwards each connection to the next of `ports`. It runs until the test's process ends. Returns
/// its URL.
pub fn start_balancer(ports: impl Iterator<Item = u16> + Send + 'static) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let url = format!("redis://{}", listener.local_addr()?);
    std::thread::spawn(move || {
        for (client, port) in listener.incoming().flatten().zip(ports) {
            // A failure closes the client's connection, as in a real balancer.
            let _ = TcpStream::connect(("127.0.0.1", port)).and_then(|server| {
                forward(client.try_clone()?, server.try_clone()?)?;
                forward(server, client)
            });
        }
    });
    Ok(url)
}

fn forward(mut from: TcpStream, mut to: TcpStream) -> std::io::Result<()> {
    to.set_nodelay(true)?;
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

/// A Redis Cluster. Methods name servers by their index.
pub struct Cluster {
    pub servers: Vec<RedisServer>,
}

/// A hash slot that is moving between two primaries.
pub struct Move {
    pub slot: u16,
    from: usize,
    to: usize,
}

impl Cluster {
    /// Starts a primary for each range of slots, followed by primaries without slots.
    pub fn start(ranges: &[RangeInclusive<u16>], empty_primaries: usize) -> Result<Self> {
        let settings =
            [&["--cluster-enabled", "yes", "--cluster-allow-replica-migration", "no"], &FAST_SYNC[..]].concat();
        let servers = (0..ranges.len() + empty_primaries).map(|_| RedisServer::start(&settings));
        let cluster = Self { servers: servers.collect::<Result<_>>()? };
        for (index, server) in cluster.servers.iter().enumerate() {
            execute(server, &format!("CLUSTER SET-CONFIG-EPOCH {}", index + 1))?;
            if let Some(range) = ranges.get(index) {
                execute(server, &format!("CLUSTER ADDSLOTSRANGE {} {}", range.start(), range.end()))?;
            }
            for earlier in &cluster.servers[..index] {
                execute(server, &format!("CLUSTER MEET 127.0.0.1 {}", earlier.port))?;
            }
        }
        cluster.wait_for_agreement()?;
        Ok(cluster)
    }

    /// Waits until all servers are up, and agree about the roles, epochs and slots of all.
    pub fn wait_for_agreement(&self) -> Result<()> {
        let view = |server: &RedisServer| {
            let nodes: String = query(server, "CLUSTER NODES")?;
            let describe = |line: &str| {
                let words: Vec<&str> = line.split(' ').filter(|word| !word.starts_with('[')).collect();
                // The fields are the ID, address, flags, primary, two times, epoch, link state and slots.
                let epoch = if words[3] == "-" { words[6] } else { "" };
                format!("{} {} {epoch} {:?}", words[0], words[3], &words[7..])
            };
            Ok(nodes.lines().map(describe).collect::<BTreeSet<_>>())
        };
        wait_until("the cluster's servers agree", || {
            let views = self.servers.iter().map(view).collect::<Result<BTreeSet<_>>>()?;
            let states = self.servers.iter().map(|server| query::<String>(server, "CLUSTER INFO"));
            let is_up = states.collect::<Result<Vec<_>>>()?.iter().all(|state| state.contains("cluster_state:ok"));
            Ok(is_up && views.len() == 1)
        })
    }

    pub fn id(&self, server: usize) -> Result<String> {
        query(&self.servers[server], "CLUSTER MYID")
    }

    /// Makes a primary without slots a replica.
    pub fn add_replica(&self, replica: usize, primary: usize) -> Result<()> {
        execute(&self.servers[replica], &format!("CLUSTER REPLICATE {}", self.id(primary)?))?;
        self.wait_for_agreement()
    }

    /// Swaps the roles of a replica and its primary, without losing a write.
    pub fn fail_over(&self, replica: usize, primary: usize) -> Result<()> {
        let replica = &self.servers[replica];
        wait_for_replica(replica, &self.servers[primary])?;
        execute(replica, "CLIENT UNPAUSE")?;
        execute(replica, "CLUSTER FAILOVER")?;
        wait_until("the roles are swapped", || {
            Ok(info(replica, "role")? == "master" && info(&self.servers[primary], "role")? == "slave")
        })
    }

    /// Starts to move the slot of `key` to the primary `to`. Returns `None` if that primary owns the slot.
    pub fn start_move(&self, key: &str, to: usize) -> Result<Option<Move>> {
        let slot: u16 = query(&self.servers[0], &format!("CLUSTER KEYSLOT {key}"))?;
        let is_owner = |server: &RedisServer| execute(server, &format!("EXISTS {key}")).is_ok();
        let from = self.servers.iter().position(is_owner).context("the slot has no owner")?;
        if from == to {
            return Ok(None);
        }
        execute(&self.servers[to], &format!("CLUSTER SETSLOT {slot} IMPORTING {}", self.id(from)?))?;
        execute(&self.servers[from], &format!("CLUSTER SETSLOT {slot} MIGRATING {}", self.id(to)?))?;
        Ok(Some(Move { slot, from, to }))
    }

    /// Moves up to `count` keys of a slot. Returns how many there were.
    pub fn move_keys(&self, moving: &Move, count: usize) -> Result<usize> {
        let from = &self.servers[moving.from];
        let keys: Vec<String> = query(from, &format!("CLUSTER GETKEYSINSLOT {} {count}", moving.slot))?;
        for key in &keys {
            execute(from, &format!("MIGRATE 127.0.0.1 {} {key} 0 30000", self.servers[moving.to].port))?;
        }
        Ok(keys.len())
    }

    pub fn finish_move(&self, moving: Move) -> Result<()> {
        while self.move_keys(&moving, 100)? > 0 {}
        let assignment = format!("CLUSTER SETSLOT {} NODE {}", moving.slot, self.id(moving.to)?);
        execute(&self.servers[moving.to], &assignment)?;
        execute(&self.servers[moving.from], &assignment)?;
        self.wait_for_agreement()
    }
}

/// A client that finds the server that accepts a command, by following redirections and by skipping replicas.
pub struct Router {
    servers: Vec<(u16, Connection)>,
}

impl Router {
    pub fn connect(servers: &[RedisServer]) -> Result<Self> {
        let servers = servers.iter().map(|server| Ok((server.port, server.connect()?)));
        Ok(Self { servers: servers.collect::<Result<_>>()? })
    }

    pub fn query(&mut self, line: &str) -> Result<Value> {
        let mut server = 0;
        for _ in 0..20 {
            let error = match command(line).query(&mut self.servers[server].1) {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let port = error.detail().and_then(|detail| detail.rsplit(':').next()?.parse::<u16>().ok());
            let named = self.servers.iter().position(|(own_port, _)| Some(*own_port) == port);
            server = match (error.code(), named) {
                (Some("MOVED"), Some(owner)) => owner,
                (Some("ASK"), Some(importer)) => {
                    cmd("ASKING").exec(&mut self.servers[importer].1)?;
                    importer
                }
                (Some("READONLY"), _) => (server + 1) % self.servers.len(),
                _ => return Err(error.into()),
            };
        }
        bail!("no server accepts {line}")
    }
}
