//! A JSON value in memory. As in Redis, objects keep the order of their members, and `2` differs from `2.0`.

use super::{Budget, JsonError, STEP_BYTES};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::mem::take;

/// A JSON value, whose strings may borrow from the text that it was parsed from.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Json<'a> {
    #[default]
    Null,
    Boolean(bool),
    Number(Number),
    String(Cow<'a, str>),
    Array(Vec<Self>),
    /// Members with distinct names.
    Object(Vec<Member<'a>>),
}

/// The name and value of an object's member.
pub(super) type Member<'a> = (Cow<'a, str>, Json<'a>);

/// Identifies a node by the position of each of its ancestors, and then its own, among their siblings. The root's is empty.
pub(crate) type Location = Vec<usize>;

/// A JSON number.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Number {
    Integer(i64),
    /// An integer above `i64::MAX`.
    Unsigned(u64),
    /// A finite number that is written with a fraction or an exponent.
    Float(f64),
}

impl Number {
    /// Returns `None` if the integer needs more than 64 bits.
    pub(crate) fn from_integer(integer: i128) -> Option<Self> {
        i64::try_from(integer).map(Self::Integer).or_else(|_| u64::try_from(integer).map(Self::Unsigned)).ok()
    }

    /// Returns `None` for NaN and the infinities.
    pub(crate) fn from_float(float: f64) -> Option<Self> {
        float.is_finite().then_some(Self::Float(float))
    }

    pub(crate) fn as_integer(self) -> Option<i128> {
        match self {
            Self::Integer(integer) => Some(integer.into()),
            Self::Unsigned(integer) => Some(integer.into()),
            Self::Float(_) => None,
        }
    }

    pub(crate) fn to_float(self) -> f64 {
        match self {
            Self::Integer(integer) => integer as f64,
            Self::Unsigned(integer) => integer as f64,
            Self::Float(float) => float,
        }
    }

    /// Compares numerically, so that `2` equals `2.0`.
    pub(super) fn compare(self, other: Self) -> Ordering {
        match self.as_integer().zip(other.as_integer()) {
            Some((left, right)) => left.cmp(&right),
            None => self.to_float().partial_cmp(&other.to_float()).unwrap_or(Ordering::Equal),
        }
    }
}

/// Up to this many members, comparing all pairs of names is faster than hashing them.
const SMALL_OBJECT_MEMBERS: usize = 32;

impl<'a> Json<'a> {
    /// Creates an object. A repeated name gets its first position and its last value.
    pub(crate) fn object(mut members: Vec<Member<'a>>) -> Self {
        let is_repeated = |index: usize| members[..index].iter().any(|(name, _)| *name == members[index].0);
        if members.len() > SMALL_OBJECT_MEMBERS || (0..members.len()).any(is_repeated) {
            let mut positions = HashMap::with_capacity(members.len());
            for (name, value) in take(&mut members) {
                let position = *positions.entry(name.clone()).or_insert(members.len());
                match members.get_mut(position) {
                    Some(member) => member.1 = value,
                    None => members.push((name, value)),
                }
            }
        }
        members.shrink_to_fit();
        Self::Object(members)
    }

    /// Returns the name of the value's type in Redis.
    pub(crate) fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean(_) => "boolean",
            Self::Number(Number::Float(_)) => "number",
            Self::Number(_) => "integer",
            Self::String(_) => "string",
            Self::Array(_) => "array",
            Self::Object(_) => "object",
        }
    }

    /// Returns the number of elements or members.
    pub(crate) fn child_count(&self) -> usize {
        match self {
            Self::Array(elements) => elements.len(),
            Self::Object(members) => members.len(),
            _ => 0,
        }
    }

    /// Returns the element, or the value of the member, at a position.
    pub(super) fn child(&self, position: usize) -> Option<&Self> {
        match self {
            Self::Array(elements) => elements.get(position),
            Self::Object(members) => members.get(position).map(|(_, value)| value),
            _ => None,
        }
    }

    /// Returns the node at a location.
    pub(crate) fn node_mut(&mut self, location: &[usize]) -> Option<&mut Self> {
        location.iter().try_fold(self, |node, &position| match node {
            Self::Array(elements) => elements.get_mut(position),
            Self::Object(members) => members.get_mut(position).map(|(_, value)| value),
            _ => None,
        })
    }

    /// Sorts locations, and removes those that repeat or lie within another.
    pub(crate) fn outermost(mut locations: Vec<Location>) -> Vec<Location> {
        locations.sort_unstable();
        locations.dedup_by(|inner, outer| inner.starts_with(outer));
        locations
    }

    /// Removes nodes other than the root. Returns their number, without those that lie within another.
    pub(crate) fn remove(&mut self, locations: Vec<Location>) -> usize {
        let locations = Self::outermost(locations);
        let mut nodes: Vec<_> = locations.iter().filter_map(|location| location.split_last()).collect();
        nodes.sort_by_key(|&(_, parent)| parent);
        // In reverse order, a removal does not move the parents that remain to be visited.
        for siblings in nodes.chunk_by(|(_, left), (_, right)| left == right).rev() {
            let mut removed = siblings.iter().map(|&(&position, _)| position).peekable();
            let mut is_retained = (0..).map(|position| removed.next_if_eq(&position).is_none());
            match self.node_mut(siblings[0].1) {
                Some(Self::Array(elements)) => elements.retain(|_| is_retained.next() == Some(true)),
                Some(Self::Object(members)) => members.retain(|_| is_retained.next() == Some(true)),
                _ => {}
            }
        }
        nodes.len()
    }

    /// Applies a merge patch (RFC 7396).
    pub(crate) fn merge(&mut self, patch: &Self, budget: &mut Budget) -> Result<(), JsonError> {
        let Self::Object(changes) = patch else {
            self.clone_from(patch);
            return Ok(());
        };
        let mut members = if let Self::Object(members) = self { take(members) } else { Vec::new() };
        budget.spend_bytes(members.iter().map(|(name, _)| name.len() + STEP_BYTES).sum())?;
        let existing: HashSet<&str> = members.iter().map(|(name, _)| &**name).collect();
        let added = Vec::from_iter(changes.iter().filter(|(name, _)| !existing.contains(&**name)));
        members.extend(added.into_iter().map(|(name, _)| (name.clone(), Self::Null)));
        let changes: HashMap<&str, &Self> = changes.iter().map(|(name, value)| (&**name, value)).collect();
        let mut merged = Vec::with_capacity(members.len());
        for (name, mut value) in members {
            match changes.get(&*name) {
                Some(Self::Null) => continue,
                Some(change) => value.merge(change, budget)?,
                None => {}
            }
            merged.push((name, value));
        }
        *self = Self::Object(merged);
        Ok(())
    }

    /// Whether two values are equal, regardless of the order of members.
    pub(crate) fn equals(
        &self,
        other: &Self,
        numbers_equal: fn(Number, Number) -> bool,
        budget: &mut Budget,
    ) -> Result<bool, JsonError> {
        budget.spend(1)?;
        match (self, other) {
            _ if self.child_count() != other.child_count() => Ok(false),
            (Self::Number(left), Self::Number(right)) => Ok(numbers_equal(*left, *right)),
            (Self::String(left), Self::String(right)) => {
                budget.spend_bytes(left.len().min(right.len())).map(|()| left == right)
            }
            (Self::Array(left), Self::Array(right)) => {
                for (left, right) in left.iter().zip(right) {
                    if !left.equals(right, numbers_equal, budget)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            (Self::Object(members), Self::Object(_)) => {
                for (name, left) in members {
                    match other.position_of(name, budget)?.and_then(|position| other.child(position)) {
                        Some(right) if left.equals(right, numbers_equal, budget)? => {}
                        _ => return Ok(false),
                    }
                }
                Ok(true)
            }
            _ => Ok(self == other),
        }
    }

    /// Returns the position of a member, if this is an object that has it.
    pub(super) fn position_of(&self, name: &str, budget: &mut Budget) -> Result<Option<usize>, JsonError> {
        let Self::Object(members) = self else { return Ok(None) };
        for (position, (candidate, _)) in members.iter().enumerate() {
            budget.spend_bytes(if candidate.len() == name.len() { name.len() } else { 0 })?;
            if candidate == name {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }
}
