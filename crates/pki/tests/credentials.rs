//! Tests of validating and reloading credentials.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests may panic")]

use annulus_pki::{
    Authority, Bundle, Identity, ReloadableCredentials, RingKeys, RingSigner, Role, ServerCertificate, Subject,
    UnixTime,
};
use std::time::Duration;

const CLUSTER: &str = "0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e";
const DAY: Duration = Duration::from_secs(24 * 3600);

fn day(days: u32) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000) + DAY * days)
}

fn subject() -> Subject {
    let dns_names = vec!["demo.default.svc".to_owned(), "*.demo-nodes.default.svc".to_owned()];
    Subject { role: Role::Node, dns_names, addresses: Vec::new() }
}

fn issue(authority: &Authority) -> Bundle {
    Bundle::issue(authority, &RingSigner::create().unwrap(), &subject(), day(0), DAY * 30).unwrap()
}

#[test]
fn certificate_is_valid_only_in_its_cluster_and_until_it_expires() {
    let authority = Authority::create(CLUSTER, day(0)).unwrap();
    let bundle = issue(&authority);
    let identity = Identity::new(CLUSTER, &bundle, day(0)).unwrap();
    assert_eq!(identity.dns_names(), subject().dns_names);
    assert!(identity.check(day(29)).is_ok());
    assert!(identity.check(day(31)).is_err());

    let error = |bundle: &Bundle, cluster| Identity::new(cluster, bundle, day(0)).err().unwrap().to_string();
    assert!(error(&bundle, "another").contains("names no role in cluster another"));
    let other = issue(&Authority::create(CLUSTER, day(0)).unwrap());
    assert!(error(&Bundle { authorities: other.authorities.clone(), ..bundle.clone() }, CLUSTER).contains("cert"));
    error(&Bundle { key: other.key.clone(), ..bundle.clone() }, CLUSTER);
    assert!(error(&Bundle::default(), CLUSTER).contains("ca.crt cannot be read"));
    let both = format!("{}{}", other.authorities, bundle.authorities);
    assert!(Identity::new(CLUSTER, &Bundle { authorities: both, ..bundle }, day(0)).is_ok());
}

#[test]
fn reloaded_authority_issues_certificates_that_the_original_verifies() {
    let authority = Authority::create(CLUSTER, day(0)).unwrap();
    let reloaded = Authority::load(CLUSTER, authority.certificate(), &authority.key()).unwrap();
    let bundle = Bundle { authorities: authority.certificate().to_owned(), ..issue(&reloaded) };
    assert!(Identity::new(CLUSTER, &bundle, day(0)).is_ok());
}

#[test]
fn ring_signature_verifies_only_for_exact_bytes_and_trusted_key() {
    let signer = RingSigner::create().unwrap();
    let signer = RingSigner::load(&signer.key()).unwrap();
    let signature = signer.sign(b"ring").unwrap();
    assert_eq!(signature, signer.sign(b"ring").unwrap());
    let other = RingSigner::create().unwrap().public_key();
    let keys = RingKeys::parse(&format!("{other}\n{}\n", signer.public_key())).unwrap();
    assert!(keys.verify(b"ring", &signature));
    assert!(!keys.verify(b"ring ", &signature) && !keys.verify(b"ring", b""));
    assert!(!RingKeys::parse(&other).unwrap().verify(b"ring", &signature));
    assert!(RingKeys::parse("\n").is_err() && RingKeys::parse("AAAA").is_err());
}

#[test]
fn invalid_files_leave_current_credentials_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::create(CLUSTER, day(0)).unwrap();
    let (first, second) = (issue(&authority), issue(&authority));
    first.write(directory.path()).unwrap();
    let reloading = ReloadableCredentials::open(directory.path().to_owned(), CLUSTER, day(0)).unwrap();
    let before = reloading.current();
    assert!(!reloading.reload(day(1)).unwrap());

    Bundle { key: second.key.clone(), ..first }.write(directory.path()).unwrap();
    assert!(reloading.reload(day(1)).is_err());
    assert!(std::sync::Arc::ptr_eq(&before, &reloading.current()));
    second.write(directory.path()).unwrap();
    assert!(reloading.reload(day(1)).unwrap());
    assert!(!std::sync::Arc::ptr_eq(&before, &reloading.current()));
    assert!(reloading.reload(day(31)).is_err(), "the certificate has expired");
}

#[test]
fn server_certificate_is_replaced_only_by_a_valid_one() {
    let directory = tempfile::tempdir().unwrap();
    let certificate = ServerCertificate::new(directory.path().to_owned());
    assert!(
        certificate.reload(day(0)).is_err() && certificate.configuration().is_none(),
        "no certificate was written yet"
    );
    // These certificates come from an unknown CA, and have no role in the cluster.
    let issue = |days| {
        let authority = Authority::create("elsewhere", day(days)).unwrap();
        Bundle::issue(&authority, &RingSigner::create().unwrap(), &subject(), day(days), DAY * 30).unwrap()
    };
    let (first, second) = (issue(0), issue(20));
    first.write(directory.path()).unwrap();
    assert!(certificate.reload(day(1)).unwrap() && !certificate.reload(day(1)).unwrap());
    let before = certificate.configuration().unwrap();
    assert!(certificate.check(day(29)).is_ok() && certificate.check(day(31)).is_err());

    let is_unchanged = || std::sync::Arc::ptr_eq(&before, &certificate.configuration().unwrap());
    for (bad, why) in [
        (Bundle { key: second.key.clone(), ..first.clone() }, "KeyMismatch"),
        (Bundle { certificate: String::new(), ..first.clone() }, "tls.crt cannot be read"),
        (second.clone(), "not valid yet"),
        (issue(0), ""),
    ] {
        bad.write(directory.path()).unwrap();
        let outcome = certificate.reload(day(if why.is_empty() { 31 } else { 2 }));
        assert!(outcome.is_err_and(|error| error.to_string().contains(why)), "{why}");
        assert!(is_unchanged());
    }
    second.write(directory.path()).unwrap();
    assert!(certificate.reload(day(21)).unwrap() && !is_unchanged());
}
