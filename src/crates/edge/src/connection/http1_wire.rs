//! The socket of an HTTP/1 connection: reads heads and bodies, and writes. The callers limit the time.

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::dispatch::exchange::BodyBuffer;
use crate::grpc::{CallError, Status};
use crate::web::request::{BadRequest, Framing, Request};

/// The size of a read of a head.
pub(super) const READ_BYTES: usize = 4 << 10;
/// The size of a read of a long body.
const BODY_READ_BYTES: usize = 64 << 10;
/// The longest line in the framing of a chunked body.
const LINE_BYTES_MAX: usize = 4 << 10;
/// The most fields after the last chunk.
const TRAILERS_MAX: usize = 16;

pub(super) struct Wire<IO> {
    pub(super) io: IO,
    /// The received bytes that are not processed yet.
    input: Vec<u8>,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Wire<IO> {
    pub(super) fn new(io: IO) -> Self {
        Self { io, input: Vec::new() }
    }

    pub(super) fn has_input(&self) -> bool {
        !self.input.is_empty()
    }

    /// Reads once. Returns false at the end of the connection.
    pub(super) async fn read(&mut self) -> bool {
        self.read_up_to(READ_BYTES).await
    }

    async fn read_up_to(&mut self, bytes: usize) -> bool {
        self.input.reserve_exact(bytes);
        self.io.read_buf(&mut self.input).await.is_ok_and(|bytes| bytes > 0)
    }

    /// Waits until the client closes the connection. That is not noticed behind many pipelined requests.
    pub(super) async fn closed(&mut self) {
        while self.input.len() < READ_BYTES {
            if !self.read().await {
                return;
            }
        }
        std::future::pending().await
    }

    /// Returns whether the output was written.
    pub(super) async fn send(&mut self, output: &[u8]) -> bool {
        self.io.write_all(output).await.is_ok() && self.io.flush().await.is_ok()
    }

    /// `None`: the client has closed the connection.
    pub(super) async fn read_head(&mut self, bytes_max: usize) -> Result<Option<Request>, BadRequest> {
        loop {
            if let Some(request) = Request::parse(&self.input, bytes_max)? {
                self.input.drain(..request.bytes);
                return Ok(Some(request));
            }
            if !self.read().await {
                return Ok(None);
            }
        }
    }

    pub(super) async fn read_body(
        &mut self,
        request: &Request,
        body: &mut BodyBuffer,
    ) -> Result<(), CallError> {
        match request.body {
            Framing::Invalid => return Err(malformed("invalid Content-Length or Transfer-Encoding")),
            Framing::Length(length) => body.check(length)?,
            Framing::Chunked => {}
        }
        if request.expects_continue && !self.send(b"HTTP/1.1 100 Continue\r\n\r\n").await {
            return Err(CallError::Gone);
        }
        match request.body {
            Framing::Length(length) => self.read_exactly(length, body).await?,
            _ => self.read_chunks(body).await?,
        }
        self.input.shrink_to(READ_BYTES);
        Ok(())
    }

    async fn read_chunks(&mut self, body: &mut BodyBuffer) -> Result<(), CallError> {
        loop {
            let Ok(httparse::Status::Complete((_, length))) = httparse::parse_chunk_size(&self.line().await?)
            else {
                return Err(malformed("invalid size of a chunk"));
            };
            if length == 0 {
                break;
            }
            let length = usize::try_from(length).unwrap_or(usize::MAX);
            body.check(length)?;
            self.read_exactly(length, body).await?;
            if self.line().await? != b"\r\n" {
                return Err(malformed("a chunk is longer than its size"));
            }
            // Many short chunks must not occupy the core.
            futures_lite::future::yield_now().await;
        }
        for _ in 0..=TRAILERS_MAX {
            if self.line().await? == b"\r\n" {
                return Ok(());
            }
        }
        Err(malformed("too many fields after the last chunk"))
    }

    /// The next line with its end.
    async fn line(&mut self) -> Result<Vec<u8>, CallError> {
        loop {
            if let Some(end) = self.input.iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') {
                return Ok(self.input.drain(..=end).collect());
            }
            if self.input.len() >= LINE_BYTES_MAX {
                return Err(malformed("a line between the chunks is too long"));
            }
            if !self.read().await {
                return Err(CallError::Gone);
            }
        }
    }

    async fn read_exactly(&mut self, mut length: usize, body: &mut BodyBuffer) -> Result<(), CallError> {
        while length > 0 {
            if self.input.is_empty() && !self.read_up_to(length.clamp(READ_BYTES, BODY_READ_BYTES)).await {
                return Err(CallError::Gone);
            }
            let taken = length.min(self.input.len());
            body.push(self.input.drain(..taken).as_slice())?;
            length -= taken;
        }
        Ok(())
    }
}

fn malformed(reason: &str) -> CallError {
    CallError::Failed(Status::invalid(format!("malformed request: {reason}")))
}
