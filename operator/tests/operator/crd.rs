//! Checks that the CRD files in the repository match the CRDs that the operator generates from its Rust types.

use annulus_operator::crd;

/// These paths are symlinks to the CRD files in the Helm chart.
const CHECKED_IN: [&str; 2] = [
    include_str!("../../../crds/keyvalueclusters.annulus.dev.yaml"),
    include_str!("../../../crds/keyvalueusers.annulus.dev.yaml"),
];

#[test]
fn the_crds_are_up_to_date() {
    assert!(CHECKED_IN == crd::yaml().unwrap(), "the CRDs are out of date; run: make crds");
}

/// `kubectl apply` stores a copy of the CRD in an annotation, and annotations are limited to 256 KiB. This test leaves some headroom.
#[test]
fn crd_is_small_enough_for_kubectl_apply() {
    let key_value_cluster_crd = crd::definition();
    let json = serde_json::to_string(&key_value_cluster_crd).unwrap();
    assert!(json.len() < 200 << 10, "{} bytes", json.len());
}
