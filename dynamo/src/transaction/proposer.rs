//! A leader of the transactions on a slot, for as long as its ballot lasts.

use super::{Answer, BallotNumber, BatchId, Condition, Item, Message, Proposal};
use crate::object::Object;
use crate::preference::MemberIndex;
use crate::quorum::{Outcome, Progress, ReadQuorum, WriteQuorum};
use crate::ring::{Placement, Ring};
use bytes::Bytes;
use std::cmp::Ordering;

/// The holders that are asked, and how many of them must answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lists {
    /// Epoch since which they are what they are.
    pub placement_epoch: u64,
    /// The list by which the slot is read.
    pub reading: (Vec<MemberIndex>, usize),
    /// All lists, each of which must accept a batch.
    pub accepting: Vec<Accepting>,
}

/// A list that must accept a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accepting {
    /// Its members.
    pub list: Vec<MemberIndex>,
    /// How many of them must.
    pub least: usize,
    /// How many are waited for while so many can be reached.
    pub wanted: usize,
}

impl Lists {
    /// Those of a partition. A quorum is a majority, so that any two have a member in common. And so many are read from that
    /// plain writes are met, where r + w > n. That plain reads meet a batch as well, w members are to accept it; in a ring where
    /// fallbacks may stand in for absent members, those of the w that are absent are not waited for.
    ///
    /// Members whose data is gone have nothing to say: of a list that has lost many, all who are left must answer.
    #[must_use]
    pub fn of(ring: &Ring, placement: &Placement) -> Self {
        let quorum = |list: &[MemberIndex], plain: usize| {
            let left = list.iter().filter(|&&member| !ring.is_gone(member)).count();
            plain.max(list.len() / 2 + 1).min(left).max(1)
        };
        let accepting = |list: &Vec<MemberIndex>| {
            let wanted = quorum(list, ring.quorums.of_list(list.len()).1);
            let least = if ring.quorums.sloppy { quorum(list, 0) } else { wanted };
            Accepting { list: list.clone(), least, wanted }
        };
        let serving = &placement.preference;
        let (r, w) = ring.quorums.of_list(serving.len());
        let reading = (serving.clone(), quorum(serving, r.min((serving.len() + 1).saturating_sub(w))));
        let pending = placement.pending.iter().map(|pending| &pending.list);
        let accepting = std::iter::once(serving).chain(pending).map(accepting);
        Self { placement_epoch: placement.epoch, reading, accepting: accepting.collect() }
    }

    /// Whether a batch may be computed from what the leader has, and be accepted by holders that have the same: any two holders that
    /// do are more than half, and have what any two others were told. Of five holders, three can agree on what none should have.
    #[must_use]
    pub fn allows_own_copies(&self) -> bool {
        let [Accepting { list, least: 2, wanted: 2 }] = self.accepting.as_slice() else { return false };
        self.reading.1 == 2 && list.len() == 3
    }

    /// Every list with the number of its members that must accept a batch, and no fewer than `replicas`.
    fn needed(&self, replicas: usize, of: impl Fn(&Accepting) -> usize) -> Vec<(&[MemberIndex], usize)> {
        self.accepting.iter().map(|list| (list.list.as_slice(), replicas.max(of(list)))).collect()
    }
}

/// What the leader itself has of a key: others need not send it the same again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnCopy {
    /// The key and its object.
    pub item: Item,
    /// A hash of the object, as all holders make it.
    pub hash: u64,
}

/// What follows from an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing yet.
    Waiting,
    /// There are new [messages](Proposer::messages) to be sent.
    Ask,
    /// It has taken over, and there was nothing to decide.
    TookOver,
    /// A quorum has told what the keys hold.
    Read(Vec<(Bytes, Object)>),
    /// The leader may accept its own batch now: this message is for itself.
    AcceptHere(MemberIndex, Message),
    /// The batch is decided: to be merged into the data here, and told to the other holders.
    Decided(BatchId, Vec<Item>),
    /// A quorum has accepted the intent. The leader has to [commit](Proposer::commit) it, or to give up its ballot.
    Prepared(BatchId),
    /// It has found an intent while it took over, and has to [resolve](Proposer::resolve) that.
    InDoubt(Condition),
    /// A higher ballot was promised: this one has ended. A batch that was proposed may be decided all the same.
    Lost(BallotNumber),
    /// Too few can be reached. This ballot has ended too.
    Failed {
        /// How many have answered.
        got: usize,
        /// How many are needed.
        need: usize,
    },
}

/// A leader of the transactions on a slot.
///
/// It does one thing at a time: it sends [`messages`](Proposer::messages), hears [answers](Proposer::on_reply), and is then told
/// to [read](Proposer::read) or to [propose](Proposer::propose). It begins with taking over, which ends with the
/// [decision](Step::Decided) that was the last before it, if there was any.
#[derive(Clone, Debug)]
pub struct Proposer {
    lists: Lists,
    ballot: BallotNumber,
    number: u64,
    /// The batch decided last, its keys, and the holders that have accepted it.
    last: Option<(BatchId, Vec<Bytes>, Vec<MemberIndex>)>,
    /// Positions of the keys of the last read whose copies differed.
    differing: Vec<usize>,
    question: u64,
    phase: Phase,
}

/// Different objects that holders have of a key, as they were sent and decoded. Most often there is one.
type Versions = Vec<(Bytes, Object)>;

#[derive(Clone, Debug)]
enum Phase {
    Preparing { quorum: ReadQuorum, found: Option<Proposal>, has: Vec<MemberIndex>, resolves_proposal: bool },
    Reading { quorum: ReadQuorum, known: Vec<OwnCopy>, versions: Vec<Versions> },
    Proposing { quorum: WriteQuorum, replicas: usize, proposal: Proposal, from: Option<Own> },
    Prepared { intent: Proposal, has: Vec<MemberIndex> },
    InDoubt { intent: Proposal, has: Vec<MemberIndex>, resolves_proposal: bool },
    Resting,
}

/// What a batch was computed from, if not from a quorum.
#[derive(Clone, Debug)]
struct Own {
    /// The leader, whose copies they are.
    me: MemberIndex,
    /// Hashes of the keys' objects.
    keys: Vec<(Bytes, u64)>,
    /// Whether the leader was told to accept it.
    voted: bool,
    /// Whether a holder has something else.
    differs: bool,
}

impl Proposer {
    /// One that takes over by a new ballot. With `resolves_proposal`, a batch is decided in that ballot: then none of an earlier one will be that
    /// was not yet, and what its keys hold [tells](Object::progress_of) whether it was. Else that is left to the first that is
    /// proposed, where nothing may be undecided.
    #[must_use]
    pub fn take_over(lists: Lists, ballot: BallotNumber, resolves_proposal: bool) -> Self {
        let quorum = ReadQuorum::new(&lists.reading.0, lists.reading.1);
        let phase = Phase::Preparing { quorum, found: None, has: Vec::new(), resolves_proposal };
        Self { lists, ballot, number: 0, last: None, differing: Vec::new(), question: 0, phase }
    }

    /// One for a holder that reads, in the ballot of a proposal, what it [lacks](super::Record::lacks) to accept it.
    #[must_use]
    pub fn of_holder(lists: Lists, ballot: BallotNumber, known: Vec<OwnCopy>) -> Self {
        let mut reader = Self::take_over(lists, ballot, false);
        reader.read(known);
        reader
    }

    /// Its ballot.
    #[must_use]
    pub fn ballot(&self) -> BallotNumber {
        self.ballot
    }

    /// Whether a batch of that ballot can no longer be decided, unless it has been. To be called between two batches.
    #[must_use]
    pub fn has_fenced(&self, earlier: BallotNumber) -> bool {
        self.ballot > earlier && self.number > 0
    }

    /// Number of the question that is being asked: answers to others are not heard.
    #[must_use]
    pub fn question(&self) -> u64 {
        self.question
    }

    /// The holders that must agree. When they are others, its ballot has ended.
    #[must_use]
    pub fn lists(&self) -> &Lists {
        &self.lists
    }

    /// Every holder, of whichever list.
    #[must_use]
    pub fn holders(&self) -> Vec<MemberIndex> {
        let mut holders: Vec<_> = self.lists.accepting.iter().flat_map(|list| &list.list).copied().collect();
        holders.sort_unstable();
        holders.dedup();
        holders
    }

    /// Begins to read keys.
    pub fn read(&mut self, known: Vec<OwnCopy>) {
        let quorum = ReadQuorum::new(&self.lists.reading.0, self.lists.reading.1);
        let versions = vec![Versions::new(); known.len()];
        self.ask(Phase::Reading { quorum, known, versions });
    }

    /// The batch decided last, as far as this ballot knows.
    fn decided_last(&self) -> Option<BatchId> {
        self.last.as_ref().map(|(id, ..)| *id)
    }

    /// Keys of the batch decided last. What they hold here now belongs to the next [proposal](Proposer::propose).
    #[must_use]
    pub fn keys_before(&self) -> &[Bytes] {
        self.last.as_ref().map_or(&[], |(_, keys, _)| keys)
    }

    /// Begins to propose a batch, and returns its name. One without items only makes sure that all before it is applied.
    /// `before`: what the [keys](Proposer::keys_before) of the batch before hold now. `replicas`: how many of each list must
    /// accept it, if more than a quorum.
    pub fn propose(&mut self, items: Vec<Item>, before: Vec<Item>, replicas: usize) -> BatchId {
        self.propose_batch(self.next_batch(items, before), replicas, None)
    }

    /// Like [`propose`](Proposer::propose), for an intent. It ends with [`Step::Prepared`].
    pub fn prepare(&mut self, items: Vec<Item>, before: Vec<Item>, replicas: usize, condition: Condition) {
        let intent = Proposal { condition: Some(condition), ..self.next_batch(items, before) };
        self.propose_batch(intent, replicas, None);
    }

    /// Decides the prepared intent, whose condition is met. `None`: there is none.
    pub fn commit(&mut self) -> Option<Step> {
        let Phase::Prepared { intent, has } = std::mem::replace(&mut self.phase, Phase::Resting) else {
            return None;
        };
        Some(self.decided(intent, has))
    }

    /// Continues to take over after [`Step::InDoubt`]. `None`: it is not in doubt.
    ///
    /// If the outcome is unknown, the intent is proposed again as it is. That fences earlier ballots, so that the slot can report outcomes
    /// as a home slot: two slots may be in doubt about each other. After that the leader may read, but must give up its ballot.
    pub fn resolve(&mut self, is_committed: Option<bool>) -> Option<Step> {
        let Phase::InDoubt { intent, has, resolves_proposal } = std::mem::replace(&mut self.phase, Phase::Resting)
        else {
            return None;
        };
        let batch = match is_committed {
            Some(true) => {
                return Some(self.recover(Proposal { condition: None, ..intent }, has, resolves_proposal));
            }
            // Under a new id: holders that have the intent would apply it when they hear that its id is decided.
            Some(false) => Proposal { previous: intent.previous, ..self.next_batch(Vec::new(), intent.before) },
            None => intent,
        };
        self.propose_batch(batch, 0, None);
        Some(Step::Ask)
    }

    /// Like [`propose`](Proposer::propose), for a batch that was computed from what the leader, which is `me`, has of these keys, by their hashes.
    pub fn propose_from_own(
        &mut self,
        me: MemberIndex,
        keys: Vec<(Bytes, u64)>,
        items: Vec<Item>,
        before: Vec<Item>,
    ) -> BatchId {
        self.propose_batch(self.next_batch(items, before), 0, Some(Own { me, keys, voted: false, differs: false }))
    }

    /// A new batch that follows the one decided last.
    fn next_batch(&self, items: Vec<Item>, before: Vec<Item>) -> Proposal {
        let (ballot, number, placement_epoch) = (self.ballot, self.number + 1, self.lists.placement_epoch);
        let (id, previous) = (BatchId { ballot, number }, self.decided_last());
        Proposal { ballot, number, placement_epoch, id, items, previous, before, condition: None }
    }

    /// Whether the batch that was proposed last has met holders that have something else than the leader.
    #[must_use]
    pub fn has_differed(&self) -> bool {
        matches!(&self.phase, Phase::Proposing { from: Some(Own { differs: true, .. }), .. })
    }

    /// Proposes a batch in this ballot, in whichever it was proposed first.
    fn propose_batch(&mut self, batch: Proposal, replicas: usize, from: Option<Own>) -> BatchId {
        self.number += 1;
        let (ballot, number, placement_epoch) = (self.ballot, self.number, self.lists.placement_epoch);
        let (id, proposal) = (batch.id, Proposal { ballot, number, placement_epoch, ..batch });
        let quorum = WriteQuorum::new(&self.lists.needed(replicas, |list| list.wanted), false);
        self.ask(Phase::Proposing { quorum, replicas, proposal, from });
        id
    }

    fn ask(&mut self, phase: Phase) {
        self.question += 1;
        self.phase = phase;
    }

    /// What is to be sent to the holders that have not answered yet.
    #[must_use]
    pub fn messages(&self) -> Vec<(MemberIndex, Message)> {
        match &self.phase {
            Phase::Preparing { quorum, .. } => to_all(quorum.missing(), &Message::Prepare(self.ballot)),
            Phase::Reading { quorum, known, .. } => {
                let keys = known.iter().map(|known| (known.item.key.clone(), known.hash)).collect();
                let decided = self.decided_last();
                to_all(quorum.missing(), &Message::Read { ballot: self.ballot, decided, keys })
            }
            Phase::Proposing { quorum, proposal, from, .. } => {
                let may_vote = |member| from.as_ref().is_none_or(|own| own.voted || own.me != member);
                let asked = quorum.missing().into_iter().filter(|&member| may_vote(member));
                asked.map(|member| (member, self.accept(member, proposal, from.as_ref()))).collect()
            }
            Phase::Prepared { .. } | Phase::InDoubt { .. } | Phase::Resting => Vec::new(),
        }
    }

    /// What has a holder accept a batch.
    fn accept(&self, member: MemberIndex, proposal: &Proposal, from: Option<&Own>) -> Message {
        let mut proposal = proposal.clone();
        if self.last.as_ref().is_some_and(|(_, _, has)| has.contains(&member)) {
            proposal.before = proposal.before.iter().map(Item::without_object).collect();
        }
        match from {
            Some(own) => Message::AcceptIf(proposal, own.keys.clone()),
            None => Message::Accept(proposal),
        }
    }

    /// A holder has answered a question, or has failed to: `None`.
    pub fn on_reply(&mut self, question: u64, from: MemberIndex, answer: Option<Answer>) -> Step {
        if question != self.question {
            return Step::Waiting;
        }
        if let Some(Answer::Refused(promised)) = answer {
            return Step::Lost(promised);
        }
        let progress = match &mut self.phase {
            Phase::Preparing { quorum, found, has, .. } => match answer {
                Some(Answer::Promised(theirs)) => {
                    let rank = theirs.as_ref().map(Proposal::rank);
                    match rank.cmp(&found.as_ref().map(Proposal::rank)) {
                        Ordering::Less => {}
                        Ordering::Equal => has.push(from),
                        Ordering::Greater => (*found, *has) = (theirs, vec![from]),
                    }
                    quorum.add_answer(from)
                }
                _ => quorum.add_failure(from),
            },
            Phase::Reading { quorum, known, versions } => match answer {
                Some(Answer::Objects(answer)) if add(known, versions, &answer).is_some() => {
                    quorum.add_answer(from)
                }
                _ => quorum.add_failure(from),
            },
            Phase::Proposing { quorum, replicas, from: own, .. } => {
                let accepted = matches!(answer, Some(Answer::Accepted));
                if let Some(own) = own {
                    own.differs |= answer == Some(Answer::Differs);
                }
                match quorum.add_result(from, if accepted { Outcome::Stored } else { Outcome::Failed }) {
                    // Not as many can be reached as were wanted: those do that must.
                    Progress::Failed { .. } => {
                        quorum.replace_lists(&self.lists.needed(*replicas, |list| list.least)).progress()
                    }
                    progress => progress,
                }
            }
            Phase::Prepared { .. } | Phase::InDoubt { .. } | Phase::Resting => Progress::Waiting,
        };
        match progress {
            Progress::Waiting => self.vote().unwrap_or(Step::Waiting),
            Progress::Failed { got, need, .. } => Step::Failed { got, need },
            Progress::Done => self.go_on(),
        }
    }

    /// Once another holder has accepted a batch that was computed from the leader's own copies, it may do so, too.
    fn vote(&mut self) -> Option<Step> {
        let Phase::Proposing { quorum, from: Some(own), .. } = &mut self.phase else { return None };
        if own.voted || quorum.acknowledged().is_empty() {
            return None;
        }
        own.voted = true;
        let Phase::Proposing { proposal, from: Some(own), .. } = &self.phase else { return None };
        Some(Step::AcceptHere(own.me, self.accept(own.me, proposal, Some(own))))
    }

    /// Positions in the last [`Step::Read`] of the keys whose copies differed among the holders that answered.
    #[must_use]
    pub fn differing(&self) -> &[usize] {
        &self.differing
    }

    /// Counts each holder that has not answered as failed.
    pub fn give_up(&mut self) -> Step {
        let silent: Vec<_> = self.messages().into_iter().map(|(member, _)| member).collect();
        let mut steps = silent.into_iter().map(|member| self.on_reply(self.question, member, None));
        steps.find(|step| *step != Step::Waiting).unwrap_or(Step::Failed { got: 0, need: 1 })
    }

    /// Enough have answered.
    fn go_on(&mut self) -> Step {
        // Later answers to the same question are not heard.
        self.question += 1;
        match std::mem::replace(&mut self.phase, Phase::Resting) {
            Phase::Preparing { found: None, resolves_proposal: false, .. } => Step::TookOver,
            Phase::Preparing { found: Some(found), has, resolves_proposal, .. } => match found.condition {
                Some(condition) => {
                    self.phase = Phase::InDoubt { intent: found, has, resolves_proposal };
                    Step::InDoubt(condition)
                }
                None => self.recover(found, has, resolves_proposal),
            },
            Phase::Preparing { found: None, .. } => {
                self.propose(Vec::new(), Vec::new(), 0);
                Step::Ask
            }
            Phase::Reading { known, versions, .. } => {
                self.differing = (0..versions.len()).filter(|&at| versions[at].len() > 1).collect();
                let objects = versions.into_iter().map(|versions| {
                    let objects = versions.into_iter().map(|(_, object)| object);
                    objects.reduce(|all, object| all.merge(&object)).unwrap_or_default()
                });
                Step::Read(known.into_iter().map(|known| known.item.key).zip(objects).collect())
            }
            Phase::Proposing { quorum, proposal, .. } if proposal.condition.is_some() => {
                let id = proposal.id;
                self.phase = Phase::Prepared { intent: proposal, has: quorum.acknowledged() };
                Step::Prepared(id)
            }
            Phase::Proposing { quorum, proposal, .. } => self.decided(proposal, quorum.acknowledged()),
            Phase::Prepared { .. } | Phase::InDoubt { .. } | Phase::Resting => Step::Waiting,
        }
    }

    /// Has the batch decided that was found while taking over.
    fn recover(&mut self, found: Proposal, has: Vec<MemberIndex>, resolves_proposal: bool) -> Step {
        if !resolves_proposal && self.is_decided(&found, &has) {
            return self.decided(found, has);
        }
        self.propose_batch(found, 0, None);
        Step::Ask
    }

    /// Whether a batch was decided by the lists that are still the same, if these have accepted it in the same place.
    fn is_decided(&self, found: &Proposal, has: &[MemberIndex]) -> bool {
        let enough =
            |list: &Accepting| list.list.iter().filter(|&member| has.contains(member)).count() >= list.wanted;
        found.placement_epoch == self.lists.placement_epoch && self.lists.accepting.iter().all(enough)
    }

    fn decided(&mut self, batch: Proposal, has: Vec<MemberIndex>) -> Step {
        let keys = batch.items.iter().map(|item| item.key.clone()).collect();
        self.last = Some((batch.id, keys, has));
        Step::Decided(batch.id, batch.items)
    }
}

fn to_all(members: Vec<MemberIndex>, message: &Message) -> Vec<(MemberIndex, Message)> {
    members.into_iter().map(|member| (member, message.clone())).collect()
}

/// Takes note of the objects of an answer. `None`: it cannot be read, and nothing was noted.
fn add(known: &[OwnCopy], versions: &mut [Versions], answer: &[Option<Bytes>]) -> Option<()> {
    if answer.len() != known.len() {
        return None;
    }
    let mut new = Vec::new();
    for (at, theirs) in answer.iter().enumerate() {
        let theirs = theirs.clone().unwrap_or_else(|| known[at].item.object.clone());
        if versions[at].iter().all(|(object, _)| *object != theirs) {
            let decoded =
                if theirs.is_empty() { Object::default() } else { Object::decode(theirs.clone()).ok()? };
            new.push((at, (theirs, decoded)));
        }
    }
    new.into_iter().for_each(|(at, version)| versions[at].push(version));
    Some(())
}
