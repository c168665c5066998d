//! The two ends of a call: a stream of HTTP/2, or a [`Pipe`] to the JSON gateway. So both use the same
//! services.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use super::metadata::status_fields;
use super::status::Status;
use crate::http2::{Body, Gone, Sender};

/// The most bytes that a pipe holds. The rest of a longer answer stays with its sender and its reservation.
const PIPE_BYTES_MAX: usize = 256 << 10;

/// The source of the requests.
pub(crate) enum Inlet {
    Http2(Body),
    /// All messages with their prefixes, until they are read.
    Whole(Option<Bytes>),
}

impl Inlet {
    /// Returns the received bytes, or `None` at the end.
    pub(crate) fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Gone>>> {
        match self {
            Self::Http2(body) => body.poll_data(context),
            Self::Whole(messages) => Poll::Ready(messages.take().map(Ok)),
        }
    }
}

/// The receiver of the answers. [`Sender`] documents the methods.
pub(crate) enum Outlet {
    Http2(Sender),
    Pipe(Pipe),
}

impl Outlet {
    pub(crate) fn poll_gone(&mut self, context: &mut Context<'_>) -> Poll<Gone> {
        match self {
            Self::Http2(sender) => sender.poll_gone(context),
            Self::Pipe(pipe) => pipe.poll_writer(context, |state| state.is_closed.then_some(Gone)),
        }
    }

    pub(crate) fn poll_capacity(
        &mut self,
        bytes: usize,
        context: &mut Context<'_>,
    ) -> Poll<Result<usize, Gone>> {
        match self {
            Self::Http2(sender) => sender.poll_capacity(bytes, context),
            Self::Pipe(pipe) => pipe.poll_writer(context, |state| match state.is_closed {
                true => Some(Err(Gone)),
                false => state.chunk.is_none().then_some(Ok(PIPE_BYTES_MAX)),
            }),
        }
    }

    /// The stream, for the features that only HTTP/2 has.
    pub(crate) fn http2(&mut self) -> Option<&mut Sender> {
        if let Self::Http2(sender) = self { Some(sender) } else { None }
    }

    pub(crate) fn answer(&mut self, frame: &Bytes) -> Result<bool, Gone> {
        match self {
            Self::Http2(sender) => sender.answer(frame),
            Self::Pipe(_) if frame.len() > PIPE_BYTES_MAX => Ok(false),
            Self::Pipe(pipe) => {
                pipe.update(|state| (state.chunk, state.end) = (Some(frame.clone()), Some(Ok(()))));
                Ok(true)
            }
        }
    }

    pub(crate) fn data(&mut self, data: Bytes) -> Result<(), Gone> {
        match self {
            Self::Http2(sender) => return sender.data(&data),
            Self::Pipe(pipe) => pipe.update(|state| state.chunk = Some(data)),
        }
        Ok(())
    }

    pub(crate) fn fail(self, status: &Status) {
        match self {
            Self::Http2(sender) => sender.fail(&status_fields(status)),
            pipe @ Self::Pipe(_) => pipe.trailers(Err(status.clone())),
        }
    }

    pub(crate) fn trailers(self, outcome: Result<(), Status>) {
        match (self, outcome) {
            (Self::Http2(sender), Ok(())) => sender.trailers(None),
            (Self::Http2(sender), Err(status)) => sender.trailers(Some(&status_fields(&status))),
            (Self::Pipe(pipe), outcome) => pipe.update(|state| state.end = Some(outcome)),
        }
    }
}

/// One end of a channel for the answers of a call. Dropping either end closes it.
pub(crate) struct Pipe(Rc<RefCell<PipeState>>);

#[derive(Default)]
struct PipeState {
    chunk: Option<Bytes>,
    end: Option<Result<(), Status>>,
    is_closed: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Pipe {
    /// Returns the reading end, and the end for the call.
    pub(crate) fn open() -> (Self, Outlet) {
        let state = Rc::default();
        (Self(Rc::clone(&state)), Outlet::Pipe(Self(state)))
    }

    /// The next bytes of the messages, or `None` after the success of the call.
    pub(crate) async fn read(&self) -> Result<Option<Bytes>, Status> {
        poll_fn(|context| {
            let mut state = self.0.borrow_mut();
            if let Some(chunk) = state.chunk.take() {
                if let Some(waker) = state.writer.take() {
                    waker.wake();
                }
                return Poll::Ready(Ok(Some(chunk)));
            }
            match state.end.clone() {
                Some(end) => Poll::Ready(end.map(|()| None)),
                // A unary call drops an answer that is not accepted in time.
                None if state.is_closed => Poll::Ready(Err(Status::deadline_exceeded())),
                None => {
                    state.reader = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
        .await
    }

    fn poll_writer<T>(&self, context: &Context<'_>, check: impl FnOnce(&PipeState) -> Option<T>) -> Poll<T> {
        let mut state = self.0.borrow_mut();
        state.writer = Some(context.waker().clone());
        check(&state).map_or(Poll::Pending, Poll::Ready)
    }

    fn update(&self, change: impl FnOnce(&mut PipeState)) {
        let mut state = self.0.borrow_mut();
        change(&mut state);
        if let Some(waker) = state.reader.take() {
            waker.wake();
        }
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.update(|state| {
            state.is_closed = true;
            if let Some(waker) = state.writer.take() {
                waker.wake();
            }
        });
    }
}
