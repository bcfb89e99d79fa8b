//! Tests that run the `kubectl-annulus` binary.

use std::process::Command;

#[test]
fn missing_kubeconfig_is_reported() {
    let output = Command::new(env!("CARGO_BIN_EXE_kubectl-annulus"))
        .args(["status", "demo"])
        .env_clear()
        .env("KUBECONFIG", "/nowhere/config")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains("kubeconfig"), "{said}");
}
