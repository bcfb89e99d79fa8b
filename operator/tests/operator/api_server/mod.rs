//! Tests the operator against a real API server with its StatefulSet, garbage collection and disruption controllers, but without
//! kubelets. The tests assign pod addresses, and simulate the nodes over gRPC.
//!
//! They are ignored by default, because `KUBECONFIG` must point to an API server that has the CRD and no other operator in the
//! same namespace. `make e2e` runs them before it enables the installed operator, with
//! `cargo test --workspace --test operator -- --ignored --test-threads=1`

mod crashes;
mod faults;
mod fixture;
mod kubelet;
mod lifecycle;
mod reconciles;
mod rejections;
mod transitions;
mod trust;
