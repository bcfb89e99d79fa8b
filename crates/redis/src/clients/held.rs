//! New connections that an overloaded node has accepted, but does not read yet.
//!
//! A node executes the writes that it has read, even if their client has given up. Clients that time out reconnect and repeat them, so
//! abandoned writes alone can keep a node overloaded. Refusing some writes of a connection would break their order. A held
//! connection has executed nothing, so it can be refused as a whole.
//!
//! The kernel hands out the oldest connections first, so after an overload it has thousands whose clients have given up. If the node
//! executed their requests, it would never reach a connection in time. It therefore keeps checking new connections for a while.

use super::admission::Admission;
use super::{ClientIo, Endpoints};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between calls of [`HeldConnections::review`] while requests wait for their turn.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// Otherwise a connection is held only until the runtime has noticed whether its client has closed it.
const CHECK_TIME: Duration = Duration::from_millis(1);
/// How long after an overload new connections are still checked.
const AFTERMATH: Duration = Duration::from_secs(5);
/// A connection is refused after this long, which is before a client with the recommended timeout gives up.
const HOLD_MAX: Duration = Duration::from_secs(4);
/// Maximum number of held connections. Further ones wait in the kernel, because accepting and refusing a connection costs about as
/// much CPU time as a request.
const HELD_MAX: usize = 32;
/// While requests wait for their turn, a review refuses one closed connection for this many vacancies, but at least
/// `BUSY_REFUSALS_MIN`. Each makes room to accept another one, which a small node cannot afford often.
const VACANCIES_PER_REFUSAL: usize = 64;
const BUSY_REFUSALS_MIN: usize = 4;

/// The connections that wait for their admission.
pub(crate) struct HeldConnections<IO> {
    /// The oldest first.
    connections: VecDeque<(IO, Endpoints, Instant)>,
    /// When the overload was last seen.
    overloaded_at: Option<Instant>,
    pub(crate) next_review: Instant,
}

/// The connections that are no longer held.
pub(crate) struct Review<IO> {
    pub(crate) admitted: Vec<(IO, Endpoints)>,
    pub(crate) refused: Vec<IO>,
}

impl<IO: ClientIo> HeldConnections<IO> {
    pub(crate) fn new() -> Self {
        Self { connections: VecDeque::new(), overloaded_at: None, next_review: Instant::now() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.connections.len() >= HELD_MAX
    }

    /// Holds a new connection, or returns it if it can be served at once.
    pub(crate) fn hold(&mut self, io: IO, endpoints: Endpoints, admission: &Admission) -> Option<IO> {
        if self.is_empty() {
            if admission.vacancies() > 0 && self.overloaded_at.is_none_or(|at| at.elapsed() >= AFTERMATH) {
                return Some(io);
            }
            self.schedule_review(admission);
        }
        self.connections.push_back((io, endpoints, Instant::now()));
        None
    }

    /// Only a node without waiting requests has the time to work off the kernel's connections.
    fn schedule_review(&mut self, admission: &Admission) {
        let is_busy = admission.has_queue();
        self.next_review = Instant::now() + if is_busy { REVIEW_INTERVAL } else { CHECK_TIME };
        self.overloaded_at = self.overloaded_at.max(is_busy.then(Instant::now));
    }

    /// Admits one connection for each vacancy, and at least one. The newest are preferred, because their clients will wait the longest
    /// for a reply. Refuses those that their clients have closed, a busy node only a few.
    pub(crate) fn review(&mut self, admission: &Admission) -> Review<IO> {
        let (mut admitted, mut refused, vacancies) = (Vec::new(), Vec::new(), admission.vacancies());
        let (all_fit, now) = (self.connections.len() <= vacancies, Instant::now());
        let affordable = (vacancies / VACANCIES_PER_REFUSAL).max(BUSY_REFUSALS_MIN);
        let refusals_max = if admission.has_queue() { affordable } else { HELD_MAX };
        for (io, endpoints, since) in std::mem::take(&mut self.connections).into_iter().rev() {
            let is_closed = io.is_read_closed();
            if (is_closed && refused.len() < refusals_max) || (!all_fit && now - since >= HOLD_MAX) {
                refused.push(io);
            } else if !is_closed && admitted.len() < vacancies.max(1) {
                admitted.push((io, endpoints));
            } else {
                self.connections.push_front((io, endpoints, since));
            }
        }
        self.schedule_review(admission);
        admitted.reverse();
        Review { admitted, refused }
    }
}
