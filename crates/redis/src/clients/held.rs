//! New connections that an overloaded node has accepted, but does not read yet.
//!
//! A node executes the writes that it has read, even if their client has given up. Clients that time out reconnect and repeat them, so
//! abandoned writes alone can keep a node overloaded. Refusing some writes of a connection would break their order. A held
//! connection has executed nothing, so it can be refused as a whole.

use super::{ClientIo, Endpoints};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between calls of [`HeldConnections::review`].
pub(crate) const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// A connection is refused after this long, which is before a client with the recommended timeout gives up.
const HOLD_MAX: Duration = Duration::from_secs(4);
/// Maximum number of held connections. Further ones wait in the kernel, because accepting and refusing a connection costs about as
/// much CPU time as a request.
const HELD_MAX: usize = 32;

/// The held connections, the oldest first.
pub(crate) struct HeldConnections<IO>(VecDeque<(IO, Endpoints, Instant)>);

/// The connections that are no longer held.
pub(crate) struct Review<IO> {
    pub(crate) admitted: Vec<(IO, Endpoints)>,
    pub(crate) refused: Vec<IO>,
}

impl<IO: ClientIo> HeldConnections<IO> {
    pub(crate) fn new() -> Self {
        Self(VecDeque::new())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= HELD_MAX
    }

    pub(crate) fn push(&mut self, io: IO, endpoints: Endpoints) {
        self.0.push_back((io, endpoints, Instant::now()));
    }

    /// Admits one connection for each vacancy, and at least one. The newest are preferred, because their clients will wait the longest
    /// for a reply. A connection that its client has closed is admitted only if all fit.
    pub(crate) fn review(&mut self, vacancies: usize) -> Review<IO> {
        let (mut admitted, mut refused) = (Vec::new(), Vec::new());
        let (all_fit, now) = (self.0.len() <= vacancies, Instant::now());
        for (io, endpoints, since) in std::mem::take(&mut self.0).into_iter().rev() {
            if !all_fit && (now - since >= HOLD_MAX || io.is_read_closed()) {
                refused.push(io);
            } else if admitted.len() < vacancies.max(1) {
                admitted.push((io, endpoints));
            } else {
                self.0.push_front((io, endpoints, since));
            }
        }
        admitted.reverse();
        Review { admitted, refused }
    }
}
