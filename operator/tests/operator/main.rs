//! Integration tests of the operator's decisions, writes and status. Only `api_server` needs Kubernetes. They form one binary, so
//! that the same libraries are not compiled into many.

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
