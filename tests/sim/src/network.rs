//! The simulated network: ordered byte streams over links that delay, hold and drop packets.
//!
//! Each packet carries one *segment* of a stream. Nothing is retransmitted: once a packet is lost, the receiver ignores all later
//! segments in that direction, except for a reset. A packet is *due* at the simulated time at which it is to be delivered.

use crate::links::{Effect, FaultId, Links};
use crate::trace;
use bytes::{Buf, Bytes};
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::io::ReadBuf;

/// Latencies are distributed exponentially, and capped at this multiple of the mean.
const LATENCY_MAX_BY_MEAN: f64 = 5.0;

/// Identifies one end of a connection. The other end has the ID `id ^ 1`.
pub type SocketId = u64;
/// A host number and a port.
pub type Address = (usize, u16);
/// When a packet is due, and a serial number that orders packets which are due together.
type Arrival = (Duration, u64);

/// All sockets, and the packets between them.
pub struct Network {
    /// Faults on the links. [`Network::remove_fault`] ends one.
    pub links: Links,
    rng: StdRng,
    latency_max: Duration,
    sockets: BTreeMap<SocketId, Socket>,
    listeners: BTreeMap<Address, Listener>,
    in_flight: BTreeMap<Arrival, Packet>,
    /// Packets that are due, but that a fault with [`Effect::Hold`] keeps back until the fault ends.
    held: BTreeMap<Arrival, Packet>,
    /// Hosts that cannot open connections.
    unable_to_connect: BTreeSet<usize>,
    packet_count: u64,
    connection_count: u64,
}

#[derive(Default)]
struct Socket {
    host: usize,
    /// The host at the other end.
    peer: usize,
    /// Number of segments sent.
    sent: u64,
    /// Number of segments received without a gap.
    received: u64,
    /// When the most recently sent segment is due. Later segments are not due before then, so that they stay in order.
    last_due: Duration,
    unread: VecDeque<Bytes>,
    is_read_closed: bool,
    is_write_closed: bool,
    is_reset: bool,
    reader: Option<Waker>,
}

#[derive(Default)]
struct Listener {
    backlog: VecDeque<SocketId>,
    acceptor: Option<Waker>,
}

struct Packet {
    /// The sending host.
    from: usize,
    /// The receiving host.
    to: usize,
    /// The receiving socket.
    socket: SocketId,
    /// The segment's position in its stream, starting at 0.
    sequence: u64,
    segment: Segment,
}

enum Segment {
    Connect { port: u16 },
    Accept,
    Data(Bytes),
    Close,
    Reset,
}

impl Network {
    /// Creates a network without faults, in which a packet takes at most `latency_max`.
    #[must_use]
    pub fn new(rng: StdRng, latency_max: Duration) -> Self {
        Self {
            links: Links::default(),
            rng,
            latency_max,
            sockets: BTreeMap::new(),
            listeners: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            held: BTreeMap::new(),
            unable_to_connect: BTreeSet::new(),
            packet_count: 0,
            connection_count: 0,
        }
    }

    /// Ends a fault. The next call of `deliver` delivers the packets that the fault has held, unless another fault affects them.
    pub fn remove_fault(&mut self, fault: FaultId) {
        self.links.remove_fault(fault);
        self.in_flight.append(&mut self.held);
    }

    /// Resets all connections of a host at both ends. The packets that are in flight on them are lost.
    pub fn reset(&mut self, host: usize) {
        for socket in self.sockets.values_mut().filter(|socket| socket.host == host || socket.peer == host) {
            socket.is_reset = true;
            socket.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    /// Resets the connections that a host has opened, and makes its new ones fail. It still accepts connections.
    pub fn forbid_connecting(&mut self, host: usize) {
        self.unable_to_connect.insert(host);
        for (id, socket) in &mut self.sockets {
            let opener = if id.is_multiple_of(2) { socket.host } else { socket.peer };
            if opener == host {
                socket.is_reset = true;
                socket.reader.take().into_iter().for_each(Waker::wake);
            }
        }
    }

    /// Lets a host open connections again.
    pub fn allow_connecting(&mut self, host: usize) {
        self.unable_to_connect.remove(&host);
    }

    /// Delivers the packets that are due.
    pub fn deliver(&mut self) {
        let now = trace::now();
        while let Some(first) = self.in_flight.first_entry().filter(|first| first.key().0 <= now) {
            let (arrival, packet) = first.remove_entry();
            let has_effect = |effect| self.links.effects(packet.from, packet.to).any(|active| active == effect);
            if has_effect(Effect::Hold) {
                self.held.insert(arrival, packet);
            } else if !has_effect(Effect::Cut) {
                self.receive(packet);
            }
        }
    }

    /// Opens a port. Connections to ports that are not open are refused.
    pub fn listen(&mut self, address: Address) {
        self.listeners.insert(address, Listener::default());
    }

    /// Closes a port, and the connections that were not accepted yet.
    pub fn stop_listening(&mut self, address: Address) {
        let backlog = self.listeners.remove(&address).unwrap_or_default().backlog;
        backlog.into_iter().for_each(|socket| self.close(socket));
    }

    /// Takes the next connection at an open port.
    pub fn poll_accept(&mut self, address: Address, cx: &Context<'_>) -> Poll<SocketId> {
        let Some(listener) = self.listeners.get_mut(&address) else { return Poll::Pending };
        listener.acceptor = Some(cx.waker().clone());
        listener.backlog.pop_front().map_or(Poll::Pending, Poll::Ready)
    }

    /// Starts to open a connection.
    pub fn connect(&mut self, host: usize, (peer, port): Address) -> SocketId {
        self.connection_count += 1;
        let socket = self.connection_count * 2;
        if !self.unable_to_connect.contains(&host) {
            self.sockets.insert(socket, Socket { host, peer, ..Socket::default() });
            self.send(socket, Segment::Connect { port });
        }
        socket
    }

    /// Ready once the other host has accepted or refused the connection.
    pub fn poll_connected(&mut self, socket: SocketId, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let socket = self.open_socket(socket).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        socket.reader = Some(cx.waker().clone());
        if socket.received > 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Reads data from at most one segment. At the end of the stream, it is ready without data.
    pub fn poll_read(
        &mut self,
        socket: SocketId,
        cx: &Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let socket = self.open_socket(socket)?;
        if let Some(first) = socket.unread.front_mut() {
            let bytes = first.len().min(buf.remaining());
            buf.put_slice(&first[..bytes]);
            first.advance(bytes);
            socket.unread.pop_front_if(|first| first.is_empty());
        } else if !socket.is_read_closed {
            socket.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    /// Sends bytes as one segment.
    ///
    /// # Errors
    /// Fails if the connection was reset, or shut down at this end.
    pub fn write(&mut self, socket: SocketId, bytes: &[u8]) -> io::Result<()> {
        if self.open_socket(socket)?.is_write_closed {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        if !bytes.is_empty() {
            self.send(socket, Segment::Data(Bytes::copy_from_slice(bytes)));
        }
        Ok(())
    }

    /// Tells the other end that no more data follows.
    pub fn shut_down(&mut self, socket: SocketId) {
        if self.open_socket(socket).is_ok_and(|socket| !std::mem::replace(&mut socket.is_write_closed, true)) {
            self.send(socket, Segment::Close);
        }
    }

    /// Shuts a socket down and removes it. Data that arrives for it later resets the connection.
    pub fn close(&mut self, socket: SocketId) {
        self.shut_down(socket);
        self.sockets.remove(&socket);
    }

    /// Returns the socket, unless it has been closed or reset.
    fn open_socket(&mut self, socket: SocketId) -> io::Result<&mut Socket> {
        let socket = self.sockets.get_mut(&socket).filter(|socket| !socket.is_reset);
        socket.ok_or_else(|| io::ErrorKind::ConnectionReset.into())
    }

    fn send(&mut self, id: SocketId, segment: Segment) {
        let Some(&Socket { host, peer, sent, last_due, .. }) = self.sockets.get(&id) else { return };
        let due =
            self.transmit(Packet { from: host, to: peer, socket: id ^ 1, sequence: sent, segment }, last_due);
        if let Some(socket) = self.sockets.get_mut(&id) {
            (socket.sent, socket.last_due) = (sent + 1, due);
        }
    }

    /// Puts a packet on its link, and returns the time at which it is due, which is `not_before` or later. If a fault drops the
    /// packet, returns `not_before`.
    fn transmit(&mut self, packet: Packet, not_before: Duration) -> Duration {
        // An exponentially distributed fraction of `latency_max`.
        let fraction = -(1.0 - self.rng.random::<f64>()).ln() / LATENCY_MAX_BY_MEAN;
        let mut latency = self.latency_max.mul_f64(fraction.min(1.0));
        for effect in self.links.effects(packet.from, packet.to) {
            match effect {
                Effect::Cut => return not_before,
                Effect::Loss(probability) if self.rng.random_bool(probability) => return not_before,
                Effect::Delay(delay) => latency = delay,
                Effect::Loss(_) | Effect::Hold => {}
            }
        }
        // The simulation advances in steps, and latency is measured from the start of the current step.
        let due = not_before.max(trace::step_start() + latency);
        self.packet_count += 1;
        self.in_flight.insert((due, self.packet_count), packet);
        due
    }

    fn receive(&mut self, Packet { from, to, socket: id, sequence, segment }: Packet) {
        if let Segment::Connect { port } = segment
            && let Some(listener) = self.listeners.get_mut(&(to, port))
        {
            listener.backlog.push_back(id);
            listener.acceptor.take().into_iter().for_each(Waker::wake);
            // `Connect` counts as the first received segment.
            self.sockets.insert(id, Socket { host: to, peer: from, received: 1, ..Socket::default() });
            return self.send(id, Segment::Accept);
        }
        let Some(socket) = self.sockets.get_mut(&id) else {
            if !matches!(segment, Segment::Close | Segment::Reset) {
                let reset = Packet { from: to, to: from, socket: id ^ 1, sequence: 0, segment: Segment::Reset };
                self.transmit(reset, Duration::ZERO);
            }
            return;
        };
        match segment {
            Segment::Reset => socket.is_reset = true,
            _ if sequence != socket.received => return,
            Segment::Connect { .. } | Segment::Accept => {}
            Segment::Data(bytes) => socket.unread.push_back(bytes),
            Segment::Close => socket.is_read_closed = true,
        }
        socket.received += 1;
        socket.reader.take().into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::rng_stream;

    const CLIENT_HOST: usize = 0;
    const SERVER_HOST: usize = 1;
    const SERVER: Address = (SERVER_HOST, 80);
    const FAULT: FaultId = 1;
    const CX: Context<'static> = Context::from_waker(Waker::noop());

    /// Advances simulated time until pending packets and their replies have been delivered.
    fn wait(network: &mut Network) {
        for _ in 0..3 {
            trace::begin_step(trace::now() + Duration::from_millis(10));
            network.deliver();
        }
    }

    /// Returns a network with one connection, and the client's and the server's socket.
    fn connected() -> (Network, SocketId, SocketId) {
        let (seed, stream) = (1, 1);
        let mut network = Network::new(rng_stream(seed, stream), Duration::from_millis(10));
        network.listen(SERVER);
        let client = network.connect(CLIENT_HOST, SERVER);
        wait(&mut network);
        assert!(matches!(network.poll_connected(client, &CX), Poll::Ready(Ok(()))));
        assert_eq!(network.poll_accept(SERVER, &CX), Poll::Ready(client ^ 1));
        (network, client, client ^ 1)
    }

    fn read(network: &mut Network, socket: SocketId) -> Vec<u8> {
        wait(network);
        let mut bytes = [0; 256];
        let mut buf = ReadBuf::new(&mut bytes);
        while network.poll_read(socket, &CX, &mut buf).is_ready() {}
        buf.filled().to_vec()
    }

    #[test]
    fn held_data_arrives_in_order_when_the_fault_ends() {
        let (mut network, client, server) = connected();
        network.links.add_one_way(FAULT, Effect::Hold, &[CLIENT_HOST], &[SERVER_HOST]);
        (0..100).for_each(|byte| network.write(client, &[byte]).unwrap());
        assert_eq!(read(&mut network, server), b"");
        network.remove_fault(FAULT);
        assert_eq!(read(&mut network, server), (0..100).collect::<Vec<u8>>());
    }

    #[test]
    fn a_stream_is_silent_after_a_lost_packet() {
        let (mut network, client, server) = connected();
        network.links.add_one_way(FAULT, Effect::Cut, &[CLIENT_HOST], &[SERVER_HOST]);
        network.write(client, b"lost").unwrap();
        network.remove_fault(FAULT);
        network.write(client, b"later").unwrap();
        network.write(server, b"reply").unwrap();
        assert_eq!(read(&mut network, server), b"");
        assert_eq!(read(&mut network, client), b"reply");
    }

    #[test]
    fn closed_ports_refuse_and_closed_sockets_reset() {
        let (mut network, client, server) = connected();
        network.stop_listening(SERVER);
        network.close(server);
        let refused = network.connect(CLIENT_HOST, SERVER);
        network.write(client, b"late").unwrap();
        wait(&mut network);
        assert!(matches!(network.poll_connected(refused, &CX), Poll::Ready(Err(_))));
        assert!(network.write(client, b"later").is_err());
    }
}
