//! Tests that lost volumes are rebuilt while the API server rejects some of the cluster's objects.

use crate::harness::{Failures, WAIT_TIMEOUT, clean_up, cluster, load, verify, wait_for_condition};
use crate::hosts::destroy_volumes;
use annulus_tests::kvc::kubectl_ok;

/// Rejects every update of the cluster's objects, except for the ring.
const FREEZE: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: annulus-test-freeze}
spec:
  matchConstraints:
    namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: rejections}}
    resourceRules:
      - {apiGroups: ["*"], apiVersions: ["*"], operations: [UPDATE], resources: [statefulsets, services, secrets, poddisruptionbudgets]}
  validations: [{expression: "false", message: changes are frozen}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: annulus-test-freeze}
spec: {policyName: annulus-test-freeze, validationActions: [Deny]}
"#;

#[tokio::test]
#[ignore = "needs a Kubernetes: make e2e"]
async fn rejected_objects_are_reported_and_do_not_stop_repair() -> anyhow::Result<()> {
    let kvc = cluster("rejections", 3, "zones: {topologyKey: kubernetes.io/hostname}").await?;
    let (addresses, workload) = load(&kvc).await?;
    kvc.patch(r#"{"spec": {"podTemplate": {"env": [{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]}}}"#)
        .await?;
    wait_for_condition(&kvc, "Valid", "False SpecRefused: the API server rejects spec.podTemplate.env: duplicate")
        .await?;
    destroy_volumes(&kvc, &["kv-1".to_owned()]).await?;

    kvc.apply(FREEZE).await?;
    let frozen = async {
        kvc.patch(r#"{"spec": {"podTemplate": null}}"#).await?;
        wait_for_condition(&kvc, "Valid", "changes are frozen").await?;
        kvc.scale(4).await?;
        destroy_volumes(&kvc, &["kv-2".to_owned()]).await
    };
    let result = frozen.await;
    kubectl_ok(&["delete", "-f", "-"], FREEZE).await?;
    result?;
    kvc.wait_until_settled(4, WAIT_TIMEOUT).await?;
    verify(&addresses, workload, Failures::Some).await?;
    clean_up(&kvc).await
}
