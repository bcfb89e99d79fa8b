//! Integration tests of the operator's decisions, its writes to the Kubernetes API, and the status that it reports. Only
//! `api_server` needs Kubernetes. `fake_api` is a fake API server, and `world` is an in-memory cluster for the other tests.
//!
//! All tests are in one binary, so that the libraries are linked only once.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod api_server;
mod backups;
mod capacity;
mod closed_loop;
mod crd;
mod decision_table;
mod fake_api;
mod fuzz;
mod guests;
mod losses;
mod objects;
mod ownership;
mod pairs;
mod rbac;
mod service_accounts;
mod standby;
mod status;
mod stored_ring;
mod users;
mod world;
