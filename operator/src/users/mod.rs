//! Reconciles `KeyValueUser`s: creates each user's Secret, writes the Redis ACL file that the nodes load, and reports in each user's
//! status whether the user is active.
//!
//! Each reconcile rebuilds the ACL file from all existing users. A deleted user therefore disappears from the file. This avoids the
//! need for a finalizer, which could block the deletion. `quota` divides the space in the file among namespaces.

pub mod acl;
mod quota;
pub(crate) mod reconcile;
mod status;
pub mod tenants;

pub use status::{LoadedUsers, UserNotReady, status};
