//! Records the body of a request while it is sent, so that it can be sent again with a new token,
//! or on a new connection.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::Frame;
use tonic::Status;
use tonic::body::Body;

/// The most recorded bytes of one request: twice the largest message.
const RECORDED_BYTES_MAX: usize = 8 << 20;

type Polled = Poll<Option<Result<Frame<Bytes>, Status>>>;

/// A body that is being recorded. Its clones share it.
#[derive(Clone)]
pub(super) struct Recorder(Arc<Mutex<Recording>>);

struct Recording {
    /// `None`: the recording has stopped.
    sent: Option<VecDeque<Bytes>>,
    sent_bytes: usize,
    rest: Body,
}

/// The recorded part of a body, followed by its rest.
struct Replay {
    sent: VecDeque<Bytes>,
    rest: Body,
}

impl Recorder {
    pub(super) fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(Recording { sent: Some(VecDeque::new()), sent_bytes: 0, rest: body })))
    }

    /// Drops the recorded bytes. The body continues.
    pub(super) fn stop(&self) {
        self.lock().sent = None;
    }

    /// Ends this body, and returns one that starts again. `None`: it was too long.
    pub(super) fn rewind(&self) -> Option<Body> {
        let mut recording = self.lock();
        Some(Body::new(Replay { sent: recording.sent.take()?, rest: std::mem::take(&mut recording.rest) }))
    }

    /// Whether the transport has taken none of it. That is final after [`Self::rewind`].
    pub(super) fn is_unread(&self) -> bool {
        self.lock().sent_bytes == 0
    }

    fn lock(&self) -> MutexGuard<'_, Recording> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl http_body::Body for Recorder {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let Recording { sent, sent_bytes, rest } = &mut *self.lock();
        let Some(frame) = ready!(Pin::new(&mut *rest).poll_frame(context)?) else {
            *rest = Body::empty();
            return Poll::Ready(None);
        };
        if let (Some(chunks), Some(data)) = (sent.as_mut(), frame.data_ref()) {
            chunks.push_back(data.clone());
            *sent_bytes += data.len();
        }
        sent.take_if(|_| *sent_bytes > RECORDED_BYTES_MAX);
        Poll::Ready(Some(Ok(frame)))
    }
}

impl http_body::Body for Replay {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        match self.sent.pop_front() {
            Some(data) => Poll::Ready(Some(Ok(Frame::data(data)))),
            None => Pin::new(&mut self.rest).poll_frame(context),
        }
    }
}
