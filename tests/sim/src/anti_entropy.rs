//! Checks that anti-entropy spreads an object that only one replica has, without read repair or hints.

use crate::check;
use crate::host::{PEER_PORT, name};
use crate::links::CLIENTS;
use crate::shared::Shared;
use crate::sockets;
use crate::trace;
use annulus_proto::prost::Message;
use annulus_proto::v1::{Frame, Hello, Request, request::Operation};
use bytes::Bytes;
use dynamo::hlc::Hlc;
use dynamo::object::{Actor, Object, Payload, Value};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const KEY: &[u8] = b"alone";
/// Delay before the check starts, during which anti-entropy compares the replicas and finds no difference.
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Time within which the object must spread. Replicas that were equal are compared again after a minute in any case. This timeout is
/// shorter, so the check passes only if the new object itself triggers a comparison.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The first bytes of a connection between nodes. The last byte is the protocol version.
const PEER_PREFACE: &[u8] = b"annulus\x02";

/// Stores an object on one replica, and checks that the other replicas receive it.
pub async fn check_object_spreads(shared: &Arc<Shared>) {
    tokio::time::sleep(SETTLE_TIME).await;
    // Returns each replica's node number, and its durable copy of the key if it has one.
    let copies = || check::replica_copies(shared, KEY);
    let Some((node, _)) = copies().into_iter().next() else { return };
    if let Err(error) = send_object(shared, node).await {
        return shared.report_violation(
            "available-after-healing",
            format!("{} does not accept an object: {error}", name(node)),
        );
    }
    let deadline = trace::now() + SPREAD_TIMEOUT;
    while let Some((lacking, _)) = copies().into_iter().find(|(_, object)| object.is_none()) {
        if trace::now() > deadline {
            let message =
                format!("{} has not received the object that was stored only on {}", name(lacking), name(node));
            return shared.report_violation("anti-entropy-converges", message);
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Sends a node an object to merge, as a peer would.
async fn send_object(shared: &Arc<Shared>, node: usize) -> std::io::Result<()> {
    let Some(view) = shared.view() else { return Ok(()) };
    // Pose as a peer with a random incarnation. It identifies the sender in the handshake, and the writer (`Actor`) of the value.
    let fake_incarnation = shared.random();
    let value = Value {
        timestamp: Hlc::from_wall(shared.wall_ms(node)),
        expires_at_ms: None,
        payload: Payload::Bytes(Bytes::from_static(b"only here")),
        is_overwrite: false,
    };
    let object = Object::default().overwrite(Actor { incarnation: fake_incarnation as u64, birth: 1 }, value);
    let hello = Hello {
        cluster: Bytes::copy_from_slice(shared.cluster.as_bytes()),
        incarnation: Bytes::copy_from_slice(&fake_incarnation.to_be_bytes()),
        protocol: annulus_proto::PROTOCOL,
        ..Hello::default()
    };
    let request = Request {
        id: 1,
        key: Bytes::from_static(KEY),
        // The version of the key's preference lists, which the receiver compares with its own.
        placement_epoch: view.placement_epoch(view.token(KEY)),
        operation: Some(Operation::Store(object.encode())),
        ..Request::default()
    };
    // Connect from `CLIENTS`, the simulated host on which the clients run.
    let mut stream = sockets::connector(shared, CLIENTS)(format!("{}:{PEER_PORT}", name(node))).await?;
    stream.write_all(PEER_PREFACE).await?;
    for frame in [
        Frame { hello: Some(hello), ..Frame::default() },
        Frame { epoch: view.epoch(), requests: vec![request], ..Frame::default() },
    ] {
        let frame = frame.encode_to_vec();
        stream.write_u32(u32::try_from(frame.len()).unwrap_or(u32::MAX)).await?;
        stream.write_all(&frame).await?;
    }
    loop {
        let mut frame = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut frame).await?;
        if !Frame::decode(frame.as_slice())?.replies.is_empty() {
            return Ok(());
        }
    }
}
