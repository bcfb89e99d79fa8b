//! Asks the kernel about the TCP connections, as `ss` does.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

/// What the kernel knows about the connection of a client.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Connection {
    /// The shortest round trip in the last five minutes.
    pub(super) shortest: Duration,
    /// The mean of the last round trips.
    pub(super) smoothed: Duration,
    pub(super) since_request: Duration,
    pub(super) since_reply: Duration,
    /// `None` while a reply has not been acknowledged.
    pub(super) since_acknowledgement: Option<Duration>,
    /// The packets that the node has sent, and how many of them it has sent again.
    pub(super) packets: u32,
    pub(super) retransmissions: u32,
}

#[cfg(not(target_os = "linux"))]
pub(super) fn list() -> anyhow::Result<HashMap<SocketAddr, Connection>> {
    anyhow::bail!("only Linux reports them")
}

/// Returns the established TCP connections in this process's network namespace, by their remote address.
#[cfg(target_os = "linux")]
pub(super) fn list() -> anyhow::Result<HashMap<SocketAddr, Connection>> {
    use netlink_packet_core::{NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
    use netlink_packet_sock_diag::inet::{
        ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags, nlas::Nla,
    };
    use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, SockDiagMessage};
    use netlink_sys::Socket;
    use nix::libc::NETLINK_SOCK_DIAG;

    let describe = |response: &InetResponse| {
        let info =
            response.nlas.iter().find_map(|nla| if let Nla::TcpInfo(info) = nla { Some(info) } else { None })?;
        let id = &response.header.socket_id;
        let milliseconds = |count: u32| Duration::from_millis(count.into());
        let connection = Connection {
            // The kernel reports the maximum before its first measurement.
            shortest: Duration::from_micros(Some(info.min_rtt).filter(|&micros| micros != u32::MAX)?.into()),
            smoothed: Duration::from_micros(info.rtt.into()),
            since_request: milliseconds(info.last_data_recv),
            since_reply: milliseconds(info.last_data_sent),
            since_acknowledgement: (info.unacked == 0).then(|| milliseconds(info.last_ack_recv)),
            packets: info.data_segs_out,
            retransmissions: info.total_retrans,
        };
        Some((SocketAddr::new(id.destination_address.to_canonical(), id.destination_port), connection))
    };
    let mut connections = HashMap::new();
    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    for (family, socket_id) in [(AF_INET, SocketId::new_v4()), (AF_INET6, SocketId::new_v6())] {
        let extensions = ExtensionFlags::INFO;
        let states = StateFlags::ESTABLISHED;
        let request = InetRequest { family, protocol: IPPROTO_TCP, extensions, states, socket_id };
        let mut request = NetlinkMessage::from(SockDiagMessage::InetRequest(request));
        request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
        request.finalize();
        let mut encoded = vec![0; request.buffer_len()];
        request.serialize(&mut encoded);
        socket.send(&encoded, /* flags */ 0)?;
        'dump: loop {
            let (datagram, _) = socket.recv_from_full()?;
            let mut rest = &datagram[..];
            while !rest.is_empty() {
                let message = NetlinkMessage::<SockDiagMessage>::deserialize(rest)?;
                rest = rest.get(message.header.length as usize..).unwrap_or_default();
                // The dump ends with `Done`, or with an error if the kernel lacks this IP family.
                let NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(response)) = message.payload else {
                    break 'dump;
                };
                connections.extend(describe(&response));
            }
        }
    }
    Ok(connections)
}
