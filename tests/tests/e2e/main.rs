//! End-to-end tests on a real Kubernetes with the operator installed. `make e2e` brings both up and runs these with
//! `--ignored`; a plain `cargo test` passes them over, since there is nothing to run them on.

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
mod replacement;
mod restarts;
mod scaling;
mod sidecar;
mod teams;
mod users;
