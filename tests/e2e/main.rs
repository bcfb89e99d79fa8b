//! End-to-end tests on a real Kubernetes cluster with the operator installed. `make e2e` starts the cluster, installs the operator,
//! and runs the tests with `--ignored`. A plain `cargo test` does not build them, because it has no cluster.
//!
//! `life` takes one Annulus cluster from creation to deletion, whereas `lifecycle` tests what deletion does to the volumes. In
//! `adoption`, a recreated cluster reuses its old volumes. `following` tests standby clusters, and `losses` tests accidental
//! deletions. `harness` and `hosts` contain helpers.

mod admission;
mod adoption;
mod archive;
mod autoscaling;
mod backups;
mod capacity;
mod cart;
mod credentials;
mod failure_domains;
mod faults;
mod following;
mod from_redis;
mod harness;
mod hibernation;
mod hosts;
mod hot_keys;
mod life;
mod lifecycle;
mod local_reads;
mod losses;
mod migration;
mod operations;
mod platform;
mod provider;
mod quotas;
mod rejections;
mod replacement;
mod restarts;
mod scaling;
mod sick;
mod sidecar;
mod teams;
mod upgrade;
mod users;
