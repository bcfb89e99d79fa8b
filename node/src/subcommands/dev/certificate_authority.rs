//! Certificates and signatures for a *dev ring*: the local cluster that `annulus-node dev` runs without Kubernetes.
//!
//! That command's process, the *supervisor*, starts the nodes and takes the role of the operator. `Directory` is the directory that
//! has all files of the dev ring.

use super::files::{Directory, Settings};
use annulus_pki::{Bundle, Identity, RingSigner, Role, Subject, UnixTime};
use annulus_proto::v1::SignedRing;
use annulus_replication::net::{self, Connector};
use annulus_replication::tls;
use dynamo::ring::{Ring, to_json};
use std::fs::OpenOptions;
use std::io::Write;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::Duration;

/// The lifetime of certificates. It is long, because they are not renewed while the dev ring runs.
const VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);

/// The certificate authority of a dev ring, and the key that signs its ring document (the members and their partitions).
///
/// The supervisor issues new certificates each time it starts, which is safe because the nodes start and stop with it. The signing
/// key must survive restarts, because nodes store the signed ring and serve it to backup tools.
pub struct Authority {
    /// Opens connections to the nodes.
    pub connector: Connector,
    /// `None` if the nodes do not use TLS.
    signer: Option<RingSigner>,
}

/// Loads the ring signing key from the directory. If the key is missing or unreadable, creates and saves a new one.
fn load_or_create_signer(directory: &Directory) -> anyhow::Result<RingSigner> {
    let path = directory.root().join("ring.key");
    let stored = std::fs::read_to_string(&path).ok().and_then(|key| RingSigner::load(&key).ok());
    if let Some(stored) = stored {
        return Ok(stored);
    }
    let signer = RingSigner::create()?;
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(signer.key().as_bytes())?;
    Ok(signer)
}

impl Authority {
    /// Creates a certificate authority, and writes the TLS credentials that all nodes share. Does neither if TLS is disabled.
    pub fn create(directory: &Directory, settings: &Settings) -> anyhow::Result<Self> {
        let connector = net::tcp_connector();
        if settings.insecure {
            return Ok(Self { connector, signer: None });
        }
        let cluster = settings.cluster.to_string();
        let now = UnixTime::now();
        let authority = annulus_pki::Authority::create(&cluster, now)?;
        let signer = load_or_create_signer(directory)?;
        let issue = |role| {
            let addresses = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
            let subject = Subject { role, dns_names: vec![String::from("localhost")], addresses };
            Bundle::issue(&authority, &signer, &subject, now, VALIDITY)
        };
        issue(Role::Node)?.write(&directory.credentials())?;
        let client_config = Arc::new(Identity::new(&cluster, &issue(Role::Operator)?, now)?.mtls_client_config()?);
        let connector = tls::connector(move || client_config.clone(), connector);
        Ok(Self { connector, signer: Some(signer) })
    }

    /// Serializes a ring, and signs it if the nodes use TLS.
    pub fn sign(&self, ring: &Ring) -> anyhow::Result<SignedRing> {
        let mut signed = SignedRing::unsigned(to_json(ring));
        if let Some(signer) = &self.signer {
            signed.signature = signer.sign(&signed.document)?.into();
        }
        Ok(signed)
    }
}
