//! Closes a connection without losing the last answers.
//!
//! If a socket is closed while the client's data is unread or still arriving, the kernel resets the
//! connection. It then discards all undelivered data, including the last answers and the GOAWAY with its
//! reason. Therefore the server shuts down its sending side first. It then reads and discards the client's
//! data until the client closes as well.
//!
//! Invariant: the wait is limited by time, by bytes and by the core's shutdown deadline.

use std::future::{Future as _, poll_fn};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use distribkv_env::Env;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::keyspace::Store;
use crate::scope::Scope;

/// Reads before the executor's other tasks run.
const READS_PER_TURN_MAX: usize = 4;

/// Closes a connection. `buffer` is reused for the discarded data.
pub(crate) async fn close_gracefully<IO, E, S>(scope: &Scope<E, S>, mut io: IO, mut buffer: Box<[u8]>)
where
    IO: AsyncRead + AsyncWrite + Unpin,
    E: Env,
    S: Store,
{
    if poll_fn(|context| Pin::new(&mut io).poll_shutdown(context)).await.is_err() {
        return;
    }
    let (env, limits) = (scope.env(), scope.limits());
    let due = env.now() + limits.close_timeout;
    let mut timeout = Box::pin(env.sleep(limits.close_timeout));
    let mut drain_begun = Some(scope.closing().begun());
    let mut bytes_left = limits.close_read_bytes_max;
    poll_fn(|context| {
        if let Some(begun) = &mut drain_begun
            && let Poll::Ready(deadline) = Pin::new(begun).poll(context)
        {
            drain_begun = None;
            timeout.set(env.sleep(deadline.min(due).since(env.now())));
        }
        match poll_discard(&mut io, &mut buffer, &mut bytes_left, context) {
            Poll::Ready(_) => Poll::Ready(()),
            Poll::Pending => timeout.as_mut().poll(context),
        }
    })
    .await;
}

/// Reads and discards data. Ready when the client has closed the connection or exceeded the byte limit.
fn poll_discard(
    io: &mut (impl AsyncRead + Unpin),
    buffer: &mut [u8],
    bytes_left: &mut usize,
    context: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    for _ in 0..READS_PER_TURN_MAX {
        let mut buffer = ReadBuf::new(buffer);
        ready!(Pin::new(&mut *io).poll_read(context, &mut buffer))?;
        let read = buffer.filled().len();
        if read == 0 || read > *bytes_left {
            return Poll::Ready(Ok(()));
        }
        *bytes_left -= read;
    }
    context.waker().wake_by_ref();
    Poll::Pending
}
