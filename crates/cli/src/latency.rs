//! The part of `kubectl annulus explain` that says why requests are slow.

use crate::cluster::Kubernetes;
use crate::node::Request;
use serde::Deserialize;
use std::time::Duration;

/// The rest of the explanation does not need a node, and must not wait long for one.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The response of `/ui/doctor.json`.
#[derive(Deserialize)]
struct Diagnosis {
    findings: Vec<String>,
    summary: String,
}

/// Returns the findings of `LATENCY DOCTOR`. Returns nothing if the caller may not reach a node, or none responds.
pub async fn explain(kubernetes: &Kubernetes, cluster: &str) -> String {
    let request = Request { cluster, user: None, path: "/ui/doctor.json", timeout: TIMEOUT };
    let Ok(Diagnosis { findings, summary }) = request.send(kubernetes).await else { return String::new() };
    let findings = String::from_iter(findings.iter().map(|finding| format!("\n  - {finding}")));
    format!("\n\nLatency: {summary}{findings}")
}
