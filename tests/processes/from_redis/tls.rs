//! A copy connects to sources with the certificates that OpenSSL makes, and still rejects a server that it was not told to trust.

use super::deployments::{execute, query};
use super::world::{CopyProcess, Outcome, wait_until};
use crate::backup::ONE_NODE;
use annulus_tests::redis_server::{RedisServer, free_port};
use annulus_tests::ring::Ring;
use anyhow::{Result, ensure};
use std::process::Command;

const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";

/// A directory with the files `NAME.crt` and `NAME.key`, and a ring to copy into.
struct Fixture {
    directory: tempfile::TempDir,
    ring: Ring,
}

/// A server with one key, and the URL of its TLS port.
struct TlsSource {
    server: RedisServer,
    url: String,
}

impl Fixture {
    /// Creates the certificates `ca` and `self-signed`, and further ones that `ca` has issued.
    fn start() -> Result<Self> {
        let fixture = Self { directory: tempfile::tempdir()?, ring: Ring::start(&ONE_NODE)? };
        for (name, subject) in [("ca", "authority"), ("self-signed", "localhost")] {
            fixture
                .openssl(&format!("req -x509 {NEW_KEY} -subj /CN={subject} -keyout {name}.key -out {name}.crt"))?;
        }
        fixture.issue("localhost", "subjectAltName=DNS:localhost")?;
        fixture.issue("other-name", "subjectAltName=DNS:redis.example")?;
        fixture.issue("subject-only", "keyUsage=digitalSignature")?;
        // OpenSSL makes version 1 on request since 3.2, and before that whenever there are no extensions.
        let request = format!("req {NEW_KEY} -subj /CN=localhost -keyout version-1.key");
        if fixture.openssl(&format!("{request} -x509v1 -CA ca.crt -CAkey ca.key -out version-1.crt")).is_err() {
            fixture.openssl(&format!("{request} -out request"))?;
            fixture
                .openssl("x509 -req -in request -CA ca.crt -CAkey ca.key -CAcreateserial -out version-1.crt")?;
        }
        ensure!(fixture.openssl("x509 -in version-1.crt -text")?.contains("Version: 1"));
        Ok(fixture)
    }

    fn issue(&self, name: &str, extension: &str) -> Result<()> {
        std::fs::write(self.directory.path().join("extensions"), extension)?;
        self.openssl(&format!("req {NEW_KEY} -subj /CN=localhost -keyout {name}.key -out request"))?;
        let signing = "x509 -req -in request -CA ca.crt -CAkey ca.key -CAcreateserial -extfile extensions";
        self.openssl(&format!("{signing} -out {name}.crt")).map(drop)
    }

    fn openssl(&self, line: &str) -> Result<String> {
        let output = Command::new("openssl").args(line.split(' ')).current_dir(&self.directory).output()?;
        ensure!(output.status.success(), "openssl {line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Starts a server with this certificate. It requires no client certificate, unless the `settings` say so.
    fn start_source(&self, certificate: &str, settings: &str) -> Result<TlsSource> {
        let port = free_port()?;
        let directory = self.directory.path().display();
        let settings = format!(
            "--tls-port {port} --tls-cert-file {directory}/{certificate}.crt --tls-key-file {directory}/{certificate}.key \
             --tls-ca-cert-file {directory}/ca.crt --tls-auth-clients no {settings}"
        );
        let server = RedisServer::start(&settings.split_whitespace().collect::<Vec<_>>())?;
        if settings.contains("--cluster-enabled") {
            execute(&server, "CLUSTER ADDSLOTSRANGE 0 16383")?;
            wait_until(
                "the cluster is up",
                || Ok(query::<String>(&server, "CLUSTER INFO")?.contains("state:ok")),
            )?;
        }
        execute(&server, "SET key value")?;
        Ok(TlsSource { server, url: format!("rediss://localhost:{port}") })
    }

    /// Copies a source once. A variable whose value is the name of a file gets that file's contents.
    fn copy(&self, url: &str, variables: &[(&str, &str)]) -> Result<Outcome> {
        let read =
            |value: &str| std::fs::read_to_string(self.directory.path().join(value)).unwrap_or(value.to_owned());
        let values: Vec<String> = variables.iter().map(|(_, value)| read(value)).collect();
        let variables: Vec<_> =
            variables.iter().zip(&values).map(|((name, _), value)| (*name, &**value)).collect();
        CopyProcess::start_with_env(url, &self.ring, &["--once", "--anew"], &variables)?.finish()
    }

    fn expect_success(&self, url: &str, variables: &[(&str, &str)]) -> Result<()> {
        let outcome = self.copy(url, variables)?;
        ensure!(outcome.code == Some(0), "{variables:?}: {outcome:?}");
        Ok(())
    }

    fn expect_failure(&self, url: &str, variables: &[(&str, &str)], remedy: &str) -> Result<()> {
        let outcome = self.copy(url, variables)?;
        ensure!(outcome.code != Some(0) && outcome.message.contains(remedy), "{variables:?}: {outcome:?}");
        Ok(())
    }
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn self_signed_server_certificate_is_trusted_as_its_own_ca() -> Result<()> {
    let fixture = Fixture::start()?;
    let source = fixture.start_source("self-signed", "")?;
    fixture.expect_success(&source.url, &[("REDIS_CA", "self-signed.crt")])?;
    fixture.expect_failure(&source.url, &[("REDIS_CA", "ca.crt")], "REDIS_SERVER_CERT")?;
    fixture.expect_failure(&source.url, &[("REDIS_CA", "/a/file.crt")], "not a file name")
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn server_certificate_of_an_older_kind_is_trusted_only_if_it_is_pinned() -> Result<()> {
    let fixture = Fixture::start()?;
    for (certificate, protocol) in
        [("subject-only", "TLSv1.3"), ("version-1", "TLSv1.3"), ("version-1", "TLSv1.2")]
    {
        let source = fixture.start_source(certificate, &format!("--tls-protocols {protocol}"))?;
        fixture.expect_failure(&source.url, &[("REDIS_CA", "ca.crt")], "REDIS_SERVER_CERT")?;
        fixture.expect_success(&source.url, &[("REDIS_SERVER_CERT", &format!("{certificate}.crt"))])?;
    }
    // A pinned certificate replaces the CAs.
    let source = fixture.start_source("localhost", "")?;
    let variables = [("REDIS_CA", "ca.crt"), ("REDIS_SERVER_CERT", "version-1.crt")];
    fixture.expect_failure(&source.url, &variables, "REDIS_SERVER_CERT must contain")
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn client_certificate_of_version_1_is_accepted() -> Result<()> {
    let fixture = Fixture::start()?;
    let source = fixture.start_source("localhost", "--tls-auth-clients yes")?;
    let variables = |key| [("REDIS_CA", "ca.crt"), ("REDIS_CERT", "version-1.crt"), ("REDIS_KEY", key)];
    fixture.expect_success(&source.url, &variables("version-1.key"))?;
    fixture.expect_failure(&source.url, &variables("localhost.key"), "not a valid pair")?;
    fixture.expect_failure(&source.url, &[("REDIS_CA", "ca.crt")], "set REDIS_CERT and REDIS_KEY")
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn cluster_that_lists_ip_addresses_is_verified_by_its_name() -> Result<()> {
    let fixture = Fixture::start()?;
    let settings = "--cluster-enabled yes --tls-cluster yes --cluster-announce-ip 127.0.0.1";
    let source = fixture.start_source("localhost", settings)?;
    fixture.expect_success(&source.url, &[("REDIS_CA", "ca.crt")])?;
    let source = fixture.start_source("other-name", settings)?;
    let variables = |name| [("REDIS_CA", "ca.crt"), ("REDIS_SERVER_NAME", name)];
    fixture.expect_failure(&source.url, &[("REDIS_CA", "ca.crt")], "set REDIS_SERVER_NAME")?;
    fixture.expect_failure(&source.url, &variables("wrong.example"), "set REDIS_SERVER_NAME")?;
    fixture.expect_success(&source.url, &variables("redis.example"))
}

#[test]
#[ignore = "needs redis-server: make unit-system"]
fn wrong_scheme_ends_the_first_attempt() -> Result<()> {
    let fixture = Fixture::start()?;
    let source = fixture.start_source("localhost", "")?;
    fixture.expect_failure(&source.url.replace("rediss:", "redis:"), &[], "rediss://")?;
    fixture.expect_failure(&source.server.url().replace("redis:", "rediss:"), &[], "redis://")
}
