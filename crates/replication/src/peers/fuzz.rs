//! Fuzz test of the decoder for the stream between two nodes, which is a sequence of length-prefixed protobuf frames.
//!
//! The generators fill the fields with arbitrary values. Only the encoding is tested, so the meaning of a field does not matter.

use super::frames::{FrameError, FrameReader, FrameWriter};
use annulus_fuzz::{FuzzRng, fuzz, mutate, with_memory_limit};
use annulus_proto::v1::{
    Coordinate, Coordinated, Failure, Found, Frame, Hello, Hint, PaxosMessage, Read, ReadHint, Reply, Request,
    SignedRing, StaleEpoch, Stored, Transact, TransactionId, Wait, coordinate, found, read, reply,
    request::Operation,
};
use bytes::Bytes;
use futures::FutureExt;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};

/// A stream that returns `bytes` in chunks. Each read pops its maximum size from `lengths`. Once `lengths` is empty, reads have no
/// size limit.
struct ChunkedReader<'a> {
    bytes: &'a [u8],
    lengths: Vec<usize>,
}

impl AsyncRead for ChunkedReader<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let length = self.lengths.pop().unwrap_or(usize::MAX).min(self.bytes.len()).min(buf.remaining());
        let (chunk, rest) = self.bytes.split_at(length);
        buf.put_slice(chunk);
        self.bytes = rest;
        Poll::Ready(Ok(()))
    }
}

fn random_bytes(rng: &mut FuzzRng) -> Bytes {
    let length = *rng.pick(&[0, 1, 16, 100, 3000]);
    rng.bytes(length).into()
}

fn random_transaction(rng: &mut FuzzRng) -> Transact {
    Transact {
        may_relay: rng.one_in(2),
        large_since_ms: rng.number(),
        is_cancellable: rng.one_in(2),
        keys: vec![random_bytes(rng); 2],
        program: random_bytes(rng),
        change: rng.one_in(2).then(|| random_bytes(rng)),
        required_acks: rng.below(9) as u32,
        timestamp: rng.number(),
        is_final: rng.one_in(2),
        deadline_us: rng.number(),
        id: rng.one_in(2).then(|| TransactionId { sender: rng.any(), sequence: rng.number(), slot: 1 }),
        is_resent: rng.one_in(2),
        acknowledged: vec![TransactionId::default(); rng.below(3)],
        queue_position: rng.one_in(2).then(|| Wait {
            number: rng.number(),
            node: random_bytes(rng),
            ..Wait::default()
        }),
    }
}

fn random_request(rng: &mut FuzzRng) -> Request {
    let causality = match rng.below(3) {
        0 => None,
        1 => Some(coordinate::Causality::Overwrite(true)),
        _ => Some(coordinate::Causality::Context(random_bytes(rng))),
    };
    let operation = match rng.below(8) {
        0 => None,
        1 => Some(Operation::Store(random_bytes(rng))),
        2 => Some(Operation::Read(Read {
            accepts_lease: rng.below(2) == 0,
            accepts_summary: rng.one_in(2),
            command: random_bytes(rng),
            now_ms: rng.number(),
            bytes_max: 0,
            items: (0..rng.below(3))
                .map(|_| read::Item {
                    key: random_bytes(rng),
                    placement_epoch: rng.number(),
                    requester_hash: rng.one_in(2).then(|| rng.any()),
                })
                .collect(),
        })),
        3 => Some(Operation::Hint(Hint {
            incarnation: random_bytes(rng),
            object: random_bytes(rng),
            is_optional: false,
        })),
        4 => Some(Operation::ReadHint(ReadHint {})),
        5 => Some(Operation::Transact(random_transaction(rng))),
        6 => {
            let (slot, message) = (rng.below(20_000) as u32, random_bytes(rng));
            Some(Operation::Paxos(PaxosMessage { slot, message, now: rng.number(), saved_bytes: rng.number() }))
        }
        _ => Some(Operation::Coordinate(Coordinate {
            value: rng.one_in(2).then(|| random_bytes(rng)),
            expires_at_ms: rng.one_in(2).then(|| rng.number()),
            causality,
            required_acks: rng.below(9) as u32,
            strict: rng.one_in(2),
            timestamp: rng.number(),
            is_final: rng.one_in(2),
        })),
    };
    Request {
        id: rng.number(),
        key: random_bytes(rng),
        placement_epoch: rng.number(),
        operation,
        ..Request::default()
    }
}

fn random_reply(rng: &mut FuzzRng) -> Reply {
    let result = match rng.below(6) {
        0 => reply::Result::Stored(Stored {
            lease_holders: (0..rng.below(3)).map(|_| rng.any()).collect(),
            future_timestamp: rng.number(),
            is_claimed: rng.below(2) == 0,
        }),
        1 => reply::Result::Found(Found {
            is_leased: rng.below(2) == 0,
            summary: rng.one_in(2).then(|| found::Summary {
                hash: rng.any(),
                reply: random_bytes(rng),
                flushed: rng.number(),
            }),
            objects: (0..rng.below(3))
                .map(|_| found::Object { index: rng.below(9) as u32, object: random_bytes(rng) })
                .collect(),
            lease_holders: (0..rng.below(3)).map(|_| rng.any()).collect(),
        }),
        2 => reply::Result::Coordinated(Coordinated {
            now: rng.number(),
            timestamp: rng.number(),
            context: random_bytes(rng),
            existed: rng.one_in(2),
            outcome: random_bytes(rng),
        }),
        3 => reply::Result::StaleEpoch(StaleEpoch { epoch: rng.number() }),
        4 => reply::Result::Failure(Failure {
            code: rng.below(9) as i32,
            message: "é".repeat(rng.below(9)),
            not_applied: rng.below(2) == 0,
            reply_not_stored: None,
        }),
        _ => return Reply { id: rng.number(), result: None },
    };
    Reply { id: rng.number(), result: Some(result) }
}

fn random_frame(rng: &mut FuzzRng) -> Frame {
    Frame {
        epoch: rng.number(),
        hello: rng.one_in(3).then(|| Hello {
            cluster: random_bytes(rng),
            incarnation: random_bytes(rng),
            receiver: random_bytes(rng),
            run: rng.one_in(2).into(),
            uptime_ms: rng.one_in(2).into(),
            protocol: rng.any() as u32,
            ..Hello::default()
        }),
        requests: (0..rng.below(4)).map(|_| random_request(rng)).collect(),
        replies: (0..rng.below(4)).map(|_| random_reply(rng)).collect(),
        ring: Some(SignedRing { document: random_bytes(rng), signature: random_bytes(rng) }),
        ring_wanted: rng.one_in(2),
        leaving: rng.one_in(2),
        clock_us: rng.number(),
        receiver_clock_us: rng.number(),
        is_saturated: rng.one_in(2),
        delay_ms: rng.any() as u32,
        held_us: rng.any() as u32,
        commit_ms: rng.any() as u32,
        busy_ms: rng.any() as u32,
        standing: rng.one_in(3).then(|| annulus_proto::v1::Standing {
            is_unfit: rng.one_in(2),
            unlinked: vec![rng.any() as u32],
            marks: Some(annulus_proto::v1::Marks { peers: vec![rng.any() as u32], ..Default::default() }),
            ..Default::default()
        }),
        flushed: (0..rng.below(3)).map(|_| rng.number()).collect(),
    }
}

fn encode(frames: &[Frame]) -> Vec<u8> {
    let mut io = Vec::new();
    let mut writer = FrameWriter::new(&mut io);
    frames.iter().for_each(|frame| writer.add(frame).unwrap());
    writer.flush().now_or_never().unwrap().unwrap();
    io
}

/// Reads all frames of a stream within a memory limit, in chunks of these `lengths`. Returns the frames, and the kind of
/// the error that ended the stream, if any.
fn read_frames(bytes: &[u8], lengths: Vec<usize>) -> (Vec<Frame>, Result<(), String>) {
    // The fixed 3 MiB cover the read buffer, which grows by at most 1 MiB at a time. The factor of 300 covers decoding: an empty
    // protobuf message takes two bytes, but decodes to a whole struct.
    let bytes_max = (3 << 20) + 300 * bytes.len();
    with_memory_limit(bytes_max, || {
        let mut reader = FrameReader::new(ChunkedReader { bytes, lengths });
        let mut frames = Vec::new();
        loop {
            match reader.next().now_or_never().expect("the stream never blocks") {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => return (frames, Ok(())),
                Err(error) => return (frames, Err(error_kind(&error).to_owned())),
            }
        }
    })
}

fn error_kind(error: &FrameError) -> &'static str {
    match error {
        FrameError::Io(_) => "ended",
        FrameError::Length { .. } => "length",
        FrameError::Decode(_) => "decode",
    }
}

#[test]
fn any_stream_decodes_identically_for_all_read_sizes_in_bounded_memory() {
    fuzz("frames", |rng| {
        let frames: Vec<Frame> = (0..1 + rng.below(3)).map(|_| random_frame(rng)).collect();
        let valid = encode(&frames);
        assert_eq!(read_frames(&valid, Vec::new()), (frames, Ok(())));
        let splice_source = encode(&[random_frame(rng)]);
        let mut bytes = mutate(rng, &valid, &splice_source);
        if rng.one_in(4) {
            // Corrupt the length prefix, which may then be very large.
            let length = (rng.number() as u32).to_be_bytes();
            drop(bytes.splice(..4.min(bytes.len()), length));
        }
        let chunk_bytes_max = *rng.pick(&[2, 50, 5000]);
        let lengths = (0..rng.below(2000)).map(|_| 1 + rng.below(chunk_bytes_max)).collect();
        let unchunked = read_frames(&bytes, Vec::new());
        assert_eq!(read_frames(&bytes, lengths), unchunked);
        let encoded_again = encode(&unchunked.0);
        assert_eq!(
            read_frames(&encoded_again, Vec::new()),
            (unchunked.0, Ok(())),
            "decoded frames survive a round trip"
        );
    });
}
