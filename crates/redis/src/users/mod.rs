//! Users, permissions and authentication.

pub(crate) mod acl;
pub(crate) mod acl_file;
pub(crate) mod login_limiter;
pub(crate) mod operator_users;
pub(crate) mod service_account;
pub(crate) mod user;
