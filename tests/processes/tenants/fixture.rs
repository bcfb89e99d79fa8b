//! A ring whose users come from the operator's rule generation, and clients for it.

use annulus_operator::crd::{KeyValueCluster, KeyValueUser};
use annulus_operator::users::{acl, tenants};
use annulus_tests::ring::Ring;
use anyhow::{Result, ensure};
use k8s_openapi::jiff::Timestamp;
use redis::{Cmd, Connection, ConnectionLike, Value};
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const NODES: u16 = 3;
const TIMEOUT: Duration = Duration::from_secs(30);
pub const ADMIN: &str = "admin";

pub struct Fixture {
    ring: Ring,
    _acl_file: tempfile::NamedTempFile,
}

/// Returns a cluster with these entries in `spec.auth.namespaces`.
pub fn cluster(namespaces: &serde_json::Value) -> Result<KeyValueCluster> {
    let metadata = json!({"name": "demo", "namespace": "stores"});
    Ok(serde_json::from_value(json!({"metadata": metadata, "spec": {"auth": {"namespaces": namespaces}}}))?)
}

/// Returns the line that the operator writes for the user `NAMESPACE.NAME`, or `None` if it rejects the user.
pub fn user_line(cluster: &KeyValueCluster, login: &str, rules: &str) -> Option<String> {
    let (namespace, name) = login.split_once('.')?;
    let mut user = KeyValueUser::new(name, Default::default());
    (user.metadata.namespace, user.spec.rules) = (Some(namespace.to_owned()), rules.to_owned());
    let (rules, now) = (acl::rules(cluster, &user).ok()?, Timestamp::UNIX_EPOCH);
    Some(acl::acl_line(&user, &rules, "password", now, None, now) + "\n")
}

pub fn command(line: &str) -> Cmd {
    let mut command = Cmd::new();
    command.arg(line.split(' ').collect::<Vec<_>>());
    command
}

/// Returns the reply to a command, which may be an error reply.
pub fn send(connection: &mut Connection, line: &str) -> Result<Value> {
    Ok(connection.req_command(&command(line))?)
}

impl Fixture {
    pub fn start() -> Result<Self> {
        let mut acl_file = tempfile::NamedTempFile::new()?;
        writeln!(acl_file, "user {ADMIN} on >password ~* &* +@all")?;
        let path = acl_file.path().display().to_string();
        let ring = Ring::start(&["--nodes", &NODES.to_string(), "--partitions", "16", "--acl-file", &path])?;
        Ok(Self { ring, _acl_file: acl_file })
    }

    /// Replaces the operator's users file, and waits until all nodes have loaded it.
    pub fn load(&self, cluster: &KeyValueCluster, user_lines: &str) -> Result<()> {
        let (marker, staged) = (rand::random::<u64>(), self.ring.dir.path().join("users.new"));
        std::fs::write(&staged, format!("user {marker} off\n{user_lines}{}", tenants::namespace_lines(cluster)))?;
        std::fs::rename(staged, self.ring.dir.path().join("tls/users.acl"))?;
        for node in 0..NODES {
            let (mut admin, started) = (self.connect(node, ADMIN)?, Instant::now());
            while send(&mut admin, &format!("ACL GETUSER {marker}"))? == Value::Nil {
                ensure!(started.elapsed() < TIMEOUT, "node {node} has not loaded the users");
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        Ok(())
    }

    pub fn connect(&self, node: u16, login: &str) -> Result<Connection> {
        let url = format!("redis://{login}:password@{}", self.ring.address(node));
        let connection = redis::Client::open(url)?.get_connection()?;
        connection.set_read_timeout(Some(TIMEOUT))?;
        Ok(connection)
    }

    /// Opens a RESP3 connection, and executes the commands in `lines`, some of which may be denied.
    pub fn listen(&self, node: u16, login: &str, lines: &str) -> Result<Listener> {
        let mut stream = TcpStream::connect(self.ring.address(node))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(format!("HELLO 3 AUTH {login} password\n{lines}\n").as_bytes())?;
        let mut listener = Listener { stream: BufReader::new(stream), id: String::new() };
        listener.id = listener
            .received()?
            .lines()
            .skip_while(|line| *line != "id")
            .skip(1)
            .take(1)
            .collect::<String>()
            .replace(':', "");
        Ok(listener)
    }
}

/// A connection that collects push messages.
pub struct Listener {
    stream: BufReader<TcpStream>,
    /// The client ID.
    pub id: String,
}

impl Listener {
    /// Returns everything that the node has queued for this connection so far.
    pub fn received(&mut self) -> Result<String> {
        let mut text = String::new();
        // A queued message may follow the first reply. An unknown command needs no permission, and the error repeats it.
        for _ in 0..2 {
            self.stream.get_mut().write_all(b"END-OF-MESSAGES\n")?;
            text += &self.read_until("END-OF-MESSAGES")?;
        }
        Ok(text)
    }

    pub fn read_until(&mut self, expected: &str) -> Result<String> {
        let mut text = String::new();
        while !text.lines().next_back().is_some_and(|line| line.contains(expected)) {
            ensure!(self.stream.read_line(&mut text)? > 0, "the connection was closed after {text:?}");
        }
        Ok(text)
    }
}
