//! The data path after the handshake.
//!
//! rustls reads 4 KiB at a time. The buffers here keep the number of system calls the same as without TLS:
//! one read for all records that have arrived, and one write for up to 64 KiB. A connection holds a
//! buffer only while it has bytes in it. Otherwise the connections of a thread share one of each kind.
//!
//! Invariants:
//! - A write may leave bytes in the buffer. The caller must flush.
//! - A write takes no bytes while the previous ones are not in the socket.
//! - The end of the socket is the end of the stream, even without `close_notify`. HTTP and the links detect
//!   truncated messages by their own framing.

use std::cell::Cell;
use std::io::{self, BufRead as _, Write as _};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use rustls::Connection;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::error::TlsError;
use super::explain::Explainer;
use super::open::Verified;

/// The size of the input buffer.
const INPUT_BYTES_MAX: usize = 64 << 10;

/// Reads without application data before other tasks run.
const READS_PER_POLL_MAX: usize = 4;

thread_local! {
    /// It keeps its length and its old records, so that it is not zeroed again.
    static SPARE_INPUT: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    /// It is empty, and keeps its capacity.
    static SPARE_OUTPUT: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The result of a handshake: the keys and buffers of a connection.
pub struct Session {
    pub(super) connection: Box<Connection>,
    explainer: Arc<Explainer>,
    input: Vec<u8>,
    /// The part of `input` that rustls has not taken yet.
    unread: Range<usize>,
    output: Vec<u8>,
    /// The bytes of `output` that are in the socket.
    written: usize,
    pub(super) offers_http1: bool,
    pub(super) is_of_outsider: bool,
    /// Set on a node, if the other side has presented a certificate.
    pub(super) verified: Option<Arc<Verified>>,
}

impl Session {
    /// `input` has the bytes that arrived after the handshake.
    pub(super) fn new(connection: Box<Connection>, mut input: Vec<u8>, explainer: Arc<Explainer>) -> Self {
        let unread = 0..input.len();
        input.shrink_to_fit();
        Self {
            connection,
            explainer,
            input,
            unread,
            output: Vec::new(),
            written: 0,
            offers_http1: false,
            is_of_outsider: false,
            verified: None,
        }
    }

    #[inline]
    fn check_trust(&self) -> io::Result<()> {
        if self.verified.as_ref().is_some_and(|verified| verified.is_refused()) {
            return Err(TlsError::new("the certificate of the other side is no longer trusted").into());
        }
        Ok(())
    }

    /// Whether a node has verified the certificate of the other side.
    #[must_use]
    pub fn is_verified(&self) -> bool {
        self.verified.is_some()
    }

    /// Whether the client of an accepted connection has offered HTTP/1.1.
    #[doc(hidden)]
    #[must_use]
    pub fn offers_http1(&self) -> bool {
        self.offers_http1
    }

    /// Whether an accepted peer has the certificate of a node, but not that of a member.
    #[doc(hidden)]
    #[must_use]
    pub fn is_of_outsider(&self) -> bool {
        self.is_of_outsider
    }

    /// The server name that the client of an accepted connection has sent, in lowercase.
    #[doc(hidden)]
    #[must_use]
    pub fn server_name(&self) -> Option<String> {
        let Connection::Server(connection) = &*self.connection else { return None };
        connection.server_name().map(str::to_ascii_lowercase)
    }

    fn poll_read(
        &mut self,
        io: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_trust()?;
        for _ in 0..READS_PER_POLL_MAX {
            if self.decrypt(buf)? || ready!(self.poll_fill(io, context))? == 0 {
                return Poll::Ready(Ok(()));
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Decrypts the buffered records into `buf`. Returns false if the read needs more input.
    fn decrypt(&mut self, buf: &mut ReadBuf<'_>) -> io::Result<bool> {
        let before = buf.filled().len();
        while buf.remaining() > 0 {
            let mut reader = self.connection.reader();
            match reader.fill_buf() {
                // The other side has sent `close_notify`.
                Ok([]) => break,
                Ok(plain) => {
                    let count = plain.len().min(buf.remaining());
                    buf.put_slice(&plain[..count]);
                    reader.consume(count);
                }
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
                Err(_) if self.unread.is_empty() => return Ok(buf.filled().len() > before),
                Err(_) => self.process_input()?,
            }
        }
        Ok(true)
    }

    fn process_input(&mut self) -> io::Result<()> {
        self.unread.start += self.connection.read_tls(&mut &self.input[self.unread.clone()])?;
        self.release_input();
        self.connection.process_new_packets().map_err(|error| self.explainer.explain(&error))?;
        Ok(())
    }

    /// Reads from the socket once, into the empty input buffer.
    fn poll_fill(
        &mut self,
        io: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        assert!(self.unread.is_empty(), "the bytes {:?} would be overwritten", self.unread);
        self.input = SPARE_INPUT.take();
        self.input.resize(INPUT_BYTES_MAX, 0);
        let mut buf = ReadBuf::new(&mut self.input);
        let polled = Pin::new(io).poll_read(context, &mut buf);
        self.unread = 0..buf.filled().len();
        self.release_input();
        if polled.is_pending() {
            // rustls shrinks its own buffer after a large record only at its next read.
            let _ = self.connection.read_tls(&mut NoInput);
        }
        polled.map_ok(|()| self.unread.end)
    }

    /// Releases the input buffer if rustls has taken all its bytes.
    fn release_input(&mut self) {
        if self.unread.is_empty() {
            self.unread = 0..0;
            SPARE_INPUT.set(std::mem::take(&mut self.input));
        }
    }

    /// Waits for the first bytes after the handshake, and fails if they are an alert. Data stays readable.
    pub(super) fn poll_first_record(
        &mut self,
        io: &mut (impl AsyncRead + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.connection.wants_read() {
            return Poll::Ready(Ok(()));
        }
        if self.unread.is_empty() && ready!(self.poll_fill(io, context))? == 0 {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        Poll::Ready(self.process_input())
    }

    fn poll_write(
        &mut self,
        io: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_trust()?;
        ready!(self.poll_send(io, context))?;
        let taken = self.connection.writer().write(buf)?;
        // If the socket is full, the next write or flush continues.
        let _ = self.poll_send(io, context)?;
        Poll::Ready(Ok(taken))
    }

    /// Writes all encrypted bytes to the socket.
    fn poll_send(
        &mut self,
        io: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if self.output.is_empty() {
            self.output = SPARE_OUTPUT.take();
        }
        while self.connection.wants_write() {
            self.connection.write_tls(&mut self.output)?;
        }
        while self.written < self.output.len() {
            match ready!(Pin::new(&mut *io).poll_write(context, &self.output[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.written += written,
            }
        }
        self.output.clear();
        SPARE_OUTPUT.set(std::mem::take(&mut self.output));
        self.written = 0;
        Poll::Ready(Ok(()))
    }
}

/// A reader without bytes. An empty slice would signal the end of the stream.
struct NoInput;

impl io::Read for NoInput {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

/// A connection with or without TLS. One type for both, so that its users are compiled once.
pub struct Stream<IO> {
    io: IO,
    session: Option<Session>,
}

impl<IO> Stream<IO> {
    /// A connection that passes all bytes through.
    pub fn plain(io: IO) -> Self {
        Self { io, session: None }
    }

    /// Encrypts all further bytes.
    ///
    /// # Panics
    /// The connection is encrypted already.
    pub fn encrypt(&mut self, session: Session) {
        assert!(self.session.replace(session).is_none(), "a connection has one handshake");
    }

    /// The underlying connection, and the state of TLS.
    #[doc(hidden)]
    pub fn into_parts(self) -> (IO, Option<Session>) {
        (self.io, self.session)
    }

    /// The underlying connection. Reading or writing it breaks TLS.
    #[doc(hidden)]
    pub fn get_mut(&mut self) -> &mut IO {
        &mut self.io
    }

    /// The underlying connection.
    pub fn get_ref(&self) -> &IO {
        &self.io
    }
}

impl<IO: AsyncRead + Unpin> AsyncRead for Stream<IO> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { io, session } = self.get_mut();
        match session {
            None => Pin::new(io).poll_read(context, buf),
            Some(session) => session.poll_read(io, context, buf),
        }
    }
}

impl<IO: AsyncWrite + Unpin> AsyncWrite for Stream<IO> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let Self { io, session } = self.get_mut();
        match session {
            None => Pin::new(io).poll_write(context, buf),
            Some(session) => session.poll_write(io, context, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, session } = self.get_mut();
        if let Some(session) = session {
            ready!(session.poll_send(io, context))?;
        }
        Pin::new(io).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { io, session } = self.get_mut();
        if let Some(session) = session {
            ready!(session.poll_send(io, context))?;
            session.connection.send_close_notify();
            // A flushed stream closes without waiting, even if the other side does not read.
            let _ = session.poll_send(io, context)?;
        }
        Pin::new(io).poll_shutdown(context)
    }
}
