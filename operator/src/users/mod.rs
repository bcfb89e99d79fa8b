//! `KeyValueUser`s: each gets its Secret, the nodes of its cluster are told, and its status says whether it works.
//!
//! What nodes are told is made anew from all users that there are. So nothing has to be done when one is deleted: no finalizer can hold that
//! up, and none stays in a cluster.

pub mod line;
mod quota;
pub(crate) mod round;
mod status;

pub use status::{InForce, NotReady, status};
