//! Key specifications, as in Redis 7: which arguments of a command are keys, and how the command accesses them.
//!
//! Indexes count the command name as argument 0. The command table builds its specifications with `at`, `all` and the like.

use crate::protocol::parse::integer;
use bytes::Bytes;

/// The access flags of a key, as reported by COMMAND GETKEYSANDFLAGS. `RO` is read-only, `RW` is read-write, `OW` overwrites the
/// value, and `RM` removes the key. `access` means that the command returns or copies the key's data.
pub(crate) type KeyFlags = &'static [&'static str];

pub(super) const EXISTS: KeyFlags = &["RO"];
pub(super) const ACCESS: KeyFlags = &["RO", "access"];
pub(super) const OVERWRITE: KeyFlags = &["OW", "update"];
pub(super) const CREATE: KeyFlags = &["OW", "insert"];
pub(super) const REMOVE: KeyFlags = &["RM", "delete"];
pub(super) const INSERT: KeyFlags = &["RW", "insert"];
pub(super) const UPDATE: KeyFlags = &["RW", "update"];
pub(super) const DELETE: KeyFlags = &["RW", "delete"];
pub(super) const TAKE: KeyFlags = &["RW", "access", "delete"];
pub(super) const CHANGE: KeyFlags = &["RW", "access", "update"];

/// A key specification: a group of key arguments with the same access flags.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeySpec {
    /// Index of the first key. For [`Extent::Streams`], it is the index at which the search for STREAMS starts. For
    /// [`Extent::Option`], it does not locate the key, and is 0.
    pub(crate) first: usize,
    /// Which of the following arguments are also keys.
    pub(crate) extent: Extent,
    /// Distance between consecutive keys.
    pub(crate) step: usize,
    /// How the command accesses these keys.
    pub(crate) flags: KeyFlags,
}

/// Which arguments a key specification covers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Extent {
    /// A single key.
    One,
    /// All remaining arguments.
    All,
    /// All remaining arguments except the last, which is a timeout.
    AllButLast,
    /// The number of keys is given by the argument before the first key.
    Counted,
    /// The first half of the arguments after the keyword STREAMS.
    Streams,
    /// The key that follows an option such as STORE, if that option is present. Given all arguments, the function finds that key.
    Option(fn(&[Bytes]) -> Option<&Bytes>),
}

/// Returns the specification of a single key at the index `first`.
pub(super) const fn at(first: usize, flags: KeyFlags) -> KeySpec {
    KeySpec { first, extent: Extent::One, step: 1, flags }
}

pub(super) const fn all(first: usize, flags: KeyFlags) -> KeySpec {
    KeySpec { extent: Extent::All, ..at(first, flags) }
}

pub(super) const fn all_but_last(first: usize, flags: KeyFlags) -> KeySpec {
    KeySpec { extent: Extent::AllButLast, ..at(first, flags) }
}

pub(super) const fn counted(first: usize, flags: KeyFlags) -> KeySpec {
    KeySpec { extent: Extent::Counted, ..at(first, flags) }
}

pub(super) const fn streams(first: usize, flags: KeyFlags) -> KeySpec {
    KeySpec { extent: Extent::Streams, ..at(first, flags) }
}

pub(super) const fn option(find: fn(&[Bytes]) -> Option<&Bytes>, flags: KeyFlags) -> KeySpec {
    KeySpec { extent: Extent::Option(find), ..at(0, flags) }
}

impl KeySpec {
    /// Adapts this specification to arguments that alternate between key and value, as in MSET.
    pub(super) const fn with_values(self) -> Self {
        Self { step: 2, ..self }
    }

    /// Returns the index of the last key. A negative index counts from the end. Returns `None` if the index depends on the values
    /// of the arguments.
    pub(crate) fn last(&self) -> Option<i64> {
        match self.extent {
            Extent::One => i64::try_from(self.first).ok(),
            Extent::All => Some(-1),
            Extent::AllButLast => Some(-2),
            Extent::Counted | Extent::Streams | Extent::Option(_) => None,
        }
    }

    /// Returns the arguments that are keys according to this specification.
    pub(crate) fn extract<'a>(&self, arguments: &'a [Bytes]) -> impl Iterator<Item = &'a Bytes> + use<'a> {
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
                let keyword_index = rest.iter().position(|word| word.eq_ignore_ascii_case(b"streams"));
                keyword_index
                    .map(|index| &rest[index + 1..])
                    .map(|keys_and_ids| &keys_and_ids[..keys_and_ids.len() / 2])
            }
            Extent::Option(find) => find(arguments).map(std::slice::from_ref),
        };
        keys.unwrap_or_default().iter().step_by(self.step)
    }
}

/// Returns the destination key of GEORADIUS or GEORADIUSBYMEMBER, given by the last STORE or STOREDIST option.
pub(super) fn georadius_destination(arguments: &[Bytes]) -> Option<&Bytes> {
    let is_store_option =
        |word: &Bytes| [&b"store"[..], b"storedist"].iter().any(|name| word.eq_ignore_ascii_case(name));
    // Options start at index 5 in GEORADIUSBYMEMBER, and at 6 in GEORADIUS. The unit that GEORADIUS has at index 5 is skipped below.
    let first_option = 5;
    let mut words = arguments.get(first_option..)?.iter();
    let mut destination = None;
    while let Some(word) = words.next() {
        destination = if is_store_option(word) { words.next().or(destination) } else { destination };
    }
    destination
}

/// Whether this subcommand of ANNULUS takes a key. ANNULUS is this server's own command, which Redis does not have.
pub(super) fn annulus_takes_key(arguments: &[Bytes]) -> bool {
    let is_subcommand =
        |name: &&str| arguments.get(1).is_some_and(|word| word.eq_ignore_ascii_case(name.as_bytes()));
    ["get", "put", "del", "where"].iter().any(is_subcommand)
}
