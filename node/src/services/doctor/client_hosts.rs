//! Finds the round trips of a node's clients.
//!
//! The kernel measures the time until a reply is acknowledged. But a client may send that acknowledgement only
//! with its next request, or after a timeout, so this time is only an upper limit.
//!
//! Two other times are lower limits. One is the shortest round trip in the last five minutes. The other is the
//! time until an acknowledgement that came without a request, and too early to have been sent after a timeout.

use super::tcp_connections::{self, Connection};
use annulus_proto::v1::figures::ClientHost;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Maximum number of hosts in a node's figures.
const HOSTS_MAX: usize = 64;
/// A connection without a request in this time is ignored. The next acknowledgement might be that of a keepalive probe.
const IDLE_TIME_MAX: Duration = Duration::from_secs(3);
/// Linux delays an acknowledgement for this long, unless the client sends something earlier.
const ACKNOWLEDGEMENT_TIMEOUT: Duration = Duration::from_millis(40);
/// The kernel's times since an event may be wrong by this much.
const RESOLUTION: Duration = Duration::from_millis(4);

/// Returns the hosts of the active clients, the slowest first. `clients` has the remote address and the user of each connection.
pub(super) async fn measure(clients: Vec<(SocketAddr, String)>) -> Vec<ClientHost> {
    if clients.is_empty() {
        return Vec::new();
    }
    // With thousands of connections, this takes milliseconds.
    let measured = tokio::task::spawn_blocking(move || {
        let connections = tcp_connections::list()
            .inspect_err(|error| tracing::debug!(%error, "cannot list the TCP connections"));
        group(clients, &connections.unwrap_or_default())
    });
    measured.await.unwrap_or_default()
}

fn group(clients: Vec<(SocketAddr, String)>, connections: &HashMap<SocketAddr, Connection>) -> Vec<ClientHost> {
    let mut by_host = BTreeMap::<(IpAddr, String), Vec<Connection>>::new();
    for (remote, user) in clients {
        let address = remote.ip().to_canonical();
        let connection = connections.get(&SocketAddr::new(address, remote.port()));
        if let Some(connection) = connection.filter(|connection| connection.since_request < IDLE_TIME_MAX) {
            by_host.entry((address, user)).or_default().push(*connection);
        }
    }
    let mut hosts = Vec::from_iter(
        by_host.into_iter().map(|((address, user), connections)| describe(address, user, &connections)),
    );
    hosts.sort_by_key(|host| Reverse((host.round_trip_min_micros, host.round_trip_max_micros)));
    hosts.truncate(HOSTS_MAX);
    hosts
}

fn describe(address: IpAddr, user: String, connections: &[Connection]) -> ClientHost {
    let at_most = connections.iter().map(|connection| connection.smoothed).min().unwrap_or_default();
    let lately = connections.iter().filter_map(last_round_trip).min();
    let at_least =
        connections.iter().map(|connection| connection.shortest).chain(lately).max().unwrap_or_default();
    ClientHost {
        user,
        address: address.to_string(),
        round_trip_min_micros: at_least.min(at_most).as_micros() as u64,
        round_trip_max_micros: at_most.as_micros() as u64,
        packets: connections.iter().map(|connection| u64::from(connection.packets)).sum(),
        retransmissions: connections.iter().map(|connection| u64::from(connection.retransmissions)).sum(),
    }
}

/// Returns a lower limit of the last reply's round trip, if the reply's acknowledgement has come without a
/// request. Returns `None` if the client's timeout for delayed acknowledgements may explain the measured time.
fn last_round_trip(connection: &Connection) -> Option<Duration> {
    let has_come_alone = connection.since_request >= connection.since_reply;
    let time = connection.since_reply.checked_sub(connection.since_acknowledgement.filter(|_| has_come_alone)?)?;
    if time + RESOLUTION < ACKNOWLEDGEMENT_TIMEOUT {
        return Some(time.saturating_sub(RESOLUTION));
    }
    time.checked_sub(ACKNOWLEDGEMENT_TIMEOUT + RESOLUTION * 2).filter(|rest| !rest.is_zero())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limits for an old connection on a fast network, whose last reply was acknowledged after this time.
    fn limits_ms(acknowledged_after_ms: u64, since_request_ms: u64) -> (u64, u64) {
        let ms = Duration::from_millis;
        let connection = Connection {
            smoothed: ms(acknowledged_after_ms),
            since_request: ms(since_request_ms),
            since_reply: ms(500),
            since_acknowledgement: Some(ms(500 - acknowledged_after_ms)),
            ..Connection::default()
        };
        let host = describe([127, 0, 0, 1].into(), String::new(), &[connection]);
        (host.round_trip_min_micros / 1000, host.round_trip_max_micros / 1000)
    }

    #[test]
    fn only_a_delay_that_the_client_cannot_have_caused_is_a_lower_limit() {
        assert_eq!(limits_ms(30, 501), (26, 30));
        assert_eq!(limits_ms(30, 470), (0, 30), "the acknowledgement came with a request");
        assert_eq!(limits_ms(41, 501), (0, 41), "the acknowledgement came after a timeout");
        assert_eq!(limits_ms(100, 501), (52, 100));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn kernel_reports_the_round_trip_of_a_client() -> std::io::Result<()> {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let _client = std::net::TcpStream::connect(listener.local_addr()?)?;
        let (_server, remote) = listener.accept()?;
        let hosts = measure(vec![(remote, String::from("shop"))]).await;
        assert!(
            matches!(&hosts[..], [host] if host.address == "127.0.0.1" && host.round_trip_max_micros > 0),
            "{hosts:?}"
        );
        Ok(())
    }
}
