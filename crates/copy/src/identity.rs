//! Finds out which server a connection has reached, and opens connections to one particular server.
//!
//! An address may be a load balancer in front of a primary and its replicas. A replica may lag, so a value from one server says
//! nothing about a change that another has reported. All connections for one server must therefore have the same `run_id`.

use super::config::{Address, SourceConfig};
use super::link::{Link, Requests, SourceError};
use std::time::Duration;
use tokio::time::timeout;

/// Timeout for connecting, authenticating and identifying the server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of connections that are opened to find one server behind an address.
const SEARCH_CONNECTIONS_MAX: u32 = 100;
/// Number of failed connections after which such a search ends.
const SEARCH_FAILURES_MAX: u32 = 3;
/// Maximum length of a chain of replicas.
const REPLICA_CHAIN_MAX: usize = 4;

/// What `INFO` says about a server. Some servers that are compatible with Redis omit any of these.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerInfo {
    /// Identifies the server's process.
    pub run_id: Option<String>,
    /// Identifies the history of the data. A primary shares it with its replicas, and a failover changes it.
    pub replication_id: Option<String>,
    /// How many bytes of that history the server has applied.
    pub offset: Option<u64>,
    pub role: Role,
    pub is_in_cluster: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Role {
    #[default]
    Primary,
    Replica {
        /// The server from which it replicates, which may be another replica.
        upstream: Address,
        is_connected: bool,
        is_writable: bool,
    },
}

/// One server, and the address at which it was found.
#[derive(Clone)]
pub struct Endpoint {
    pub config: SourceConfig,
    pub address: Address,
    pub run_id: Option<String>,
}

impl ServerInfo {
    /// Returns the replication ID and the offset. Fails if the server does not report both.
    pub fn replication_state(&self) -> Result<(String, u64), SourceError> {
        let missing = || SourceError::Refused(String::from("INFO reports no replication ID or offset"));
        self.replication_id.clone().zip(self.offset).ok_or_else(missing)
    }

    pub async fn query(link: &mut Link) -> Result<Self, SourceError> {
        let mut requests = Requests::default();
        requests.add(&[b"INFO", b"server"]);
        requests.add(&[b"INFO", b"replication"]);
        let mut text = String::new();
        for reply in link.request_all(&requests).await? {
            text += &reply.into_result()?.text();
            text.push('\n');
        }
        Ok(Self::parse(&text))
    }

    fn parse(text: &str) -> Self {
        let field = |name: &str| {
            let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
            value.filter(|value| !value.is_empty())
        };
        let role = match field("role") {
            Some("slave" | "replica") => Role::Replica {
                upstream: Address {
                    host: field("master_host").unwrap_or_default().to_owned(),
                    port: field("master_port").and_then(|port| port.parse().ok()).unwrap_or_default(),
                },
                is_connected: field("master_link_status") != Some("down"),
                is_writable: field("slave_read_only") == Some("0"),
            },
            _ => Role::Primary,
        };
        Self {
            run_id: field("run_id").map(str::to_owned),
            replication_id: field("master_replid").map(str::to_owned),
            offset: field("master_repl_offset").and_then(|offset| offset.parse().ok()),
            role,
            is_in_cluster: field("redis_mode").or_else(|| field("server_mode")) == Some("cluster"),
        }
    }

    pub fn is_replica(&self) -> bool {
        self.role != Role::Primary
    }

    /// Whether this server is a replica, and `other` is the primary of the same history.
    pub fn is_replica_of(&self, other: &Self) -> bool {
        self.is_replica() && !other.is_replica() && self.replication_id == other.replication_id
    }

    /// Fails if the server at `address` is a replica that receives no changes, so that its data may be of any age.
    pub fn require_connected(&self, address: &Address) -> Result<(), SourceError> {
        let Role::Replica { upstream, is_connected: false, .. } = &self.role else { return Ok(()) };
        Err(SourceError::Transient(format!(
            "the replica at {address} is not connected to its primary {upstream}, and may lack data. If the primary is gone for good, promote the replica with REPLICAOF NO ONE"
        )))
    }
}

impl Endpoint {
    /// Opens another connection to this server. A refusal means that the server reports no `run_id` to identify it
    /// by, or that it was not found among the servers behind its address.
    pub async fn connect(&self) -> Result<Link, SourceError> {
        if self.run_id.is_none() {
            return Err(SourceError::Refused(String::from("INFO reports no run_id")));
        }
        let (link, _) = search(&self.config, &self.address, |info| info.run_id == self.run_id).await?;
        Ok(link)
    }

    /// Opens another connection to this server if possible, and otherwise to any server at its address.
    pub async fn connect_or_any(&self) -> Result<Link, SourceError> {
        match self.connect().await {
            Err(SourceError::Refused(_)) => Ok(identify(&self.config, &self.address).await?.0),
            connected => connected,
        }
    }

    /// Connects to the primary of this server, which is a replica with the given `info`.
    pub async fn connect_to_primary(&self, info: &ServerInfo) -> Result<Link, SourceError> {
        info.replication_state()?;
        let error = match self.follow_chain(info).await {
            Ok(link) => return Ok(link),
            Err(error) => error,
        };
        // The primary's own address may be private. If the source's address is a load balancer, the primary may be
        // reachable through that address.
        let is_primary = |other: &ServerInfo| !other.is_replica() && other.replication_id == info.replication_id;
        let (link, _) = search(&self.config, &self.config.address, is_primary).await.map_err(|_| error)?;
        Ok(link)
    }

    /// Connects to each upstream server in turn, and returns the connection to the primary at the top.
    async fn follow_chain(&self, replica: &ServerInfo) -> Result<Link, SourceError> {
        let mut current = replica.clone();
        for _ in 0..REPLICA_CHAIN_MAX {
            let Role::Replica { upstream, .. } = &current.role else { break };
            let is_upstream = |other: &ServerInfo| {
                other.replication_id == current.replication_id && other.run_id != current.run_id
            };
            let (link, info) = search(&self.config, upstream, is_upstream).await?;
            if !info.is_replica() {
                return Ok(link);
            }
            current = info;
        }
        Err(SourceError::Refused(String::from("the chain of replicas is too long")))
    }
}

/// Connects to any server at `address`.
pub async fn identify(config: &SourceConfig, address: &Address) -> Result<(Link, ServerInfo), SourceError> {
    let connecting = async {
        let mut link = Link::open(config, address).await?;
        let info = ServerInfo::query(&mut link).await?;
        Ok((link, info))
    };
    let timed_out = |_| Err(SourceError::Transient(format!("{address}: no response")));
    timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(timed_out)
}

/// Connects to `address` repeatedly, until it reaches a server that `is_wanted`.
async fn search(
    config: &SourceConfig,
    address: &Address,
    is_wanted: impl Fn(&ServerInfo) -> bool,
) -> Result<(Link, ServerInfo), SourceError> {
    let mut failures = 0;
    for _ in 0..SEARCH_CONNECTIONS_MAX {
        match identify(config, address).await {
            Ok((link, info)) if is_wanted(&info) => return Ok((link, info)),
            Ok(_) => {}
            // Another server at this address may be down.
            Err(SourceError::Transient(_)) if failures + 1 < SEARCH_FAILURES_MAX => failures += 1,
            Err(error) => return Err(error),
        }
    }
    Err(SourceError::Refused(format!(
        "{SEARCH_CONNECTIONS_MAX} connections to {address} have reached other servers"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_usable_only_while_it_is_connected() {
        let address = Address { host: String::from("replica"), port: 6379 };
        let info = |status: &str| {
            ServerInfo::parse(&format!(
                "run_id:a\r\nrole:slave\r\nmaster_host:old\r\nmaster_port:7000\r\nmaster_link_status:{status}\r\n\
                 master_replid:b\r\nmaster_replid2:c\r\nmaster_repl_offset:12\r\n"
            ))
        };
        let upstream = Address { host: String::from("old"), port: 7000 };
        let expected = ServerInfo {
            run_id: Some(String::from("a")),
            replication_id: Some(String::from("b")),
            offset: Some(12),
            role: Role::Replica { upstream, is_connected: true, is_writable: false },
            is_in_cluster: false,
        };
        assert_eq!(info("up"), expected);
        assert_eq!(info("up").require_connected(&address), Ok(()));
        assert!(matches!(info("down").require_connected(&address), Err(SourceError::Transient(_))));
        assert_eq!(ServerInfo::parse("run_id:\r\nrole:master\r\n"), ServerInfo::default());
    }
}
