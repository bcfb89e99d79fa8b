//! Reconciles `KeyValueUser`s: creates each user's Secret, writes the nodes' users file, and reports in the status whether the
//! user is active.
//!
//! The file is rebuilt from all existing users each time. Deleting a user therefore needs no finalizer that could block it, and
//! leaves nothing behind in the cluster.

pub mod acl;
mod quota;
pub(crate) mod reconcile;
mod status;

pub use status::{LoadedUsers, UserNotReady, status};
