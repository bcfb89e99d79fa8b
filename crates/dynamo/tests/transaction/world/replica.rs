//! A simulated replica of one hash slot, which acts as a `CASPaxos` acceptor, and helpers for the contents of its keys.
//!
//! A node's `record` is its acceptor state. A proposal carries a *batch* of writes, which the node merges into its `data` once the
//! batch is decided. `Bug` selects a deliberate protocol error that the tests must detect.
//!
//! The slot has three keys, named "a", "b" and "c", with the indexes 0 to 2. The state of each key, an `Object`, is a set that
//! contains the ID of every write to that key. An `Item` is a key's name and its encoded object, which is empty for a missing key.

use super::{Bug, Node};
use crate::transaction::check::{Transaction, WriteId};
use bytes::Bytes;
use dynamo::anti_entropy::item_hash;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Change, Object, WriteContext};
use dynamo::transaction::{Answer, Item, Items, LocalCopy, Message, Proposal, Rejection};
use std::collections::BTreeSet;

impl Node {
    /// Makes the current state survive a crash.
    pub(super) fn sync(&mut self) {
        self.synced = (self.record.clone(), self.data.clone());
    }

    pub(super) fn merge(&mut self, items: Items) {
        for Item { key, object } in items.into_iter().filter(|item| !item.object.is_empty()) {
            let state = &mut self.data[key_index(&key)];
            *state = state.merge(&Object::decode(object).unwrap());
        }
    }

    /// Handles a message from a coordinator. Returns `None` if the node must first read missing keys from other replicas.
    pub(super) fn answer(&mut self, message: Message, bug: Option<Bug>) -> Option<Answer> {
        Some(match message {
            Message::Prepare(ballot) => {
                if let Err(promised) = self.record.promise(ballot) {
                    return Some(Answer::Refused(promised));
                }
                if bug != Some(Bug::PromiseForgotten) {
                    self.sync();
                }
                let load_object =
                    |key: &Bytes| Ok::<_, ()>(item(key_index(key), &self.data[key_index(key)]).object);
                Answer::Promised(self.record.last_accepted(load_object).unwrap().map(Box::new))
            }
            Message::Read { ballot, decided, keys } => {
                if let Err(promised) = self.record.check_promise(ballot) {
                    return Some(Answer::Refused(promised));
                }
                let items = decided.map(|id| self.record.decide(id)).unwrap_or_default();
                self.merge(items);
                // Return only the objects that differ from the coordinator's copies.
                let objects = keys.iter().map(|(key, hash)| {
                    let state = local_copy(key_index(key), &self.data[key_index(key)]);
                    (state.hash != *hash).then_some(state.item.object)
                });
                Answer::Objects(objects.collect())
            }
            Message::AcceptIfCopiesMatch(proposal, keys) => {
                if let Err(promised) = self.record.check_promise(proposal.ballot) {
                    return Some(Answer::Refused(promised));
                }
                let applied = proposal.previous_batch.map(|id| self.record.decide(id)).unwrap_or_default();
                self.merge(applied);
                // A replica that missed the previous batch catches up from the objects in the proposal.
                if !self.record.has_previous_batch(&proposal) {
                    self.merge(proposal.previous_writes.clone());
                }
                let copy_matches = |(key, hash): &(Bytes, u64)| {
                    local_copy(key_index(key), &self.data[key_index(key)]).hash == *hash
                };
                if !keys.iter().all(copy_matches) && bug != Some(Bug::DifferenceIgnored) {
                    return Some(Answer::CopiesDiffer);
                }
                return self.answer(Message::Accept(proposal), bug);
            }
            Message::Accept(proposal) => {
                let applied_early =
                    if bug == Some(Bug::AppliedTooEarly) { proposal.items.clone() } else { Items::new() };
                match self.record.accept(proposal) {
                    Ok(decided) => {
                        self.merge(decided);
                        self.merge(applied_early);
                        self.sync();
                        Answer::Accepted
                    }
                    Err(Rejection::Promised(promised)) => Answer::Refused(promised),
                    Err(Rejection::MissingKeys(_)) => return None,
                }
            }
            Message::Decided(id) => {
                let items = self.record.decide(id);
                self.merge(items);
                Answer::Accepted
            }
        })
    }
}

/// Returns the name of the key with this index.
pub(super) fn key_name(key: usize) -> Bytes {
    Bytes::copy_from_slice(&[b"abc"[key]])
}

/// Returns the index of the key with this name.
pub(super) fn key_index(name: &Bytes) -> usize {
    usize::from(name[0] - b'a')
}

pub(super) fn item(key: usize, object: &Object) -> Item {
    let object = if object.is_empty() { Bytes::new() } else { object.encode() };
    Item { key: key_name(key), object }
}

pub(super) fn local_copy(key: usize, object: &Object) -> LocalCopy {
    let item = item(key, object);
    LocalCopy { hash: item_hash(&item.key, &item.object), item }
}

/// Returns the object with a write's ID added to its set. `actor` identifies the writer in the version vector.
pub(super) fn with_write(object: &Object, actor: Actor, write_id: WriteId) -> Object {
    let (kind, id) = match write_id {
        WriteId::Transaction(id) => (0, id),
        WriteId::Plain(id) => (1, id),
    };
    let mut member = vec![kind];
    member.extend(id.to_be_bytes());
    let timestamp = object.max_timestamp().unwrap_or(Hlc(0)).next();
    let change = Change::AddMembers(vec![member.into()]);
    object.change(&change, WriteContext { actor, timestamp, now_ms: 0 }).0.unwrap()
}

pub(super) fn write_ids(object: &Object) -> BTreeSet<WriteId> {
    let Some(visible) = object.visible_ignoring_expiry() else { return BTreeSet::new() };
    let members = visible.members().map(|member| {
        let id = u32::from_be_bytes(member[1..].try_into().unwrap());
        if member[0] == 0 { WriteId::Transaction(id) } else { WriteId::Plain(id) }
    });
    members.collect()
}

/// Returns the items that a transaction writes, given the objects that it has read.
pub(super) fn written(transaction: &Transaction, objects: &[(Bytes, Object)], actor: Actor) -> Items {
    let written = objects.iter().filter(|(key, _)| transaction.writes.contains(&key_index(key)));
    let object = |object| with_write(object, actor, WriteId::Transaction(transaction.id)).encode();
    written.map(|(key, before)| Item { key: key.clone(), object: object(before) }).collect()
}

/// Builds an accept request. `only_if` lists keys with the hashes of the coordinator's copies. If it is given, a replica accepts
/// only if its own copies have the same hashes.
pub(super) fn accept_message(proposal: Proposal, only_if: Option<Vec<(Bytes, u64)>>) -> Message {
    match only_if {
        Some(keys) => Message::AcceptIfCopiesMatch(proposal, keys),
        None => Message::Accept(proposal),
    }
}
