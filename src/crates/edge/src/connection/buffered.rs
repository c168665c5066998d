//! Carries bytes between the socket of a connection and its HTTP/2 session.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use distribkv_env::Env;
use distribkv_env::stages::Stage;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::http2::{NewStream, Session};
use crate::keyspace::Store;
use crate::scope::Scope;

pub(super) enum ReadOutcome {
    Data,
    /// The client has closed its side.
    End,
    /// Nothing was read, because the session does not accept more input at the moment.
    Paused,
}

/// The socket with its input buffer.
pub(super) struct Buffered<IO> {
    pub(super) io: IO,
    /// The input buffer. The first `received` bytes are the beginning of a frame. Without any, the buffer is
    /// released between turns.
    pub(super) input: Box<[u8]>,
    pub(super) received: usize,
    /// The bytes of the session's output that are already written to the socket.
    pub(super) written: usize,
    /// The last write found the socket's send buffer full.
    pub(super) is_full: bool,
    /// There was activity since the last keepalive check: data arrived, or a full send buffer has room
    /// again, because the client's host has acknowledged data.
    pub(super) was_active: bool,
}

impl<IO: AsyncRead + AsyncWrite + Unpin> Buffered<IO> {
    pub(super) fn new(io: IO) -> Self {
        Self { io, input: Box::default(), received: 0, written: 0, is_full: false, was_active: false }
    }

    /// Reads from the socket once.
    pub(super) fn poll_read(&mut self, context: &mut Context<'_>) -> Poll<io::Result<ReadOutcome>> {
        assert!(self.received < self.input.len(), "the input buffer must have room for a whole frame");
        let mut buffer = ReadBuf::new(&mut self.input[self.received..]);
        ready!(Pin::new(&mut self.io).poll_read(context, &mut buffer))?;
        let read = buffer.filled().len();
        self.received += read;
        self.was_active |= read > 0;
        Poll::Ready(Ok(if read == 0 { ReadOutcome::End } else { ReadOutcome::Data }))
    }

    /// Passes the received frames to the session, and records the time for it.
    pub(super) fn receive<E: Env, S: Store>(
        &mut self,
        scope: &Scope<E, S>,
        session: &mut Session,
        new_streams: &mut Vec<NewStream>,
    ) {
        if self.received == 0 {
            return;
        }
        let (began, before) = (scope.env().now(), new_streams.len());
        scope.counters().note_read(began);
        let taken = session.receive(&self.input[..self.received], new_streams);
        self.input.copy_within(taken..self.received, 0);
        self.received -= taken;
        if taken > 0 {
            scope.counters().add_received(taken);
            let took = scope.env().now().since(began);
            scope.store().stages().add(Stage::Frames, took, (new_streams.len() - before) as u64);
        }
    }

    /// Writes the session's output to the socket.
    pub(super) fn poll_flush(
        &mut self,
        session: &mut Session,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if session.output().is_empty() {
            return if self.is_full { self.poll_flush_io(context) } else { Poll::Ready(Ok(())) };
        }
        while self.written < session.output().len() {
            let taken = Pin::new(&mut self.io).poll_write(context, &session.output()[self.written..]);
            let was_full = std::mem::replace(&mut self.is_full, taken.is_pending());
            let written = ready!(taken)?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.was_active |= was_full;
            self.written += written;
            session.record_written(written);
        }
        self.written = 0;
        session.output_written();
        self.poll_flush_io(context)
    }

    /// Writes the bytes that TLS has encrypted while the socket was full.
    fn poll_flush_io(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(context);
        let was_full = std::mem::replace(&mut self.is_full, flushed.is_pending());
        self.was_active |= was_full && !self.is_full;
        flushed
    }
}
