//! Shares a connection's [`Session`] between its task and the tasks of its streams.
//!
//! Invariants:
//! - The first output after the connection's task went to sleep wakes it. It then writes all output at
//!   once.
//! - A stream ends when its [`Sender`] is dropped. If its answer is not complete by then, it is cancelled.

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use super::answers::Field;
use super::fields::Library;
use super::session::Session;
use super::streams::Gone;

/// A shared session. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub struct Channel {
    inner: Rc<Inner>,
}

struct Inner {
    session: RefCell<Session>,
    /// The waker of the connection's task.
    task: RefCell<Option<Waker>>,
    /// The connection's task sleeps and was not woken yet.
    is_asleep: Cell<bool>,
}

impl Channel {
    /// Shares a session.
    #[must_use]
    pub fn new(session: Session) -> Self {
        let (session, task) = (RefCell::new(session), RefCell::default());
        Self { inner: Rc::new(Inner { session, task, is_asleep: Cell::new(false) }) }
    }

    /// The session, for the connection's task. It must not be held across an await.
    pub fn session(&self) -> RefMut<'_, Session> {
        self.inner.session.borrow_mut()
    }

    /// Whether a stream still has one of its sides.
    pub(crate) fn is_shared(&self) -> bool {
        Rc::strong_count(&self.inner) > 1
    }

    /// Returns the session, unless it is shared.
    pub(crate) fn into_session(self) -> Option<Session> {
        Rc::into_inner(self.inner).map(|inner| inner.session.into_inner())
    }

    /// Records that the connection's task goes to sleep.
    pub(crate) fn set_asleep(&self, waker: &Waker) {
        let mut task = self.inner.task.borrow_mut();
        match &mut *task {
            Some(known) => known.clone_from(waker),
            None => *task = Some(waker.clone()),
        }
        self.inner.is_asleep.set(true);
    }

    /// Records that the connection's task runs. It writes new output without being woken.
    pub(crate) fn set_awake(&self) {
        self.inner.is_asleep.set(false);
    }

    /// Returns the receiving and the sending side of a stream.
    #[must_use]
    pub fn stream(&self, id: u32) -> (Body, Sender) {
        (Body { channel: self.clone(), id }, Sender { channel: self.clone(), id })
    }

    /// Runs an operation on the session, and wakes the connection's task if there is output.
    fn with<T>(&self, act: impl FnOnce(&mut Session) -> T) -> T {
        let mut session = self.inner.session.borrow_mut();
        let done = act(&mut session);
        if (!session.output().is_empty() || session.is_finished()) && self.inner.is_asleep.replace(false) {
            drop(session);
            if let Some(task) = &*self.inner.task.borrow() {
                task.wake_by_ref();
            }
        }
        done
    }
}

/// The request body of a stream.
pub struct Body {
    channel: Channel,
    id: u32,
}

impl Body {
    /// Returns the received bytes, or `None` at the end. The bytes are then released from the flow control
    /// windows.
    pub fn poll_data(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Gone>>> {
        self.channel.with(|session| {
            let polled = session.poll_body(self.id, context);
            if polled.is_pending() {
                session.grant_full_window(self.id);
            }
            polled
        })
    }

    /// Like [`Self::poll_data`], but does not enlarge a reduced initial window.
    pub(crate) fn poll_initial_data(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Bytes, Gone>>> {
        self.channel.with(|session| session.poll_body(self.id, context))
    }

    /// Shrinks or restores the initial window of all streams of the connection.
    pub(crate) fn set_throttled(&mut self, is_throttled: bool) {
        self.channel.with(|session| session.set_throttled(is_throttled));
    }
}

/// The answer of a stream.
pub struct Sender {
    channel: Channel,
    id: u32,
}

impl Sender {
    /// Ready when the client has cancelled the stream.
    pub fn poll_gone(&mut self, context: &mut Context<'_>) -> Poll<Gone> {
        self.channel.inner.session.borrow_mut().poll_gone(self.id, context)
    }

    /// Exempts the stream from the limit of concurrent streams.
    pub(crate) fn mark_long_lived(&mut self) {
        self.channel.with(|session| session.mark_long_lived(self.id));
    }

    /// Whether the client uses gRPC's C library.
    pub(crate) fn is_c_client(&self) -> bool {
        self.channel.inner.session.borrow().is_c_client()
    }

    pub(crate) fn library(&self) -> Library {
        self.channel.inner.session.borrow().library(self.id)
    }

    /// Leaves a started answer open for the client, and keeps only the id of the stream.
    pub(crate) fn park(&mut self) {
        self.channel.with(|session| session.park(self.id));
    }

    /// Whether the client has cancelled the stream.
    pub(crate) fn is_gone(&self) -> bool {
        self.channel.inner.session.borrow_mut().is_gone(self.id)
    }

    /// Waits until data can be sent, and returns the number of bytes, at least one. They have to be sent
    /// immediately.
    pub fn poll_capacity(
        &mut self,
        requested: usize,
        context: &mut Context<'_>,
    ) -> Poll<Result<usize, Gone>> {
        self.channel.inner.session.borrow_mut().poll_capacity(self.id, requested, context)
    }

    /// Whether the stream waits for resources that all streams of the connection share, and not for its own
    /// window.
    pub(crate) fn is_queued(&self) -> bool {
        self.channel.inner.session.borrow().is_queued(self.id)
    }

    /// A progress counter for all streams of the connection. If it does not change, none makes progress.
    pub(crate) fn connection_progress(&self) -> u64 {
        self.channel.inner.session.borrow().progress_bytes()
    }

    /// Sends a complete answer of one message if it fits into the windows. Otherwise sends only its headers
    /// and returns false.
    pub(crate) fn answer(&mut self, data: &[u8]) -> Result<bool, Gone> {
        self.channel.with(|session| session.send_answer(self.id, data))
    }

    /// Sends the headers of an answer.
    pub fn head(&mut self) -> Result<(), Gone> {
        self.channel.with(|session| session.send_head(self.id))
    }

    /// Sends the headers of a response that is not gRPC. The first field is `:status`.
    pub(crate) fn response_head(&mut self, fields: &[(&str, &str)]) -> Result<(), Gone> {
        self.channel.with(|session| session.send_response_head(self.id, fields))
    }

    /// Ends such a response. Nothing may be sent afterwards.
    pub(crate) fn response_end(&mut self) -> Result<(), Gone> {
        self.channel.with(|session| session.send_response_end(self.id))
    }

    /// Sends data within the available capacity.
    pub fn data(&mut self, data: &[u8]) -> Result<(), Gone> {
        self.channel.with(|session| session.send_data(self.id, data))
    }

    /// Sends the trailers.
    pub fn trailers(self, failure: Option<&[Field]>) {
        self.channel.with(|session| {
            session.send_end(self.id, |fields, out| match failure {
                None => fields.ok(out),
                Some(failure) => fields.trailers(failure, out),
            });
        });
    }

    /// Sends a failure without messages.
    pub fn fail(self, failure: &[Field]) {
        self.channel.with(|session| session.send_end(self.id, |fields, out| fields.failure(failure, out)));
    }

    /// Sends an answer that is only an HTTP status.
    pub fn http(self, status: u16) {
        self.channel.with(|session| session.send_end(self.id, |fields, out| fields.http(status, out)));
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.channel.with(|session| session.close(self.id));
    }
}
