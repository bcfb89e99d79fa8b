//! Exchanges [standings](dynamo::ranking) with the peers, and ranks replicas by them. Every choice of a *first replica* is made here.

use super::{Diagnosis, Peer, Peers};
use crate::ring_state::InstalledRing;
use annulus_proto::v1 as proto;
use dynamo::fitness::Cause;
use dynamo::preference::{MemberIndex, Members};
use dynamo::ranking::{Marks, Ranking, Standing};
use dynamo::ring::Member;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// How long a peer still counts as unfit after its stream has closed. A node that stalls may lose its streams repeatedly.
const UNFIT_MEMORY: Duration = Duration::from_secs(15);

impl Peers {
    /// Returns the current ranking.
    #[must_use]
    pub fn ranking(&self) -> Arc<Ranking> {
        self.ranking.load_full()
    }

    /// Whether a member is this node, or a peer that [is up](Peer::is_up).
    #[must_use]
    pub fn is_up(&self, installed: &InstalledRing, member: MemberIndex) -> bool {
        let is_peer_up =
            |member: &Member| self.peers.read().get(&member.incarnation).is_some_and(|peer| peer.is_up());
        installed.me == Some(member) || installed.view.member(member).is_some_and(is_peer_up)
    }

    /// Returns the best replica in `list` that is up, which may be this node.
    #[must_use]
    pub fn first_replica(&self, installed: &InstalledRing, list: &[MemberIndex]) -> Option<MemberIndex> {
        let ranking = self.ranking.load();
        let first = ranking.first(list, |member| self.is_up(installed, member))?;
        if installed.me != Some(first) || !ranking.is_unfit(first) || !self.diagnosis().is_dispensable {
            return Some(first);
        }
        // After each of its own stalls, a sick node finds all peers silent. It must not take the lead back because of that.
        let may_reply = |peer: Arc<Peer>| peer.is_connected() || peer.is_connecting();
        ranking.first(list, |member| member == first || self.by_index(member).is_some_and(may_reply))
    }

    /// Returns the replica in `list` that a read queries first.
    pub(crate) fn first_other_replica(
        &self,
        installed: &InstalledRing,
        list: &[MemberIndex],
    ) -> Option<MemberIndex> {
        self.query_order(installed, list).into_iter().find(|&member| self.is_up(installed, member))
    }

    /// Returns all replicas in `list`, the best first, whether or not they are up.
    pub(crate) fn ranked(&self, list: &[MemberIndex]) -> Members {
        self.ranking.load().order(list)
    }

    /// Returns the other replicas in `list`, in the order in which a read queries them.
    pub(crate) fn query_order(&self, installed: &InstalledRing, list: &[MemberIndex]) -> Members {
        let ranking = self.ranking.load();
        let mut order = ranking.order(list);
        // Keep the first replica in front, because it may hold a lease. Any other replica can confirm the first
        // one's copy, so order the others to avoid this node's own slow links.
        if let (Some(me), [_, others @ ..]) = (installed.me, &mut order[..])
            && ranking.has_marked_peers()
        {
            others.sort_by_key(|&member| (ranking.penalty(list, member).sickness, ranking.marks(me, member)));
        }
        order.retain(|member| installed.me != Some(*member));
        order
    }

    /// Whether any peer has reported a full disk. This is cheap enough for every write.
    pub(crate) fn has_full_peers(&self) -> bool {
        self.has_full_peers.load(Relaxed)
    }

    /// Whether this node reports that it cannot connect to some member.
    pub(crate) fn reports_unlinked_peers(&self) -> bool {
        !self.own_standing.borrow().unlinked.is_empty()
    }

    /// Records what a peer has reported.
    pub(super) fn set_standing(&self, peer: &Peer, standing: proto::Standing) {
        let current = from_message(&standing);
        let previous = from_message(&std::mem::replace(&mut *peer.standing.lock(), standing));
        // Ping the members to which the peer has just lost its link. An idle stream would detect their failure
        // only after many seconds. Until then, this node would seem to have more links than the other nodes.
        let newly_unlinked = &current.unlinked - &previous.unlinked;
        newly_unlinked.into_iter().filter_map(|member| self.by_index(member)).for_each(|peer| peer.send_ping());
        // A member counts as slow only if most nodes agree, including nodes that send it no requests. So if the
        // peer's mark on a member has changed and now differs from this node's, record a dispute about that
        // member.
        let changed = &current.marks.peers ^ &previous.marks.peers;
        let differing = &current.marks.peers ^ &self.own_marks.lock().peers;
        for disputed in changed.intersection(&differing).filter_map(|&member| self.by_index(member)) {
            disputed.measurements.lock().record_dispute();
        }
        self.update_standings();
    }

    /// Recomputes this node's standing and the ranking, and sends any change to the peers.
    pub(super) fn update_standings(&self) {
        // The channel's lock orders concurrent updates.
        self.own_standing.send_if_modified(|own| {
            let peers = self.all();
            let current = self.current_standing(&peers);
            let has_changed = *own != current;
            // When the first link is lost, ping all peers. This node itself may be cut off, which its idle streams
            // would show only after many seconds.
            if own.unlinked.is_empty() && !current.unlinked.is_empty() {
                peers.iter().for_each(|peer| peer.send_ping());
            }
            *own = current;
            self.has_full_peers.store(peers.iter().any(|peer| peer.standing.lock().is_disk_full), Relaxed);
            let ranking = self.rank(own, &peers);
            if ranking != **self.ranking.load() {
                self.ranking.store(Arc::new(ranking));
            }
            has_changed
        });
    }

    fn current_standing(&self, peers: &[Arc<Peer>]) -> proto::Standing {
        let is_lost = |peer: &Peer| !peer.has_stream() && !peer.is_connecting();
        // If a peer already reports a disconnected member as unlinked, report it too, without waiting for a
        // reconnection. All nodes then report a dead member at once.
        let is_reported = |lost: &Peer| peers.iter().any(|peer| peer.reports_unlinked(lost.index));
        let unlinked = peers.iter().filter(|peer| !peer.is_connected() && (is_lost(peer) || is_reported(peer)));
        let Diagnosis { unfit, is_storage_down, .. } = self.diagnosis();
        proto::Standing {
            is_unfit: unfit.is_some() || self.clock_status().is_unconfirmed,
            // A slow read may block a runtime thread.
            is_slow_to_reply: matches!(unfit, Some(Cause::Cpu | Cause::Network | Cause::Reads)),
            is_storage_down,
            is_disk_full: !self.replica.committer().has_disk_space(),
            unlinked: unlinked.map(|peer| peer.index.0.into()).collect(),
            marks: marks_to_message(&self.own_marks.lock()),
        }
    }

    fn rank(&self, own: &proto::Standing, peers: &[Arc<Peer>]) -> Ranking {
        let me = self.ring.with_current(|installed| installed.me).flatten();
        let of_peers = peers.iter().map(|peer| (peer.index, peer.current_standing()));
        of_peers.chain(me.map(|me| (me, from_message(own)))).collect()
    }
}

impl Peer {
    fn current_standing(&self) -> Standing {
        let is_unfit = self.is_unfit();
        Standing { is_unfit, ..from_message(&self.standing.lock()) }
    }

    /// Whether the peer has reported that it cannot connect to a member.
    pub(super) fn reports_unlinked(&self, member: MemberIndex) -> bool {
        self.standing.lock().unlinked.contains(&member.0.into())
    }

    /// Whether the peer has reported that it is unfit.
    pub(crate) fn is_unfit(&self) -> bool {
        !self.is_unlinked_for(UNFIT_MEMORY) && self.standing.lock().is_unfit
    }

    /// Whether the peer is up, and has not reported that its storage hangs or fails.
    #[must_use]
    pub fn can_store(&self) -> bool {
        self.is_up() && !self.standing.lock().is_storage_down
    }

    /// Whether the peer is up, and has reported that its disk refuses new data.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.standing.lock().is_disk_full && self.is_up()
    }

    /// Whether the peer can be expected to answer a request quickly, if that needs no disk.
    #[must_use]
    pub fn is_responsive(&self) -> bool {
        self.is_up() && !self.standing.lock().is_slow_to_reply
    }
}

fn from_message(standing: &proto::Standing) -> Standing {
    let marks = standing.marks.as_ref().map(|marks| Marks {
        peers: members(&marks.peers),
        has_slow_commits: marks.has_slow_commits,
        is_overloaded: marks.is_overloaded,
    });
    Standing {
        is_unfit: standing.is_unfit,
        unlinked: members(&standing.unlinked),
        marks: marks.unwrap_or_default(),
    }
}

fn members(indexes: &[u32]) -> BTreeSet<MemberIndex> {
    indexes.iter().filter_map(|&index| u16::try_from(index).ok().map(MemberIndex)).collect()
}

fn marks_to_message(marks: &Marks) -> Option<proto::Marks> {
    (*marks != Marks::default()).then(|| proto::Marks {
        peers: marks.peers.iter().map(|member| member.0.into()).collect(),
        has_slow_commits: marks.has_slow_commits,
        is_overloaded: marks.is_overloaded,
    })
}
