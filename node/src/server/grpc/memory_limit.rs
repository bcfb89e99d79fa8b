//! Charges gRPC requests and replies to the memory budget that all clients share. The rules are the same as for RESP: each
//! connection has an [`Account`], and may use a share of the free memory. A connection that holds no memory yet may exceed that share
//! for one reply.
//!
//! A request is charged from its first byte until its reply starts. Each frame of a reply is charged until it is written to the
//! socket, because HTTP/2 buffers it for a slow client. A `Get` or other read waits until there is memory for its reply. A request
//! that does not fit is rejected, and changes no data. If a connection leaves replies unread, it is closed when others need the
//! memory.

use super::connection::Client;
use super::service;
use super::status::Failure;
use annulus_proto::v1::key_value_server::KeyValueServer;
use annulus_redis::clients::memory::{Account, Memory, MemoryReservation};
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Code, Status};
use tower::Service;

/// The methods that write. Their replies are small, so no memory is reserved for them in advance.
const WRITE_METHODS: [&str; 2] = ["Put", "Delete"];
/// Number of copies of a value that may be in memory during a read: the local replica's and another replica's.
const COPIES_PER_READ: usize = 2;
/// Once memory is reserved for a read's reply, a request of up to this many bytes is accepted without checking for free memory
/// again.
const READ_REQUEST_BYTES: usize = 4 << 10;
/// Interval at which a waiting read checks for free memory.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// `annulus.v1.KeyValue` with memory accounting for its requests and replies.
#[derive(Clone)]
pub(super) struct MemoryLimited {
    inner: KeyValueServer<service::Service>,
    memory: Arc<Memory>,
    /// How long a read waits for memory.
    wait_timeout: Duration,
}

impl MemoryLimited {
    pub(super) fn new(
        inner: KeyValueServer<service::Service>,
        memory: Arc<Memory>,
        wait_timeout: Duration,
    ) -> Self {
        Self { inner, memory, wait_timeout }
    }
}

impl NamedService for MemoryLimited {
    const NAME: &'static str = KeyValueServer::<service::Service>::NAME;
}

impl Service<http::Request<Body>> for MemoryLimited {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut inner = self.inner.clone();
        let account = request.extensions().get::<Client>().map(|client| client.account.clone());
        let account = account.unwrap_or_else(|| Arc::new(Account::new(self.memory.clone())));
        let wait_timeout = self.wait_timeout;
        Box::pin(async move {
            let is_write =
                request.uri().path().rsplit('/').next().is_some_and(|method| WRITE_METHODS.contains(&method));
            let reservation = if is_write {
                Some(MemoryReservation::new(&account, /* reply_bytes */ 0))
            } else {
                reserve_for_read(&account, wait_timeout).await
            };
            let Some(reservation) = reservation.map(Arc::new) else {
                return Ok(memory_full().into_http());
            };
            let unchecked_bytes_left = if is_write { 0 } else { READ_REQUEST_BYTES };
            let mut request = request.map(|body| {
                Body::new(RequestBody { body, reservation: reservation.clone(), unchecked_bytes_left })
            });
            // Pass the reservation to the `Batch` handler, which adds the size of each result to it.
            request.extensions_mut().insert(reservation.clone());
            Ok(inner.call(request).await?.map(|body| Body::new(ReplyBody { body, reservation })))
        })
    }
}

fn memory_full() -> Status {
    let message = "the memory limit for clients is reached; nothing was written, try again later";
    Failure::refused(Code::ResourceExhausted, message).into()
}

/// Reserves memory for the expected size of a read's reply. Returns `None` if none is available within `wait_timeout`.
async fn reserve_for_read(account: &Arc<Account>, wait_timeout: Duration) -> Option<MemoryReservation> {
    let started = Instant::now();
    loop {
        let expected = account.memory().expected_reply_bytes() * COPIES_PER_READ;
        if account.has_capacity(expected) {
            return Some(MemoryReservation::new(account, expected));
        }
        if started.elapsed() >= wait_timeout {
            return None;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The body of a request, charged as it is received.
struct RequestBody {
    body: Body,
    reservation: Arc<MemoryReservation>,
    /// Number of further bytes that are accepted without checking for free memory.
    unchecked_bytes_left: usize,
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            if data.len() > self.unchecked_bytes_left
                && !self.reservation.account().has_capacity_for_request(data.len())
            {
                return Poll::Ready(Some(Err(memory_full())));
            }
            self.unchecked_bytes_left = self.unchecked_bytes_left.saturating_sub(data.len());
            self.reservation.add(data.len());
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The body of a reply. From its first frame on, only the bytes that the client has not read are charged.
struct ReplyBody {
    body: Body,
    reservation: Arc<MemoryReservation>,
}

impl HttpBody for ReplyBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let charge = |data: Bytes| {
            let account = self.reservation.account();
            account.memory().record_reply_size(data.len());
            // The frame gets its own reservation, which replaces that of the request.
            let reservation = MemoryReservation::new(account, data.len());
            self.reservation.clear();
            // The count of unread bytes is used to choose which connections to close when memory runs out.
            let unread_after = data.len();
            account.change_unread(/* unread_before */ 0, unread_after);
            Bytes::from_owner(UnreadFrame { data, reservation })
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(charge))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A frame of a reply that the client has not read yet.
struct UnreadFrame {
    data: Bytes,
    reservation: MemoryReservation,
}

impl Drop for UnreadFrame {
    fn drop(&mut self) {
        let unread_before = self.data.len();
        self.reservation.account().change_unread(unread_before, /* unread_after */ 0);
    }
}

impl AsRef<[u8]> for UnreadFrame {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
