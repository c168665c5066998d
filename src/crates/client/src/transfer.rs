//! Time limits that let a large message cross a slow link, but do not wait longer for a silent node.
//!
//! A download shows its progress. tonic returns only whole messages, but polls the body of a response within
//! the future of its call. So each body counts its frames in a variable of the thread, and a future has made
//! progress if that count has changed during its poll.
//!
//! The buffers of kernels and proxies hide the progress of an upload, so it gets time for its size instead.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use tokio::time::timeout;
use tonic::Status;
use tonic::body::Body;

/// A smaller frame is no progress. It belongs to a small answer, such as that of a login.
const FRAME_BYTES_MIN: usize = 1 << 10;

thread_local! {
    static FRAMES: Cell<u64> = const { Cell::new(0) };
}

/// The body of a response, whose frames count as progress.
pub(crate) struct Counted(pub(crate) Body);

impl http_body::Body for Counted {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.0).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && frame.data_ref().is_some_and(|data| data.len() >= FRAME_BYTES_MIN)
        {
            FRAMES.set(FRAMES.get() + 1);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }
}

/// A number that changes whenever this thread reads a part of a large answer.
pub(crate) fn frames() -> u64 {
    FRAMES.get()
}

/// Runs a call until it ends. `None`: it has received a part of its answer, and waits for more.
pub(crate) fn step<F: Future>(mut call: Pin<&mut F>) -> impl Future<Output = Option<F::Output>> {
    poll_fn(move |context| {
        let before = FRAMES.get();
        match call.as_mut().poll(context) {
            Poll::Pending if FRAMES.get() != before => Poll::Ready(None),
            polled => polled.map(Some),
        }
    })
}

/// Runs a call of a Clerk's channel. `None`: no part of its answer has arrived for this time.
pub async fn idle_timeout<F: Future>(limit: Duration, mut call: Pin<&mut F>) -> Option<F::Output> {
    loop {
        if let Some(output) = timeout(limit, step(call.as_mut())).await.ok()? {
            return Some(output);
        }
    }
}
