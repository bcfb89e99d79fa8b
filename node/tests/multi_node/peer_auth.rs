//! TLS, authentication and authorization, mainly on the peer port, which other nodes and the operator connect to.
//!
//! `OperatorKeys` holds a CA and the key that signs rings. Nodes load their credentials from its `directory`. A `Bundle` is a
//! certificate with its private key and the CAs to trust.

use super::cluster::{CLUSTER, Cluster, OperatorKeys, incarnation, wait_until};
use super::sender::Sender;
use annulus_node::config::{ClientTls, Limits, RedisSettings};
use annulus_pki::{Authority, Bundle, Identity, Role, UnixTime};
use annulus_proto::v1::control_client::ControlClient;
use annulus_proto::v1::peer_client::PeerClient;
use annulus_proto::v1::{
    Frame, GetRingRequest, InstallRingRequest, PageRequest, PodLocation, SignedRing, StatusRequest,
};
use annulus_replication::net::{self, BoxedIo, ChannelError, Connector};
use annulus_replication::tls;
use dynamo::ring::Ring;
use futures::FutureExt;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tonic::Code;
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_secs(15);
/// The first bytes of a peer stream, the non-gRPC connection over which nodes send each other requests.
const PEER_STREAM_PREFACE: &[u8] = b"annulus\x02";

/// Starts nodes with TLS credentials and a signed ring.
async fn start_secured(nodes: usize, redis: RedisSettings) -> Cluster {
    let partitions = 16;
    let mut cluster = Cluster::new(nodes, partitions);
    cluster.keys = Some(OperatorKeys::new());
    for node in 0..nodes {
        cluster.start(node, Limits { disk_reserve_bytes: 0, redis: redis.clone(), ..Limits::default() }).await;
    }
    cluster
}

fn keys(cluster: &Cluster) -> &OperatorKeys {
    cluster.keys.as_ref().unwrap()
}

/// Returns a connector that authenticates with `bundle`, which must be valid at `time`.
fn connector(cluster_uid: &str, bundle: &Bundle, time: UnixTime) -> Connector {
    let client = Arc::new(Identity::new(cluster_uid, bundle, time).unwrap().mtls_client_config().unwrap());
    tls::connector(move || client.clone(), net::tcp_connector())
}

async fn channel(cluster: &Cluster, connector: &Connector) -> Result<Channel, ChannelError> {
    net::channel(connector, &cluster.peer_address(0), TIMEOUT).await
}

async fn connect_as(cluster: &Cluster, role: Role) -> Channel {
    let connector = connector(CLUSTER, &keys(cluster).issue(role), UnixTime::now());
    channel(cluster, &connector).await.unwrap()
}

/// Returns whether the first node answers a status request through `connector`.
async fn is_accepted(cluster: &Cluster, connector: &Connector) -> bool {
    // If the connection closes just as the request is queued, the gRPC client may never complete it.
    for _ in 0..2 {
        let Ok(channel) = channel(cluster, connector).await else { return false };
        let mut client = ControlClient::new(channel);
        if let Ok(reply) =
            tokio::time::timeout(Duration::from_secs(5), client.status(StatusRequest::default())).await
        {
            return reply.is_ok();
        }
    }
    panic!("the node neither answers nor refuses the request")
}

fn next_ring(ring: &Ring) -> Ring {
    Ring { epoch: ring.epoch + 1, ..ring.clone() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_certificates_of_this_cluster_are_accepted() {
    let mut cluster = start_secured(1, RedisSettings::default()).await;
    let (now, own) = (UnixTime::now(), keys(&cluster));
    assert!(is_accepted(&cluster, &connector(CLUSTER, &own.issue(Role::Node), now)).await);
    assert!(is_accepted(&cluster, &connector(CLUSTER, &own.issue(Role::Operator), now)).await);

    assert!(!is_accepted(&cluster, &net::tcp_connector()).await, "unencrypted");
    // The following clients trust the node's CA, so that any rejection comes from the node.
    let also_trusting_own = |bundle: Bundle| Bundle {
        authorities: format!("{}{}", own.authority.certificate(), bundle.authorities),
        ..bundle
    };
    let other = OperatorKeys::new();
    let foreign = also_trusting_own(other.issue(Role::Operator));
    assert!(!is_accepted(&cluster, &connector(CLUSTER, &foreign, now)).await, "issued by another CA");
    let yesterday = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs() - 24 * 3600));
    let expired = own.issue_at(Role::Operator, yesterday);
    assert!(!is_accepted(&cluster, &connector(CLUSTER, &expired, yesterday)).await, "expired");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_role_may_call_only_its_own_methods() {
    let mut cluster = start_secured(1, RedisSettings::default()).await;
    let ring = keys(&cluster).sign(&next_ring(cluster.view.ring()));
    let install = InstallRingRequest { ring: Some(ring) };

    let node = connect_as(&cluster, Role::Node).await;
    let mut control = ControlClient::new(node.clone());
    assert_eq!(control.install_ring(install.clone()).await.unwrap_err().code(), Code::PermissionDenied);
    assert!(control.get_ring(GetRingRequest {}).await.is_ok(), "members may fetch the ring from each other");
    // `page` reads a page of stored keys for a scan. Nodes may call it, but the operator may not.
    let page = PeerClient::new(node).page(PageRequest::default()).await;
    assert_ne!(page.unwrap_err().code(), Code::PermissionDenied, "the request is invalid, but permitted");

    let operator = connect_as(&cluster, Role::Operator).await;
    let page = PeerClient::new(operator.clone()).page(PageRequest::default()).await;
    assert_eq!(page.unwrap_err().code(), Code::PermissionDenied);
    let epoch = ControlClient::new(operator).install_ring(install).await.unwrap().into_inner().epoch;
    assert_eq!(epoch, cluster.view.epoch() + 1);

    let as_operator = connector(CLUSTER, &keys(&cluster).issue(Role::Operator), UnixTime::now());
    let mut stream = as_operator(cluster.peer_address(0)).await.unwrap();
    stream.write_all(PEER_STREAM_PREFACE).await.unwrap();
    let read = tokio::time::timeout(TIMEOUT, stream.read(&mut [0; 1])).await.unwrap();
    assert!(matches!(read, Ok(0) | Err(_)), "the operator may not open a peer stream");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ring_page_shows_the_last_valid_locations_from_the_operator() {
    let mut cluster = start_secured(1, RedisSettings::default()).await;
    let pod = &cluster.view.ring().members[0].name;
    let on_host = |host: &str| vec![PodLocation { pod: pod.clone(), host: host.into(), zone: "a".into() }];
    for (role, locations, shown) in [
        (Role::Operator, on_host("first"), "first"),
        (Role::Node, on_host("second"), "first"),
        (Role::Operator, Vec::new(), "first"),
        (Role::Operator, on_host(&"x".repeat(254)), "first"),
        (Role::Operator, on_host("second"), "second"),
    ] {
        ControlClient::new(connect_as(&cluster, role).await).status(StatusRequest { locations }).await.unwrap();
        let mut http = TcpStream::connect(cluster.http_address(0)).await.unwrap();
        http.write_all(b"GET /ui/ring.json HTTP/1.0\r\n\r\n").await.unwrap();
        let mut response = String::new();
        http.read_to_string(&mut response).await.unwrap();
        assert!(response.contains(&format!(r#""host":"{shown}","zone":"a""#)), "{response}");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_rings_signed_by_the_operator_are_installed() {
    let mut cluster = start_secured(1, RedisSettings::default()).await;
    let ring = next_ring(cluster.view.ring());
    let good = keys(&cluster).sign(&ring);
    let forged = OperatorKeys::new().sign(&ring);
    let unsigned = SignedRing { signature: Vec::new().into(), ..good.clone() };
    let tampered = SignedRing { signature: good.signature.clone(), ..keys(&cluster).sign(&next_ring(&ring)) };
    // This ring is correctly signed, but would leave no epoch for any later ring.
    let max_epoch = keys(&cluster).sign(&Ring { epoch: u64::MAX, ..ring.clone() });

    let mut control = ControlClient::new(connect_as(&cluster, Role::Operator).await);
    for bad in [&forged, &unsigned, &tampered, &max_epoch] {
        let refused = control.install_ring(InstallRingRequest { ring: Some(bad.clone()) }).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    }

    // A member may forward a ring that the operator has signed, and no other.
    let as_node = connector(CLUSTER, &keys(&cluster).issue(Role::Node), UnixTime::now());
    let stream: BoxedIo = as_node(cluster.peer_address(0)).await.unwrap();
    // Open a peer stream to node 0. `incarnation` returns the node's UUID, which the stream's handshake must name.
    let mut sender = Sender::over(stream, cluster.view.ring(), incarnation(0)).await;
    for bad in [forged, unsigned, tampered] {
        sender.send(Frame { epoch: ring.epoch, ring: Some(bad), ..Frame::default() }).await;
    }
    let mut epoch = async || control.status(StatusRequest::default()).await.unwrap().into_inner().epoch;
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(epoch().await, ring.epoch - 1);
    sender.send(Frame { epoch: ring.epoch, ring: Some(good.clone()), ..Frame::default() }).await;
    wait_until("the signed ring is installed", TIMEOUT, async || epoch().await == ring.epoch).await;
    let installed = control.get_ring(GetRingRequest {}).await.unwrap().into_inner().ring;
    assert_eq!(installed, Some(good), "the ring is stored unchanged");
    cluster.stop().await;
}

/// Rotates the CA while the nodes serve: the nodes first trust both CAs, and then switch to a certificate from the new CA.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn credentials_change_without_a_restart() {
    let mut cluster = start_secured(2, RedisSettings::default()).await;
    let (own, other) = (keys(&cluster), OperatorKeys::new());
    let with_other = connector(
        CLUSTER,
        &Bundle {
            authorities: format!("{}{}", own.authority.certificate(), other.authority.certificate()),
            ..other.issue(Role::Operator)
        },
        UnixTime::now(),
    );
    assert!(!is_accepted(&cluster, &with_other).await);

    let before = own.issue(Role::Node);
    let broken = Bundle { key: other.issue(Role::Node).key, ..before.clone() };
    broken.write(own.directory.path()).unwrap();
    // Nodes reload their credentials every five seconds.
    tokio::time::sleep(Duration::from_secs(6)).await;
    let with_own = connector(CLUSTER, &own.issue(Role::Operator), UnixTime::now());
    assert!(is_accepted(&cluster, &with_own).await, "a mismatched private key is ignored");

    let both = format!("{}{}", other.authority.certificate(), own.authority.certificate());
    Bundle { authorities: both, ..before }.write(own.directory.path()).unwrap();
    wait_until("the new authority is trusted", TIMEOUT, async || is_accepted(&cluster, &with_other).await).await;
    other.issue(Role::Node).write(own.directory.path()).unwrap();
    wait_until("the old authority is no longer trusted", TIMEOUT, async || {
        !is_accepted(&cluster, &with_own).await
    })
    .await;
    assert!(is_accepted(&cluster, &with_other).await);
    cluster.stop().await;
}

/// Sends an inline command over `stream`, and returns the node's replies.
async fn query(mut stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin, command: &str) -> String {
    stream.write_all(format!("{command}\r\nQUIT\r\n").as_bytes()).await.unwrap();
    let mut reply = Vec::new();
    // A connection may close without a TLS `close_notify`, which is a read error. The data received before it still counts.
    while matches!(stream.read_buf(&mut reply).await, Ok(read) if read > 0) {}
    String::from_utf8(reply).unwrap()
}

/// Returns a TLS client that trusts `authority`.
fn client_trusting(authority: &Authority) -> TlsConnector {
    let mut roots = RootCertStore::empty();
    let authority = CertificateDer::from_pem_slice(authority.certificate().as_bytes()).unwrap();
    roots.add(authority).unwrap();
    let provider = annulus_pki::crypto_provider();
    let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    TlsConnector::from(Arc::new(client.with_root_certificates(roots).with_no_client_auth()))
}

/// A node can present a separate certificate to clients, issued by a CA that the clients already trust. Here, that CA is `company`.
/// The nodes load the certificate from the directory `clients`, and use it for `*.example.com`. Connections between nodes are
/// unaffected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn separate_certificate_is_presented_to_clients_once_it_is_valid() {
    let mut cluster =
        start_secured(2, RedisSettings { tls: ClientTls::Optional, ..RedisSettings::default() }).await;
    let (company, address) = (OperatorKeys::new(), cluster.client_address(0));
    let is_presented_for = async |name: &'static str, authority: &Authority| {
        let stream = TcpStream::connect(&address).await.unwrap();
        client_trusting(authority).connect(ServerName::try_from(name).unwrap(), stream).await.is_ok()
    };
    let is_presented = async |authority: &Authority| is_presented_for("store.example.com", authority).await;
    let mut operator = ControlClient::new(connect_as(&cluster, Role::Operator).await);
    let mut error =
        async || operator.status(StatusRequest::default()).await.unwrap().into_inner().certificate_error;
    assert!(is_presented(&keys(&cluster).authority).await, "the cluster's certificate is the fallback");
    assert!(error().await.contains("certificate for clients"));

    let directory = keys(&cluster).directory.path().join("clients");
    let good = company.issue(Role::Node);
    good.write(&directory).unwrap();
    wait_until("the company's certificate is presented", TIMEOUT, async || is_presented(&company.authority).await)
        .await;
    assert!(!is_presented(&keys(&cluster).authority).await);
    assert!(
        is_presented_for("localhost", &keys(&cluster).authority).await,
        "the company's certificate is not used for this name"
    );
    assert_eq!(error().await, "");
    Bundle { key: company.issue(Role::Node).key, ..good }.write(&directory).unwrap();
    wait_until("the node reports the invalid certificate", TIMEOUT, async || !error().await.is_empty()).await;
    assert!(is_presented(&company.authority).await, "the previous certificate remains in use");

    // The operator and the other node still connect as before.
    let status = operator.status(StatusRequest::default()).await.unwrap().into_inner();
    assert!(status.unreachable.is_empty(), "{status:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_acl_file_is_reported_to_the_operator() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("users.acl");
    std::fs::write(&file, "user app on >secret ~* +@all\n").unwrap();
    let mut cluster =
        start_secured(1, RedisSettings { acl_file: Some(file.clone()), ..RedisSettings::default() }).await;
    let mut operator = ControlClient::new(connect_as(&cluster, Role::Operator).await);
    let mut error = async || operator.status(StatusRequest::default()).await.unwrap().into_inner().users_error;
    assert_eq!(error().await, "");
    std::fs::write(&file, "user app on >secret ~* +@everything\n").unwrap();
    let message = error().await;
    assert!(message.contains("+@everything") && !message.contains("secret"), "{message}");
    std::fs::write(&file, "user other on >secret ~* +@all\n").unwrap();
    assert_eq!(error().await, "");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_use_tls_on_the_same_port() {
    for mode in [ClientTls::Optional, ClientTls::Required] {
        let mut cluster = start_secured(1, RedisSettings { tls: mode, ..RedisSettings::default() }).await;
        let client = client_trusting(&keys(&cluster).authority);
        let connect = async || TcpStream::connect(cluster.client_address(0)).await.unwrap();

        let name = ServerName::try_from("localhost").unwrap();
        let encrypted = client.connect(name, connect().await).await.unwrap();
        assert_eq!(query(encrypted, "PING").await, "+PONG\r\n+OK\r\n");
        let name = ServerName::try_from("elsewhere").unwrap();
        assert!(client.connect(name, connect().await).await.is_err(), "the certificate does not cover this name");
        let plain = query(connect().await, "CLUSTER SHARDS").await;
        match mode {
            ClientTls::Required => assert_eq!(plain, "-ERR this server speaks TLS only\r\n"),
            _ => assert!(plain.contains("\r\nport\r\n") && plain.contains("\r\ntls-port\r\n"), "{plain}"),
        }
        cluster.stop().await;
    }
}

/// A node notices that a blocked client has disconnected, even if some of the client's requests are still unread. When a node shuts
/// down, it sends `close_notify` to its clients.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_connections_close_cleanly() {
    let mut cluster =
        start_secured(1, RedisSettings { tls: ClientTls::Optional, ..RedisSettings::default() }).await;
    let (client, address) = (client_trusting(&keys(&cluster).authority), cluster.client_address(0));
    let connect = async || {
        let stream = TcpStream::connect(&address).await.unwrap();
        client.connect(ServerName::try_from("localhost").unwrap(), stream).await.unwrap()
    };
    // 1100 commands exceed the limit of 1024 in flight on a connection.
    for (number, suffix) in ["", "QUIT\r\n", &"GET a\r\n".repeat(1100)].into_iter().enumerate() {
        let mut worker = connect().await;
        worker.write_all(format!("BRPOP q{number} 0\r\n{suffix}").as_bytes()).await.unwrap();
        tokio::time::sleep(Duration::from_millis(200)).await;
        drop(worker);
        assert_eq!(query(connect().await, &format!("LPUSH q{number} job")).await, ":1\r\n+OK\r\n");
        tokio::time::sleep(Duration::from_millis(300)).await;
        // The disconnected worker must not have popped the job.
        assert_eq!(query(connect().await, &format!("LLEN q{number}")).await, ":1\r\n+OK\r\n", "{suffix:.20}");
    }
    let mut open_client = connect().await;
    open_client.write_all(b"LLEN q0\r\n").await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    let mut replies = Vec::new();
    let (read, ()) = tokio::join!(open_client.read_to_end(&mut replies), cluster.stop());
    assert!(read.is_ok(), "the node sent no close_notify: {read:?}");
    assert_eq!(replies, b":1\r\n");
}

/// Outgoing TLS handshakes need CPU time. If their number were unlimited, they could all time out when many nodes start together.
#[tokio::test(start_paused = true)]
async fn member_limits_its_concurrent_handshakes() {
    const CONNECTIONS: usize = 40;
    let own = OperatorKeys::new().issue(Role::Node);
    let client = Arc::new(Identity::new(CLUSTER, &own, UnixTime::now()).unwrap().mtls_client_config().unwrap());
    let (far_ends_tx, mut far_ends) = mpsc::unbounded_channel();
    let connect: Connector = Arc::new(move |_| {
        let (near, far) = tokio::io::duplex(1 << 16);
        far_ends_tx.send(far).unwrap();
        async { Ok(BoxedIo::new(near)) }.boxed()
    });
    let connect = tls::connector(move || client.clone(), connect);
    let mut opening = JoinSet::new();
    (0..CONNECTIONS).for_each(|_| drop(opening.spawn(connect(String::new()))));
    let mut started = 0;
    while started < CONNECTIONS {
        // With the paused clock, this returns when all tasks are idle.
        tokio::time::sleep(Duration::from_millis(1)).await;
        let connected = std::iter::from_fn(|| far_ends.try_recv().ok());
        // Count the connections that have sent data: their handshakes have started. The connector has closed the other
        // connections, and reopens each when its turn comes. Dropping the far ends makes the started handshakes fail, so that the
        // next handshakes can start.
        let in_progress =
            connected.filter_map(|mut far| far.read_u8().now_or_never()).filter(Result::is_ok).count();
        assert!((1..=CONNECTIONS / 4).contains(&in_progress), "{in_progress} concurrent handshakes");
        started += in_progress;
    }
}
