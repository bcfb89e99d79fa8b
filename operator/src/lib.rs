//! The Annulus operator. It reconciles a `KeyValueCluster` into a `StatefulSet` of nodes, and sends the nodes the *ring*: the
//! document that lists the members and assigns partitions to them.
//!
//! Each reconciliation has six steps:
//!
//! 1. [`observe`] the cluster's Kubernetes objects, its pods, and the status of each node.
//! 2. [`validate`] the spec.
//! 3. [`build`] the desired objects.
//! 4. Plan at most one action, with the planner, [`annulus_planner`].
//! 5. [`apply`] the action.
//! 6. Update the [`status`].
//!
//! The planner, `build`, `validate` and `status` perform no I/O. All durable state is in Kubernetes objects, so the operator can
//! crash at any point and its replacement continues. A separate controller, [`users`], reconciles `KeyValueUser`s.
//!
//! Other modules whose names may not be obvious:
//!
//! * `ca_copies` copies a cluster's CA certificate into the namespaces of applications.
//! * `check` verifies, for `helm test`, that the API server is set up for the operator.
//! * `jobs` plans backup and restore Jobs. `location` parses their URLs, and `schedule` evaluates the cron schedule of backups.
//! * `rejection` tracks which desired objects the API server has rejected.
//! * `token_keys` fetches the public keys with which nodes verify `ServiceAccount` tokens.
#![forbid(unsafe_code)]

pub mod api_server;
pub mod apply;
pub mod build;
pub mod ca_copies;
pub mod check;
pub mod controller;
pub mod crd;
pub mod credentials;
pub mod events;
pub mod http;
pub mod jobs;
pub mod leader;
pub mod location;
pub mod metrics;
pub mod nodes;
pub mod observe;
pub mod ownership;
pub mod quantity;
pub mod rejection;
pub mod schedule;
pub mod status;
pub mod token_keys;
pub mod users;
pub mod validate;
