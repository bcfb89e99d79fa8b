//! Guesses the replies of commands on keys that have not been read yet, so that a speculative run gets further.
//!
//! Such a key looks missing, which ends a loop such as `sum = sum + redis.call('GET', prefix .. id)` at its first unread key. The
//! reply that the same call got for an earlier key usually has the form that the script expects. A wrong guess only reads keys that
//! are not needed, because the run is discarded.

use crate::catalogue::table::Id;
use crate::protocol::reply::Reply;

/// The first calls of a script are not recorded. Most scripts make only a few, and have no loop.
const UNRECORDED_CALLS: usize = 8;
/// Maximum number of call sites that are recorded.
const SITES_MAX: usize = 64;
/// Maximum size in bytes of a recorded reply.
const REPLY_BYTES_MAX: usize = 64 << 10;

/// The replies that one run of a script has received.
#[derive(Default)]
pub(super) struct Guesses {
    calls: usize,
    sites: Vec<(CallSite, History)>,
}

/// A command, and the line of the script that calls it.
pub(super) type CallSite = (Id, Option<usize>);

struct History {
    last_reply: Reply,
    /// Each real reply allows one guess. A loop whose end depends on the data that it reads then locks at most
    /// twice as many keys as it needs.
    guesses_left: usize,
}

impl Guesses {
    /// Records a reply that was computed from real data.
    pub(super) fn record(&mut self, site: impl FnOnce() -> CallSite, reply: &Reply) {
        self.calls += 1;
        if self.calls <= UNRECORDED_CALLS || reply.bytes() > REPLY_BYTES_MAX {
            return;
        }
        let site = site();
        if let Some(history) = self.history_of(site) {
            history.last_reply.clone_from(reply);
            history.guesses_left += 1;
        } else if self.sites.len() < SITES_MAX {
            self.sites.push((site, History { last_reply: reply.clone(), guesses_left: 1 }));
        }
    }

    /// Returns a plausible reply for a call on an unread key.
    pub(super) fn guess(&mut self, site: CallSite) -> Option<Reply> {
        let history = self.history_of(site)?;
        history.guesses_left = history.guesses_left.checked_sub(1)?;
        Some(history.last_reply.clone())
    }

    fn history_of(&mut self, site: CallSite) -> Option<&mut History> {
        self.sites.iter_mut().find(|(known, _)| *known == site).map(|(_, history)| history)
    }
}
