//! Reads many keys with one query for each peer, whatever their preference lists.
//!
//! This covers the two usual cases: r − 1 replicas confirm the local copy, or the first replica returns its copy under a read lease.
//! Any other key is read on its own, and so is a key whose query fails, stalls, finds a difference or omits it.

use super::KeyRead;
use super::large::SMALL_BYTES_MAX;
use super::query::STALL_CHECK_INTERVAL;
use crate::coordinator::Coordinator;
use crate::peers::{Peer, PeerResult};
use crate::quorum::QuorumClient;
use crate::quorum::codec::decode_object;
use crate::replica::NodeId;
use crate::ring_state::InstalledRing;
use annulus_proto::v1::{Found, Read, reply, request::Operation};
use annulus_store::{Consistency, RequestError};
use bytes::Bytes;
use dynamo::object::Object;
use dynamo::preference::MemberIndex;
use futures::FutureExt;
use futures::future::{join, join_all};
use smallvec::SmallVec;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How far the read of one key has come.
enum Progress {
    Done(Result<Object, RequestError>),
    /// The copy is the result once this many more peers have confirmed it. Without a local copy, a leaseholder provides it.
    Awaiting {
        copy: Option<Bytes>,
        peers: usize,
    },
    /// The key is being read on its own.
    Alone,
}

/// The query to one peer.
struct Query {
    member: MemberIndex,
    peer: Arc<Peer>,
    /// Whether the peer will probably respond under a lease.
    expects_lease: bool,
    read: Read,
    /// For each item, the position of its key, and its hash slot.
    keys: SmallVec<(usize, u16), 16>,
}

struct Group<'a> {
    quorum: &'a Arc<QuorumClient>,
    installed: Arc<InstalledRing>,
    started: Instant,
    queries: Vec<Query>,
}

impl Coordinator {
    /// Reads keys concurrently and independently of each other.
    pub async fn read_all(&self, keys: Vec<Bytes>, options: Consistency) -> Vec<Result<Object, RequestError>> {
        match &keys[..] {
            [key] => vec![self.read(key.clone(), options).await],
            keys => self.read_group(keys, options).await,
        }
    }

    async fn read_group(&self, keys: &[Bytes], options: Consistency) -> Vec<Result<Object, RequestError>> {
        let quorum = &self.quorum;
        let uses_local_copies = self.uses_local_copies(options);
        quorum.replica.clock.wall.settled().await;
        quorum.replica.data.prefetch(keys.iter().filter(|_| uses_local_copies)).await;
        let Ok(installed) = quorum.installed() else { return vec![Err(RequestError::NoRing); keys.len()] };
        let started = Instant::now();
        let mut group = Group { quorum, installed, started, queries: Vec::new() };
        let mut start = |position, key: &Bytes| {
            let token = group.installed.view.token(key);
            let permit = uses_local_copies.then(|| quorum.replica.try_permit(token, key));
            let key_read = self.key_read(&group.installed, (token, key), options, permit.flatten());
            match self.read_locally(&group.installed, &key_read) {
                Some(object) => Some(Progress::Done(Ok(object))),
                None => group.add(position, &key_read),
            }
        };
        let mut reads: Vec<_> = keys
            .iter()
            .enumerate()
            .map(|(position, key)| start(position, key).unwrap_or(Progress::Alone))
            .collect();
        let read_alone = |reads: &[Progress], is_selected: fn(&Progress) -> bool| {
            let positions: Vec<_> = (0..keys.len()).filter(|&position| is_selected(&reads[position])).collect();
            join_all(positions.into_iter().map(|position| {
                self.read_since(keys[position].clone(), options, Some(started))
                    .map(move |read| (position, read.map(|found| found.object)))
            }))
        };
        let ungrouped = read_alone(&reads, |read| matches!(read, Progress::Alone));
        let unconfirmed = async {
            group.run(keys, &mut reads).await;
            read_alone(&reads, |read| matches!(read, Progress::Awaiting { .. })).await
        };
        let (unconfirmed, ungrouped) = join(unconfirmed, ungrouped).await;
        for (position, read) in ungrouped.into_iter().chain(unconfirmed) {
            reads[position] = Progress::Done(read);
        }
        reads
            .into_iter()
            .filter_map(|read| if let Progress::Done(result) = read { Some(result) } else { None })
            .collect()
    }
}

impl Group<'_> {
    /// Adds a key to the queries. Returns `None` if it must be read on its own.
    fn add(&mut self, position: usize, key_read: &KeyRead) -> Option<Progress> {
        let quorum = self.quorum;
        let &KeyRead { ref key, token, placement_epoch, needed, .. } = key_read;
        let copy = match key_read.read_permit {
            Some(permit) => {
                Some(quorum.replica.read(permit, |local| local.object(token, key, placement_epoch)).ok()??)
            }
            None if key_read.accepts_lease => None,
            None => return None,
        };
        let replicas = quorum.peers.query_order(&self.installed, &self.installed.placement(token).preference);
        let peers = needed - 1;
        let queries: SmallVec<usize, 2> =
            replicas.into_iter().filter_map(|member| self.query_for(member)).take(peers).collect();
        if queries.len() < peers || (copy.is_none() && !self.queries[*queries.first()?].expects_lease) {
            return None;
        }
        for index in queries {
            let query = &mut self.queries[index];
            if key_read.is_lease_eligible {
                quorum.record_lease_miss(&query.peer);
            }
            query.read.accepts_lease |= copy.is_none();
            if copy.is_none() || query.keys.is_empty() {
                query.read.bytes_max += SMALL_BYTES_MAX as u64;
            }
            query.read.items.push(key_read.item(copy.as_ref()));
            query.keys.push((position, token.slot()));
        }
        Some(Progress::Awaiting { copy: copy.map(|copy| copy.value), peers })
    }

    /// Returns the index of the query to a member, or `None` if that is this node or is down.
    fn query_for(&mut self, member: MemberIndex) -> Option<usize> {
        if self.installed.me == Some(member) {
            return None;
        }
        self.queries.iter().position(|query| query.member == member).or_else(|| {
            let peer = self.quorum.peers.by_index(member).filter(|peer| peer.is_up())?;
            let expects_lease = self.quorum.lease_predictor.predicts_lease(member, self.started);
            self.queries.push(Query { member, peer, expects_lease, read: Read::default(), keys: SmallVec::new() });
            Some(self.queries.len() - 1)
        })
    }

    /// Sends the queries, and completes the reads that their responses settle.
    async fn run(&mut self, keys: &[Bytes], reads: &mut [Progress]) {
        let mut sent = Vec::with_capacity(self.queries.len());
        for (index, query) in self.queries.iter_mut().enumerate() {
            let read = std::mem::take(&mut query.read);
            let Some(epoch) = read.items.iter().map(|item| item.placement_epoch).max() else { continue };
            let no_key = Bytes::new();
            if query
                .includes_all(self.quorum, &self.quorum.lease_holders(query.keys.iter().map(|&(_, slot)| slot)))
                && let Ok(response) = query.peer.start_request(no_key, epoch, Operation::Read(read))
            {
                sent.push((index, response));
            }
        }
        for (index, response) in sent {
            let query = &self.queries[index];
            let Some(found) = self.wait_for(&query.peer, response).await else { continue };
            if query.includes_all(self.quorum, &found.lease_holders) {
                query.record(self, found, keys, reads);
            }
        }
    }

    /// Waits for a peer's response. Returns `None` if the peer fails or is too slow. It is too slow at the point
    /// at which a read of a single key would query another replica.
    async fn wait_for(
        &self,
        peer: &Peer,
        mut response: impl Future<Output = PeerResult> + Unpin,
    ) -> Option<Found> {
        let mut waited = Duration::ZERO;
        loop {
            waited += STALL_CHECK_INTERVAL;
            match timeout_at(self.started + waited, &mut response).await {
                Ok(Ok(reply::Result::Found(found))) => return Some(found),
                Err(_)
                    if peer.health().stalled_for() < STALL_CHECK_INTERVAL
                        && waited < self.quorum.limits.replica_timeout / 2 => {}
                _ => return None,
            }
        }
    }
}

impl Query {
    /// Whether all lease holders take part in this query, which means that each is this node or the peer. Any
    /// other holder may lack a write that both of them have, and would then need a write-back.
    fn includes_all(&self, quorum: &QuorumClient, lease_holders: &[NodeId]) -> bool {
        lease_holders.iter().all(|&holder| holder == self.peer.node_id() || holder == quorum.ring.node_id())
    }

    fn record(
        &self,
        &Group { quorum, started, .. }: &Group<'_>,
        found: Found,
        keys: &[Bytes],
        reads: &mut [Progress],
    ) {
        let is_leased = found.is_leased;
        let mut objects = found.objects.into_iter().peekable();
        for (index, &(position, _)) in (0..).zip(&self.keys) {
            let object = objects.next_if(|found| found.index == index);
            let Progress::Awaiting { copy, peers } = &mut reads[position] else { continue };
            if copy.is_none() {
                quorum.lease_predictor.record(self.member, is_leased, started);
            }
            match (&copy, object) {
                (Some(_), None) => {}
                (None, Some(found)) if is_leased => *copy = Some(found.object),
                _ => continue,
            }
            *peers -= 1;
            if let Some(Ok(object)) = copy.take_if(|_| *peers == 0).map(decode_object) {
                reads[position] =
                    Progress::Done(Ok(quorum.replica.flushes.without_flushed(&keys[position], object)));
            }
        }
    }
}
