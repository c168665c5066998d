//! An established connection: a socket, and the HTTP/2 session on it.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use distribkv_base::http2::error::ProtocolError;
use distribkv_client::Security;
use distribkv_client::identify::{Ask, Code, Status};
use tokio::io::{AsyncRead as _, AsyncWrite as _, ReadBuf};

use crate::protocol::http2::{Event, EventKind, RequestHeaders, Session};
use crate::protocol::members::Members;
use crate::protocol::protobuf::PREFIX_BYTES;
use crate::protocol::transport::{self, Socket};

/// Size of the read buffer. It is larger than the largest frame, so that a partial frame always fits.
const IN_BYTES_MAX: usize = 64 << 10;
/// Time limit for connecting, including the HTTP/2 handshake.
const DIAL_TIME_MAX: Duration = Duration::from_secs(2);
/// Largest answer to a question for the identity.
const ANSWER_BYTES_MAX: usize = 4 << 20;

pub struct Connection {
    pub session: Session,
    stream: Socket,
    inbox: Box<[u8]>,
    /// Bytes of `inbox` that the session has not processed.
    filled: usize,
    /// Bytes of the session's output that have been written.
    written: usize,
}

impl Connection {
    /// Connects and performs the HTTP/2 handshake.
    pub async fn dial(address: Rc<str>, security: Security, headers: Rc<RequestHeaders>) -> io::Result<Self> {
        let dialling = async {
            let stream = transport::connect(&address, &security).await?;
            let inbox = vec![0; IN_BYTES_MAX].into_boxed_slice();
            let mut connection =
                Self { session: Session::new(headers), stream, inbox, filled: 0, written: 0 };
            poll_fn(|context| connection.poll_handshake(context)).await?;
            security.confirm_keyspace(&mut connection).await?;
            Ok(connection)
        };
        tokio::time::timeout(DIAL_TIME_MAX, dialling).await.unwrap_or(Err(io::ErrorKind::TimedOut.into()))
    }

    /// Like [`Self::dial`], for an address that may be an advertised one.
    pub async fn dial_member(
        address: Rc<str>,
        security: Security,
        headers: Rc<RequestHeaders>,
        members: Members,
    ) -> io::Result<Self> {
        let mut connection = Self::dial(Rc::clone(&address), security, headers).await?;
        tokio::time::timeout(DIAL_TIME_MAX, members.check(&address, &mut connection)).await??;
        Ok(connection)
    }

    /// Handles the complete frames in the buffer, and moves an incomplete one to its front.
    pub fn receive(&mut self, sink: &mut impl FnMut(Event<'_>)) -> Result<(), ProtocolError> {
        let taken = self.session.receive(&self.inbox[..self.filled], sink)?;
        assert!(taken <= self.filled, "{taken} bytes taken of {}", self.filled);
        self.inbox.copy_within(taken..self.filled, 0);
        self.filled -= taken;
        Ok(())
    }

    /// Performs the HTTP/2 handshake.
    fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.session.has_settings() {
            ready!(self.poll_exchange(context))?;
            self.receive(&mut |_| {}).map_err(io::Error::other)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Writes as much as possible, and reads once.
    fn poll_exchange(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(written) = self.poll_write(context) {
            written?;
        }
        self.poll_read(context)
    }

    /// Reads once. The end of the stream is an error.
    pub fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buf = ReadBuf::new(&mut self.inbox[self.filled..]);
        assert!(buf.remaining() > 0, "a frame is larger than the read buffer");
        ready!(Pin::new(&mut self.stream).poll_read(context, &mut buf))?;
        match buf.filled().len() {
            0 => Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
            read => {
                self.filled += read;
                Poll::Ready(Ok(()))
            }
        }
    }

    /// Writes until the session has no more sendable bytes or the socket is full.
    pub fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            self.session.fill();
            let out = self.session.output();
            if out.is_empty() {
                return Pin::new(&mut self.stream).poll_flush(context);
            }
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &out[self.written..]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += written;
            if self.written == out.len() {
                self.session.output_written();
                self.written = 0;
            }
        }
    }
}

/// Only for a connection without other streams.
impl Ask for Connection {
    async fn ask<M: prost::Message + Default + 'static>(&mut self, path: &'static str) -> Result<M, Status> {
        if !self.session.has_room() {
            return Err(Status::unavailable("the server accepts no calls"));
        }
        self.session.send_anonymous(path, vec![0; PREFIX_BYTES]);
        let (mut answer, mut code, mut has_ended) = (Vec::new(), None, false);
        while !has_ended {
            poll_fn(|context| self.poll_exchange(context))
                .await
                .map_err(|error| Status::from_error(error.into()))?;
            let received = self.receive(&mut |event| match event.kind {
                EventKind::Fields(fields) => code = fields.grpc_status,
                EventKind::Data(data) => answer.extend_from_slice(data),
                EventKind::End | EventKind::Reset(_) | EventKind::Lost => has_ended = true,
            });
            if received.is_err() || answer.len() > ANSWER_BYTES_MAX {
                return Err(Status::unavailable("the answer is malformed"));
            }
        }
        match code.map_or(Code::Unavailable, |code| i32::from(code).into()) {
            Code::Ok => M::decode(answer.get(PREFIX_BYTES..).unwrap_or_default())
                .map_err(|error| Status::internal(error.to_string())),
            code => Err(Status::new(code, path)),
        }
    }
}

/// Encodes a timeout for the `grpc-timeout` header, rounded up to fit its limit of eight digits.
pub fn grpc_timeout(timeout: Duration) -> String {
    match timeout.as_micros().div_ceil(1000) {
        millis @ 0..=99_999_999 => format!("{millis}m"),
        millis => format!("{}S", millis.div_ceil(1000)),
    }
}
