//! The operator's gRPC client for nodes, and its credentials.
//!
//! The operator reads each node's status, and distributes the *ring*: a signed JSON document that lists the members and their
//! partitions. A `Bundle` is a set of credential files: a certificate, its key, the trusted CAs and the public keys for rings.

use crate::build::PEER_PORT;
use annulus_pki::{Authority, Bundle, Identity, PkiError, RingKeys, RingSigner, Role, Subject, UnixTime};
use annulus_proto::v1::control_client::ControlClient;
use annulus_proto::v1::{GetRingRequest, InstallRingRequest, NodeStatus, SignedRing, StatusRequest};
use dynamo::ring::{Ring, to_json};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::service_fn;

/// The operator's credentials for one cluster.
pub struct Credentials {
    /// TLS configuration with the operator's certificate.
    pub client: Arc<ClientConfig>,
    /// TLS configuration for status requests. During a CA rotation, the operator authenticates these requests with the certificate
    /// that all nodes share. Otherwise, it uses its own certificate.
    pub status_tls: Arc<ClientConfig>,
    /// Whether the nodes' certificates are still from the previous CA.
    pub is_rotating_ca: bool,
    /// The credentials that all nodes share.
    pub node_bundle: Bundle,
    /// The key that signs new rings.
    pub signer: RingSigner,
    /// The public keys that are accepted for ring signatures.
    pub ring_keys: RingKeys,
    /// Whether an administrator has chosen to trust the nodes' rings regardless of their signatures.
    pub trusts_node_rings: bool,
}

impl Credentials {
    /// Creates the credentials for connecting to nodes that use `node_bundle`. The operator's certificate is issued by the CA
    /// `authority`, and is valid for one day.
    ///
    /// # Errors
    /// Fails with [`PkiError`] if the keys are invalid.
    pub fn new(
        cluster: &str,
        authority: &Authority,
        signer: RingSigner,
        node_bundle: &Bundle,
        now: UnixTime,
    ) -> Result<Self, PkiError> {
        let subject = Subject { role: Role::Operator, dns_names: Vec::new(), addresses: Vec::new() };
        let operator_bundle = Bundle {
            // Trust the same CAs as the nodes, which may still have certificates from the previous CA.
            authorities: node_bundle.authorities.clone(),
            ..Bundle::issue(authority, &signer, &subject, now, OPERATOR_CERTIFICATE_VALIDITY)?
        };
        let tls_config =
            |bundle| Ok::<_, PkiError>(Arc::new(Identity::new(cluster, bundle, now)?.mtls_client_config()?));
        let is_rotating_ca = !is_issued_by(cluster, authority, node_bundle, now);
        // During a rotation, a node may not trust the new CA yet, and would reject the operator's certificate. Every node still
        // accepts the certificate in `node_bundle`, so use that certificate for status requests.
        let status_tls = tls_config(if is_rotating_ca { node_bundle } else { &operator_bundle })?;
        let client = tls_config(&operator_bundle)?;
        let ring_keys = RingKeys::parse(&node_bundle.ring_keys)?;
        let node_bundle = node_bundle.clone();
        Ok(Self { client, status_tls, is_rotating_ca, node_bundle, signer, ring_keys, trusts_node_rings: false })
    }
}

/// Returns whether the bundle's certificate was issued by `authority` and is valid at `now`.
#[must_use]
pub fn is_issued_by(cluster: &str, authority: &Authority, bundle: &Bundle, now: UnixTime) -> bool {
    let with_this_ca_only = Bundle { authorities: authority.certificate().to_owned(), ..bundle.clone() };
    Identity::new(cluster, &with_this_ca_only, now).is_ok()
}

/// A request to a node failed. If the request carried a ring, the node may or may not have installed the ring.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The connection failed.
    #[error("cannot connect to {address}: {}", root_cause(source))]
    Connect {
        /// Address of the node.
        address: SocketAddr,
        /// The underlying error.
        source: tonic::transport::Error,
    },
    /// The node returned an error.
    #[error("the request to {address} failed: {}", status.source().map_or_else(|| status.message().to_owned(), root_cause))]
    Rpc {
        /// Address of the node.
        address: SocketAddr,
        /// The gRPC status.
        status: Box<tonic::Status>,
    },
    /// The request timed out.
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
    /// The operator has no credentials for the cluster.
    #[error("the operator has no credentials for this cluster")]
    NoCredentials,
    /// A ring could not be signed.
    #[error("signing the ring failed: {0}")]
    Sign(#[from] PkiError),
}

/// Client for the nodes' control API, over gRPC with mutual TLS. Each request uses a new connection, so that no connection
/// outlives its pod.
#[derive(Clone)]
pub struct NodeClient {
    /// Timeout for a request, including the connection setup.
    pub timeout: Duration,
    /// The operator's credentials. With `None`, all requests fail.
    pub credentials: Option<Arc<Credentials>>,
}

/// Maximum response size. A ring with 16384 partitions is below 1 MiB, even if all of them are moving.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
/// Validity period of the operator's certificate.
const OPERATOR_CERTIFICATE_VALIDITY: Duration = Duration::from_secs(24 * 3600);

impl NodeClient {
    /// Returns the node's status.
    ///
    /// # Errors
    /// Fails with [`NodeError`] if the node does not respond in time, or there are no credentials.
    pub async fn status(&self, node: IpAddr, request: StatusRequest) -> Result<NodeStatus, NodeError> {
        let address = SocketAddr::new(node, PEER_PORT);
        self.with_timeout(async move {
            let mut client = self.connect(address, &self.credentials()?.status_tls).await?;
            Ok(client.status(request).await.map_err(rpc_error(address))?.into_inner())
        })
        .await
    }

    /// Returns the node's ring document, which is empty if the node has no ring. The signature is not checked: see
    /// [`trusts`](Self::trusts).
    ///
    /// # Errors
    /// Fails in the same cases as [`status`](Self::status).
    pub async fn ring(&self, node: IpAddr) -> Result<SignedRing, NodeError> {
        let address = SocketAddr::new(node, PEER_PORT);
        self.with_timeout(async move {
            let mut client = self.connect(address, &self.credentials()?.client).await?;
            let response = client.get_ring(GetRingRequest {}).await.map_err(rpc_error(address))?;
            Ok(response.into_inner().ring.unwrap_or_default())
        })
        .await
    }

    /// Sends a ring document to the node.
    ///
    /// # Errors
    /// Fails in the same cases as [`status`](Self::status). The node may still have installed the ring.
    pub async fn install(&self, node: IpAddr, ring: SignedRing) -> Result<(), NodeError> {
        let address = SocketAddr::new(node, PEER_PORT);
        self.with_timeout(async move {
            let mut client = self.connect(address, &self.credentials()?.client).await?;
            let request = InstallRingRequest { ring: Some(ring) };
            client.install_ring(request).await.map(drop).map_err(rpc_error(address))
        })
        .await
    }

    /// Serializes and signs a ring, so that nodes accept it.
    ///
    /// # Errors
    /// Fails with [`NodeError::NoCredentials`] or [`NodeError::Sign`].
    pub fn sign(&self, ring: &Ring) -> Result<SignedRing, NodeError> {
        let document = to_json(ring).into_bytes();
        let signature = self.credentials()?.signer.sign(&document)?;
        Ok(SignedRing { document: document.into(), signature: signature.into() })
    }

    /// Returns whether a ring is signed with one of the cluster's keys. Returns `false` without credentials.
    #[must_use]
    pub fn verify(&self, ring: &SignedRing) -> bool {
        let keys = self.credentials.as_ref().map(|credentials| &credentials.ring_keys);
        keys.is_some_and(|keys| keys.verify(&ring.document, &ring.signature))
    }

    /// Returns whether a ring from a node can be trusted: it has a valid signature, or an administrator has waived the check.
    #[must_use]
    pub fn trusts(&self, ring: &SignedRing) -> bool {
        self.credentials.as_ref().is_some_and(|credentials| credentials.trusts_node_rings) || self.verify(ring)
    }

    async fn connect(
        &self,
        address: SocketAddr,
        tls_config: &Arc<ClientConfig>,
    ) -> Result<ControlClient<Channel>, NodeError> {
        let failed = |source| NodeError::Connect { address, source };
        let tls = TlsConnector::from(tls_config.clone());
        let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(failed)?;
        let endpoint = endpoint.connect_timeout(self.timeout);
        let connect = service_fn(move |_: Uri| {
            let tls = tls.clone();
            async move {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                // Nodes are authenticated by the role in their certificate, not by the server name that rustls requires here.
                tls.connect(ServerName::from(address.ip()), stream).await.map(TokioIo::new)
            }
        });
        let channel = endpoint.connect_with_connector(connect).await.map_err(failed)?;
        Ok(ControlClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
    }

    fn credentials(&self) -> Result<&Credentials, NodeError> {
        self.credentials.as_deref().ok_or(NodeError::NoCredentials)
    }

    async fn with_timeout<T>(
        &self,
        request: impl Future<Output = Result<T, NodeError>> + Send,
    ) -> Result<T, NodeError> {
        tokio::time::timeout(self.timeout, request).await.map_err(|_| NodeError::Timeout(self.timeout))?
    }
}

/// Returns the innermost error, such as "Connection refused". The outer ones only name the layers of the gRPC client.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

fn rpc_error(address: SocketAddr) -> impl Fn(tonic::Status) -> NodeError {
    move |status| NodeError::Rpc { address, status: Box::new(status) }
}
