//! Describes this node's faults for its log, its status, its metrics and the ring page.

use super::{Diagnosis, Peer, Peers};
use annulus_proto::v1::Symptom;
use dynamo::fitness::Cause;
use std::sync::Arc;
use std::time::Duration;

/// How long the other nodes may take to confirm that a peer is down, once this node has reported it.
const CONFIRMATION_TIME: Duration = Duration::from_secs(2);
/// Maximum number of members that a message names.
const NAMES_MAX: usize = 5;

impl Peers {
    /// Whether a member may be running: this node or a peer reaches it, or this node is itself cut off.
    #[must_use]
    pub fn may_be_running(&self, member: &Peer) -> bool {
        member.is_up() || self.diagnosis().is_in_minority || is_reached(&self.all(), member)
    }

    /// Returns the faults that the node has now.
    #[must_use]
    pub fn symptoms(&self) -> Vec<Symptom> {
        let present = self.check_symptoms().into_iter().filter_map(|(reason, message)| Some((reason, message?)));
        present.map(|(reason, message)| Symptom { reason: reason.to_owned(), message }).collect()
    }

    /// Returns every reason, with a message if the node has that fault.
    #[must_use]
    pub fn check_symptoms(&self) -> [(&'static str, Option<String>); 9] {
        let Diagnosis { unfit, is_isolated, .. } = self.diagnosis();
        let clock = self.clock_status();
        let peers = self.all();
        let unlinked = self.own_standing.borrow().unlinked.clone();
        let when = |is_present: bool, message: &str| is_present.then(|| message.to_owned());
        [
            ("SlowCommits", when(unfit == Some(Cause::Commits), "its disk writes are slow or hang")),
            ("SlowReads", when(unfit == Some(Cause::Reads), "its disk reads are slow or hang")),
            ("StorageErrors", when(unfit == Some(Cause::StorageErrors), "its disk returns errors")),
            ("SlowCpu", when(unfit == Some(Cause::Cpu), "it gets too little CPU time")),
            ("SlowNetwork", when(unfit == Some(Cause::Network), "its network is slow")),
            ("ClockUnconfirmed", when(clock.is_unconfirmed, "no majority of the members has confirmed its clock")),
            ("WrongClock", when(clock.is_overruled, "its host's clock is wrong, so it uses the majority's time")),
            ("MissingLinks", missing_links(&peers, &unlinked)),
            ("Isolated", is_isolated.then(|| cannot_connect("any member", peers.iter()))),
        ]
    }
}

/// Names the unlinked members that another peer can reach. The others are down or sick, which is no fault of this node.
fn missing_links(peers: &[Arc<Peer>], unlinked: &[u32]) -> Option<String> {
    let is_missing = |peer: &&Arc<Peer>| {
        unlinked.contains(&peer.index.0.into())
            && peer.is_unlinked_for(CONFIRMATION_TIME)
            && !peer.is_unfit()
            && is_reached(peers, peer)
    };
    let mut names: Vec<&str> = peers.iter().filter(is_missing).map(|peer| peer.name()).collect();
    names.sort_unstable();
    let others = if names.len() > NAMES_MAX { " and others" } else { "" };
    names.truncate(NAMES_MAX);
    (!names.is_empty()).then(|| cannot_connect(&(names.join(", ") + others), peers.iter().filter(is_missing)))
}

/// Describes failed connections, with one of their errors.
fn cannot_connect<'a>(names: &str, peers: impl Iterator<Item = &'a Arc<Peer>>) -> String {
    let error = peers.filter_map(|peer| peer.connect_error.lock().clone()).min();
    format!("it cannot connect to {names}{}", error.map(|error| format!(": {error}")).unwrap_or_default())
}

/// Whether one of the peers can connect to a member.
fn is_reached(peers: &[Arc<Peer>], member: &Peer) -> bool {
    peers.iter().any(|peer| peer.is_up() && !peer.reports_unlinked(member.index))
}
