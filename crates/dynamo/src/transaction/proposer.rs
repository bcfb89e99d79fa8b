//! The `CASPaxos` proposer: the leader of a slot's transactions, for the duration of one ballot.
//!
//! The leader first *takes over* the slot (Paxos phase 1), and then proposes one *batch* at a time: the objects that some transactions
//! have written. An *intent* is a batch that holds this slot's part of a cross-slot transaction. It has a commit `condition`, and
//! acceptance by a quorum does not decide it: the transaction's home slot does. A *list* is a preference list of replicas. A slot
//! normally has one list, but has two while its partition (a range of slots) moves to other nodes.

use super::{
    AcceptQuorum, Answer, BallotNumber, BatchId, CommitCondition, Item, Items, Message, Proposal, ReplicaLists,
};
use crate::object::Object;
use crate::preference::{MemberIndex, Members};
use crate::quorum::{Outcome, Progress, ReadQuorum, WriteQuorum, sorted};
use bytes::Bytes;
use smallvec::SmallVec;
use std::cmp::Ordering;

/// The value of `required_acks` that requires no more than the usual quorum.
const QUORUM_ONLY: usize = 0;

/// The leader's local copy of a key. A read sends its hash, and a replica returns its own copy only if that differs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalCopy {
    /// The key and its object.
    pub item: Item,
    /// The object's hash, computed in the same way on all replicas.
    pub hash: u64,
}

/// The content of the next proposal.
#[derive(Clone, Debug, Default)]
pub struct NewBatch {
    /// See [`Proposal::items`].
    pub items: Items,
    /// The previous batch's [keys](Proposer::previous_keys), with their current objects if [needed](Proposer::needs_previous_objects).
    pub previous_writes: Items,
    /// See [`Proposal::receipts`].
    pub receipts: Bytes,
}

/// The result of processing a response, which tells the caller what to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Wait for more responses.
    Waiting,
    /// There are new [messages](Proposer::messages) to send.
    Send,
    /// The takeover is complete, and there was no batch to recover.
    TookOver,
    /// The merged objects from a quorum read.
    Read(Vec<(Bytes, Object)>),
    /// The leader may now accept its own batch: deliver this message locally.
    AcceptLocally(MemberIndex, Box<Message>),
    /// The batch is decided: merge it into the local data, and notify the other replicas.
    Decided(BatchId, Items),
    /// A quorum has accepted the intent. The leader must [commit](Proposer::commit) it or abandon its ballot.
    Prepared(BatchId),
    /// The takeover found an intent. The leader must learn its outcome from the home slot, and [resolve](Proposer::resolve) it.
    InDoubt(CommitCondition),
    /// A replica has promised a higher ballot, so this ballot has ended. A proposed batch may still be decided.
    Preempted(BallotNumber),
    /// Too few replicas are reachable, so this ballot has ended.
    Failed {
        /// Number of successful responses.
        got: usize,
        /// Number of responses required.
        need: usize,
    },
}

/// The leader of a slot's transactions.
///
/// It runs one round of requests at a time: the caller sends its [`messages`](Proposer::messages), passes in the
/// [responses](Proposer::on_reply), and then starts a [read](Proposer::read) or a [proposal](Proposer::propose). The first round
/// is the takeover. A takeover that finds a batch of the previous leader ends with the [decision](Step::Decided) of that batch.
#[derive(Clone, Debug)]
pub struct Proposer {
    lists: ReplicaLists,
    ballot: BallotNumber,
    /// Number of proposals in this ballot so far.
    proposal_count: u64,
    last_decided: Option<DecidedBatch>,
    /// Positions, in the last read, of the keys whose copies differed.
    differing: Vec<usize>,
    /// The receipts of the proposal that the takeover has found, until the caller takes them.
    found_receipts: Bytes,
    round: u64,
    phase: Phase,
}

/// The last batch that a ballot knows to be decided.
#[derive(Clone, Debug)]
struct DecidedBatch {
    id: BatchId,
    keys: SmallVec<Bytes, 1>,
    acceptances: Acceptances,
}

/// The replicas that are known to have accepted a batch durably.
#[derive(Clone, Debug)]
struct Acceptances {
    by: Members,
    /// The round in which this ballot has proposed the batch, if it has. Late responses to that round still count.
    round: Option<u64>,
}

/// The distinct copies of a key among the replicas, both encoded and decoded. Usually there is only one.
type Versions = Vec<(Bytes, Object)>;

/// When a [takeover](Proposer::take_over) fences earlier ballots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fencing {
    /// The takeover always decides a batch, even an empty one.
    Immediate,
    /// The takeover proposes only to recover a batch that may be undecided, so earlier ballots may stay unfenced until this
    /// leader's first proposal.
    Deferred,
}

#[derive(Clone, Debug)]
enum Phase {
    /// The takeover. `found` is the latest proposal among the promises so far, and `accepted_by` has the replicas that returned it.
    TakingOver { quorum: ReadQuorum, found: Option<Proposal>, accepted_by: Members, must_fence: bool },
    /// A quorum read. `versions` has one element for each of the `local_copies`.
    Reading { quorum: ReadQuorum, local_copies: Vec<LocalCopy>, versions: Vec<Versions> },
    /// Paxos phase 2, for a batch or an intent.
    Proposing { quorum: WriteQuorum, required_acks: usize, proposal: Proposal, local: Option<LocalBatch> },
    /// See [`Step::Prepared`].
    Prepared { intent: Proposal, acceptances: Acceptances },
    /// See [`Step::InDoubt`].
    InDoubt { intent: Proposal, accepted_by: Members, must_fence: bool },
    /// No round is in progress.
    Idle,
}

/// The state of a batch that was computed from the leader's local copies instead of a quorum read.
#[derive(Clone, Debug)]
struct LocalBatch {
    leader: MemberIndex,
    /// Each key, with the hash of the leader's copy.
    key_hashes: Vec<(Bytes, u64)>,
    /// Whether the leader, in its role as a replica, has been asked to accept the batch.
    is_sent_to_leader: bool,
    /// Whether a replica has reported a different copy.
    differs: bool,
}

impl Proposer {
    /// Creates a leader that takes over with a new ballot.
    ///
    /// Deciding a batch in the new ballot *fences* all earlier ballots: their undecided batches can no longer be decided. From then
    /// on, reading the keys of such a batch [shows](Object::counter_of) for certain whether it took effect.
    #[must_use]
    pub fn take_over(lists: ReplicaLists, ballot: BallotNumber, fencing: Fencing) -> Self {
        let must_fence = fencing == Fencing::Immediate;
        let quorum = ReadQuorum::new(&lists.reading.0, lists.reading.1);
        let phase = Phase::TakingOver { quorum, found: None, accepted_by: Members::new(), must_fence };
        let differing = Vec::new();
        let found_receipts = Bytes::new();
        Self { lists, ballot, proposal_count: 0, last_decided: None, differing, found_receipts, round: 0, phase }
    }

    /// Removes and returns the slot's [receipts](Proposal::receipts) as the takeover has found them.
    pub fn take_found_receipts(&mut self) -> Bytes {
        std::mem::take(&mut self.found_receipts)
    }

    /// Creates a proposer that only reads. A replica uses it to fetch the keys that it [lacks](super::Record::missing_keys) before
    /// it can accept a proposal. `ballot` is the ballot of that proposal.
    #[must_use]
    pub fn for_catch_up(lists: ReplicaLists, ballot: BallotNumber, local_copies: Vec<LocalCopy>) -> Self {
        let mut reader = Self::take_over(lists, ballot, Fencing::Deferred);
        reader.read(local_copies);
        reader
    }

    /// The leader's ballot.
    #[must_use]
    pub fn ballot(&self) -> BallotNumber {
        self.ballot
    }

    /// Returns whether the `earlier` ballot is fenced: none of its undecided batches can be decided any more. Call this only
    /// between batches.
    #[must_use]
    pub fn has_fenced(&self, earlier: BallotNumber) -> bool {
        self.ballot > earlier && self.has_proposed()
    }

    /// Returns whether this ballot has proposed any batch.
    #[must_use]
    pub fn has_proposed(&self) -> bool {
        self.proposal_count > 0
    }

    /// Returns the number of the current round of requests. Responses to other rounds do not count towards it.
    #[must_use]
    pub fn round(&self) -> u64 {
        self.round
    }

    /// Returns the replicas and quorums of this ballot. The ballot ends when the lists change.
    #[must_use]
    pub fn lists(&self) -> &ReplicaLists {
        &self.lists
    }

    /// Returns the distinct replicas of all lists.
    #[must_use]
    pub fn replicas(&self) -> Members {
        sorted(self.lists.accepting.iter().flat_map(|list| &list.list).copied().collect())
    }

    /// Starts a quorum read of these keys.
    pub fn read(&mut self, local_copies: Vec<LocalCopy>) {
        let quorum = ReadQuorum::new(&self.lists.reading.0, self.lists.reading.1);
        let versions = vec![Versions::new(); local_copies.len()];
        self.start_round(Phase::Reading { quorum, local_copies, versions });
    }

    /// Returns the last decided batch that this ballot knows of.
    fn last_decided_id(&self) -> Option<BatchId> {
        self.last_decided.as_ref().map(|batch| batch.id)
    }

    /// Returns the keys of the last decided batch. The next [proposal](Proposer::propose) must include them, with the leader's
    /// current copies [if a replica may have missed that batch](Proposer::needs_previous_objects).
    #[must_use]
    pub fn previous_keys(&self) -> &[Bytes] {
        self.last_decided.as_ref().map_or(&[], |batch| &batch.keys)
    }

    /// Returns whether any replica may lack the objects of the last decided batch.
    #[must_use]
    pub fn needs_previous_objects(&self) -> bool {
        let mut replicas = self.lists.accepting.iter().flat_map(|list| &list.list);
        replicas.any(|&member| !self.has_accepted_previous(member))
    }

    fn has_accepted_previous(&self, member: MemberIndex) -> bool {
        self.last_decided.as_ref().is_some_and(|batch| batch.acceptances.by.contains(&member))
    }

    /// Starts proposing a batch, and returns its ID. An empty batch only ensures that all earlier batches are applied.
    ///
    /// `required_acks` is the number of members of each list that must accept, if that is more than a quorum.
    pub fn propose(&mut self, batch: NewBatch, required_acks: usize) -> BatchId {
        self.propose_batch(self.next_batch(batch), required_acks, None)
    }

    /// Like [`propose`](Proposer::propose), for an intent. It ends with [`Step::Prepared`].
    pub fn prepare(&mut self, batch: NewBatch, required_acks: usize, condition: CommitCondition) {
        let intent = Proposal { condition: Some(condition), ..self.next_batch(batch) };
        self.propose_batch(intent, required_acks, None);
    }

    /// Decides the prepared intent. Call this only after the home slot has committed. Returns `None` if no intent is prepared.
    pub fn commit(&mut self) -> Option<Step> {
        let Phase::Prepared { intent, acceptances } = std::mem::replace(&mut self.phase, Phase::Idle) else {
            return None;
        };
        Some(self.record_decision(intent, acceptances))
    }

    /// Continues the takeover after [`Step::InDoubt`]. Returns `None` if the leader is not in doubt.
    ///
    /// `is_committed` is the intent's outcome, or `None` if the outcome is unknown. With `None`, the intent is re-proposed
    /// unchanged, which fences earlier ballots. The leader may then read, but must abandon its ballot afterwards.
    ///
    /// Re-proposing prevents a deadlock between two slots that are each the home slot of the other's intent. A home slot must fence
    /// earlier ballots before it reports an abort, so it must be able to fence while it is itself in doubt.
    pub fn resolve(&mut self, is_committed: Option<bool>) -> Option<Step> {
        let Phase::InDoubt { intent, accepted_by, must_fence } = std::mem::replace(&mut self.phase, Phase::Idle)
        else {
            return None;
        };
        let batch = match is_committed {
            Some(true) => {
                return Some(self.recover(Proposal { condition: None, ..intent }, accepted_by, must_fence));
            }
            // Replace the aborted intent with an empty batch that has a new ID. If the ID were reused, replicas that have the intent
            // would apply the intent when they learn that the ID is decided.
            Some(false) => {
                let Proposal { previous_batch, previous_writes, receipts, .. } = intent;
                let empty = NewBatch { items: Items::new(), previous_writes, receipts };
                Proposal { previous_batch, ..self.next_batch(empty) }
            }
            None => intent,
        };
        self.propose_batch(batch, QUORUM_ONLY, None);
        Some(Step::Send)
    }

    /// Like [`propose`](Proposer::propose), for a batch that `leader` computed from its local copies. `key_hashes` has the
    /// hashes of those copies.
    pub fn propose_from_local(
        &mut self,
        leader: MemberIndex,
        key_hashes: Vec<(Bytes, u64)>,
        batch: NewBatch,
    ) -> BatchId {
        self.propose_batch(
            self.next_batch(batch),
            QUORUM_ONLY,
            Some(LocalBatch { leader, key_hashes, is_sent_to_leader: false, differs: false }),
        )
    }

    /// Builds the batch that follows the last decided one.
    fn next_batch(&self, NewBatch { items, previous_writes, receipts }: NewBatch) -> Proposal {
        let ballot = self.ballot;
        let number = self.proposal_count + 1;
        let placement_epoch = self.lists.placement_epoch;
        let id = BatchId { ballot, number };
        let previous_batch = self.last_decided_id();
        Proposal {
            ballot,
            number,
            placement_epoch,
            id,
            items,
            previous_batch,
            previous_writes,
            condition: None,
            receipts,
        }
    }

    /// Returns whether a replica has rejected the current proposal because its copies differ from the leader's.
    #[must_use]
    pub fn has_mismatch(&self) -> bool {
        matches!(&self.phase, Phase::Proposing { local: Some(LocalBatch { differs: true, .. }), .. })
    }

    /// Proposes a batch in this ballot, even if it was first proposed in another. `local` is `None` unless the batch was computed
    /// from the leader's local copies.
    fn propose_batch(&mut self, batch: Proposal, required_acks: usize, local: Option<LocalBatch>) -> BatchId {
        self.proposal_count += 1;
        let ballot = self.ballot;
        let number = self.proposal_count;
        let placement_epoch = self.lists.placement_epoch;
        let id = batch.id;
        let proposal = Proposal { ballot, number, placement_epoch, ..batch };
        let quorum = WriteQuorum::strict(&self.lists.accept_quorums(required_acks, |list| list.preferred));
        self.start_round(Phase::Proposing { quorum, required_acks, proposal, local });
        id
    }

    fn start_round(&mut self, phase: Phase) {
        self.round += 1;
        self.phase = phase;
    }

    /// Returns the message for each replica that has not responded yet.
    #[must_use]
    pub fn messages(&self) -> Vec<(MemberIndex, Message)> {
        let for_each =
            |(members, message): (Members, Message)| members.into_iter().zip(std::iter::repeat(message));
        self.broadcasts().flat_map(for_each).collect()
    }

    /// Like [`messages`](Proposer::messages), but returns each distinct message once, with all its recipients.
    pub fn broadcasts(&self) -> impl Iterator<Item = (Members, Message)> {
        let is_proposing = matches!(self.phase, Phase::Proposing { .. });
        let (lagging, current): (Members, Members) =
            self.recipients().into_iter().partition(|&member| is_proposing && !self.has_accepted_previous(member));
        [current, lagging].into_iter().filter_map(|members| {
            let message = self.message_for(*members.first()?)?;
            Some((members, message))
        })
    }

    fn recipients(&self) -> Members {
        match &self.phase {
            Phase::TakingOver { quorum, .. } | Phase::Reading { quorum, .. } => quorum.missing(),
            Phase::Proposing { quorum, local, .. } => {
                let mut members = quorum.members_without_copy_or_hint();
                // If the batch was computed from local copies, another replica must accept it before the leader: see `accept_locally`.
                members.retain(|member| {
                    local.as_ref().is_none_or(|local| local.is_sent_to_leader || local.leader != *member)
                });
                members
            }
            Phase::Prepared { .. } | Phase::InDoubt { .. } | Phase::Idle => Members::new(),
        }
    }

    fn message_for(&self, member: MemberIndex) -> Option<Message> {
        match &self.phase {
            Phase::TakingOver { .. } => Some(Message::Prepare(self.ballot)),
            Phase::Reading { local_copies, .. } => {
                let keys = local_copies.iter().map(|copy| (copy.item.key.clone(), copy.hash)).collect();
                Some(Message::Read { ballot: self.ballot, decided: self.last_decided_id(), keys })
            }
            Phase::Proposing { proposal, local, .. } => {
                Some(self.accept_request(member, proposal, local.as_ref()))
            }
            Phase::Prepared { .. } | Phase::InDoubt { .. } | Phase::Idle => None,
        }
    }

    /// Builds the accept request for one replica.
    fn accept_request(&self, member: MemberIndex, proposal: &Proposal, local: Option<&LocalBatch>) -> Message {
        let mut proposal = proposal.clone();
        // A replica that has accepted the previous batch already has that batch's objects, so send only the keys.
        if self.has_accepted_previous(member) {
            proposal.previous_writes.iter_mut().for_each(|item| item.object = Bytes::new());
        }
        match local {
            Some(local) => Message::AcceptIfCopiesMatch(proposal, local.key_hashes.clone()),
            None => Message::Accept(proposal),
        }
    }

    /// Processes a replica's response in the given `round`. `None` means that the request failed.
    pub fn on_reply(&mut self, round: u64, from: MemberIndex, answer: Option<Answer>) -> Step {
        if round != self.round {
            if answer == Some(Answer::Accepted) {
                self.record_late_acceptance(round, from);
            }
            return Step::Waiting;
        }
        if let Some(Answer::Refused(promised)) = answer {
            return Step::Preempted(promised);
        }
        let progress = match &mut self.phase {
            Phase::TakingOver { quorum, found, accepted_by, .. } => match answer {
                Some(Answer::Promised(theirs)) => {
                    let rank = theirs.as_deref().map(Proposal::rank);
                    match rank.cmp(&found.as_ref().map(Proposal::rank)) {
                        Ordering::Less => {}
                        Ordering::Equal => accepted_by.push(from),
                        Ordering::Greater => {
                            *found = theirs.map(|theirs| *theirs);
                            *accepted_by = [from].into();
                        }
                    }
                    quorum.add_response(from)
                }
                _ => quorum.add_failure(from),
            },
            Phase::Reading { quorum, local_copies, versions } => match answer {
                Some(Answer::Objects(answer)) if add_versions(local_copies, versions, &answer).is_some() => {
                    quorum.add_response(from)
                }
                _ => quorum.add_failure(from),
            },
            Phase::Proposing { quorum, required_acks, local, .. } => {
                let accepted = matches!(answer, Some(Answer::Accepted));
                if let Some(local) = local {
                    local.differs |= answer == Some(Answer::CopiesDiffer);
                }
                match quorum.add_result(from, if accepted { Outcome::Stored } else { Outcome::Failed }) {
                    // Fewer than `preferred` replicas are reachable, so fall back to the minimum quorum.
                    Progress::Failed { .. } => quorum
                        .replace_lists(&self.lists.accept_quorums(*required_acks, |list| list.required))
                        .progress(),
                    progress => progress,
                }
            }
            Phase::Prepared { .. } | Phase::InDoubt { .. } | Phase::Idle => Progress::Waiting,
        };
        match progress {
            Progress::Waiting => self.accept_locally().unwrap_or(Step::Waiting),
            Progress::Failed { got, need, .. } => Step::Failed { got, need },
            Progress::Done => self.finish_round(),
        }
    }

    /// Records that a replica has accepted the proposal of a finished round, so that the next proposal need not repeat its objects.
    pub fn record_late_acceptance(&mut self, round: u64, from: MemberIndex) {
        let acceptances = match &mut self.phase {
            Phase::Prepared { acceptances, .. } => Some(acceptances),
            _ => self.last_decided.as_mut().map(|batch| &mut batch.acceptances),
        };
        if let Some(Acceptances { by, .. }) = acceptances.filter(|known| known.round == Some(round))
            && !by.contains(&from)
        {
            by.push(from);
        }
    }

    /// Lets the leader accept a batch that it computed from its local copies, once another replica has accepted it. Otherwise a
    /// leader with stale copies could accept a wrong batch alone, and the next leader would recover that batch.
    fn accept_locally(&mut self) -> Option<Step> {
        let Phase::Proposing { quorum, local: Some(local), .. } = &mut self.phase else { return None };
        if local.is_sent_to_leader || quorum.acknowledged().is_empty() {
            return None;
        }
        local.is_sent_to_leader = true;
        let Phase::Proposing { proposal, local: Some(local), .. } = &self.phase else { return None };
        Some(Step::AcceptLocally(local.leader, self.accept_request(local.leader, proposal, Some(local)).into()))
    }

    /// Returns the positions, in the last [`Step::Read`], of the keys whose copies differed among the responding replicas.
    #[must_use]
    pub fn differing(&self) -> &[usize] {
        &self.differing
    }

    /// Counts every replica that has not responded as failed.
    pub fn time_out(&mut self) -> Step {
        let mut steps = self.recipients().into_iter().map(|member| self.on_reply(self.round, member, None));
        steps.find(|step| *step != Step::Waiting).unwrap_or(Step::Failed { got: 0, need: 1 })
    }

    /// Advances to the next phase after a quorum has responded.
    fn finish_round(&mut self) -> Step {
        let round = Some(self.round);
        // Late responses must not count towards the next round.
        self.round += 1;
        match std::mem::replace(&mut self.phase, Phase::Idle) {
            Phase::TakingOver { found: None, must_fence: false, .. } => Step::TookOver,
            Phase::TakingOver { found: Some(found), accepted_by, must_fence, .. } => {
                self.found_receipts = found.receipts.clone();
                let Some(condition) = found.condition else { return self.recover(found, accepted_by, must_fence) };
                self.phase = Phase::InDoubt { intent: found, accepted_by, must_fence };
                Step::InDoubt(condition)
            }
            // There is nothing to recover, so fence earlier ballots with an empty batch.
            Phase::TakingOver { found: None, .. } => {
                self.propose(NewBatch::default(), QUORUM_ONLY);
                Step::Send
            }
            Phase::Reading { local_copies, versions, .. } => {
                self.differing = (0..versions.len()).filter(|&at| versions[at].len() > 1).collect();
                let objects = versions.into_iter().map(|versions| {
                    let objects = versions.into_iter().map(|(_, object)| object);
                    objects.reduce(|all, object| all.merge(&object)).unwrap_or_default()
                });
                Step::Read(local_copies.into_iter().map(|copy| copy.item.key).zip(objects).collect())
            }
            Phase::Proposing { quorum, proposal, .. } => {
                let id = proposal.id;
                let acceptances = Acceptances { by: quorum.acknowledged(), round };
                if proposal.condition.is_none() {
                    return self.record_decision(proposal, acceptances);
                }
                self.phase = Phase::Prepared { intent: proposal, acceptances };
                Step::Prepared(id)
            }
            Phase::Prepared { .. } | Phase::InDoubt { .. } | Phase::Idle => Step::Waiting,
        }
    }

    /// Completes the batch that the takeover found, re-proposing it if necessary.
    fn recover(&mut self, found: Proposal, accepted_by: Members, must_fence: bool) -> Step {
        if !must_fence && self.is_decided(&found, &accepted_by) {
            return self.record_decision(found, Acceptances { by: accepted_by, round: None });
        }
        self.propose_batch(found, QUORUM_ONLY, None);
        Step::Send
    }

    /// Returns whether the proposal `found` is known to be decided: it was made for the current lists, and `accepted_by` includes
    /// the preferred quorum of each list.
    fn is_decided(&self, found: &Proposal, accepted_by: &[MemberIndex]) -> bool {
        let enough = |list: &AcceptQuorum| {
            list.list.iter().filter(|&member| accepted_by.contains(member)).count() >= list.preferred
        };
        found.placement_epoch == self.lists.placement_epoch && self.lists.accepting.iter().all(enough)
    }

    fn record_decision(&mut self, batch: Proposal, acceptances: Acceptances) -> Step {
        let keys = batch.items.iter().map(|item| item.key.clone()).collect();
        self.last_decided = Some(DecidedBatch { id: batch.id, keys, acceptances });
        Step::Decided(batch.id, batch.items)
    }
}

/// Adds the objects of a response to `versions`. Returns `None`, and adds nothing, if the response is malformed.
fn add_versions(local_copies: &[LocalCopy], versions: &mut [Versions], answer: &[Option<Bytes>]) -> Option<()> {
    if answer.len() != local_copies.len() {
        return None;
    }
    let mut new = Vec::new();
    for (at, theirs) in answer.iter().enumerate() {
        // `None` means that the replica's copy matches the leader's. Empty bytes mean that it has no copy.
        let theirs = theirs.clone().unwrap_or_else(|| local_copies[at].item.object.clone());
        if versions[at].iter().all(|(object, _)| *object != theirs) {
            let decoded =
                if theirs.is_empty() { Object::default() } else { Object::decode(theirs.clone()).ok()? };
            new.push((at, (theirs, decoded)));
        }
    }
    new.into_iter().for_each(|(at, version)| versions[at].push(version));
    Some(())
}
