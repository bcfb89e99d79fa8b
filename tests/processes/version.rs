//! The version and commit that the binaries, the chart and the documentation report.

use annulus_tests::capacity::Metrics;
use annulus_tests::kvc::sibling_binary;
use annulus_tests::ring::Ring;
use anyhow::{Context, ensure};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// In a local ring, a node's HTTP port is its RESP port plus this offset.
const HTTP_PORT_OFFSET: u16 = 3000;

/// Runs a binary of this workspace with `--version`, checks the output, and returns the commit in it.
fn commit_of(program: &str) -> anyhow::Result<String> {
    let output = String::from_utf8(Command::new(sibling_binary(program)?).arg("--version").output()?.stdout)?;
    let prefix = format!("{program} {VERSION} (");
    let commit = output.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(")\n"));
    Ok(commit.with_context(|| format!("unexpected output: {output}"))?.to_owned())
}

#[test]
fn binaries_print_their_version_and_commit() -> anyhow::Result<()> {
    let is_checkout = Path::new("../.git/refs/heads").is_dir();
    for program in ["annulus-node", "annulus-operator", "kubectl-annulus"] {
        let commit = commit_of(program)?;
        let is_id = commit.len() == 12 && commit.bytes().all(|digit| digit.is_ascii_hexdigit());
        ensure!(is_id || (commit == "unknown" && !is_checkout), "{program} reports the commit {commit}");
    }
    Ok(())
}

#[test]
fn node_reports_its_version_and_commit_in_info_and_metrics() -> anyhow::Result<()> {
    let commit = commit_of("annulus-node")?;
    // Starts a ring of local processes, with no additional flags.
    let ring = Ring::start(&[])?;
    let mut address: SocketAddr = ring.address(0).parse()?;
    let mut connection = redis::Client::open(format!("redis://{address}/"))?.get_connection()?;
    let info: String = redis::cmd("INFO").arg("server").query(&mut connection)?;
    ensure!(info.contains(&format!("\nannulus_version:{VERSION}\r\nannulus_commit:{commit}\r\n")), "{info}");
    // `redis_version` reports a Redis version, not the Annulus version, because clients use it to choose their features.
    ensure!(info.contains("\nredis_version:7."), "{info}");

    address.set_port(address.port() + HTTP_PORT_OFFSET);
    let series = format!(r#"annulus_build_info{{version="{VERSION}",commit="{commit}"}}"#);
    ensure!(Metrics::read(&address.to_string())?.get(&series)? == 1);
    Ok(())
}

#[test]
fn operator_exports_build_info() -> anyhow::Result<()> {
    let text = annulus_operator::metrics::Metrics::default().text()?;
    // The commit is `unknown` here: it is compiled only into the operator's binary, and this test calls the library.
    let sample = format!(r#"annulus_operator_build_info{{version="{VERSION}",commit="unknown"}} 1"#);
    ensure!(text.lines().any(|line| line == sample), "{text}");
    Ok(())
}

#[test]
fn chart_and_documentation_name_the_current_version() -> anyhow::Result<()> {
    for (path, expected, count) in [
        ("charts/annulus/Chart.yaml", format!("\nversion: {VERSION}\nappVersion: {VERSION}\n"), 1),
        ("charts/annulus/values.yaml", format!("\n  tag: \"{VERSION}\"\n"), 2),
        ("docs/install.md", format!("annulus-node-{VERSION}.tar docker://REGISTRY/annulus-node:{VERSION}`"), 1),
        ("docs/install.md", format!(":{VERSION} --push"), 2),
        ("docs/upgrade.md", format!("\n| {VERSION} |"), 1),
        ("CHANGELOG.md", format!("\n## {VERSION} "), 1),
    ] {
        let text = std::fs::read_to_string(Path::new("..").join(path))?;
        ensure!(
            text.matches(expected.as_str()).count() == count,
            "{path} must contain {expected:?} {count} times"
        );
    }
    Ok(())
}
