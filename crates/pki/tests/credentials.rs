//! Tests of validating and renewing credentials.
//!
//! An `Authority` is a cluster's CA. A `Bundle` holds a node's credential files: its certificate and key, the trusted CAs, and the
//! public keys that are trusted to sign rings. An `Identity` is a bundle that has been validated. A `ServerCertificate` is
//! the certificate that a node presents to clients.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests may panic")]

use annulus_pki::{
    Authority, Bundle, Identity, ReloadableCredentials, RingKeys, RingSigner, Role, ServerCertificate, Subject,
    UnixTime,
};
use std::time::Duration;

const CLUSTER_UID: &str = "0b7b2b4e-6d3f-4f0a-9f57-0d8a5b0c1d2e";
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Returns the time that is `days` after an arbitrary start.
fn day(days: u32) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000) + DAY * days)
}

fn subject() -> Subject {
    let dns_names = vec!["demo.default.svc".to_owned(), "*.demo-nodes.default.svc".to_owned()];
    Subject { role: Role::Node, dns_names, addresses: Vec::new() }
}

/// Issues a node's bundle that is valid from day 0 to day 30.
fn issue(authority: &Authority) -> Bundle {
    Bundle::issue(authority, &RingSigner::create().unwrap(), &subject(), day(0), DAY * 30).unwrap()
}

#[test]
fn certificate_is_valid_only_in_its_cluster_and_until_it_expires() {
    let authority = Authority::create(CLUSTER_UID, day(0)).unwrap();
    let bundle = issue(&authority);
    let identity = Identity::new(CLUSTER_UID, &bundle, day(0)).unwrap();
    assert_eq!(identity.dns_names(), subject().dns_names);
    assert!(identity.check(day(29)).is_ok());
    assert!(identity.check(day(31)).is_err());

    // Returns the validation error, and panics if the bundle is accepted.
    let expect_error =
        |bundle: &Bundle, cluster| Identity::new(cluster, bundle, day(0)).err().unwrap().to_string();
    assert!(expect_error(&bundle, "another").contains("names no role in cluster another"));
    let other = issue(&Authority::create(CLUSTER_UID, day(0)).unwrap());
    assert!(
        expect_error(&Bundle { authorities: other.authorities.clone(), ..bundle.clone() }, CLUSTER_UID)
            .contains("cert")
    );
    expect_error(&Bundle { key: other.key.clone(), ..bundle.clone() }, CLUSTER_UID);
    assert!(expect_error(&Bundle::default(), CLUSTER_UID).contains("ca.crt cannot be read"));
    let both_authorities = format!("{}{}", other.authorities, bundle.authorities);
    assert!(Identity::new(CLUSTER_UID, &Bundle { authorities: both_authorities, ..bundle }, day(0)).is_ok());
}

#[test]
fn reloaded_authority_issues_certificates_that_the_original_verifies() {
    let authority = Authority::create(CLUSTER_UID, day(0)).unwrap();
    let reloaded = Authority::load(CLUSTER_UID, authority.certificate(), &authority.key()).unwrap();
    let bundle = Bundle { authorities: authority.certificate().to_owned(), ..issue(&reloaded) };
    assert!(Identity::new(CLUSTER_UID, &bundle, day(0)).is_ok());
}

#[test]
fn ring_signature_verifies_only_for_exact_bytes_and_trusted_key() {
    let signer = RingSigner::create().unwrap();
    let signer = RingSigner::load(&signer.key()).unwrap();
    let signature = signer.sign(b"ring").unwrap();
    assert_eq!(signature, signer.sign(b"ring").unwrap());
    let other_key = RingSigner::create().unwrap().public_key();
    let keys = RingKeys::parse(&format!("{other_key}\n{}\n", signer.public_key())).unwrap();
    assert!(keys.verify(b"ring", &signature));
    assert!(!keys.verify(b"ring ", &signature) && !keys.verify(b"ring", b""));
    assert!(!RingKeys::parse(&other_key).unwrap().verify(b"ring", &signature));
    assert!(RingKeys::parse("\n").is_err() && RingKeys::parse("AAAA").is_err());
}

#[test]
fn invalid_files_leave_current_credentials_in_use() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::create(CLUSTER_UID, day(0)).unwrap();
    let (first, second) = (issue(&authority), issue(&authority));
    first.write(directory.path()).unwrap();
    let credentials = ReloadableCredentials::open(directory.path().to_owned(), CLUSTER_UID, day(0)).unwrap();
    let before = credentials.current();
    // `reload` returns whether it has replaced the credentials.
    assert!(!credentials.reload(day(1)).unwrap());

    // The key does not match the certificate.
    Bundle { key: second.key.clone(), ..first }.write(directory.path()).unwrap();
    assert!(credentials.reload(day(1)).is_err());
    assert!(std::sync::Arc::ptr_eq(&before, &credentials.current()));
    second.write(directory.path()).unwrap();
    assert!(credentials.reload(day(1)).unwrap());
    assert!(!std::sync::Arc::ptr_eq(&before, &credentials.current()));
    assert!(credentials.reload(day(31)).is_err(), "the certificate has expired");
}

#[test]
fn server_certificate_is_replaced_only_by_a_valid_one() {
    let directory = tempfile::tempdir().unwrap();
    let certificate = ServerCertificate::new(directory.path().to_owned());
    assert!(
        certificate.reload(day(0)).is_err() && certificate.configuration().is_none(),
        "no certificate was written yet"
    );
    // A server certificate may come from any CA, so these certificates are issued by CAs of another cluster.
    let issue_on_day = |days| {
        let authority = Authority::create("elsewhere", day(days)).unwrap();
        Bundle::issue(&authority, &RingSigner::create().unwrap(), &subject(), day(days), DAY * 30).unwrap()
    };
    let (first, second) = (issue_on_day(0), issue_on_day(20));
    first.write(directory.path()).unwrap();
    assert!(certificate.reload(day(1)).unwrap() && !certificate.reload(day(1)).unwrap());
    let before = certificate.configuration().unwrap();
    assert!(certificate.check(day(29)).is_ok() && certificate.check(day(31)).is_err());

    let is_unchanged = || std::sync::Arc::ptr_eq(&before, &certificate.configuration().unwrap());
    for (invalid, expected_error) in [
        (Bundle { key: second.key.clone(), ..first.clone() }, "KeyMismatch"),
        (Bundle { certificate: String::new(), ..first.clone() }, "tls.crt cannot be read"),
        (second.clone(), "not valid yet"),
        // This certificate is reloaded on day 31, when it has expired. Any error will do.
        (issue_on_day(0), ""),
    ] {
        invalid.write(directory.path()).unwrap();
        let outcome = certificate.reload(day(if expected_error.is_empty() { 31 } else { 2 }));
        assert!(outcome.is_err_and(|error| error.to_string().contains(expected_error)), "{expected_error}");
        assert!(is_unchanged());
    }
    second.write(directory.path()).unwrap();
    assert!(certificate.reload(day(21)).unwrap() && !is_unchanged());
}
