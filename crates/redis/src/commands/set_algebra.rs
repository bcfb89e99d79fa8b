//! Set operations on plain sets: `SUNION`, `SINTER`, `SDIFF` and `SINTERCARD`.

use super::arguments::parse_positive;
use super::set_operands::{Operand, SetOperation, intersection_size, parse_limit, read_inputs};
use crate::collections::{Entry, name_of};
use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::types::collection::{Collection, Direction};
use crate::types::set::{MEMBER_TREE, search_members};
use bytes::Bytes;
use dynamo::object::Kind;
use std::collections::BTreeSet;

/// `SINTER key [key …]` and the like. Each key is read separately, not from a common snapshot.
pub(crate) async fn reply_combined(
    store: &Store<'_>,
    keys: &[Bytes],
    operation: SetOperation,
) -> Result<Reply, CommandError> {
    let members = combine(store, keys, operation).await?;
    Ok(Reply::Set(members.into_iter().map(Reply::Bulk).collect()))
}

/// `SINTERCARD numkeys key [key …] [LIMIT limit]`
pub(crate) async fn sintercard(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let count =
        parse_positive(&arguments[1]).ok_or(CommandError::Fixed("ERR numkeys should be greater than 0"))?;
    let keys = arguments
        .get(2..count.saturating_add(2))
        .ok_or(CommandError::Fixed("ERR Number of keys can't be greater than number of args"))?;
    let limit = parse_limit(&arguments[count + 2..])?;
    Ok(Reply::number(intersection_size(store, keys, Kind::Set, limit).await?))
}

/// Returns the intersection, union or difference of several sets.
pub(super) async fn combine(
    store: &Store<'_>,
    keys: &[Bytes],
    operation: SetOperation,
) -> Result<BTreeSet<Bytes>, CommandError> {
    let bytes_max = store.limits().connection_reply_bytes_max;
    let mut combined = Combined { members: BTreeSet::new(), added_bytes: 0, bytes_max };
    let mut outcome = Ok(());
    for (position, input) in read_inputs(store, keys, Kind::Set, operation).await?.iter().enumerate() {
        let Operand::Plain(mut set) = input.open(store).await? else { return Err(CommandError::WrongType) };
        let applied = match operation {
            _ if position == 0 => combined.add(&mut set).await,
            SetOperation::Union => combined.add(&mut set).await,
            SetOperation::Difference if set.len() < combined.members.len() as u64 => {
                combined.remove(&mut set).await
            }
            SetOperation::Difference | SetOperation::Intersection => combined.filter(&mut set, operation).await,
        };
        match applied {
            Err(error) if operation.continues_after(&error, store) => outcome = Err(error),
            applied => applied?,
        }
    }
    outcome.map(|()| combined.members)
}

/// The result of a set operation so far.
struct Combined {
    members: BTreeSet<Bytes>,
    /// Total size of the members that were added.
    added_bytes: usize,
    bytes_max: usize,
}

impl Combined {
    async fn add(&mut self, set: &mut Collection<'_>) -> Result<(), CommandError> {
        // Returns `Ok(true)` to continue the walk.
        let add = |_, entry: Entry| {
            // Copy the member, because a slice would keep its whole page in memory.
            let member = Bytes::copy_from_slice(&name_of(&entry.key));
            let member_bytes = member.len();
            self.added_bytes += if self.members.insert(member) { member_bytes } else { 0 };
            let overhead_bytes = self.members.len() * size_of::<Bytes>();
            CommandError::check_elements(self.added_bytes, overhead_bytes, self.bytes_max).map(|()| true)
        };
        set.walk(MEMBER_TREE, 0..u64::MAX, Direction::Forward, add).await
    }

    /// Subtracts a set by reading all its members.
    async fn remove(&mut self, set: &mut Collection<'_>) -> Result<(), CommandError> {
        let remove = |_, entry: Entry| {
            self.members.remove(&name_of(&entry.key));
            Ok(true)
        };
        set.search(MEMBER_TREE, 0..u64::MAX, Direction::Forward, remove).await
    }

    /// Intersects with a set, or subtracts it, by looking up the members of the result.
    async fn filter(&mut self, set: &mut Collection<'_>, operation: SetOperation) -> Result<(), CommandError> {
        let candidates = Vec::from_iter(self.members.iter().cloned());
        let mut membership = search_members(set, &candidates).await?.into_iter();
        // `retain` visits the members in ascending order, like `iter`.
        self.members.retain(|_| membership.next() == Some(operation == SetOperation::Intersection));
        Ok(())
    }
}
