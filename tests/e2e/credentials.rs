//! Certificates as clients see them, and their renewal under load.

use crate::harness::{Failures, WAIT_TIMEOUT, clean_up, cluster, kill_operator, load, verify};
use annulus_pki::{Authority, Role, Subject, UnixTime};
use annulus_tests::kvc::{Kvc, kubectl_ok};
use anyhow::{Context, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Timeout for a complete CA rotation. The kubelet refreshes a mounted Secret only about once a minute.
const ROTATION_TIMEOUT: Duration = Duration::from_secs(600);

/// The part of cert-manager that the operator sees: its CRD.
const CERT_MANAGER: &str = "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: certificates.cert-manager.io}
spec:
  group: cert-manager.io
  scope: Namespaced
  names: {kind: Certificate, plural: certificates}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn certificates_and_their_authority_are_renewed_under_load_without_a_restart() -> anyhow::Result<()> {
    let kvc = cluster("credentials", 3, "").await?;
    let (addresses, workload) = load(&kvc).await?;
    let uids_before = pod_uids(&kvc).await?;

    // The operator recreates the Secret, with a new certificate from the same CA.
    let before = certificates(&kvc, &ca_bundle(&kvc).await?).await?;
    kubectl_ok(&["-n", &kvc.namespace, "delete", "secret", "kv-peers"], "").await?;
    let started = Instant::now();
    loop {
        let now = certificates(&kvc, &ca_bundle(&kvc).await?).await?;
        if now.iter().zip(&before).all(|(now, before)| now != before) {
            break;
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "some nodes still present the old certificate");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    println!("all nodes have the new certificate after {:.0} s", started.elapsed().as_secs_f64());

    // The CA is rotated in several steps. Kill the operator at each step.
    let first = ca_bundle(&kvc).await?;
    kubectl_ok(&["-n", &kvc.namespace, "delete", "secret", "kv-authority"], "").await?;
    let (started, mut secret, mut steps) = (Instant::now(), peer_secret(&kvc).await?, 0);
    while ca_bundle(&kvc).await?.contains(first.trim()) {
        ensure!(started.elapsed() < ROTATION_TIMEOUT, "the old CA is still trusted after {steps} steps");
        let now = peer_secret(&kvc).await?;
        if now != secret {
            (secret, steps) = (now, steps + 1);
            println!("step {steps} after {:.0} s", started.elapsed().as_secs_f64());
            kill_operator().await?;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    // The new CA alone must be enough to verify all nodes.
    certificates(&kvc, &ca_bundle(&kvc).await?).await?;
    println!("the CA was rotated after {:.0} s", started.elapsed().as_secs_f64());

    kvc.scale(4).await?;
    kvc.wait_until_settled(4, WAIT_TIMEOUT).await?;
    ensure!(pod_uids(&kvc).await?[..3] == uids_before[..], "a pod was restarted");
    verify(&addresses, workload, Failures::None).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn nodes_present_the_issuers_certificate_to_clients() -> anyhow::Result<()> {
    kubectl_ok(&["apply", "-f", "-"], CERT_MANAGER).await?;
    let kvc = cluster("issuer", 1, "replicationFactor: 1\ntls: {issuerRef: {name: company}}").await?;
    certificates(&kvc, &ca_bundle(&kvc).await?)
        .await
        .context("nodes must present the cluster's own certificate until the new one is issued")?;
    let get_certificate =
        ["-n", &kvc.namespace, "get", "certificate", "kv-clients", "-o", "jsonpath={.spec.secretName}"];
    let secret = kubectl_ok(&get_certificate, "").await?;

    // Issue the certificate as cert-manager would.
    let (company, now) = (Authority::create("company", UnixTime::now())?, UnixTime::now());
    let dns_names = vec![format!("*.kv-nodes.{}.svc", kvc.namespace)];
    let subject = Subject { role: Role::Node, dns_names, addresses: Vec::new() };
    let issued = company.issue(&subject, now, Duration::from_secs(24 * 3600))?;
    let manifest = serde_json::json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": {"name": secret},
        "stringData": {"tls.crt": issued.certificate, "tls.key": issued.key},
    });
    kubectl_ok(&["-n", &kvc.namespace, "apply", "-f", "-"], &manifest.to_string()).await?;
    let started = Instant::now();
    while certificates(&kvc, company.certificate()).await.is_err() {
        ensure!(started.elapsed() < WAIT_TIMEOUT, "the nodes do not present the issued certificate");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    println!("presented after {:.0} s", started.elapsed().as_secs_f64());
    let has_valid_certificates = |cluster: &annulus_operator::crd::KeyValueCluster| {
        let conditions = cluster.status.iter().flat_map(|status| &status.conditions);
        conditions
            .into_iter()
            .any(|condition| condition.type_ == "CertificatesValid" && condition.status == "True")
    };
    kvc.wait_until("valid certificates", WAIT_TIMEOUT, has_valid_certificates).await?;

    kvc.patch(r#"{"spec": {"tls": {"issuerRef": null}}}"#).await?;
    kvc.wait_until_settled(1, WAIT_TIMEOUT).await?;
    ensure!(kubectl_ok(&get_certificate, "").await.is_err(), "the Certificate resource still exists");
    clean_up(&kvc).await?;
    kubectl_ok(&["delete", "-f", "-"], CERT_MANAGER).await.map(drop)
}

/// Returns the UIDs of the pods.
async fn pod_uids(kvc: &Kvc) -> anyhow::Result<Vec<Option<String>>> {
    Ok(kvc.pods().await?.into_iter().map(|pod| pod.metadata.uid).collect())
}

/// Returns the contents of the Secret that the nodes mount.
async fn peer_secret(kvc: &Kvc) -> anyhow::Result<String> {
    kubectl_ok(&["-n", &kvc.namespace, "get", "secret", "kv-peers", "-o", "jsonpath={.data}"], "").await
}

/// Returns the CA certificates with which clients verify the nodes.
async fn ca_bundle(kvc: &Kvc) -> anyhow::Result<String> {
    let read = ["-n", &kvc.namespace, "get", "configmap", "kv-ca", "-o", r"jsonpath={.data.ca\.crt}"];
    kubectl_ok(&read, "").await
}

/// Returns the certificate that each node presents to a client that trusts these CAs.
async fn certificates(kvc: &Kvc, authorities: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_slice_iter(authorities.as_bytes()) {
        roots.add(authority?)?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let client = TlsConnector::from(Arc::new(client.with_root_certificates(roots).with_no_client_auth()));
    let mut certificates = Vec::new();
    for pod in kvc.pods().await? {
        let (name, ip) = (pod.metadata.name, pod.status.and_then(|status| status.pod_ip));
        let (name, ip) = name.zip(ip).context("a pod without an address")?;
        let name = ServerName::try_from(format!("{name}.kv-nodes.{}.svc", kvc.namespace))?;
        let mut stream = client.connect(name, TcpStream::connect(format!("{ip}:6379")).await?).await?;
        // Any reply suffices, and the client has not authenticated.
        stream.write_all(b"QUIT\r\n").await?;
        let mut reply = [0; 5];
        stream.read_exact(&mut reply).await?;
        ensure!(&reply == b"+OK\r\n", "{reply:?}");
        let presented = stream.get_ref().1.peer_certificates().and_then(|presented| presented.first());
        certificates.push(presented.context("no certificate")?.to_vec());
    }
    Ok(certificates)
}
