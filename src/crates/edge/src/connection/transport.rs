//! A TCP connection with optional TLS, as tokio's IO traits. The edge and the links use these traits, so that
//! tests can replace the connection by a pipe in memory.
//!
//! Invariants:
//! - Peeked bytes are read again before further bytes of the socket.
//! - A dropped connection is closed, even if a read is pending.
//!
//! Without TLS there is no buffer: the stream waits for readiness, and reads into the caller's memory.

use std::any::Any;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::task::{Context, Poll};

use distribkv_client::tls::{Session, Stream};
use distribkv_env::socket::Socket;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};

/// The most bytes that one call of [`TcpIo::peek`] takes from the socket.
const PEEK_BYTES_MAX: usize = 1 << 10;

/// A TCP connection of the executor on this thread, with or without TLS.
pub struct TcpIo {
    stream: Stream<Socket>,
    /// Bytes that [`Self::peek`] has taken from the stream and no read has taken yet.
    peeked: Vec<u8>,
    offers_http1: bool,
    is_of_outsider: bool,
    accepted: Option<Accepted>,
}

/// The origin of an accepted connection. Until it is dropped, the connection counts against
/// [`EdgeLimits::sockets_max`](crate::limits::EdgeLimits::sockets_max).
#[doc(hidden)]
pub struct Accepted {
    /// `None`: it uses a Unix socket.
    pub from: Option<SocketAddr>,
    pub(super) _place: Box<dyn Any>,
}

/// A connection on its way to another core.
pub(super) struct MovingIo {
    socket: TcpStream,
    session: Option<Session>,
    peeked: Vec<u8>,
}

impl From<MovingIo> for TcpIo {
    fn from(MovingIo { socket, session, peeked }: MovingIo) -> Self {
        let mut io = Self::new(socket);
        if let Some(session) = session {
            io.encrypt(session);
        }
        Self { peeked, ..io }
    }
}

impl TcpIo {
    /// Wraps a connection: a `TcpStream` of the standard library or of glommio.
    #[must_use]
    pub fn new(stream: impl Into<Socket>) -> Self {
        Self {
            stream: Stream::plain(stream.into()),
            peeked: Vec::new(),
            offers_http1: false,
            is_of_outsider: false,
            accepted: None,
        }
    }

    pub(super) fn accepted(stream: Socket, accepted: Accepted) -> Self {
        Self { accepted: Some(accepted), ..Self::new(stream) }
    }

    pub(super) fn set_accepted(&mut self, accepted: Option<Accepted>) {
        self.accepted = accepted;
    }

    /// Detaches the connection from this executor. It comes back unchanged if the process has no free
    /// descriptor.
    pub(super) fn detach(mut self) -> Result<(MovingIo, Option<Accepted>), Box<Self>> {
        let Some(socket) = self.stream.get_mut().hand_over() else { return Err(Box::new(self)) };
        let (_, session) = self.stream.into_parts();
        Ok((MovingIo { socket, session, peeked: self.peeked }, self.accepted))
    }

    /// Lets a link stop counting as a client's socket once it is admitted.
    #[doc(hidden)]
    pub fn take_accepted(&mut self) -> Option<Accepted> {
        self.accepted.take()
    }

    /// Continues with TLS, after a handshake on this connection.
    ///
    /// # Panics
    /// The handshake has not read all peeked bytes, which would pass as decrypted ones.
    pub fn encrypt(&mut self, session: Session) {
        assert!(self.peeked.is_empty(), "{} bytes from before the handshake are unread", self.peeked.len());
        self.offers_http1 = session.offers_http1();
        self.is_of_outsider = session.is_of_outsider();
        self.stream.encrypt(session);
    }

    /// See [`Session::is_of_outsider`]. Such a connection must not become a link.
    #[doc(hidden)]
    #[must_use]
    pub fn is_of_outsider(&self) -> bool {
        self.is_of_outsider
    }

    /// Whether the client has offered HTTP/1.1 in its TLS handshake. gRPC libraries do not.
    pub(crate) fn offers_http1(&self) -> bool {
        self.offers_http1
    }

    /// Waits until more than `known` unread bytes have arrived, and returns them. If the peer has closed
    /// the connection, the result may be shorter.
    ///
    /// # Errors
    ///
    /// The socket's error.
    pub async fn peek(&mut self, known: usize) -> io::Result<&[u8]> {
        while self.peeked.len() <= known {
            let mut bytes = [0; PEEK_BYTES_MAX];
            let read = self.stream.read(&mut bytes).await?;
            if read == 0 {
                break;
            }
            self.peeked.extend_from_slice(&bytes[..read]);
        }
        Ok(&self.peeked)
    }
}

impl AsRawFd for TcpIo {
    fn as_raw_fd(&self) -> RawFd {
        self.stream.get_ref().as_raw_fd()
    }
}

impl AsyncRead for TcpIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if !this.peeked.is_empty() {
            let count = this.peeked.len().min(buf.remaining());
            buf.put_slice(&this.peeked[..count]);
            this.peeked.drain(..count);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut this.stream).poll_read(context, buf)
    }
}

impl AsyncWrite for TcpIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
