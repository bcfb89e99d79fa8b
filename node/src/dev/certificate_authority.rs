//! Issues the nodes' certificates and signs the ring documents of a dev ring, as the operator does on Kubernetes.

use super::files::{Directory, Settings};
use annulus_node::net::{self, Connector};
use annulus_node::tls;
use annulus_pki::{Bundle, Identity, RingSigner, Role, Subject, UnixTime};
use annulus_proto::v1::SignedRing;
use dynamo::ring::{Ring, to_json};
use std::fs::OpenOptions;
use std::io::Write;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::time::Duration;

/// Certificates are never renewed, so their lifetime is longer than any dev ring is expected to run.
const VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);

/// Certificate authority and ring signer of a dev ring. Each start issues new certificates, because the nodes start and stop with
/// their supervisor. The ring signing key is persisted, because nodes store their signed ring and serve it to backup tools.
pub struct Authority {
    /// Opens connections to the nodes.
    pub connector: Connector,
    /// `None` if the nodes do not use TLS.
    signer: Option<RingSigner>,
}

/// Loads the directory's ring signing key, or creates it.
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
    /// Creates the keys, and writes the credentials of the nodes.
    pub fn create(directory: &Directory, settings: &Settings) -> anyhow::Result<Self> {
        let connector = net::tcp_connector();
        if settings.insecure {
            return Ok(Self { connector, signer: None });
        }
        let (cluster, now) = (settings.cluster.to_string(), UnixTime::now());
        let (authority, signer) =
            (annulus_pki::Authority::create(&cluster, now)?, load_or_create_signer(directory)?);
        let issue = |role| {
            let addresses = vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
            let subject = Subject { role, dns_names: vec![String::from("localhost")], addresses };
            Bundle::issue(&authority, &signer, &subject, now, VALIDITY)
        };
        issue(Role::Node)?.write(&directory.credentials())?;
        let client = Arc::new(Identity::new(&cluster, &issue(Role::Operator)?, now)?.mtls_client_config()?);
        let connector = tls::connector(move || client.clone(), connector);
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
