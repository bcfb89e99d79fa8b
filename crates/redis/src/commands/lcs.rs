//! LCS: the longest common subsequence of two strings.

use crate::keyspace::Store;
use crate::protocol::error::CommandError;
use crate::protocol::parse::integer;
use crate::protocol::reply::Reply;
use crate::types::string;
use bytes::Bytes;

/// Maximum number of cells in the [`Table`], which has one for each pair of prefixes. Each cell needs four bytes of memory.
const CELLS_MAX: usize = 4 << 20;
const TOO_LONG: CommandError = CommandError::Fixed(
    "ERR the strings are too long to be compared: (length1 + 1) * (length2 + 1) is limited to 4194304",
);
const NOT_STRING: CommandError = CommandError::Fixed("ERR The specified keys must contain string values");

#[derive(Debug, Default)]
struct Options {
    /// `LEN`
    length_only: bool,
    /// `IDX`
    with_indexes: bool,
    /// `WITHMATCHLEN`
    with_lengths: bool,
    /// `MINMATCHLEN`
    length_min: usize,
}

/// A run of bytes that is the same in both strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    start_in_first: usize,
    start_in_second: usize,
    length: usize,
}

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]`. The two keys are not read atomically.
pub(crate) async fn lcs(store: &Store<'_>, arguments: &[Bytes]) -> Result<Reply, CommandError> {
    let read =
        |key| async move { string::load_at_most(store, key, &store.read(key).await?, CELLS_MAX, TOO_LONG).await };
    let strings = futures::try_join!(read(&arguments[1]), read(&arguments[2]));
    let (first, second) =
        strings.map_err(|error| if error == CommandError::WrongType { NOT_STRING } else { error })?;
    let (first, second) = (first.unwrap_or_default(), second.unwrap_or_default());
    let options = parse(&arguments[3..])?;
    if first.len().saturating_add(1).saturating_mul(second.len() + 1) > CELLS_MAX {
        return Err(TOO_LONG);
    }
    let table = Table::new(&first, &second);
    let length = table.length_at(first.len(), second.len());
    if options.length_only {
        return Ok(Reply::Integer(i64::from(length)));
    }
    let runs = table.runs(&first, &second);
    if !options.with_indexes {
        let bytes: Vec<u8> = runs
            .iter()
            .rev()
            .flat_map(|run| &first[run.start_in_first..run.start_in_first + run.length])
            .copied()
            .collect();
        return Ok(Reply::Bulk(Bytes::from(bytes)));
    }
    let matches = runs.iter().filter(|run| run.length >= options.length_min).map(|run| {
        let range_reply =
            |start: usize| Reply::Array(vec![Reply::count(start), Reply::count(start + run.length - 1)]);
        let mut fields = vec![range_reply(run.start_in_first), range_reply(run.start_in_second)];
        fields.extend(options.with_lengths.then(|| Reply::count(run.length)));
        Reply::Array(fields)
    });
    Ok(Reply::Map(vec![
        (Reply::Word("matches"), Reply::Array(matches.collect())),
        (Reply::Word("len"), Reply::Integer(i64::from(length))),
    ]))
}

fn parse(mut words: &[Bytes]) -> Result<Options, CommandError> {
    let mut options = Options::default();
    while let [word, rest @ ..] = words {
        words = match (word.to_ascii_lowercase().as_slice(), rest) {
            (b"len", rest) => {
                options.length_only = true;
                rest
            }
            (b"idx", rest) => {
                options.with_indexes = true;
                rest
            }
            (b"withmatchlen", rest) => {
                options.with_lengths = true;
                rest
            }
            (b"minmatchlen", [length, rest @ ..]) => {
                let length = integer(length).ok_or(CommandError::NotInteger)?;
                options.length_min = usize::try_from(length).unwrap_or(0);
                rest
            }
            _ => return Err(CommandError::Syntax),
        };
    }
    if options.length_only && options.with_indexes {
        return Err(CommandError::Fixed("ERR If you want both the length and indexes, please just use IDX."));
    }
    Ok(options)
}

/// The dynamic programming table: the LCS length for each pair of prefixes of the two strings.
struct Table {
    width: usize,
    lengths: Vec<u32>,
}

impl Table {
    fn new(first: &[u8], second: &[u8]) -> Self {
        let width = second.len() + 1;
        let mut table = Self { width, lengths: vec![0; (first.len() + 1) * width] };
        for (row, a) in (1..).zip(first) {
            for (column, b) in (1..).zip(second) {
                table.lengths[row * width + column] = if a == b {
                    table.length_at(row - 1, column - 1) + 1
                } else {
                    table.length_at(row - 1, column).max(table.length_at(row, column - 1))
                };
            }
        }
        table
    }

    fn length_at(&self, row: usize, column: usize) -> u32 {
        self.lengths[row * self.width + column]
    }

    /// Returns the matching runs from last to first. Backtracking breaks ties as Redis does.
    fn runs(&self, first: &[u8], second: &[u8]) -> Vec<Run> {
        let (mut row, mut column) = (first.len(), second.len());
        let mut runs: Vec<Run> = Vec::new();
        let mut extends_run = false;
        while row > 0 && column > 0 {
            if first[row - 1] == second[column - 1] {
                (row, column) = (row - 1, column - 1);
                let length = match runs.pop_if(|_| extends_run) {
                    Some(run) => run.length + 1,
                    None => 1,
                };
                runs.push(Run { start_in_first: row, start_in_second: column, length });
                extends_run = true;
            } else {
                extends_run = false;
                if self.length_at(row - 1, column) > self.length_at(row, column - 1) {
                    row -= 1;
                } else {
                    column -= 1;
                }
            }
        }
        runs
    }
}
