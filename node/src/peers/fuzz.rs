//! Fuzz tests for untrusted bytes on a peer stream.

use super::frames::{FrameError, FrameReader, FrameWriter};
use annulus_fuzz::{FuzzRng, fuzz, mutate, with_memory_limit};
use annulus_proto::v1::{
    Coordinate, Coordinated, Failure, Found, Frame, Hello, Hint, PaxosMessage, Read, ReadHint, Reply, Request,
    SignedRing, StaleEpoch, Stored, Transact, Wait, coordinate, found, read, reply, request::Operation,
};
use bytes::Bytes;
use futures::FutureExt;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, ReadBuf};

/// A stream whose reads return these lengths, and then all remaining bytes.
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

fn bytes(rng: &mut FuzzRng) -> Bytes {
    let length = *rng.pick(&[0, 1, 16, 100, 3000]);
    rng.bytes(length).into()
}

fn request(rng: &mut FuzzRng) -> Request {
    let causality = match rng.below(3) {
        0 => None,
        1 => Some(coordinate::Causality::Overwrite(true)),
        _ => Some(coordinate::Causality::Context(bytes(rng))),
    };
    let operation = match rng.below(8) {
        0 => None,
        1 => Some(Operation::Store(bytes(rng))),
        2 => Some(Operation::Read(Read {
            bytes_max: 0,
            items: (0..rng.below(3))
                .map(|_| read::Item {
                    key: bytes(rng),
                    placement_epoch: rng.number(),
                    requester_hash: rng.one_in(2).then(|| rng.any()),
                })
                .collect(),
        })),
        3 => Some(Operation::Hint(Hint { incarnation: bytes(rng), object: bytes(rng) })),
        4 => Some(Operation::ReadHint(ReadHint { incarnation: bytes(rng) })),
        5 => Some(Operation::Transact(Transact {
            keys: vec![bytes(rng); 2],
            program: bytes(rng),
            change: rng.one_in(2).then(|| bytes(rng)),
            required_acks: rng.below(9) as u32,
            after: rng.number(),
            until: rng.number(),
            timestamp: rng.number(),
            is_final: rng.one_in(2),
            queue_position: rng.one_in(2).then(|| Wait {
                number: rng.number(),
                node: bytes(rng),
                ..Wait::default()
            }),
        })),
        6 => {
            let (slot, message) = (rng.below(20_000) as u32, bytes(rng));
            Some(Operation::Paxos(PaxosMessage { slot, message, now: rng.number() }))
        }
        _ => Some(Operation::Coordinate(Coordinate {
            value: rng.one_in(2).then(|| bytes(rng)),
            expires_at_ms: rng.one_in(2).then(|| rng.number()),
            causality,
            required_acks: rng.below(9) as u32,
            strict: rng.one_in(2),
            change: rng.one_in(2).then(|| bytes(rng)),
            after: rng.number(),
            until: rng.number(),
            timestamp: rng.number(),
            is_final: rng.one_in(2),
        })),
    };
    Request {
        id: rng.number(),
        key: bytes(rng),
        placement_epoch: rng.number(),
        supports_lease_holders: rng.one_in(2),
        operation,
    }
}

fn reply(rng: &mut FuzzRng) -> Reply {
    let result = match rng.below(6) {
        0 => reply::Result::Stored(Stored {
            lease_holders: (0..rng.below(3)).map(|_| rng.any()).collect(),
            future_timestamp: rng.number(),
        }),
        1 => reply::Result::Found(Found {
            objects: (0..rng.below(3))
                .map(|_| found::Object { index: rng.below(9) as u32, object: bytes(rng) })
                .collect(),
            lease_holders: (0..rng.below(3)).map(|_| rng.any()).collect(),
        }),
        2 => reply::Result::Coordinated(Coordinated {
            now: rng.number(),
            timestamp: rng.number(),
            context: bytes(rng),
            existed: rng.one_in(2),
            outcome: bytes(rng),
        }),
        3 => reply::Result::StaleEpoch(StaleEpoch { epoch: rng.number() }),
        4 => reply::Result::Failure(Failure {
            code: rng.below(9) as i32,
            message: "é".repeat(rng.below(9)),
            not_applied: rng.below(2) == 0,
        }),
        _ => return Reply { id: rng.number(), result: None },
    };
    Reply { id: rng.number(), result: Some(result) }
}

fn frame(rng: &mut FuzzRng) -> Frame {
    Frame {
        epoch: rng.number(),
        hello: rng.one_in(3).then(|| Hello {
            cluster: bytes(rng),
            incarnation: bytes(rng),
            receiver: bytes(rng),
            supports_gc_lead: rng.one_in(2),
            supports_wait_queues: rng.one_in(2),
            supports_change_subscriptions: rng.one_in(2),
            supports_occupied_slots: rng.one_in(2),
            supports_transfer_recovery: rng.one_in(2),
            supports_keyspace_events: rng.one_in(2),
            supports_slot_locks: rng.one_in(2),
            supports_read_leases: rng.one_in(2),
            supports_expired_events: rng.one_in(2),
            supports_list_clients: rng.one_in(2),
            supports_slow_heartbeats: rng.one_in(2),
        }),
        requests: (0..rng.below(4)).map(|_| request(rng)).collect(),
        replies: (0..rng.below(4)).map(|_| reply(rng)).collect(),
        ring: Some(SignedRing { document: bytes(rng), signature: bytes(rng) }),
        ring_wanted: rng.one_in(2),
        leaving: rng.one_in(2),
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

/// Reads all frames of a stream within a memory limit, and returns them with the way in which the stream ended.
fn read(bytes: &[u8], lengths: Vec<usize>) -> (Vec<Frame>, Result<(), String>) {
    // The read buffer grows by at most 1 MiB at a time. An empty message takes two bytes, but decodes to a whole struct.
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
        let frames: Vec<Frame> = (0..1 + rng.below(3)).map(|_| frame(rng)).collect();
        let valid = encode(&frames);
        assert_eq!(read(&valid, Vec::new()), (frames, Ok(())));
        let other = encode(&[frame(rng)]);
        let mut bytes = mutate(rng, &valid, &other);
        if rng.one_in(4) {
            // Corrupt the length prefix, which may then be very large.
            let length = (rng.number() as u32).to_be_bytes();
            drop(bytes.splice(..4.min(bytes.len()), length));
        }
        let longest = *rng.pick(&[2, 50, 5000]);
        let lengths = (0..rng.below(2000)).map(|_| 1 + rng.below(longest)).collect();
        let whole = read(&bytes, Vec::new());
        assert_eq!(read(&bytes, lengths), whole);
        let encoded_again = encode(&whole.0);
        assert_eq!(read(&encoded_again, Vec::new()), (whole.0, Ok(())), "decoded frames survive a round trip");
    });
}
