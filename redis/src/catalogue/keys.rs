//! Which arguments of a command are keys, and what it does to them, in the terms of Redis 7.

use crate::protocol::parse::integer;
use bytes::Bytes;

/// What a command does to a key, as COMMAND GETKEYSANDFLAGS tells it.
pub(crate) type Flags = &'static [&'static str];

pub(super) const EXISTS: Flags = &["RO"];
pub(super) const ACCESS: Flags = &["RO", "access"];
pub(super) const OVERWRITE: Flags = &["OW", "update"];
pub(super) const CREATE: Flags = &["OW", "insert"];
pub(super) const REMOVE: Flags = &["RM", "delete"];
pub(super) const INSERT: Flags = &["RW", "insert"];
pub(super) const UPDATE: Flags = &["RW", "update"];
pub(super) const DELETE: Flags = &["RW", "delete"];
pub(super) const TAKE: Flags = &["RW", "access", "delete"];
pub(super) const CHANGE: Flags = &["RW", "access", "update"];

/// Keys to which a command does the same.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Keys {
    /// Position of the first, or where [`Extent::Streams`] begins to look.
    pub(crate) first: usize,
    /// Which of those that follow are keys, too.
    pub(crate) extent: Extent,
    /// Distance from one to the next.
    pub(crate) step: usize,
    /// What is done to them.
    pub(crate) flags: Flags,
}

/// How far keys go.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Extent {
    /// There is one.
    One,
    /// To the last argument.
    All,
    /// To the last argument but one, which is a timeout.
    AllButLast,
    /// As far as the argument before the first says.
    Counted,
    /// They are the first half of what follows the word STREAMS.
    Streams,
    /// There is one if an option names it, which this finds.
    Option(fn(&[Bytes]) -> Option<&Bytes>),
}

pub(super) const fn at(first: usize, flags: Flags) -> Keys {
    Keys { first, extent: Extent::One, step: 1, flags }
}

pub(super) const fn all(first: usize, flags: Flags) -> Keys {
    Keys { extent: Extent::All, ..at(first, flags) }
}

pub(super) const fn all_but_last(first: usize, flags: Flags) -> Keys {
    Keys { extent: Extent::AllButLast, ..at(first, flags) }
}

pub(super) const fn counted(first: usize, flags: Flags) -> Keys {
    Keys { extent: Extent::Counted, ..at(first, flags) }
}

pub(super) const fn streams(first: usize, flags: Flags) -> Keys {
    Keys { extent: Extent::Streams, ..at(first, flags) }
}

pub(super) const fn option(find: fn(&[Bytes]) -> Option<&Bytes>, flags: Flags) -> Keys {
    Keys { extent: Extent::Option(find), ..at(0, flags) }
}

impl Keys {
    /// The same with a value behind each.
    pub(super) const fn with_values(self) -> Self {
        Self { step: 2, ..self }
    }

    /// Position of the last, from the end if negative; `None`: other arguments tell where they are.
    pub(crate) fn last(&self) -> Option<i64> {
        match self.extent {
            Extent::One => i64::try_from(self.first).ok(),
            Extent::All => Some(-1),
            Extent::AllButLast => Some(-2),
            Extent::Counted | Extent::Streams | Extent::Option(_) => None,
        }
    }

    /// Those among the arguments of a command.
    pub(crate) fn of<'a>(&self, arguments: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
        let rest = arguments.get(self.first..).unwrap_or_default();
        let keys = match self.extent {
            Extent::One => rest.get(..1),
            Extent::All => Some(rest),
            Extent::AllButLast => rest.split_last().map(|(_, keys)| keys),
            Extent::Counted => {
                let count = arguments.get(self.first - 1).and_then(|count| integer(count));
                let count = count.and_then(|count| usize::try_from(count).ok()).unwrap_or(0);
                Some(&rest[..count.saturating_mul(self.step).min(rest.len())])
            }
            Extent::Streams => {
                let word = rest.iter().position(|word| word.eq_ignore_ascii_case(b"streams"));
                word.map(|word| &rest[word + 1..]).map(|keys_and_ids| &keys_and_ids[..keys_and_ids.len() / 2])
            }
            Extent::Option(find) => find(arguments).map(std::slice::from_ref),
        };
        keys.unwrap_or_default().iter().step_by(self.step)
    }
}

/// Where GEORADIUS keeps what it finds.
pub(super) fn kept_places(arguments: &[Bytes]) -> Option<&Bytes> {
    let is_name = |word: &Bytes| [&b"store"[..], b"storedist"].iter().any(|name| word.eq_ignore_ascii_case(name));
    let (mut words, mut kept) = (arguments.get(5..)?.iter(), None);
    while let Some(word) = words.next() {
        kept = if is_name(word) { words.next().or(kept) } else { kept };
    }
    kept
}

/// Whether a subcommand of ANNULUS is one of a key.
pub(super) fn names_key(arguments: &[Bytes]) -> bool {
    arguments.get(1).is_some_and(|word| word.eq_ignore_ascii_case(b"get") || word.eq_ignore_ascii_case(b"where"))
}
