//! `DIGEST`, which returns a checksum of a string, and the writes that depend on a string's value or digest, such as `DELEX`.

use crate::keyspace::{ATTEMPTS_MAX, Store};
use crate::protocol::error::CommandError;
use crate::protocol::reply::Reply;
use crate::types::string::{self, StoredString};
use bytes::Bytes;
use dynamo::object::{Change, Condition, Expiry, Outcome};

/// Number of hexadecimal digits in a digest.
const DIGITS: usize = 16;

/// A condition on the current value of a string.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WriteCondition {
    /// A condition that the store evaluates itself.
    If(Condition),
    /// A comparison with the string's digest.
    Digest {
        /// The expected digest, in lowercase hexadecimal.
        digest: Bytes,
        /// `true` if the string must have this digest (`IFDEQ`), `false` if it must not (`IFDNE`).
        equal: bool,
    },
}

impl WriteCondition {
    /// Parses a condition from its lowercase option name and its value. Returns `None` if the name is unknown.
    pub(crate) fn parse(name: &[u8], value: &Bytes) -> Option<Result<Self, CommandError>> {
        let digest = |equal| {
            let is_valid = value.len() == DIGITS && value.iter().all(u8::is_ascii_hexdigit);
            let digest = Bytes::from(value.to_ascii_lowercase());
            if is_valid { Ok(Self::Digest { digest, equal }) } else { Err(INVALID_DIGEST) }
        };
        match name {
            b"ifeq" => Some(Ok(Self::If(Condition::Equal(value.clone())))),
            b"ifne" => Some(Ok(Self::If(Condition::Different(value.clone())))),
            b"ifdeq" => Some(digest(true)),
            b"ifdne" => Some(digest(false)),
            _ => None,
        }
    }
}

const INVALID_DIGEST: CommandError = CommandError::Fixed("ERR must be exactly 16 hexadecimal characters");

/// If `condition` holds, sets the key to `new_value`, or deletes the key if `new_value` is `None`. If `returns_previous` is set, the
/// outcome includes the previous string.
///
/// The store cannot evaluate digests. For a digest condition, this function therefore reads the string, checks the digest, and does
/// a compare-and-swap on the value that it read. A chunked string may be too long for that, and requires a program.
/// In the outcome, `done` says whether the write was applied.
pub(crate) async fn replace_if(
    store: &Store<'_>,
    key: &Bytes,
    new_value: Option<Bytes>,
    expiry: Expiry,
    condition: WriteCondition,
    returns_previous: bool,
) -> Result<Outcome, CommandError> {
    let (expected, equal) = match condition {
        WriteCondition::If(only) => {
            return string::change(
                store,
                key,
                Change::Replace { bytes: new_value, expiry, only, read: returns_previous },
            )
            .await;
        }
        WriteCondition::Digest { digest, equal } => (digest, equal),
    };
    for _ in 0..ATTEMPTS_MAX {
        let mut current = StoredString::open(store, key).await?;
        if current.is_chunked() && !store.is_program() {
            return Err(CommandError::NeedsProgram);
        }
        let existed = current.exists;
        let all = 0..current.len();
        let has_digest = existed && digest_of(&mut current).await?.as_bytes() == expected;
        if has_digest != equal {
            let before = if existed && returns_previous { Some(current.read(all).await?) } else { None };
            return Ok(Outcome::Replaced { done: false, existed, before });
        }
        let if_unchanged = match existed {
            _ if store.is_program() => Condition::Always,
            true => Condition::Equal(current.read(all).await?),
            false => Condition::Absent,
        };
        let change =
            Change::Replace { bytes: new_value.clone(), expiry, only: if_unchanged, read: returns_previous };
        match string::change(store, key, change).await? {
            // Another client has changed the string since it was read. Try again.
            Outcome::Replaced { done: false, .. } => {}
            outcome => return Ok(outcome),
        }
    }
    Err(CommandError::Contended)
}

/// `DIGEST key`
pub(crate) async fn digest(store: &Store<'_>, key: &Bytes) -> Result<Reply, CommandError> {
    let mut string = StoredString::open(store, key).await?;
    if string.exists { digest_of(&mut string).await.map(Reply::Text) } else { Ok(Reply::Null) }
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`
pub(crate) async fn delex(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let key = &arguments[1];
    let condition = match &arguments[2..] {
        [] => return Ok(Reply::Integer(i64::from(store.delete(key.clone()).await?.existed))),
        [name, value] => WriteCondition::parse(&name.to_ascii_lowercase(), value)
            .ok_or(CommandError::Fixed("ERR Invalid condition"))??,
        _ => return Err(CommandError::Arity(String::from("delex"))),
    };
    let no_expiry = Expiry::At(None);
    let outcome =
        replace_if(store, key, /* new_value */ None, no_expiry, condition, /* returns_previous */ false).await?;
    // IFNE and IFDNE hold for a missing key, but nothing is deleted then, so the reply also depends on `existed`.
    Ok(Reply::Integer(i64::from(matches!(outcome, Outcome::Replaced { done: true, existed: true, .. }))))
}

/// `DELIFEQ key value`
pub(crate) async fn delifeq(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let ifeq = Bytes::from_static(b"ifeq");
    delex(store, &[arguments[0].clone(), arguments[1].clone(), ifeq, arguments[2].clone()]).await
}

/// Returns the 64-bit XXH3 hash, formatted as in Redis 8.4.
async fn digest_of(string: &mut StoredString<'_>) -> Result<String, CommandError> {
    Ok(format!("{:016x}", string.digest().await?))
}
