//! Charges gRPC requests and replies to the memory budget that all clients share. The rules are the same as for RESP: each
//! connection may use a share of the free memory, and a connection that uses none may always have one reply.
//!
//! A request is charged from its first byte until its reply starts. Each frame of a reply is charged until it is written to the
//! socket, because HTTP/2 buffers it for a slow client. A read waits until there is memory for its reply. A request that does not
//! fit is rejected, and writes nothing. A connection that does not read its replies is closed when others need the memory.

use super::connection::Client;
use super::service;
use annulus_proto::v1::key_value_server::KeyValueServer;
use annulus_redis::clients::memory::{Account, Held, Memory};
use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

const FULL: &str = "the memory limit for clients is reached; nothing was written, try again later";
/// Methods whose replies are small.
const WRITES: [&str; 2] = ["Put", "Delete"];
/// Number of copies of a value that may be in memory during a read: the local replica's and another replica's.
const COPIES: usize = 2;
/// Once memory is reserved for a read's reply, a request of up to this many bytes is accepted without a further check.
const READ_REQUEST_BYTES: usize = 4 << 10;
/// Interval at which a waiting read checks for free memory.
const LOOK_PAUSE: Duration = Duration::from_millis(5);

/// `annulus.v1.KeyValue` with memory accounting for its requests and replies.
#[derive(Clone)]
pub(super) struct Bounded {
    inner: KeyValueServer<service::Service>,
    memory: Arc<Memory>,
    /// How long a read waits for memory.
    wait_max: Duration,
}

impl Bounded {
    pub(super) fn new(inner: KeyValueServer<service::Service>, memory: Arc<Memory>, wait_max: Duration) -> Self {
        Self { inner, memory, wait_max }
    }
}

impl NamedService for Bounded {
    const NAME: &'static str = KeyValueServer::<service::Service>::NAME;
}

impl Service<http::Request<Body>> for Bounded {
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
        let wait_max = self.wait_max;
        Box::pin(async move {
            let writes = request.uri().path().rsplit('/').next().is_some_and(|method| WRITES.contains(&method));
            let held = if writes { Some(Held::new(&account, 0)) } else { room(&account, wait_max).await };
            let Some(held) = held.map(Arc::new) else {
                return Ok(Status::resource_exhausted(FULL).into_http());
            };
            let admitted_bytes = if writes { 0 } else { READ_REQUEST_BYTES };
            let mut request = request.map(|body| Body::new(Received { body, held: held.clone(), admitted_bytes }));
            // The handler adds the results that it accumulates to this reservation.
            request.extensions_mut().insert(held.clone());
            Ok(inner.call(request).await?.map(|body| Body::new(Sent { body, held })))
        })
    }
}

/// Reserves memory for the expected size of a read's reply. Returns `None` if none is available within `wait_max`.
async fn room(account: &Arc<Account>, wait_max: Duration) -> Option<Held> {
    let since = Instant::now();
    loop {
        let expected = account.memory().expected_bytes() * COPIES;
        if account.has_room(expected) {
            return Some(Held::new(account, expected));
        }
        if since.elapsed() >= wait_max {
            return None;
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

/// The body of a request, charged as it is received.
struct Received {
    body: Body,
    held: Arc<Held>,
    /// Number of further bytes that are accepted without a check.
    admitted_bytes: usize,
}

impl HttpBody for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            if data.len() > self.admitted_bytes && !self.held.account().has_room_for_request(data.len()) {
                return Poll::Ready(Some(Err(Status::resource_exhausted(FULL))));
            }
            self.admitted_bytes = self.admitted_bytes.saturating_sub(data.len());
            self.held.add(data.len());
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
struct Sent {
    body: Body,
    held: Arc<Held>,
}

impl HttpBody for Sent {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let counted = |data: Bytes| {
            let account = self.held.account();
            account.memory().replied(data.len());
            let held = Held::new(account, data.len());
            self.held.clear();
            account.change_unread(0, data.len());
            Bytes::from_owner(Untaken { data, held })
        };
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(counted))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A frame of a reply that the client has not read yet.
struct Untaken {
    data: Bytes,
    held: Held,
}

impl Drop for Untaken {
    fn drop(&mut self) {
        self.held.account().change_unread(self.data.len(), 0);
    }
}

impl AsRef<[u8]> for Untaken {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
