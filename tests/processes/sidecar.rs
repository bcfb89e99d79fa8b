//! `annulus-node sidecar` in front of a ring of real processes, as seen by an application on localhost.
//!
//! The sidecar is a proxy. It accepts connections without a password or TLS, and forwards each to a node over an authenticated TLS
//! connection. `Ring` runs the nodes as local processes.

mod long_commands;
mod moves;
mod outages;
mod routing;
mod sick;

use crate::open_files::{CONNECTIONS, LOW_HARD_LIMIT, ping};
use annulus_pki::{Authority, Role, Subject, UnixTime};
use annulus_tests::kvc::sibling_binary;
use annulus_tests::ring::{Ring, USUAL_OPEN_FILES, raise_own_open_files, signal, supervise, with_open_files};
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The password that the user `app` has at the start of each test.
const FIRST_PASSWORD: &str = "first";

/// A sidecar, with the credentials directory that its pod would have. Dropping it stops the process.
struct Sidecar {
    process: Child,
    directory: tempfile::TempDir,
    port: u16,
    http_port: u16,
}

impl Sidecar {
    /// Starts a sidecar for the user `app` of a ring. The sidecar logs to the test's output.
    fn start(ring: &Ring) -> anyhow::Result<Self> {
        Self::start_with_flags(ring, &[])
    }

    fn start_with_flags(ring: &Ring, flags: &[&str]) -> anyhow::Result<Self> {
        Self::start_for_nodes(ring, 0..3, flags)
    }

    fn start_for_nodes(ring: &Ring, nodes: std::ops::Range<u16>, flags: &[&str]) -> anyhow::Result<Self> {
        Self::start_with_open_files(ring, nodes, flags, USUAL_OPEN_FILES)
    }

    fn start_with_open_files(
        ring: &Ring,
        nodes: std::ops::Range<u16>,
        flags: &[&str],
        limit: &str,
    ) -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        symlink(ring.dir.path().join("tls/ca.crt"), directory.path().join("ca.crt"))?;
        std::fs::write(directory.path().join("user"), "app")?;
        std::fs::write(directory.path().join("password"), FIRST_PASSWORD)?;
        let (port, http_port) = (free_port()?, free_port()?);
        let nodes: Vec<String> = nodes.map(|node| ring.address(node)).collect();
        let process = with_open_files(&sibling_binary("annulus-node")?, limit)
            .args(["sidecar", "--port", &port.to_string(), "--http", &format!("127.0.0.1:{http_port}")])
            .args(["--store", &nodes.join(",")])
            .args(flags)
            .arg("--credentials")
            .arg(directory.path())
            .spawn()?;
        let sidecar = Self { process, directory, port, http_port };
        let started = Instant::now();
        while !sidecar.page("/healthz").is_ok_and(|page| page.ends_with("ok\n")) {
            ensure!(started.elapsed() < WAIT_TIMEOUT, "the sidecar does not listen");
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(sidecar)
    }

    /// Sends an HTTP `GET` to the sidecar, and returns the whole response.
    fn page(&self, path: &str) -> anyhow::Result<String> {
        let mut connection = TcpStream::connect((Ipv4Addr::LOCALHOST, self.http_port))?;
        write!(connection, "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")?;
        let mut page = String::new();
        connection.read_to_string(&mut page)?;
        Ok(page)
    }

    /// Waits until the sidecar's metrics contain this line.
    fn wait_for_metric(&self, line: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        while !self.page("/metrics")?.contains(&format!("{line}\n")) {
            ensure!(started.elapsed() < WAIT_TIMEOUT, "no {line} in {}", self.page("/metrics")?);
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    /// Connects as an application does, without a password or TLS.
    fn connect(&self) -> redis::RedisResult<redis::Connection> {
        let client = redis::Client::open(format!("redis://localhost:{}/", self.port))?;
        client.get_connection_with_timeout(Duration::from_secs(10))
    }

    /// Opens a plain TCP connection, without a client library.
    fn connect_raw(&self) -> std::io::Result<TcpStream> {
        let connection = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
        connection.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(connection)
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        let _ = signal(self.process.id().cast_signed(), Signal::SIGTERM);
        let _ = self.process.wait();
    }
}

fn free_port() -> anyhow::Result<u16> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port())
}

/// Writes a ring's ACL file, with the user `app` and this password.
fn write_users(path: &Path, password: &str) -> anyhow::Result<()> {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, format!("user app on >{password} allkeys allchannels +@all\n"))?;
    Ok(std::fs::rename(temporary, path)?)
}

/// Starts a ring that requires authentication and TLS, and a sidecar in front of it. The returned directory contains the
/// ring's ACL file, `users.acl`.
fn ring_and_sidecar() -> anyhow::Result<(tempfile::TempDir, Ring, Sidecar)> {
    let users = tempfile::tempdir()?;
    let file = users.path().join("users.acl");
    write_users(&file, FIRST_PASSWORD)?;
    let ring = Ring::start_with_env(
        &[("ANNULUS_REQUIRE_CLIENT_TLS", "true")],
        &["--nodes", "3", "--partitions", "64", "--acl-file", &file.display().to_string()],
    )?;
    let sidecar = Sidecar::start(&ring)?;
    Ok((users, ring, sidecar))
}

/// Returns the number of the node behind a connection, and the client ID on that node.
fn node_and_client_id(connection: &mut redis::Connection) -> anyhow::Result<(u16, u64)> {
    let line: String = redis::cmd("CLIENT").arg("INFO").query(connection)?;
    let field = |name: &str| line.split_whitespace().find_map(|field| field.strip_prefix(name));
    let port: u16 = field("laddr=127.0.0.1:").context("no address")?.parse()?;
    // The port of node 0 is a multiple of ten, and the other nodes use the following ports.
    Ok((port % 10, field("id=").context("no client ID")?.parse()?))
}

/// Retries a step until it succeeds. After `WAIT_TIMEOUT`, fails with `failure_message`.
fn eventually<T>(failure_message: &str, mut step: impl FnMut() -> redis::RedisResult<T>) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        match step() {
            Ok(done) => return Ok(done),
            Err(error) if started.elapsed() > WAIT_TIMEOUT => {
                return Err(error).context(failure_message.to_owned());
            }
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Covers the commands that would need special handling if the sidecar interpreted them: commands that change connection state,
/// blocking commands, and commands with long replies.
#[test]
#[ignore = "slow: make unit-system"]
fn application_can_use_all_commands_without_credentials() -> anyhow::Result<()> {
    let (_users, ring, sidecar) = ring_and_sidecar()?;
    let direct = redis::Client::open(format!("redis://{}/", ring.address(0)))?.get_connection();
    ensure!(direct.is_err(), "the nodes accepted a connection without TLS");
    let mut connection = sidecar.connect()?;
    let connection = &mut connection;
    let user: String = redis::cmd("ACL").arg("WHOAMI").query(connection)?;
    ensure!(user == "app", "the application is authenticated as {user}");
    let long = "x".repeat(3 << 20);
    redis::cmd("SET").arg("long").arg(&long).exec(connection)?;
    ensure!(redis::cmd("GET").arg("long").query::<String>(connection)? == long, "a long value was altered");
    let mut pipeline = redis::pipe();
    (0..10_000).for_each(|number| {
        pipeline.cmd("ECHO").arg(number);
    });
    ensure!(
        pipeline.query::<Vec<u32>>(connection)?.into_iter().eq(0..10_000),
        "replies of a pipeline are not in order"
    );
    let counted: (i64, i64) = redis::pipe().atomic().incr("{a}1", 1).incr("{a}1", 1).query(connection)?;
    ensure!(counted == (1, 2), "a transaction returned {counted:?}");
    let script = "return redis.call('get', KEYS[1])";
    ensure!(
        redis::cmd("EVAL").arg(script).arg(1).arg("{a}1").query::<i64>(connection)? == 2,
        "a script read a wrong value"
    );
    redis::cmd("SELECT").arg(3).exec(connection)?;
    ensure!(!redis::cmd("EXISTS").arg("long").query::<bool>(connection)?, "SELECT has no effect");

    let mut waiting = sidecar.connect()?;
    let popped = std::thread::spawn(move || {
        let popped = redis::cmd("BLPOP").arg("queue").arg(20).query::<(String, String)>(&mut waiting);
        // Return the connection too, so that it stays open and the metrics below count it.
        popped.map(|popped| (popped, waiting))
    });
    let mut listening = sidecar.connect()?;
    let mut subscription = listening.as_pubsub();
    subscription.subscribe("news")?;
    let mut other = sidecar.connect()?;
    redis::cmd("RPUSH").arg("queue").arg("job").exec(&mut other)?;
    redis::cmd("PUBLISH").arg("news").arg("hello").exec(&mut other)?;
    ensure!(subscription.get_message()?.get_payload::<String>()? == "hello", "a message was altered");
    let (popped, _waiting) = popped.join().map_err(|_| anyhow::anyhow!("waiting for an element panicked"))??;
    ensure!(popped.1 == "job", "BLPOP returned {popped:?}");
    let metrics = sidecar.page("/metrics")?;
    ensure!(metrics.contains("annulus_sidecar_connections 4\n"), "{metrics}");
    ensure!(metrics.contains("annulus_sidecar_connections_failed_total 0\n"), "{metrics}");
    Ok(())
}

/// When a blocked client disconnects, the node closes the corresponding sidecar connection without a reply. The sidecar must not
/// mistake the missing reply for a node failure, which would make it retry the request on another node.
#[test]
#[ignore = "slow: make unit-system"]
fn disconnect_of_a_blocked_client_closes_its_node_connection() -> anyhow::Result<()> {
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let mut connection = sidecar.connect_raw()?;
    connection.write_all(b"*3\r\n$5\r\nBLPOP\r\n$4\r\nnone\r\n$1\r\n0\r\n")?;
    sidecar.wait_for_metric("annulus_sidecar_connections 1")?;
    std::thread::sleep(Duration::from_secs(1));
    drop(connection);
    sidecar.wait_for_metric("annulus_sidecar_connections 0")
}

/// An application that has sent all its requests may close its half of the connection, as `redis-cli --pipe` does.
#[test]
#[ignore = "slow: make unit-system"]
fn pending_requests_get_replies_after_a_half_close() -> anyhow::Result<()> {
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let mut connection = sidecar.connect_raw()?;
    connection.write_all("INCR sent\r\n".repeat(1000).as_bytes())?;
    connection.shutdown(std::net::Shutdown::Write)?;
    let replies: Vec<String> = BufReader::new(connection).lines().collect::<Result<_, _>>()?;
    ensure!(replies.len() == 1000 && replies.last().is_some_and(|last| last == ":1000"), "{:?}", replies.last());
    Ok(())
}

/// After a protocol error or `CLIENT KILL`, the sidecar does not fail over to another node. The client must reconnect, as it would
/// with a direct connection.
#[test]
#[ignore = "slow: make unit-system"]
fn client_is_disconnected_when_a_node_deliberately_closes_the_connection() -> anyhow::Result<()> {
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let kill = redis::cmd("CLIENT").arg(&["KILL", "USER", "app", "SKIPME", "no"]).get_packed_command();
    for (request, expected) in [
        (String::from("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$-1\r\n"), "-ERR Protocol error: invalid bulk length"),
        (String::from_utf8(kill)?, ":1"),
    ] {
        let mut connection = sidecar.connect_raw()?;
        connection.write_all(request.as_bytes())?;
        let replies: Vec<String> = BufReader::new(connection).lines().collect::<Result<_, _>>()?;
        ensure!(replies == [expected], "{request:?} got the replies {replies:?}");
    }
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn new_password_and_new_ca_apply_without_restart() -> anyhow::Result<()> {
    let (users, mut ring, sidecar) = ring_and_sidecar()?;
    redis::cmd("SET").arg("kept").arg("x").exec(&mut sidecar.connect()?)?;
    let read = || redis::cmd("GET").arg("kept").query::<String>(&mut sidecar.connect()?);
    write_users(&users.path().join("users.acl"), "second")?;
    let error = eventually("the old password still works", || match read() {
        Err(error) => Ok(error),
        Ok(value) => Err((redis::ErrorKind::Client, "it works", value).into()),
    })?;
    ensure!(error.to_string().contains("nothing was written"), "{error}");
    std::fs::write(sidecar.directory.path().join("password"), "second\n")?;
    ensure!(eventually("the new password does not work", read)? == "x");

    // The ring creates a new CA on each start, and overwrites the file that the sidecar's `ca.crt` links to.
    let read_ca = || std::fs::read(sidecar.directory.path().join("ca.crt"));
    let old_ca = read_ca()?;
    ring.stop()?;
    // This client connects while all nodes are down, and sends its request once they are up.
    let early = sidecar.connect_raw()?;
    // Restart the ring on its existing directory and ports.
    ring.supervisor = supervise(ring.dir.path(), ring.resp_port, &[("ANNULUS_REQUIRE_CLIENT_TLS", "true")], &[])?;
    ensure!(read_ca()? != old_ca, "the CA did not change");
    ensure!(eventually("the new CA is not trusted", read)? == "x");
    (&early).write_all(b"GET kept\r\n")?;
    let mut reply = String::new();
    BufReader::new(&early).read_line(&mut reply)?;
    ensure!(reply == "$1\r\n", "the client that connected during the outage got {reply:?}");
    Ok(())
}

/// Models a Secret that is deleted and recreated. The sidecar's files may then disappear, or change before the nodes have the new
/// password.
#[test]
#[ignore = "slow: make unit-system"]
fn last_working_credentials_are_used_until_new_ones_work() -> anyhow::Result<()> {
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    // Keep every connection open, so that the sidecar cannot reuse a node connection and must authenticate again.
    let mut open = vec![sidecar.connect()?];
    redis::cmd("SET").arg("kept").arg("x").exec(&mut open[0])?;
    let mut read = |when: &str| -> anyhow::Result<()> {
        open.push(sidecar.connect()?);
        let connection = open.last_mut().context("no connection")?;
        let value: String = redis::cmd("GET").arg("kept").query(connection).context(when.to_owned())?;
        ensure!(value == "x", "{value}");
        Ok(())
    };
    std::fs::write(sidecar.directory.path().join("password"), "second")?;
    read("nodes have the old password")?;
    for file in ["password", "user", "ca.crt"] {
        std::fs::remove_file(sidecar.directory.path().join(file))?;
        read(&format!("without {file}"))?;
    }
    Ok(())
}

/// Opening a connection costs a node more than most requests, and some applications open a connection for each request.
#[test]
#[ignore = "slow: make unit-system"]
fn node_connections_are_reused_without_leaking_client_state() -> anyhow::Result<()> {
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let mut node_connections = BTreeSet::new();
    for _ in 0..50 {
        let mut connection = sidecar.connect()?;
        let line: String = redis::cmd("CLIENT").arg("INFO").query(&mut connection)?;
        ensure!(line.contains(" name= ") && line.contains(" resp=2 ") && line.contains(" user=app "), "{line}");
        ensure!(
            redis::cmd("GET").arg("a").query::<Option<String>>(&mut connection)?.is_none(),
            "the previous client's SELECT leaked"
        );
        node_connections.insert(node_and_client_id(&mut connection)?);
        redis::cmd("CLIENT").arg("SETNAME").arg("before").exec(&mut connection)?;
        redis::cmd("SELECT").arg(3).exec(&mut connection)?;
        redis::cmd("SET").arg("a").arg("x").exec(&mut connection)?;
        redis::cmd("MULTI").exec(&mut connection)?;
        drop(connection);
        sidecar.wait_for_metric("annulus_sidecar_connections 0")?;
    }
    ensure!(node_connections.len() < 5, "{node_connections:?}");
    Ok(())
}

/// In this test, nodes present a custom certificate to ordinary clients. The sidecar trusts only the ring's own CA, so it must get a
/// certificate from that CA instead. The ring has no ACL file, so the test also covers a sidecar that need not authenticate.
#[test]
#[ignore = "slow: make unit-system"]
fn sidecar_verifies_nodes_that_have_a_custom_client_certificate() -> anyhow::Result<()> {
    let (directory, now) = (tempfile::tempdir()?, UnixTime::now());
    let subject = Subject { role: Role::Node, dns_names: vec!["localhost".to_owned()], addresses: Vec::new() };
    let custom = Authority::create("another", now)?.issue(&subject, now, Duration::from_secs(3600))?;
    std::fs::write(directory.path().join("tls.crt"), custom.certificate)?;
    std::fs::write(directory.path().join("tls.key"), custom.key)?;
    let environment = [("ANNULUS_CLIENT_TLS", directory.path().to_str().context("the path is not UTF-8")?)];
    let ring = Ring::start_with_env(&environment, &["--nodes", "3", "--partitions", "64"])?;
    let sidecar = Sidecar::start(&ring)?;
    redis::cmd("SET").arg("a").arg("x").exec(&mut sidecar.connect()?)?;
    Ok(())
}

/// Models a pod in another namespace, whose sidecar has a `ServiceAccount` token instead of a password. Nodes reject the token
/// until they have the API server's public keys.
#[test]
#[ignore = "slow: make unit-system"]
fn service_account_authenticates_with_its_token() -> anyhow::Result<()> {
    let (users, ring, sidecar) = ring_and_sidecar()?;
    // The fixture has a signed token for `account` ("rs256"), and the contents of the file that verifies it ("keys").
    let tokens: serde_json::Value =
        serde_json::from_str(&std::fs::read_to_string("../crates/redis/src/users/tokens.json")?)?;
    let account = "system:serviceaccount:search:web";
    std::fs::remove_file(sidecar.directory.path().join("password"))?;
    std::fs::write(sidecar.directory.path().join("token"), tokens["rs256"].as_str().context("no token")?)?;
    let file = users.path().join("users.acl");
    std::fs::write(&file, format!("user {account} on ~web:* +@all\n"))?;
    std::fs::write(ring.dir.path().join("tls/service-accounts.json"), tokens["keys"].to_string())?;
    let mut connection = eventually("the token is not accepted", || {
        let mut connection = sidecar.connect()?;
        redis::cmd("SET").arg("web:a").arg("x").exec(&mut connection).map(|()| connection)
    })?;
    ensure!(redis::cmd("ACL").arg("WHOAMI").query::<String>(&mut connection)? == account);
    let refused = redis::cmd("SET").arg("other:a").arg("x").exec(&mut connection);
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("key")), "{refused:?}");
    // Give the sidecar the password of `app`, a user that no longer exists. The sidecar must not try that password again for each
    // connection, so the nodes' error counts must stay the same.
    std::fs::write(sidecar.directory.path().join("password"), FIRST_PASSWORD)?;
    let errors_of_node = |_| -> redis::RedisResult<(String, String)> {
        let mut connection = sidecar.connect()?;
        let node = redis::cmd("CLUSTER").arg("MYID").query(&mut connection)?;
        Ok((node, redis::cmd("INFO").arg("errorstats").query(&mut connection)?))
    };
    let errors = || (0..6).map(errors_of_node).collect::<redis::RedisResult<BTreeMap<_, _>>>();
    let (before, after) = (errors()?, errors()?);
    let is_unchanged = |(node, errors)| before.get(node).is_none_or(|before| before == errors);
    ensure!(after.iter().all(is_unchanged), "the error counts changed from {before:?} to {after:?}");
    std::fs::write(&file, "user somebody on nopass\n")?;
    // Retry on other errors too: a node closes the connection if it reloads the ACL file while the sidecar is authenticating.
    eventually("the account still has permissions", || {
        match redis::cmd("GET").arg("web:a").exec(&mut connection) {
            Err(error) if error.to_string().contains("service account has no permissions") => Ok(()),
            Err(error) => Err(error),
            Ok(()) => Err((redis::ErrorKind::Client, "the command succeeded").into()),
        }
    })?;
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn sidecar_refuses_to_start_with_host_network() -> anyhow::Result<()> {
    let output = Command::new(sibling_binary("annulus-node")?)
        .args(["sidecar", "--port", &free_port()?.to_string(), "--http", "127.0.0.1:0", "--store", "127.0.0.1:1"])
        .envs([("POD_IP", "192.0.2.7"), ("HOST_IP", "192.0.2.7")])
        .stderr(Stdio::piped())
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && stderr.contains("hostNetwork"), "{stderr}");
    Ok(())
}

#[test]
#[ignore = "slow: make unit-system"]
fn pipeline_is_executed_although_the_application_has_disconnected() -> anyhow::Result<()> {
    const WRITES: usize = 1000;
    let (_users, _ring, sidecar) = ring_and_sidecar()?;
    let mut reader = sidecar.connect()?;
    let mut pipeline = redis::pipe();
    (0..WRITES).fold(&mut pipeline, |pipeline, _| pipeline.ping().incr("n", 1));
    // The pipeline fits into the socket's buffer, so all of it arrives although the first reply resets the connection.
    let mut application = sidecar.connect_raw()?;
    application.write_all(&pipeline.get_packed_pipeline())?;
    drop(application);
    let started = Instant::now();
    while redis::cmd("GET").arg("n").query::<Option<usize>>(&mut reader)? != Some(WRITES) {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "some writes were not executed");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Each connection of an application needs a second file, for its connection to a node.
#[test]
#[ignore = "slow: make unit-system"]
fn sidecar_admits_only_the_connections_that_it_has_files_for() -> anyhow::Result<()> {
    raise_own_open_files()?;
    let (_users, ring, _) = ring_and_sidecar()?;
    for (limit, expected) in [(USUAL_OPEN_FILES, 1000), (LOW_HARD_LIMIT, 256)] {
        let sidecar = Sidecar::start_with_open_files(&ring, 0..3, &[], limit)?;
        let mut served = Vec::new();
        for number in 0..CONNECTIONS {
            let connection = sidecar.connect_raw()?;
            if number < expected {
                assert_eq!(ping(&connection)?, "+PONG\r\n", "connection {number} with the limit {limit}");
                served.push(connection);
            } else {
                let refusal = BufReader::new(connection).lines().next().transpose()?;
                assert_eq!(refusal.as_deref(), Some("-ERR max number of clients reached"));
            }
        }
        sidecar.wait_for_metric(&format!("annulus_sidecar_connections {expected}"))?;
    }
    Ok(())
}
