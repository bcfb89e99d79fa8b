//! Fuzz tests for untrusted bytes on a peer stream.

use super::frames::{FrameError, FrameReader, FrameWriter};
use annulus_fuzz::{Noise, damaged, fuzz, within};
use annulus_proto::v1::{
    Ballot, Coordinate, Coordinated, Failure, Found, Frame, Hello, Hint, Read, ReadHint, Reply, Request,
    SignedRing, StaleEpoch, Stored, Transact, Wait, coordinate, found, read, reply, request::Operation,
};
use bytes::Bytes;
use futures::FutureExt;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};

/// A stream whose reads return these lengths, and then all remaining bytes.
struct Pieces<'a> {
    bytes: &'a [u8],
    lengths: Vec<usize>,
}

impl AsyncRead for Pieces<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let length = self.lengths.pop().unwrap_or(usize::MAX).min(self.bytes.len()).min(buf.remaining());
        let (piece, rest) = self.bytes.split_at(length);
        buf.put_slice(piece);
        self.bytes = rest;
        Poll::Ready(Ok(()))
    }
}

fn bytes(noise: &mut Noise) -> Bytes {
    let length = *noise.pick(&[0, 1, 16, 100, 3000]);
    noise.bytes(length).into()
}

fn request(noise: &mut Noise) -> Request {
    let causality = match noise.below(3) {
        0 => None,
        1 => Some(coordinate::Causality::Overwrite(true)),
        _ => Some(coordinate::Causality::Context(bytes(noise))),
    };
    let operation = match noise.below(8) {
        0 => None,
        1 => Some(Operation::Store(bytes(noise))),
        2 => Some(Operation::Read(Read {
            bytes_max: 0,
            items: (0..noise.below(3))
                .map(|_| read::Item {
                    key: bytes(noise),
                    placement_epoch: noise.number(),
                    known: noise.one_in(2).then(|| noise.any()),
                })
                .collect(),
        })),
        3 => Some(Operation::Hint(Hint { incarnation: bytes(noise), object: bytes(noise) })),
        4 => Some(Operation::ReadHint(ReadHint { incarnation: bytes(noise) })),
        5 => Some(Operation::Transact(Transact {
            keys: vec![bytes(noise); 2],
            program: bytes(noise),
            change: noise.one_in(2).then(|| bytes(noise)),
            replicas: noise.below(9) as u32,
            after: noise.number(),
            until: noise.number(),
            timestamp: noise.number(),
            is_final: noise.one_in(2),
            place: noise.one_in(2).then(|| Wait { number: noise.number(), node: bytes(noise), ..Wait::default() }),
        })),
        6 => {
            let (slot, message) = (noise.below(20_000) as u32, bytes(noise));
            Some(Operation::Ballot(Ballot { slot, message, now: noise.number() }))
        }
        _ => Some(Operation::Coordinate(Coordinate {
            value: noise.one_in(2).then(|| bytes(noise)),
            expires_at_ms: noise.one_in(2).then(|| noise.number()),
            causality,
            replicas: noise.below(9) as u32,
            strict: noise.one_in(2),
            change: noise.one_in(2).then(|| bytes(noise)),
            after: noise.number(),
            until: noise.number(),
            timestamp: noise.number(),
            is_final: noise.one_in(2),
        })),
    };
    Request {
        id: noise.number(),
        key: bytes(noise),
        placement_epoch: noise.number(),
        knows_readers: noise.one_in(2),
        operation,
    }
}

fn reply(noise: &mut Noise) -> Reply {
    let result = match noise.below(6) {
        0 => reply::Result::Stored(Stored {
            readers: (0..noise.below(3)).map(|_| noise.any()).collect(),
            dated_ahead: noise.number(),
        }),
        1 => reply::Result::Found(Found {
            objects: (0..noise.below(3))
                .map(|_| found::Object { at: noise.below(9) as u32, object: bytes(noise) })
                .collect(),
            readers: (0..noise.below(3)).map(|_| noise.any()).collect(),
        }),
        2 => reply::Result::Coordinated(Coordinated {
            now: noise.number(),
            timestamp: noise.number(),
            context: bytes(noise),
            existed: noise.one_in(2),
            outcome: bytes(noise),
        }),
        3 => reply::Result::StaleEpoch(StaleEpoch { epoch: noise.number() }),
        4 => reply::Result::Failure(Failure {
            code: noise.below(9) as i32,
            message: "é".repeat(noise.below(9)),
            undone: noise.below(2) == 0,
        }),
        _ => return Reply { id: noise.number(), result: None },
    };
    Reply { id: noise.number(), result: Some(result) }
}

fn frame(noise: &mut Noise) -> Frame {
    Frame {
        epoch: noise.number(),
        hello: noise.one_in(3).then(|| Hello {
            cluster: bytes(noise),
            incarnation: bytes(noise),
            meant: bytes(noise),
            leads_collections: noise.one_in(2),
            keeps_lines: noise.one_in(2),
            tells_of_changes: noise.one_in(2),
            tells_occupied_slots: noise.one_in(2),
            ends_transfers: noise.one_in(2),
            tells_events: noise.one_in(2),
            gives_turns: noise.one_in(2),
            grants_read_leases: noise.one_in(2),
            accepts_expired: noise.one_in(2),
            lists_clients: noise.one_in(2),
            quiet: noise.one_in(2),
        }),
        requests: (0..noise.below(4)).map(|_| request(noise)).collect(),
        replies: (0..noise.below(4)).map(|_| reply(noise)).collect(),
        ring: Some(SignedRing { document: bytes(noise), signature: bytes(noise) }),
        ring_wanted: noise.one_in(2),
        leaving: noise.one_in(2),
        flushed: (0..noise.below(3)).map(|_| noise.number()).collect(),
    }
}

fn written(frames: &[Frame]) -> Vec<u8> {
    let mut io = Vec::new();
    let mut writer = FrameWriter::new(&mut io);
    frames.iter().for_each(|frame| writer.add(frame).unwrap());
    writer.flush().now_or_never().unwrap().unwrap();
    io
}

/// Reads all frames of a stream within a memory limit, and returns them with the way in which the stream ended.
fn read(bytes: &[u8], lengths: Vec<usize>) -> (Vec<Frame>, Result<(), String>) {
    // The read buffer grows by at most 1 MiB at a time. An empty message takes two bytes, but decodes to a whole struct.
    let room = (3 << 20) + 300 * bytes.len();
    within(room, || {
        let mut reader = FrameReader::new(Pieces { bytes, lengths });
        let mut frames = Vec::new();
        loop {
            match reader.next().now_or_never().expect("the bytes are all there") {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => return (frames, Ok(())),
                Err(error) => return (frames, Err(name(&error).to_owned())),
            }
        }
    })
}

fn name(error: &FrameError) -> &'static str {
    match error {
        FrameError::Io(_) => "ended",
        FrameError::Length { .. } => "length",
        FrameError::Decode(_) => "decode",
    }
}

#[test]
fn any_stream_decodes_identically_for_all_read_sizes_in_bounded_memory() {
    fuzz("frames", |noise| {
        let frames: Vec<Frame> = (0..1 + noise.below(3)).map(|_| frame(noise)).collect();
        let good = written(&frames);
        assert_eq!(read(&good, Vec::new()), (frames, Ok(())));
        let other = written(&[frame(noise)]);
        let mut bytes = damaged(noise, &good, &other);
        if noise.one_in(4) {
            // Corrupt the length prefix, which may then be very large.
            let length = (noise.number() as u32).to_be_bytes();
            drop(bytes.splice(..4.min(bytes.len()), length));
        }
        let longest = *noise.pick(&[2, 50, 5000]);
        let lengths = (0..noise.below(2000)).map(|_| 1 + noise.below(longest)).collect();
        let whole = read(&bytes, Vec::new());
        assert_eq!(read(&bytes, lengths), whole);
        let again = written(&whole.0);
        assert_eq!(read(&again, Vec::new()), (whole.0, Ok(())), "what was read is written the same way");
    });
}
