//! Parses the options of SORT. They determine which keys SORT accesses besides the key that it sorts.

use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use bytes::Bytes;

/// Index of the first option in a command's arguments, after the command name and the key.
const FIRST_OPTION: usize = 2;

/// The options that follow the key.
#[derive(Debug, Default)]
pub(crate) struct SortOptions<'a> {
    pub(crate) by: Option<&'a Bytes>,
    pub(crate) get: Vec<&'a Bytes>,
    /// The offset and the count of LIMIT.
    pub(crate) limit: Option<(i64, i64)>,
    pub(crate) descending: bool,
    pub(crate) alphabetic: bool,
    /// The key given by STORE.
    pub(crate) destination: Option<&'a Bytes>,
}

impl<'a> SortOptions<'a> {
    pub(crate) fn parse(mut options: &'a [Bytes]) -> Result<Self, CommandError> {
        let mut parsed = Self::default();
        while let [option, rest @ ..] = options {
            options = match (option.to_ascii_lowercase().as_slice(), rest) {
                (b"asc", rest) => {
                    parsed.descending = false;
                    rest
                }
                (b"desc", rest) => {
                    parsed.descending = true;
                    rest
                }
                (b"alpha", rest) => {
                    parsed.alphabetic = true;
                    rest
                }
                (b"by", [pattern, rest @ ..]) => {
                    parsed.by = Some(pattern);
                    rest
                }
                (b"get", [pattern, rest @ ..]) => {
                    parsed.get.push(pattern);
                    rest
                }
                (b"store", [key, rest @ ..]) => {
                    parsed.destination = Some(key);
                    rest
                }
                (b"limit", [offset, count, rest @ ..]) => {
                    parsed.limit = integer(offset).zip(integer(count));
                    parsed.limit.ok_or(CommandError::NotInteger)?;
                    rest
                }
                _ => return Err(CommandError::Syntax),
            };
        }
        Ok(parsed)
    }
}

/// Returns the destination key of the STORE option, if any.
pub(crate) fn destination(arguments: &[Bytes]) -> Option<&Bytes> {
    SortOptions::parse(arguments.get(FIRST_OPTION..)?).ok()?.destination
}

/// Whether BY or GET patterns make the command read keys that are not among its arguments.
pub(crate) fn reads_other_keys(arguments: &[Bytes]) -> bool {
    let options =
        arguments.get(FIRST_OPTION..).and_then(|options| SortOptions::parse(options).ok()).unwrap_or_default();
    options.by.into_iter().chain(options.get).any(|pattern| pattern.contains(&b'*'))
}
