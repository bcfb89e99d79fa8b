//! The JSON format of the ring. This *ring document* is human-readable in a `ConfigMap`, and small enough to send between nodes: under
//! 64 KiB with 1024 partitions and three replicas. Its *epoch* is its version number.
//!
//! Each partition is one string, with the member indices of its preference list and the epoch in which the string last changed:
//! * `"0 1 2 @9"`: members 0, 1 and 2 have been the replicas since epoch 9.
//! * `"0 1 2 > 3 1 2 @17"`: the partition is moving. The new list `3 1 2` is *filling*: its members are copying the data.
//! * `"3 1 2 < 0 1 2 @19"`: reads now use the new list, and the old list `0 1 2` is *retiring*.
//!
//! Without `@`, the document's epoch is assumed. That is always safe: the partition merely appears to have just changed.
//!
//! The `zone` of a member with a host is `"ZONE/HOST"`, or `"/HOST"`. Zones are
//! values of Kubernetes labels, which cannot contain a slash.

use super::{
    COPY_BYTES_PER_SECOND, DATA_LEVEL, Member, PendingReplicas, Phase, Placement, Policy, Quorums, Ring, Target,
};
use crate::preference::MemberIndex;
use crate::token::{HashKey, PartitionCount};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use uuid::Uuid;

/// The reason why a text is not a valid ring document. No part of the text was used.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    /// The text is not JSON of the right shape.
    #[error("cannot parse the ring document: {0}")]
    Json(#[from] serde_json::Error),
    /// The number of partitions is not a power of two between 16 and 16384.
    #[error("the ring document has {0} partitions; it must be a power of two between 16 and 16384")]
    PartitionCount(usize),
    /// A partition's lists could not be parsed.
    #[error("cannot parse partition {partition} of the ring document: {text:?}")]
    Placement {
        /// The partition's number.
        partition: usize,
        /// The invalid text.
        text: String,
    },
    /// A list contains an unknown or duplicate member.
    #[error("partition {partition} of the ring document lists member {member}, which is unknown or a duplicate")]
    Member {
        /// The partition's number.
        partition: usize,
        /// The unknown or duplicate member.
        member: MemberIndex,
    },
    /// Members are not in ascending order of their indices.
    #[error("the members of the ring document are not in ascending order")]
    MemberOrder,
    /// n, r or w is zero, or r or w is above n.
    #[error("invalid quorums n={n}, r={r}, w={w}: they must satisfy 1 ≤ r ≤ n and 1 ≤ w ≤ n")]
    Quorums {
        /// Replication factor.
        n: u8,
        /// Read quorum.
        r: u8,
        /// Write quorum.
        w: u8,
    },
    /// The data level is unknown, which means that a newer operator has published the document.
    #[error(
        "the ring document has data level {0}, but this version supports up to {DATA_LEVEL}: upgrade this node"
    )]
    Level(u32),
    /// The target of a rebalance does not name one known member as the owner (first replica) of each partition.
    #[error("the target of the ring document does not match its partitions and members")]
    Target,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    cluster: Uuid,
    epoch: u64,
    // The data level. Documents of level 1 lack it.
    level: Option<u32>,
    // Only the previous release reads this. Without it, that release would not make transactions across hash slots atomic.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    created_at_level: Option<u32>,
    n: u8,
    r: u8,
    w: u8,
    sloppy: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    copy_bytes_per_second: Option<u64>,
    // Whether the cluster is read-only, and how it evicts keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    policy: Option<Policy>,
    // The key of the hash function that positions keys within a hash slot.
    hash_key: HashKey,
    members: Vec<Member>,
    partitions: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target: Option<Target>,
}

/// Serialises a ring as a JSON document.
#[must_use]
pub fn to_json(ring: &Ring) -> String {
    let document = Document {
        cluster: ring.cluster,
        epoch: ring.epoch,
        level: Some(ring.level),
        created_at_level: Some(ring.level),
        n: ring.quorums.n,
        r: ring.quorums.r,
        w: ring.quorums.w,
        sloppy: ring.quorums.sloppy,
        copy_bytes_per_second: Some(ring.copy_bytes_per_second).filter(|rate| *rate != COPY_BYTES_PER_SECOND),
        policy: Some(ring.policy).filter(|policy| *policy != Policy::default()),
        hash_key: ring.hash_key,
        members: ring.members.iter().cloned().map(encode_host).collect(),
        partitions: ring.partitions.iter().map(placement_to_text).collect(),
        target: ring.target.clone(),
    };
    // Serialisation fails only for maps with non-string keys and for failing writers, and there are none here.
    serde_json::to_string(&document).unwrap_or_default()
}

/// Parses and validates a document.
///
/// # Errors
/// Fails with [`DocumentError`] if the text is not a document that a node could use.
pub fn from_json(json: &[u8]) -> Result<Ring, DocumentError> {
    let document: Document = serde_json::from_slice(json)?;
    let count = u32::try_from(document.partitions.len()).ok().and_then(|count| PartitionCount::new(count).ok());
    if count.is_none() {
        return Err(DocumentError::PartitionCount(document.partitions.len()));
    }
    let level = document.level.unwrap_or(1);
    if !(1..=DATA_LEVEL).contains(&level) {
        return Err(DocumentError::Level(level));
    }
    let copy_bytes_per_second = document.copy_bytes_per_second.unwrap_or(COPY_BYTES_PER_SECOND);
    let n = document.n;
    let r = document.r;
    let w = document.w;
    if n == 0 || r == 0 || w == 0 || r > n || w > n {
        return Err(DocumentError::Quorums { n, r, w });
    }
    let Document { cluster, epoch, hash_key, members, target, .. } = document;
    if !members.is_sorted_by(|a, b| a.index < b.index) {
        return Err(DocumentError::MemberOrder);
    }
    let is_known = |index: MemberIndex| members.binary_search_by_key(&index, |member| member.index).is_ok();
    let mut partitions = Vec::with_capacity(document.partitions.len());
    for (partition, text) in document.partitions.into_iter().enumerate() {
        let Some(placement) = placement_from_text(&text, epoch) else {
            return Err(DocumentError::Placement { partition, text });
        };
        check_list(partition, &placement.preference, &is_known)?;
        if let Some(pending) = &placement.pending {
            check_list(partition, &pending.list, &is_known)?;
        }
        partitions.push(placement);
    }
    let is_valid_target = |target: &Target| {
        target.owners.len() == partitions.len() && target.owners.iter().all(|&owner| is_known(owner))
    };
    if !target.as_ref().is_none_or(is_valid_target) {
        return Err(DocumentError::Target);
    }
    let quorums = Quorums { n, r, w, sloppy: document.sloppy };
    Ok(Ring {
        cluster,
        epoch,
        level,
        quorums,
        copy_bytes_per_second,
        policy: document.policy.unwrap_or_default(),
        hash_key,
        members: members.into_iter().map(decode_host).collect(),
        partitions,
        target,
    })
}

fn encode_host(mut member: Member) -> Member {
    if let Some(host) = &member.host {
        member.zone = Some(format!("{}/{host}", member.zone.unwrap_or_default()));
    }
    member
}

fn decode_host(member: Member) -> Member {
    let Some((zone, host)) = member.zone.as_ref().and_then(|zone| zone.split_once('/')) else { return member };
    Member { zone: (!zone.is_empty()).then(|| zone.to_owned()), host: Some(host.to_owned()), ..member }
}

fn check_list(
    partition: usize,
    list: &[MemberIndex],
    is_known: &dyn Fn(MemberIndex) -> bool,
) -> Result<(), DocumentError> {
    for (at, &member) in list.iter().enumerate() {
        if !is_known(member) || list[..at].contains(&member) {
            return Err(DocumentError::Member { partition, member });
        }
    }
    Ok(())
}

fn placement_to_text(placement: &Placement) -> String {
    let preference = list_to_text(&placement.preference);
    let epoch = placement.epoch;
    match &placement.pending {
        None => format!("{preference} @{epoch}"),
        Some(pending) => {
            let sign = match pending.phase {
                Phase::Filling => '>',
                Phase::Retiring => '<',
            };
            format!("{preference} {sign} {} @{epoch}", list_to_text(&pending.list))
        }
    }
}

/// Parses one partition's string, from a document with the given epoch.
fn placement_from_text(text: &str, document_epoch: u64) -> Option<Placement> {
    let (lists, epoch) = match text.split_once('@') {
        Some((lists, epoch)) => (lists, epoch.parse().ok().filter(|epoch| *epoch <= document_epoch)?),
        None => (text, document_epoch),
    };
    let Some(at) = lists.find(['>', '<']) else {
        return Some(Placement { preference: list_from_text(lists)?, pending: None, epoch });
    };
    let phase = if lists[at..].starts_with('>') { Phase::Filling } else { Phase::Retiring };
    let pending = PendingReplicas { list: list_from_text(&lists[at + 1..])?, phase };
    Some(Placement { preference: list_from_text(&lists[..at])?, pending: Some(pending), epoch })
}

/// For serde attributes: serialises a list of members as one string, such as `"0 1 2"`.
pub(super) fn put_list<S: Serializer>(list: &[MemberIndex], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&list_to_text(list))
}

/// For serde attributes: parses the output of `put_list`.
pub(super) fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<MemberIndex>, D::Error> {
    list_from_text(&String::deserialize(from)?).ok_or_else(|| de::Error::custom("not a list of members"))
}

fn list_to_text(list: &[MemberIndex]) -> String {
    list.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

fn list_from_text(text: &str) -> Option<Vec<MemberIndex>> {
    let list: Vec<MemberIndex> =
        text.split_ascii_whitespace().map(|number| number.parse().ok().map(MemberIndex)).collect::<Option<_>>()?;
    (!list.is_empty()).then_some(list)
}

/// For serde attributes: the default weight of a member.
pub(super) fn one() -> u32 {
    1
}

pub(super) fn is_false(flag: &bool) -> bool {
    !flag
}

pub(super) fn is_one(weight: &u32) -> bool {
    *weight == 1
}
