//! New connections that an overloaded node has accepted, but does not read yet.
//!
//! A node executes the writes that it has read, even if their client has given up. Clients that time out reconnect
//! and repeat their writes, so abandoned writes alone can keep a node overloaded. Refusing some writes of a
//! connection would break their order. A held connection has executed nothing, so it can be refused as a whole.
//!
//! Further connections wait in the kernel's *backlog*, from which the node accepts the oldest first. After a long
//! overload, the backlog has thousands of connections whose clients have given up. If the node executed their
//! requests, it would never reach a connection whose client is still waiting. For a while after a backlog, the
//! node therefore keeps checking each new connection, and refuses it if its client has closed it.
//!
//! At other times, the node serves a closed connection too, because a client may send requests and then close its
//! connection without reading the replies.

use super::admission::Admission;
use super::{ClientIo, Endpoints};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// Interval between calls of [`HeldConnections::review`] while requests wait for their turn.
const REVIEW_INTERVAL: Duration = Duration::from_millis(100);
/// Replaces `REVIEW_INTERVAL` while no requests wait. A connection is then held only until the runtime has noticed
/// whether its client has closed it.
const CHECK_TIME: Duration = Duration::from_millis(1);
/// How long after a backlog new connections are still checked.
const AFTERMATH: Duration = Duration::from_secs(5);
/// A connection is refused after this long, which is before a client with the recommended timeout gives up.
const HOLD_MAX: Duration = Duration::from_secs(4);
/// Maximum number of held connections. Further ones wait in the kernel, because accepting and refusing a connection costs about as
/// much CPU time as a request.
const HELD_MAX: usize = 32;
/// Limits how many closed connections a review refuses while requests wait for their turn. The limit is the number
/// of vacancies in the queue divided by this number, but at least `BUSY_REFUSALS_MIN`. Each refusal lets the node
/// accept another connection, and a small node cannot afford to do that often.
const VACANCIES_PER_REFUSAL: usize = 64;
const BUSY_REFUSALS_MIN: usize = 4;

/// The connections that wait for their admission.
pub(crate) struct HeldConnections<IO> {
    /// The oldest first.
    connections: VecDeque<(IO, Endpoints, Instant)>,
    /// When the node last held `HELD_MAX` connections, had no room for their requests, and had to keep some of them waiting.
    backlog_seen_at: Option<Instant>,
    pub(crate) next_review: Instant,
}

/// The connections that are no longer held.
pub(crate) struct Review<IO> {
    pub(crate) admitted: Vec<(IO, Endpoints)>,
    pub(crate) refused: Vec<IO>,
}

impl<IO: ClientIo> HeldConnections<IO> {
    pub(crate) fn new() -> Self {
        Self { connections: VecDeque::new(), backlog_seen_at: None, next_review: Instant::now() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.connections.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.connections.len() >= HELD_MAX
    }

    fn is_in_aftermath(&self) -> bool {
        self.backlog_seen_at.is_some_and(|at| at.elapsed() < AFTERMATH)
    }

    /// Holds a new connection, or returns it if it can be served at once.
    pub(crate) fn hold(&mut self, io: IO, endpoints: Endpoints, admission: &Admission) -> Option<IO> {
        if self.is_empty() {
            if admission.vacancies() > 0 && !self.is_in_aftermath() {
                return Some(io);
            }
            self.schedule_review(admission);
        }
        self.connections.push_back((io, endpoints, Instant::now()));
        None
    }

    /// Schedules the next review. It comes sooner if no requests wait, because only then does the node have the
    /// time to work through the kernel's backlog.
    fn schedule_review(&mut self, admission: &Admission) {
        self.next_review = Instant::now() + if admission.has_queue() { REVIEW_INTERVAL } else { CHECK_TIME };
    }

    /// Decides which connections to admit and which to refuse.
    ///
    /// Admits one connection for each vacancy in the queue, and at least one. The newest connections are
    /// preferred, because their clients have the most time left to wait for a reply. Refuses the connections whose
    /// clients seem to have given up. While requests wait for their turn, it refuses only a few of those in each
    /// review.
    pub(crate) fn review(&mut self, admission: &Admission) -> Review<IO> {
        let now = Instant::now();
        let was_full = self.is_full();
        let vacancies = admission.vacancies();
        let all_fit = self.connections.len() <= vacancies;
        let is_overloaded = !all_fit || self.is_in_aftermath();
        let mut admitted = Vec::new();
        let mut refused = Vec::new();
        let affordable = (vacancies / VACANCIES_PER_REFUSAL).max(BUSY_REFUSALS_MIN);
        let refusals_max = if admission.has_queue() { affordable } else { HELD_MAX };
        for (io, endpoints, since) in std::mem::take(&mut self.connections).into_iter().rev() {
            let has_given_up = is_overloaded && io.is_read_closed();
            if (has_given_up && refused.len() < refusals_max) || (!all_fit && now - since >= HOLD_MAX) {
                refused.push(io);
            } else if !has_given_up && admitted.len() < vacancies.max(1) {
                admitted.push((io, endpoints));
            } else {
                self.connections.push_front((io, endpoints, since));
            }
        }
        if was_full && !all_fit && !self.is_empty() {
            self.backlog_seen_at = Some(now);
        }
        self.schedule_review(admission);
        admitted.reverse();
        Review { admitted, refused }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::DuplexStream;

    /// A connection whose client has closed it without reading.
    impl ClientIo for DuplexStream {
        fn is_read_closed(&self) -> bool {
            true
        }
    }

    /// Lets new connections arrive, and reviews them. Returns how many are served.
    async fn serve_interval(
        held: &mut HeldConnections<DuplexStream>,
        admission: &Admission,
        arrivals: usize,
    ) -> usize {
        let mut served = 0;
        for _ in 0..arrivals {
            if !held.is_full() {
                served += held.hold(tokio::io::duplex(1).0, Endpoints::default(), admission).iter().len();
            }
        }
        tokio::time::advance(REVIEW_INTERVAL).await;
        served + held.review(admission).admitted.len()
    }

    #[tokio::test(start_paused = true)]
    async fn refusals_end_after_a_backlog_although_requests_still_wait_for_their_turn() {
        for arrivals in [1, 10, HELD_MAX] {
            // The node finishes 200 requests per second, so its queue has room for that many.
            let admission = Admission::default();
            let permits = admission.acquire(20).unwrap();
            (0..permits.count).for_each(|_| admission.release(permits));
            admission.adjust(Some(Duration::ZERO));
            let permits = admission.acquire(1000).unwrap();
            let _turns = Vec::from_iter((0..200).map(|_| admission.acquire(1)));
            let mut held = HeldConnections::new();
            assert_eq!(serve_interval(&mut held, &admission, HELD_MAX).await, 0);

            (0..permits.count).for_each(|_| admission.release(permits));
            assert!(admission.has_queue());
            let started = Instant::now();
            while serve_interval(&mut held, &admission, arrivals).await == 0 {
                assert!(started.elapsed() < AFTERMATH, "the node still refuses {arrivals} connections at a time");
            }
            assert_eq!(started.elapsed(), AFTERMATH);
            assert_eq!(serve_interval(&mut held, &admission, arrivals).await, arrivals);
        }
    }
}
