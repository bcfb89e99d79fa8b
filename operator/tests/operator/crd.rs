//! Checks that the committed CRDs match the operator's types.

use annulus_operator::crd;

/// These paths are symlinks to the chart's CRDs.
const CHECKED_IN: [&str; 2] = [
    include_str!("../../../crds/keyvalueclusters.annulus.dev.yaml"),
    include_str!("../../../crds/keyvalueusers.annulus.dev.yaml"),
];

#[test]
fn the_crds_are_up_to_date() {
    assert!(CHECKED_IN == crd::yaml().unwrap(), "the CRDs are out of date; run: make crds");
}

/// `kubectl apply` stores the object in an annotation, and annotations are limited to 256 KiB.
#[test]
fn crd_is_small_enough_for_kubectl_apply() {
    let json = serde_json::to_string(&crd::definition()).unwrap();
    assert!(json.len() < 200 << 10, "{} bytes", json.len());
}
