//! Certificates as clients see them, and their renewal under load.
//!
//! Each test creates a `KeyValueCluster` named `kv`, and controls it through the handle `kvc`. The Secret `kv-authority` holds the
//! CA's keys, and the Secret `kv-peers` holds the nodes' certificate.

use crate::harness::{
    Failures, WAIT_TIMEOUT, clean_up, cluster, eventually, kill_operator, load, verify, wait_for_condition,
    wait_for_event,
};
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

/// Empty standard input for `kubectl_ok`, which runs `kubectl` and returns its output.
const NO_STDIN: &str = "";

/// The CRD of cert-manager. The tests do not run cert-manager itself.
const CERT_MANAGER_CRD: &str = "apiVersion: apiextensions.k8s.io/v1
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
    let (nodes, extra_spec) = (3, "");
    let kvc = cluster("credentials", nodes, extra_spec).await?;
    // Reads and writes run in the background until `verify` stops them and checks that no write was lost.
    let (addresses, workload) = load(&kvc).await?;
    let uids_before = pod_uids(&kvc).await?;

    // Delete the nodes' Secret. The operator recreates it with a new certificate from the same CA.
    let before = presented_certificates(&kvc, &ca_bundle(&kvc).await?).await?;
    kubectl_ok(&["-n", &kvc.namespace, "delete", "secret", "kv-peers"], NO_STDIN).await?;
    let started = Instant::now();
    loop {
        let now = presented_certificates(&kvc, &ca_bundle(&kvc).await?).await?;
        if now.iter().zip(&before).all(|(now, before)| now != before) {
            break;
        }
        ensure!(started.elapsed() < WAIT_TIMEOUT, "some nodes still present the old certificate");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    println!("all nodes have the new certificate after {:.0} s", started.elapsed().as_secs_f64());

    // Damage the CA's Secret. The status advises deleting it.
    let damage = r#"[{"op": "remove", "path": "/data"}]"#;
    kubectl_ok(&["-n", &kvc.namespace, "patch", "secret", "kv-authority", "--type=json", "-p", damage], NO_STDIN)
        .await?;
    wait_for_condition(&kvc, "Progressing", "False CredentialsUnusable").await?;
    // Delete the CA's Secret, so that the operator rotates the CA. Each step of the rotation changes the nodes' Secret. Kill the
    // operator after each step.
    let old_ca = ca_bundle(&kvc).await?;
    kubectl_ok(&["-n", &kvc.namespace, "delete", "secret", "kv-authority"], NO_STDIN).await?;
    let (started, mut secret, mut steps) = (Instant::now(), peer_secret(&kvc).await?, 0);
    while ca_bundle(&kvc).await?.contains(old_ca.trim()) {
        ensure!(started.elapsed() < ROTATION_TIMEOUT, "the old CA is still trusted after {steps} steps");
        let now = peer_secret(&kvc).await?;
        if now != secret {
            (secret, steps) = (now, steps + 1);
            println!("step {steps} after {:.0} s", started.elapsed().as_secs_f64());
            kill_operator().await?;
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    ensure!(steps > 0, "the rotation was not interrupted");
    // The new CA alone must be enough to verify all nodes.
    presented_certificates(&kvc, &ca_bundle(&kvc).await?).await?;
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
    let nodes = 1;
    let kvc = cluster("issuer", nodes, "replicationFactor: 1").await?;
    kvc.patch(r#"{"spec": {"tls": {"issuerRef": {"name": "company"}}}}"#).await?;
    wait_for_event(&kvc, "NoCertManager").await?;
    kubectl_ok(&["apply", "-f", "-"], CERT_MANAGER_CRD).await?;
    kvc.wait_until_settled(nodes, WAIT_TIMEOUT).await?;
    presented_certificates(&kvc, &ca_bundle(&kvc).await?)
        .await
        .context("nodes must present the cluster's own certificate until the new one is issued")?;
    let get_certificate =
        ["-n", &kvc.namespace, "get", "certificate", "kv-clients", "-o", "jsonpath={.spec.secretName}"];
    eventually(async || kubectl_ok(&get_certificate, NO_STDIN).await.map(drop)).await?;
    let secret = kubectl_ok(&get_certificate, NO_STDIN).await?;

    // Issue the certificate as cert-manager would.
    let (company_ca, now) = (Authority::create("company", UnixTime::now())?, UnixTime::now());
    let dns_names = vec![format!("*.kv-nodes.{}.svc", kvc.namespace)];
    let subject = Subject { role: Role::Node, dns_names, addresses: Vec::new() };
    let issued = company_ca.issue(&subject, now, Duration::from_secs(24 * 3600))?;
    let manifest = serde_json::json!({
        "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": {"name": secret},
        "stringData": {"tls.crt": issued.certificate, "tls.key": issued.key},
    });
    kubectl_ok(&["-n", &kvc.namespace, "apply", "-f", "-"], &manifest.to_string()).await?;
    let started = Instant::now();
    while presented_certificates(&kvc, company_ca.certificate()).await.is_err() {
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
    kvc.wait_until_settled(nodes, WAIT_TIMEOUT).await?;
    ensure!(kubectl_ok(&get_certificate, NO_STDIN).await.is_err(), "the Certificate resource still exists");
    clean_up(&kvc).await?;
    kubectl_ok(&["delete", "-f", "-"], CERT_MANAGER_CRD).await.map(drop)
}

/// Returns the UIDs of the pods.
async fn pod_uids(kvc: &Kvc) -> anyhow::Result<Vec<Option<String>>> {
    Ok(kvc.pods().await?.into_iter().map(|pod| pod.metadata.uid).collect())
}

/// Returns the contents of the Secret that the nodes mount.
async fn peer_secret(kvc: &Kvc) -> anyhow::Result<String> {
    kubectl_ok(&["-n", &kvc.namespace, "get", "secret", "kv-peers", "-o", "jsonpath={.data}"], NO_STDIN).await
}

/// Returns the CA certificates with which clients verify the nodes.
async fn ca_bundle(kvc: &Kvc) -> anyhow::Result<String> {
    let read = ["-n", &kvc.namespace, "get", "configmap", "kv-ca", "-o", r"jsonpath={.data.ca\.crt}"];
    kubectl_ok(&read, NO_STDIN).await
}

/// Returns the certificate that each node presents to a client that trusts `authorities`, a PEM bundle. Fails if any node cannot be
/// verified.
async fn presented_certificates(kvc: &Kvc, authorities: &str) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_slice_iter(authorities.as_bytes()) {
        roots.add(authority?)?;
    }
    let provider = annulus_pki::crypto_provider();
    let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let client = TlsConnector::from(Arc::new(client.with_root_certificates(roots).with_no_client_auth()));
    let mut certificates = Vec::new();
    for pod in kvc.pods().await? {
        let (name, ip) = (pod.metadata.name, pod.status.and_then(|status| status.pod_ip));
        let (name, ip) = name.zip(ip).context("a pod without an address")?;
        let name = ServerName::try_from(format!("{name}.kv-nodes.{}.svc", kvc.namespace))?;
        let mut stream = client.connect(name, TcpStream::connect(format!("{ip}:6379")).await?).await?;
        // Check that the connection works. QUIT needs no authentication.
        stream.write_all(b"QUIT\r\n").await?;
        let mut reply = [0; 5];
        stream.read_exact(&mut reply).await?;
        ensure!(&reply == b"+OK\r\n", "{reply:?}");
        let presented = stream.get_ref().1.peer_certificates().and_then(|presented| presented.first());
        certificates.push(presented.context("no certificate")?.to_vec());
    }
    Ok(certificates)
}
