//! Certificates as clients see them, and their renewal under load.

use crate::harness::{Failures, LIMIT, clean_up, cluster, kill_operator, load, verify};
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
const ROTATION_LIMIT: Duration = Duration::from_secs(600);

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
    let restarts = restarts(&kvc).await?;

    // The operator recreates the Secret, with a new certificate from the same CA.
    let before = certificates(&kvc, &authorities(&kvc).await?).await?;
    kubectl_ok(&["-n", &kvc.namespace, "delete", "secret", "kv-peers"], "").await?;
    let began = Instant::now();
    loop {
        let now = certificates(&kvc, &authorities(&kvc).await?).await?;
        if now.iter().zip(&before).all(|(now, before)| now != before) {
            break;
        }
        ensure!(began.elapsed() < LIMIT, "some nodes still show the certificate before");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    println!("all nodes have the new certificate after {:.0} s", began.elapsed().as_secs_f64());

    // The CA is rotated in several steps. Kill the operator at each step.
    let first = authorities(&kvc).await?;
    kubectl_ok(&["-n", &kvc.namespace, "delete", "secret", "kv-authority"], "").await?;
    let (began, mut given, mut steps) = (Instant::now(), peers(&kvc).await?, 0);
    while authorities(&kvc).await?.contains(first.trim()) {
        ensure!(began.elapsed() < ROTATION_LIMIT, "the old authority is still trusted after {steps} steps");
        let now = peers(&kvc).await?;
        if now != given {
            (given, steps) = (now, steps + 1);
            println!("step {steps} after {:.0} s", began.elapsed().as_secs_f64());
            kill_operator().await?;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    // The new CA alone must be enough to verify all nodes.
    certificates(&kvc, &authorities(&kvc).await?).await?;
    println!("another authority after {:.0} s", began.elapsed().as_secs_f64());

    kvc.scale(4).await?;
    kvc.settled(4, LIMIT).await?;
    ensure!(self::restarts(&kvc).await?[..3] == restarts[..], "a pod was restarted");
    verify(&addresses, workload, Failures::None).await?;
    clean_up(&kvc).await
}

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn nodes_present_the_issuers_certificate_to_clients() -> anyhow::Result<()> {
    kubectl_ok(&["apply", "-f", "-"], CERT_MANAGER).await?;
    let kvc = cluster("issuer", 1, "replicationFactor: 1\ntls: {issuerRef: {name: company}}").await?;
    certificates(&kvc, &authorities(&kvc).await?).await.context("until it is issued, the cluster's own")?;
    let asked = ["-n", &kvc.namespace, "get", "certificate", "kv-clients", "-o", "jsonpath={.spec.secretName}"];
    let secret = kubectl_ok(&asked, "").await?;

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
    let began = Instant::now();
    while certificates(&kvc, company.certificate()).await.is_err() {
        ensure!(began.elapsed() < LIMIT, "the nodes do not show it");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    println!("shown after {:.0} s", began.elapsed().as_secs_f64());
    let says_so = |cluster: &annulus_operator::crd::KeyValueCluster| {
        let conditions = cluster.status.iter().flat_map(|status| &status.conditions);
        conditions.into_iter().any(|is| is.type_ == "CertificatesValid" && is.status == "True")
    };
    kvc.until("valid certificates", LIMIT, says_so).await?;

    kvc.patch(r#"{"spec": {"tls": {"issuerRef": null}}}"#).await?;
    kvc.settled(1, LIMIT).await?;
    ensure!(kubectl_ok(&asked, "").await.is_err(), "it is still ordered");
    clean_up(&kvc).await?;
    kubectl_ok(&["delete", "-f", "-"], CERT_MANAGER).await.map(drop)
}

/// UIDs of the pods.
async fn restarts(kvc: &Kvc) -> anyhow::Result<Vec<Option<String>>> {
    Ok(kvc.pods().await?.into_iter().map(|pod| pod.metadata.uid).collect())
}

/// Returns the contents of the Secret that the nodes mount.
async fn peers(kvc: &Kvc) -> anyhow::Result<String> {
    kubectl_ok(&["-n", &kvc.namespace, "get", "secret", "kv-peers", "-o", "jsonpath={.data}"], "").await
}

/// Returns the CA certificates with which clients verify the nodes.
async fn authorities(kvc: &Kvc) -> anyhow::Result<String> {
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
        let mut answer = [0; 5];
        stream.read_exact(&mut answer).await?;
        ensure!(&answer == b"+OK\r\n", "{answer:?}");
        let shown = stream.get_ref().1.peer_certificates().and_then(|shown| shown.first());
        certificates.push(shown.context("no certificate")?.to_vec());
    }
    Ok(certificates)
}
