//! The connection state that a proxy tracks, so that it can transparently fail a client over to another node.

mod frame;
mod kept;
mod rest_of_time;
mod session;

pub(crate) use frame::KILLED;
pub use kept::Room;
pub use session::{End, Next, Session};
