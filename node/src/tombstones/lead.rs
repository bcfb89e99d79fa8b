//! Leads garbage collections. A *collection* is one run of the removal protocol, in each stage of which the leader sends the same
//! request to all members. See `dynamo::collect`.
//!
//! A collection costs as many messages for one key as for a thousand. Owners with little garbage therefore hand it to the first
//! member of the ring, which combines their objects into one collection.

use super::for_peers::{OBJECTS_MAX, collect};
use crate::peers::{CallError, Peers, call};
use crate::replica::Replica;
use crate::ring_state::{Installed, RingState};
use annulus_proto::uuid_bytes;
use annulus_proto::v1::{CollectRequest, DeadObject, collect_request};
use bytes::Bytes;
use dynamo::collect::{Collection, Stage};
use dynamo::preference::MemberIndex;
use dynamo::ring::Member;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::{Code, Response, Status};

/// Timeout for one stage on a member, which may itself have to wait for its peers.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for objects that are handed to the first member. It covers that member's batching delay and one or two collections.
const HANDED_OVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of the keys and version-vector entries in one collection, unless a single object is larger.
const KEYS_BYTES_MAX: usize = 1 << 20;
/// Maximum size of the keys that an owner hands over. With more, its own collection costs little per key.
const HANDED_OVER_BYTES_MAX: usize = 64 << 10;
/// Interval between checks that all members are still reachable during a removal.
const REACH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of owners whose objects wait for the next collection.
const HANDED_OVER_MAX: usize = 256;
/// The pause after a collection is `PAUSE_PER_WORK` times its duration, which leaves most of the machine to other work. It is
/// capped at `PAUSE_LONGEST` times the normal pause.
const PAUSE_PER_WORK: u32 = 20;
const PAUSE_LONGEST: u32 = 5;

/// The reason why a collection failed. Either nothing was removed, or some replicas have removed objects that the others will
/// remove later.
#[derive(Debug, thiserror::Error)]
pub(super) enum CollectError {
    #[error("{0} is unreachable")]
    Away(String),
    #[error(transparent)]
    Call(#[from] CallError),
}

/// Leads the members through the stages of a collection.
pub(super) struct Leader {
    pub ring: Arc<RingState>,
    pub replica: Arc<Replica>,
    pub peers: Arc<Peers>,
    waiting: mpsc::Sender<HandedOver>,
    next: Mutex<Option<mpsc::Receiver<HandedOver>>>,
}

/// Dead objects from an owner, and the channel on which it waits for the positions of those that were not removed.
struct HandedOver {
    objects: Vec<DeadObject>,
    refused: oneshot::Sender<Result<Vec<u32>, Status>>,
}

impl Leader {
    pub fn new(ring: Arc<RingState>, replica: Arc<Replica>, peers: Arc<Peers>) -> Self {
        let (waiting, next) = mpsc::channel(HANDED_OVER_MAX);
        Self { ring, replica, peers, waiting, next: Mutex::new(Some(next)) }
    }

    /// Removes objects from all replicas, and returns for each whether it was removed. With `may_wait`, a small batch may be
    /// handed to the first member, where it waits for those of other owners.
    pub async fn remove(
        &self,
        installed: &Installed,
        objects: &[DeadObject],
        may_wait: bool,
    ) -> Result<Vec<bool>, CollectError> {
        // Without this, a member that hangs would stall the caller until a call times out.
        let unreachable = async {
            loop {
                if let Err(error) = self.check_reach(installed) {
                    return error;
                }
                tokio::time::sleep(REACH_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            error = unreachable => Err(error),
            removed = self.hand_over_or_lead(installed, objects, may_wait) => removed,
        }
    }

    /// Hands a few objects to the first member, or leads concurrent collections for many.
    async fn hand_over_or_lead(
        &self,
        installed: &Installed,
        objects: &[DeadObject],
        may_wait: bool,
    ) -> Result<Vec<bool>, CollectError> {
        if may_wait
            && objects.len() < OBJECTS_MAX
            && keys_bytes(objects) <= HANDED_OVER_BYTES_MAX
            && let Some(refused) = self.hand_over(installed, objects).await?
        {
            let refused: BTreeSet<u32> = refused.into_iter().collect();
            return Ok((0..).take(objects.len()).map(|at| !refused.contains(&at)).collect());
        }
        let collections = batches(objects).map(|batch| async move {
            let removed = self.lead(installed, batch).await?;
            Ok::<_, CollectError>((0..batch.len()).map(|at| removed.contains(&at)).collect::<Vec<_>>())
        });
        Ok(try_join_all(collections.collect::<Vec<_>>()).await?.concat())
    }

    /// Fails if a member is unreachable, because nothing can be removed then.
    pub fn check_reach(&self, installed: &Installed) -> Result<(), CollectError> {
        let members = installed.view.ring().members.iter().filter(|member| installed.me != Some(member.index));
        let is_up =
            |member: &&Member| self.peers.by_incarnation(member.incarnation).is_some_and(|peer| peer.is_up());
        let away = members.filter(|member| !is_up(member)).map(|member| member.name.clone()).next();
        away.map_or(Ok(()), |name| Err(CollectError::Away(name)))
    }

    /// Asks the first member to collect these objects together with those of other owners. Returns the positions of the objects
    /// that were not removed, or `None` if that member cannot accept them.
    async fn hand_over(
        &self,
        installed: &Installed,
        objects: &[DeadObject],
    ) -> Result<Option<Vec<u32>>, CollectError> {
        let Some(first) = installed.view.ring().members.iter().min_by_key(|member| member.index) else {
            return Ok(None);
        };
        let stage = collect_request::Stage::Lead;
        let peer = self.peers.by_incarnation(first.incarnation);
        if installed.me != Some(first.index) && !peer.is_some_and(|peer| peer.hello().leads_collections) {
            return Ok(None);
        }
        match self.ask(installed, first, stage, objects.to_vec(), HANDED_OVER_TIMEOUT).await {
            Ok((_, refused)) => Ok(Some(refused)),
            Err(CallError::Status(status)) if status.code() == Code::ResourceExhausted => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Accepts objects from an owner, and waits for their collection. Returns the positions of the objects that were not removed.
    pub async fn take_over(&self, objects: Vec<DeadObject>) -> Result<Vec<u32>, Status> {
        if objects.len() > OBJECTS_MAX {
            return Err(Status::invalid_argument("too many objects"));
        }
        let (refused, answer) = oneshot::channel();
        let taken = self.waiting.try_send(HandedOver { objects, refused });
        taken.map_err(|_| Status::resource_exhausted("too many members are waiting for tombstone collection"))?;
        answer.await.unwrap_or_else(|_| Err(Status::unavailable("the node is stopping")))
    }

    /// Collects handed-over objects, forever. After the first batch arrives, it pauses so that batches from other owners can join
    /// it.
    pub async fn lead_for_others(&self, pause_min: Duration) {
        let Some(mut next) = self.next.lock().take() else { return };
        let mut pause = pause_min;
        while let Some(first) = next.recv().await {
            tokio::time::sleep(pause).await;
            let mut all = vec![first];
            all.extend(std::iter::from_fn(|| next.try_recv().ok()));
            let began = Instant::now();
            while !all.is_empty() {
                let rest = all.split_off(fitting(&all));
                self.lead_together(std::mem::replace(&mut all, rest)).await;
            }
            pause = pause_after(began.elapsed(), pause_min);
        }
    }

    /// Leads one collection for several owners.
    async fn lead_together(&self, owners: Vec<HandedOver>) {
        let Some(installed) = self.ring.load() else { return };
        let objects: Vec<DeadObject> = owners.iter().flat_map(|owner| owner.objects.clone()).collect();
        let removed = self.lead(&installed, &objects).await;
        let removed = removed.map_err(|error| Status::unavailable(error.to_string()));
        let mut first = 0;
        for HandedOver { objects, refused } in owners {
            let own = first..first + objects.len();
            first = own.end;
            let stays = |removed: &BTreeSet<usize>| {
                (0u32..).zip(own).filter(|(_, place)| !removed.contains(place)).map(|(at, _)| at).collect()
            };
            // The owner may have stopped waiting.
            let _ = refused.send(removed.as_ref().map(stays).map_err(Clone::clone));
        }
    }

    /// Leads all members through the stages. Returns the positions of the objects that were removed everywhere.
    async fn lead(&self, installed: &Installed, objects: &[DeadObject]) -> Result<BTreeSet<usize>, CollectError> {
        self.check_reach(installed)?;
        if let Some(peer) = self.peers.unreachable().await.first() {
            return Err(CollectError::Away(peer.name().to_owned()));
        }
        let members = &installed.view.ring().members;
        let mut collection = Collection::new(members.iter().map(|member| member.index), objects.len());
        while collection.stage() != Stage::Done {
            let positions: Vec<usize> = collection.left().collect();
            let left: Vec<DeadObject> = positions.iter().map(|&position| objects[position].clone()).collect();
            let stage = message_stage(collection.stage());
            let open: Vec<MemberIndex> = collection.open().collect();
            let asked = members.iter().filter(|member| open.contains(&member.index));
            let mut answers: FuturesUnordered<_> =
                asked.map(|member| self.ask(installed, member, stage, left.clone(), CALL_TIMEOUT)).collect();
            while let Some(answer) = answers.next().await {
                let (member, refused) = answer?;
                let refused = refused.into_iter().filter_map(|at| positions.get(at as usize).copied());
                collection.answered(member, refused);
            }
        }
        Ok(collection.left().collect())
    }

    async fn ask(
        &self,
        installed: &Installed,
        member: &Member,
        stage: collect_request::Stage,
        objects: Vec<DeadObject>,
        timeout: Duration,
    ) -> Result<(MemberIndex, Vec<u32>), CallError> {
        let objects = if stage == collect_request::Stage::Settle { Vec::new() } else { objects };
        let request = CollectRequest {
            cluster: uuid_bytes(self.ring.cluster()),
            epoch: installed.view.epoch(),
            incarnation: uuid_bytes(member.incarnation),
            stage: stage.into(),
            objects,
        };
        if installed.me == Some(member.index) {
            let here = async { collect(self, &request).await.map(Response::new) };
            return Ok((member.index, call(timeout, here).await?.refused));
        }
        let (mut client, _) = self.peers.client(member.index).await?;
        Ok((member.index, call(timeout, client.collect(request)).await?.refused))
    }
}

/// Returns how many of the first owners fit into one collection, which is at least one.
fn fitting(owners: &[HandedOver]) -> usize {
    let (mut objects, mut bytes) = (0, 0);
    let fits = |owner: &&HandedOver| {
        objects += owner.objects.len();
        bytes += keys_bytes(&owner.objects);
        objects <= OBJECTS_MAX && bytes <= KEYS_BYTES_MAX
    };
    owners.iter().take_while(fits).count().max(1)
}

/// Splits objects into batches that each fit into one collection.
fn batches(mut objects: &[DeadObject]) -> impl Iterator<Item = &[DeadObject]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fits = |object: &&DeadObject| {
            bytes += object_bytes(object);
            bytes <= KEYS_BYTES_MAX
        };
        let count = objects.iter().take(OBJECTS_MAX).take_while(fits).count().max(1);
        objects.split_off(..count)
    })
}

fn keys_bytes(objects: &[DeadObject]) -> usize {
    objects.iter().map(object_bytes).sum()
}

/// Returns the size of an object's key and version-vector entries.
pub(super) fn object_bytes(object: &DeadObject) -> usize {
    object.key.len() + object.notes.as_ref().map_or(0, Bytes::len)
}

/// Returns the pause after work with the duration `took`.
fn pause_after(took: Duration, pause_min: Duration) -> Duration {
    (took * PAUSE_PER_WORK).clamp(pause_min, pause_min * PAUSE_LONGEST)
}

fn message_stage(stage: Stage) -> collect_request::Stage {
    match stage {
        Stage::Confirm => collect_request::Stage::Confirm,
        Stage::Settle | Stage::SettleAgain => collect_request::Stage::Settle,
        Stage::Check => collect_request::Stage::Check,
        Stage::Remove => collect_request::Stage::Remove,
        Stage::Done => collect_request::Stage::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_bounded_in_objects_and_bytes() {
        let sizes = |objects: usize, key_bytes: usize| {
            let objects = vec![DeadObject { key: vec![7; key_bytes].into(), hash: 0, notes: None }; objects];
            batches(&objects).map(<[_]>::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(2 * OBJECTS_MAX + 1, 1), [OBJECTS_MAX, OBJECTS_MAX, 1]);
        assert_eq!(sizes(3, KEYS_BYTES_MAX / 2), [2, 1]);
        assert_eq!(sizes(2, KEYS_BYTES_MAX + 1), [1, 1]);
    }

    #[test]
    fn collection_includes_as_many_owners_as_fit() {
        let owner = |objects: usize, key_bytes: usize| HandedOver {
            objects: vec![DeadObject { key: vec![7; key_bytes].into(), hash: 0, notes: None }; objects],
            refused: oneshot::channel().0,
        };
        assert_eq!(fitting(&[owner(OBJECTS_MAX, 1), owner(1, 1)]), 1);
        assert_eq!(fitting(&[owner(1000, 1), owner(24, 1), owner(1, 1)]), 2);
        assert_eq!(fitting(&[owner(1, KEYS_BYTES_MAX + 1), owner(1, 1)]), 1, "one that is too large goes alone");
        assert_eq!(fitting(&[owner(3, 1000), owner(4, 1000)]), 2);
    }
}
