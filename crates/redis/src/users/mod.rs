//! Users, permissions and authentication.
//!
//! `user` defines one user and its permissions, and `acl` holds the current users. They come from the cluster's ACL file (`acl_file`)
//! and from `KeyValueUser` resources (`operator_users`).

pub(crate) mod acl;
pub(crate) mod acl_file;
pub(crate) mod login_limiter;
pub(crate) mod operator_users;
pub(crate) mod service_account;
pub(crate) mod user;
