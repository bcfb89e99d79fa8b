//! End-to-end tests on a real Kubernetes with the operator installed. `make e2e` starts both and runs the tests with `--ignored`.
//! A plain `cargo test` skips them, because it has no cluster.

mod admission;
mod adoption;
mod backups;
mod capacity;
mod credentials;
mod faults;
mod following;
mod from_redis;
mod harness;
mod hosts;
mod life;
mod lifecycle;
mod losses;
mod operations;
mod platform;
mod replacement;
mod restarts;
mod scaling;
mod sidecar;
mod teams;
mod users;
