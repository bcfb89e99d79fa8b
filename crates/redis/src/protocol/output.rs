//! The output buffer of a client connection. Small replies are copied into one buffer, and large values are written without copying.

use bytes::{Buf, Bytes, BytesMut};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::AsyncWrite;

/// Values of at least this many bytes are written without copying.
const ZERO_COPY_BYTES_MIN: usize = 8 << 10;
/// Maximum number of slices in one vectored write.
const SLICES_MAX: usize = 32;
/// When `copy_buffer` becomes empty, it is freed if its capacity exceeds this number of bytes.
const RETAINED_BYTES_MAX: usize = 64 << 10;

/// Bytes to be written, in order.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Large values, and the copied bytes that precede each of them. The chunks are written before `copy_buffer`.
    chunks: VecDeque<Bytes>,
    /// The bytes that were copied in after the last chunk.
    copy_buffer: BytesMut,
    /// Total length of `chunks` and `copy_buffer`.
    bytes: usize,
    needs_flush: bool,
}

impl Output {
    /// Returns the number of bytes not yet written to the socket.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds bytes by copying them.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.copy_buffer.extend_from_slice(bytes);
        self.bytes += bytes.len();
    }

    /// Adds a value. Only a small value is copied.
    pub(crate) fn push_value(&mut self, value: Bytes) {
        if value.len() < ZERO_COPY_BYTES_MIN {
            return self.push(&value);
        }
        if !self.copy_buffer.is_empty() {
            self.chunks.push_back(self.copy_buffer.split().freeze());
        }
        self.bytes += value.len();
        self.chunks.push_back(value);
    }

    /// Returns all output as one contiguous buffer.
    pub(crate) fn into_bytes(mut self) -> Bytes {
        if self.chunks.is_empty() {
            return self.copy_buffer.freeze();
        }
        self.chunks.push_back(self.copy_buffer.freeze());
        Bytes::from(self.chunks.make_contiguous().concat())
    }

    /// Writes as much as the socket accepts. Ready when everything is written and flushed.
    ///
    /// # Errors
    /// Fails if writing to the socket fails.
    pub(crate) fn poll_write<IO: AsyncWrite + Unpin>(
        &mut self,
        io: &mut IO,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while self.bytes > 0 {
            let written = if self.chunks.is_empty() {
                ready!(Pin::new(&mut *io).poll_write(cx, &self.copy_buffer))?
            } else {
                let slices = self.chunks.iter().map(|chunk| &chunk[..]).chain([&self.copy_buffer[..]]);
                let slices: Vec<IoSlice<'_>> = slices.take(SLICES_MAX).map(IoSlice::new).collect();
                ready!(Pin::new(&mut *io).poll_write_vectored(cx, &slices))?
            };
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.needs_flush = true;
            self.consume(written);
        }
        if self.needs_flush {
            ready!(Pin::new(io).poll_flush(cx))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    fn consume(&mut self, mut written: usize) {
        self.bytes -= written;
        while let Some(chunk) = self.chunks.front_mut() {
            if written < chunk.len() {
                return chunk.advance(written);
            }
            written -= chunk.len();
            self.chunks.pop_front();
        }
        if written < self.copy_buffer.len() {
            self.copy_buffer.advance(written);
        } else if self.copy_buffer.capacity() > RETAINED_BYTES_MAX {
            self.copy_buffer = BytesMut::new();
        } else {
            self.copy_buffer.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;

    #[tokio::test]
    async fn small_and_large_values_stay_in_order_across_partial_writes() {
        let mut output = Output::default();
        let mut expected = Vec::new();
        for index in 0..100u32 {
            let length = if index % 3 == 0 { ZERO_COPY_BYTES_MIN } else { 100 };
            let value = Bytes::from(index.to_be_bytes().repeat(length / 4));
            expected.extend_from_slice(&value);
            output.push_value(value);
        }
        assert_eq!(output.bytes(), expected.len());
        let (mut writer, mut reader) = tokio::io::duplex(1000);
        let reading = tokio::spawn(async move {
            let mut received = Vec::new();
            reader.read_to_end(&mut received).await.map(|_| received)
        });
        std::future::poll_fn(|cx| output.poll_write(&mut writer, cx)).await.unwrap();
        assert_eq!(output.bytes(), 0);
        drop(writer);
        assert_eq!(reading.await.unwrap().unwrap(), expected);
    }
}
