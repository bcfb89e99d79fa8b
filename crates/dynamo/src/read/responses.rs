//! Decides what a read returns, and which replicas it repairs.
//!
//! An in-flight plain write may have reached only one replica. Once a read has returned that write, later reads must not return the
//! older value. Such a read therefore does a *write-back* before it replies: it waits until the write is on a majority, and on every
//! node with a read lease on the key (Attiya, Bar-Noy and Dolev, "Sharing Memory Robustly in Message-Passing Systems", 1995). Other
//! differences are repaired in the background.

use crate::hlc::Hlc;
use crate::object::{CodecError, Object};
use crate::preference::MemberIndex;
use crate::ring::RingView;
use bytes::Bytes;

/// What a replica has returned.
#[derive(Clone, Debug)]
pub enum Content {
    /// Its encoded copy, which is empty if it has none.
    Object(Bytes),
    /// A summary of that copy.
    Summary(Summary),
}

/// What a replica returns in place of an object, if the read does not need that object.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// The object's hash.
    pub hash: u64,
    /// The reply to the read's command, or empty.
    pub reply: Bytes,
    /// The last flush of the key's database that the replica knew of when it computed the reply.
    pub flushed: Hlc,
}

/// The responses of a read.
#[derive(Debug, Default)]
pub struct Responses {
    read_quorum: usize,
    objects: Vec<(MemberIndex, Bytes)>,
    summaries: Vec<(MemberIndex, Summary)>,
    /// The nodes to which the responding replicas have granted a read lease on the key.
    lease_holders: Vec<u64>,
    has_fallbacks: bool,
}

/// What the responses of a complete read amount to.
#[derive(Debug)]
pub enum Conclusion {
    /// The copies of all responders are known.
    Objects(Objects),
    /// All responders have the copy from which one has computed this reply.
    Reply(Bytes),
    /// The read must be repeated with [`Wanted::Objects`](super::Wanted::Objects).
    NeedsObjects,
}

/// The copies of the replicas that have responded.
#[derive(Debug)]
pub struct Objects {
    copies: Vec<(MemberIndex, Bytes)>,
    /// Whether fallbacks have responded in place of replicas.
    pub has_fallbacks: bool,
    /// Whether the read quorum is at least two and includes no fallback. Any other read is not linearizable anyway, and needs no
    /// write-back.
    is_strict: bool,
    /// Whether a node with a read lease on the key has not responded. That node may lack a write that all the responders have.
    is_lease_holder_missing: bool,
}

/// What a read must do with its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Nothing.
    None,
    /// Send it to these stale replicas, without waiting.
    Background(Vec<MemberIndex>),
    /// Replicate it to a majority before replying.
    WriteBack,
}

impl Responses {
    pub(super) fn new(read_quorum: usize) -> Self {
        Self { read_quorum, objects: Vec::with_capacity(read_quorum), ..Self::default() }
    }

    pub(super) fn add(&mut self, member: MemberIndex, content: Content, lease_holders: Vec<u64>) {
        match content {
            Content::Object(object) => self.objects.push((member, object)),
            Content::Summary(summary) => self.summaries.push((member, summary)),
        }
        // Most reads have one response that names holders. Taking its vector saves an allocation.
        if self.lease_holders.is_empty() {
            self.lease_holders = lease_holders;
        } else {
            self.lease_holders.extend(lease_holders);
        }
    }

    pub(super) fn add_from_fallback(&mut self, replica: MemberIndex, object: Bytes) {
        self.objects.push((replica, object));
        self.has_fallbacks = true;
    }

    pub(super) fn clear(&mut self) {
        self.objects.clear();
        self.summaries.clear();
        self.lease_holders.clear();
    }

    pub(super) fn count(&self) -> usize {
        self.objects.len() + self.summaries.len()
    }

    /// Compares the summaries with each other and with the objects. `hash_of` returns the hash of an object, and `flush_time` the last
    /// flush of the key's database that this node knows of.
    pub fn conclude(
        self,
        view: &RingView,
        hash_of: impl Fn(&Bytes) -> u64,
        flush_time: impl Fn() -> Hlc,
    ) -> Conclusion {
        let is_lease_holder_missing = self.lease_holders.iter().any(|&holder| !self.has_responded(view, holder));
        let Self { read_quorum, objects: copies, summaries, has_fallbacks, .. } = self;
        let is_strict = read_quorum > 1 && !has_fallbacks;
        let mut objects = Objects { copies, has_fallbacks, is_strict, is_lease_holder_missing };
        let Some(hash) = summaries.first().map(|(_, summary)| summary.hash) else {
            return Conclusion::Objects(objects);
        };
        let are_equal = summaries.iter().all(|(_, summary)| summary.hash == hash)
            && objects.copies.iter().all(|(_, object)| hash_of(object) == hash);
        if !are_equal {
            return Conclusion::NeedsObjects;
        }
        let executed = summaries.iter().map(|(_, summary)| summary).find(|summary| !summary.reply.is_empty());
        // The replica that executed the command may have missed a flush, so use its reply only if it knew of the
        // latest one. This node knows every responder's flushes, because a responder reports them before it
        // responds.
        let current = executed.filter(|summary| summary.flushed >= flush_time());
        let may_need_write_back = is_strict && is_lease_holder_missing;
        if let Some(summary) = current.filter(|_| !may_need_write_back) {
            return Conclusion::Reply(summary.reply.clone());
        }
        let Some((_, object)) = objects.copies.first().cloned() else { return Conclusion::NeedsObjects };
        objects.copies.extend(summaries.into_iter().map(|(member, _)| (member, object.clone())));
        Conclusion::Objects(objects)
    }

    fn has_responded(&self, view: &RingView, node_id: u64) -> bool {
        let with_objects = self.objects.iter().map(|(member, _)| *member);
        let with_summaries = self.summaries.iter().map(|(member, _)| *member);
        let mut responders = with_objects.chain(with_summaries).filter_map(|member| view.member(member));
        responders.any(|member| member.node_id() == node_id)
    }
}

impl Objects {
    /// Returns the merged object, and what the read must do with it.
    ///
    /// # Errors
    /// Fails if a copy cannot be decoded.
    pub fn merge(&self) -> Result<(Object, Repair), CodecError> {
        let (object, stale) = self.compare()?;
        let repair = if stale.is_empty() && !self.is_lease_holder_missing {
            Repair::None
        } else if self.is_strict && object.is_winner_plain_write() {
            Repair::WriteBack
        } else {
            Repair::Background(stale)
        };
        Ok((object, repair))
    }

    /// Returns the merged object and the stale replicas.
    fn compare(&self) -> Result<(Object, Vec<MemberIndex>), CodecError> {
        let copies = &self.copies;
        let first = copies.first().map(|(_, object)| object.clone()).unwrap_or_default();
        if copies.iter().all(|(_, object)| object.as_ptr_range() == first.as_ptr_range() || *object == first) {
            return Ok((Object::decode_or_absent(first)?, Vec::new()));
        }
        let mut merged = Object::default();
        for (_, object) in copies {
            merged = merged.merge(&Object::decode_or_absent(object.clone())?);
        }
        let encoded = merged.encode();
        Ok((merged, copies.iter().filter(|(_, object)| *object != encoded).map(|(member, _)| *member).collect()))
    }
}
