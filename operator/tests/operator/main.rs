//! Integration tests of the operator's decisions, its writes to the Kubernetes API, and the status that it reports. Only
//! `api_server` needs Kubernetes. The other tests can use `fake_api`, a fake API server, and `world`, an in-memory cluster.
//!
//! `closed_loop` runs the operator's decisions against `world`, and `pairs` interrupts each kind of change with every other.
//! `guests` tests how backup and restore Jobs are built, and `losses` tests the loss of volumes, hosts and data.
//!
//! All tests are in one binary, so that the libraries are linked only once.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod api_server;
mod archive;
mod backups;
mod capacity;
mod closed_loop;
mod crd;
mod decision_table;
mod fake_api;
mod fuzz;
mod guests;
mod hibernation;
mod hosts;
mod ineffective;
mod losses;
mod migration;
mod node_arguments;
mod objects;
mod ownership;
mod pairs;
mod rbac;
mod removed_names;
mod resources;
mod service_accounts;
mod sick;
mod skipped_keys;
mod stalls;
mod standby;
mod status;
mod stored_ring;
mod tenants;
mod upgrade;
mod users;
mod world;
