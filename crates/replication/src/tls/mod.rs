//! Mutual TLS on the *peer port*, which other nodes and the operator connect to, and server-side TLS on the client ports.
//!
//! A certificate for the peer port specifies the *role* of its holder: node or operator. Clients use the same ports with and without
//! TLS.
//!
//! Connections are wrapped where they are opened and accepted, so the protocols on top are unaware of TLS.

mod client_stream;
mod metrics;

use crate::net::{BoxedIo, Connector, Incoming};
use annulus_pki::{
    Credentials, HEALTHY_NODE_PROTOCOL, PkiError, ReloadableCredentials, RingKeys, SIDECAR_PROTOCOL,
    ServerCertificate, UnixTime,
};
use annulus_store::config::ClientTls;
use client_stream::ClientStream;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use rustls::server::Acceptor;
use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor, TlsConnector};
use tokio_stream::wrappers::ReceiverStream;

/// Timeout for a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of concurrent outgoing handshakes. A handshake uses CPU time at both ends. Without a limit, all handshakes
/// could time out when many nodes start together.
const OUTGOING_HANDSHAKES_MAX: usize = 4;
/// Interval between checks of the credentials directory for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// A certificate to present to clients instead of this node's own.
#[derive(Clone, Debug, Default)]
pub struct CustomCertificate {
    /// Directory that contains the certificate.
    pub directory: PathBuf,
    /// The server names for which the certificate is presented, such as `*.example.com`. Clients that request another name get the
    /// node's own certificate. An empty list matches all names.
    pub names: Vec<String>,
}

/// This node's credentials and their reload status.
pub struct Tls {
    credentials: ReloadableCredentials,
    /// The [`CustomCertificate`], if one is configured. Until it has been loaded successfully, clients get the node's own certificate.
    clients: Option<ServerCertificate>,
    /// The server names for which the custom certificate is presented.
    custom_names: Arc<[String]>,
    /// For the node's own certificate and for the custom certificate, in that order.
    reload_statuses: [ReloadStatus; 2],
    /// Number of connections to the peer port whose handshake failed.
    refused_connections: Counter,
    /// Whether the node refuses sidecars that ask for a healthy node.
    pub is_sick: AtomicBool,
}

/// The result of the last reload of a certificate.
struct ReloadStatus {
    /// To whom the certificate is presented: nodes or clients.
    audience: &'static str,
    /// Why the files on disk are unusable. The previous certificate then stays in use.
    error: Mutex<Option<String>>,
}

impl ReloadStatus {
    const fn new(audience: &'static str) -> Self {
        Self { audience, error: Mutex::new(None) }
    }

    fn record(&self, reloaded: Result<bool, PkiError>) {
        let Self { audience, error: previous_error } = self;
        let error = reloaded.as_ref().err().map(ToString::to_string);
        if reloaded.is_ok_and(|changed| changed) {
            tracing::info!(shown_to = audience, "new certificate in use");
        }
        let mut previous_error = previous_error.lock();
        if let Some(error) = error.as_ref().filter(|_| previous_error.is_none()) {
            tracing::warn!(
                shown_to = audience,
                error,
                "the new certificate cannot be used; keeping the previous one"
            );
        }
        *previous_error = error;
    }
}

impl Tls {
    /// Reads this node's credentials from `directory`, and the custom certificate if one is configured.
    ///
    /// # Errors
    /// Fails with [`PkiError`] if the node's credentials are unusable. An unusable custom certificate is not an error: clients
    /// get the node's own certificate instead.
    pub fn open(
        directory: PathBuf,
        custom: Option<CustomCertificate>,
        cluster: &str,
    ) -> Result<Arc<Self>, PkiError> {
        let credentials = ReloadableCredentials::open(directory, cluster, UnixTime::now())?;
        let (custom_directory, names) = custom.map(|custom| (custom.directory, custom.names)).unzip();
        let tls = Self {
            credentials,
            clients: custom_directory.map(ServerCertificate::new),
            custom_names: names.unwrap_or_default().into(),
            reload_statuses: ["nodes", "clients"].map(ReloadStatus::new),
            refused_connections: Counter::default(),
            is_sick: AtomicBool::new(false),
        };
        tls.reload();
        Ok(Arc::new(tls))
    }

    fn reload(&self) {
        let now = UnixTime::now();
        let [nodes, clients] = &self.reload_statuses;
        nodes.record(self.credentials.reload(now));
        if let Some(certificate) = &self.clients {
            clients.record(certificate.reload(now));
        }
    }

    /// Returns why the last reload of a certificate failed, or `None` if all reloads succeeded.
    #[must_use]
    pub fn error(&self) -> Option<String> {
        let errors = self.reload_statuses.iter().filter_map(|ReloadStatus { audience, error }| {
            Some(format!("the certificate for {audience} cannot be used: {}", error.lock().as_ref()?))
        });
        errors.reduce(|all, error| format!("{all}; {error}"))
    }

    /// Returns the [`annulus_pki::Bundle::fingerprint`] of the current credentials.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        self.credentials().fingerprint()
    }

    /// Returns the public keys that verify the operator's signature on a ring.
    #[must_use]
    pub fn ring_keys(&self) -> RingKeys {
        self.credentials.current().ring_keys.clone()
    }

    /// Periodically reloads changed credentials. Open connections are not affected.
    pub async fn reload_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            self.reload();
        }
    }

    /// Returns a connector that authenticates to other nodes with this node's certificate.
    #[must_use]
    pub fn connector(self: &Arc<Self>, connect: Connector) -> Connector {
        let tls = self.clone();
        connector(move || tls.credentials.current().mtls_client_config.clone(), connect)
    }

    /// Yields the authenticated connections to the peer port, each with the role of its certificate, until the returned stream is dropped.
    /// A connection beyond `handshakes_max` concurrent handshakes aborts the oldest one.
    pub fn accept_members(self: &Arc<Self>, mut incoming: Incoming, handshakes_max: usize) -> Incoming {
        let tls = self.clone();
        let (accepted, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut handshakes = JoinSet::new();
            let mut oldest_first: VecDeque<AbortHandle> = VecDeque::new();
            loop {
                let next = tokio::select! {
                    () = accepted.closed() => return,
                    Some(_) = handshakes.join_next(), if !handshakes.is_empty() => continue,
                    next = incoming.next() => next,
                };
                let Some(next) = next else { return };
                if oldest_first.len() >= handshakes_max {
                    oldest_first.retain(|handshake| !handshake.is_finished());
                    if oldest_first.len() >= handshakes_max
                        && let Some(oldest) = oldest_first.pop_front()
                    {
                        oldest.abort();
                    }
                }
                let tls = tls.clone();
                let accepted = accepted.clone();
                oldest_first.push_back(handshakes.spawn(async move {
                    let member = match next {
                        Ok(io) => tls.accept_member(io).await,
                        Err(error) => Some(Err(error)),
                    };
                    if let Some(member) = member {
                        let _ = accepted.send(member).await;
                    }
                }));
            }
        });
        Box::pin(ReceiverStream::new(receiver))
    }

    /// Performs the handshake on the peer port. Returns `None` unless the peer has a certificate of this cluster with a role.
    async fn accept_member(&self, io: BoxedIo) -> Option<io::Result<BoxedIo>> {
        let credentials = self.credentials.current();
        let addresses = io.addresses();
        let acceptor = TlsAcceptor::from(credentials.mtls_server_config.clone());
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(io)).await;
        let refusal = match handshake {
            Ok(Ok(stream)) => match credentials.identity.role_of(stream.get_ref().1.peer_certificates()) {
                Some(role) => return Some(Ok(BoxedIo::authenticated(stream, addresses, role))),
                None => String::from("its certificate specifies no role"),
            },
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no handshake within {HANDSHAKE_TIMEOUT:?}"),
        };
        self.refused_connections.inc();
        tracing::debug!(remote = ?addresses.remote, refusal, "connection to the peer port refused");
        None
    }

    /// Uses TLS with clients that start a handshake, unless `mode` disables TLS. If `mode` requires TLS, plaintext clients are sent
    /// `refusal` and disconnected.
    pub fn accept_clients(
        self: &Arc<Self>,
        incoming: Incoming,
        mode: ClientTls,
        refusal: &'static [u8],
    ) -> Incoming {
        let tls = self.clone();
        let refusal = match mode {
            ClientTls::None => return incoming,
            ClientTls::Optional => None,
            ClientTls::Required => Some(refusal),
        };
        let detect_tls = move |io: BoxedIo| {
            let addresses = io.addresses();
            BoxedIo::with_addresses(ClientStream::new(io, tls.clone(), refusal), addresses)
        };
        Box::pin(incoming.map(move |accepted| accepted.map(&detect_tls)))
    }

    /// Starts the handshake with a client.
    fn accept_client(&self, io: BoxedIo) -> client_stream::Handshake {
        let custom = self.clients.as_ref().and_then(ServerCertificate::configuration);
        let own = self.credentials().tls_server_config.clone();
        let names = self.custom_names.clone();
        let is_sick = self.is_sick.load(Relaxed);
        let accepting = async move {
            let handshake = LazyConfigAcceptor::new(Acceptor::default(), io).await?;
            let hello = handshake.client_hello();
            let offers =
                |protocol| hello.alpn().is_some_and(|mut protocols| protocols.any(|name| name == protocol));
            if is_sick && offers(HEALTHY_NODE_PROTOCOL) {
                // Without a common protocol, the handshake ends with the alert that the sidecar expects.
                let mut refusing = (*own).clone();
                refusing.alpn_protocols = vec![b"none".to_vec()];
                return handshake.into_stream(Arc::new(refusing)).await;
            }
            // A sidecar trusts only the cluster's CA, so it always gets the node's own certificate.
            let needs_own = offers(SIDECAR_PROTOCOL)
                || hello.server_name().is_some_and(|name| {
                    !names.is_empty() && !names.iter().any(|pattern| matches_host(pattern, name))
                });
            handshake.into_stream(custom.filter(|_| !needs_own).unwrap_or(own)).await
        };
        async move { tokio::time::timeout(HANDSHAKE_TIMEOUT, accepting).await? }.boxed()
    }

    fn credentials(&self) -> Arc<Credentials> {
        self.credentials.current()
    }
}

/// Returns whether a name in a certificate, such as `*.example.com`, matches `host`.
fn matches_host(pattern: &str, host: &str) -> bool {
    let host = if pattern.starts_with("*.") { host.find('.').map_or("", |at| &host[at..]) } else { host };
    pattern.trim_start_matches('*').eq_ignore_ascii_case(host)
}

/// Returns a connector that opens TLS connections to nodes, with the configuration that `client_config` returns.
#[must_use]
pub fn connector(
    client_config: impl Fn() -> Arc<ClientConfig> + Send + Sync + 'static,
    connect: Connector,
) -> Connector {
    let permits = Arc::new(Semaphore::new(OUTGOING_HANDSHAKES_MAX));
    Arc::new(move |address: String| {
        let connect = connect.clone();
        let config = client_config();
        let permits = permits.clone();
        Box::pin(async move {
            // Connect before taking a permit, so that an unreachable host does not occupy a permit.
            let mut io = connect(address.clone()).await?;
            let permit = match permits.try_acquire() {
                Ok(permit) => permit,
                Err(_) => {
                    // Close the connection while waiting for a permit, so that the other node is not left with an idle connection.
                    drop(io);
                    let permit = permits.acquire().await.map_err(io::Error::other)?;
                    io = connect(address).await?;
                    permit
                }
            };
            let addresses = io.addresses();
            // The name is a placeholder: a node is verified by the role in its certificate, not by its host name.
            let name = ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
            let handshake = TlsConnector::from(config).connect(name, io);
            let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??;
            drop(permit);
            Ok(BoxedIo::with_addresses(stream, addresses))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::matches_host;

    #[test]
    fn wildcard_matches_exactly_one_label() {
        assert!(matches_host("store.example.com", "Store.example.com"));
        assert!(matches_host("*.example.com", "store.example.com"));
        assert!(
            !matches_host("*.example.com", "example.com") && !matches_host("*.example.com", "a.b.example.com")
        );
        assert!(!matches_host("store.example.com", "demo.shop.svc"));
    }
}
