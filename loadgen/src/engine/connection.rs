//! A connection to a node, which reconnects by itself. Each turn of the engine needs one read and one write
//! of the socket, however many calls they carry.
//!
//! ```text
//!          due                handshake done
//!   Down ───────► Connecting ──────────────► Up ──┐
//!    ▲  backoff         │ failed, timed out       │ closed, lost, drained, protocol violation
//!    └──────────────────┴─────────────────────────┘
//! ```
//! Invariants:
//! - The pause before the next dial doubles after each failure, up to `BACKOFF_NS_MAX`.
//! - When a connection ends, its calls fail before the next dial, so that a [`Route`] always refers to the
//!   current connection.
//! - A call that found no capacity is followed by a wake-up as soon as there is some.
//!
//! Retries and the choice of the node are not handled here.

use std::cell::RefCell;
use std::collections::HashSet;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use distribkv_base::http2::error::ProtocolError;
use distribkv_client::Security;
use distribkv_client::identity::Rejection;
use distribkv_client::tls::TlsError;
use http::uri::Authority;

use crate::engine::batches::Batches;
use crate::engine::call::{Route, Sending};
use crate::engine::completions::{Completions, pipeline_failure};
use crate::output;
use crate::protocol::batch::BatchLimits;
use crate::protocol::connection::{Connection, grpc_timeout};
use crate::protocol::http2::{Event, EventKind, Request, RequestHeaders};
use crate::protocol::login::Login;
use crate::protocol::members::Members;
use crate::protocol::method::Method;
use crate::protocol::pipeline::Pipeline;
use crate::protocol::status::{ErrorKind, Failure};

/// Reads per turn, before the other connections are served.
const READS_MAX: usize = 16;
/// Pause after the first failure.
const BACKOFF_NS_MIN: u64 = 50_000_000;
/// Longest pause between dials.
const BACKOFF_NS_MAX: u64 = 1_000_000_000;
/// Token of a Pipeline's stream: no call has this index.
const PIPELINE_TOKEN: u32 = u32::MAX;

/// How operations are mapped to streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamMode {
    /// Each operation has its own stream.
    Unary,
    /// All operations share one stream.
    Pipeline,
    /// The operations of one shard and one turn share a stream, within these limits.
    Batch(BatchLimits),
}

/// Logs the errors of connections. The default logs all of them.
#[derive(Clone, Default)]
pub struct LinkLog {
    subjects: Option<Rc<RefCell<HashSet<String>>>>,
}

impl LinkLog {
    /// A log that, together with its clones, writes one line for each subject.
    pub fn deduplicated() -> Self {
        Self { subjects: Some(Rc::default()) }
    }

    /// Logs a line. Its subject is the text before the first `": "`, and names the address.
    pub fn write(&self, line: &str) {
        let subject = line.split_once(": ").map_or(line, |(subject, _)| subject);
        if self.subjects.as_ref().is_none_or(|seen| seen.borrow_mut().insert(subject.to_owned())) {
            output::log(line);
        }
    }
}

/// One connection, up or not.
pub struct Link {
    address: Rc<str>,
    security: Security,
    members: Members,
    /// Index among the connections of the client.
    number: u32,
    headers: Rc<RequestHeaders>,
    stream_mode: StreamMode,
    waker: Waker,
    state: ConnectionState,
    backoff_ns: u64,
    /// Whether it has been up, or has failed, at least once.
    settled: bool,
    /// Whether a call found no capacity since the last flush.
    refused: bool,
    /// When it was lost; `None` while it is up.
    lost_ns: Option<u64>,
    /// Whether it has ever been down for longer than the limit.
    counted_lost: bool,
    log: LinkLog,
}

enum ConnectionState {
    /// Not connected; the next dial is at `until_ns`.
    Down { until_ns: u64 },
    /// TCP connect and HTTP/2 handshake are in progress.
    Connecting(Pin<Box<dyn Future<Output = io::Result<Connection>>>>),
    /// Usable, or draining.
    Up(Box<Up>),
}

/// How the state of a connection changed when it was polled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkChange {
    /// No change that matters to the engine.
    Same,
    /// It can take calls.
    CameUp,
    /// It was lost; its calls have failed.
    WentDown,
}

/// The address is not a valid HTTP/2 authority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadAddress;

impl Link {
    /// A connection that has not been dialled yet. `waker` is woken when it should be polled. `timeout` is
    /// sent with every unary call.
    pub fn new(
        address: &str,
        security: Security,
        login: &Login,
        number: u32,
        stream_mode: StreamMode,
        timeout: Duration,
        waker: Waker,
    ) -> Result<Self, BadAddress> {
        let authority: Authority = address.parse().map_err(|_| BadAddress)?;
        let headers = RequestHeaders::new(authority.as_str(), &grpc_timeout(timeout), &Method::PATHS)
            .with_tokens(login.tokens());
        Ok(Self {
            address: address.into(),
            security,
            members: login.members.clone(),
            number,
            headers: Rc::new(headers),
            stream_mode,
            waker,
            state: ConnectionState::Down { until_ns: 0 },
            backoff_ns: BACKOFF_NS_MIN,
            settled: false,
            refused: false,
            lost_ns: None,
            counted_lost: false,
            log: LinkLog::default(),
        })
    }

    /// Replaces the log of its errors.
    pub fn with_log(self, log: LinkLog) -> Self {
        Self { log, ..self }
    }

    /// Dials or reads. Pending writes wait for [`Link::flush`].
    pub fn poll(&mut self, completions: &mut Completions<'_>) -> LinkChange {
        let waker = self.waker.clone();
        let mut context = Context::from_waker(&waker);
        if let ConnectionState::Down { until_ns } = self.state {
            if completions.now_ns < until_ns {
                return LinkChange::Same;
            }
            let dialling = Connection::dial_member(
                Rc::clone(&self.address),
                self.security.clone(),
                Rc::clone(&self.headers),
                self.members.clone(),
            );
            self.state = ConnectionState::Connecting(Box::pin(dialling));
        }
        let mut change = LinkChange::Same;
        if let ConnectionState::Connecting(dialling) = &mut self.state {
            match dialling.as_mut().poll(&mut context) {
                Poll::Pending => return LinkChange::Same,
                Poll::Ready(Err(error)) => {
                    let is_rejected = error.get_ref().is_some_and(|cause| cause.is::<Rejection>());
                    if self.backoff_ns == BACKOFF_NS_MIN && (is_rejected || TlsError::of_io(&error).is_some())
                    {
                        self.log.write(&format!("{}: {error}", self.address));
                    }
                    return self.disconnect(completions);
                }
                Poll::Ready(Ok(connection)) => {
                    let streams = SharedStreams::of(self.stream_mode);
                    self.state = ConnectionState::Up(Box::new(Up { connection, streams, is_broken: false }));
                    self.settled = true;
                    self.lost_ns = None;
                    change = LinkChange::CameUp;
                }
            }
        }
        let ConnectionState::Up(up) = &mut self.state else { return change };
        match up.poll(self.number, completions, &mut context) {
            Ok(()) => {
                self.backoff_ns = BACKOFF_NS_MIN;
                change
            }
            Err(end) => {
                if let End::Broken(violation) = end {
                    self.log.write(&format!("{} violated the protocol: {violation}", self.address));
                }
                self.disconnect(completions)
            }
        }
    }

    /// Drops the connection, fails its calls and schedules the next dial.
    fn disconnect(&mut self, completions: &mut Completions<'_>) -> LinkChange {
        if let ConnectionState::Up(up) = &mut self.state {
            let Up { connection, streams, .. } = &mut **up;
            connection.session.lose(&mut |event| {
                // The Pipeline's stream is gone with the connection, so there is nothing to cancel.
                dispatch(event, self.number, streams, completions);
            });
            self.lost_ns = Some(completions.now_ns);
        }
        self.state = ConnectionState::Down { until_ns: completions.now_ns + self.backoff_ns };
        self.backoff_ns = (self.backoff_ns * 2).min(BACKOFF_NS_MAX);
        self.settled = true;
        LinkChange::WentDown
    }

    /// Whether it has been up, or has failed, at least once.
    pub fn is_settled(&self) -> bool {
        self.settled
    }

    /// Whether it was lost before `since_ns` and is still down, or was so in an earlier call.
    pub fn was_lost(&mut self, since_ns: u64) -> bool {
        self.counted_lost |= self.lost_ns.is_some_and(|lost_ns| lost_ns <= since_ns);
        self.counted_lost
    }

    /// Whether it is up and the server accepts new streams.
    pub fn is_up(&self) -> bool {
        match &self.state {
            ConnectionState::Up(up) => up.connection.session.is_open(),
            ConnectionState::Down { .. } | ConnectionState::Connecting(_) => false,
        }
    }

    /// When it is due to be dialled; `None` while it is up or connecting.
    pub fn dial_ns(&self) -> Option<u64> {
        match self.state {
            ConnectionState::Down { until_ns } => Some(until_ns),
            ConnectionState::Up(_) | ConnectionState::Connecting(_) => None,
        }
    }

    /// Queues an operation for the next [`Link::flush`]. Returns `None` if the connection is down or full.
    pub fn send(&mut self, sending: &Sending<'_>) -> Option<Route> {
        let ConnectionState::Up(up) = &mut self.state else { return None };
        if !up.connection.session.has_room() {
            self.refused = true;
            return None;
        }
        let (message, session) = (&sending.message, &mut up.connection.session);
        let stream = match &mut up.streams {
            SharedStreams::None => {
                let request = Request { token: sending.index, path: message.method.index() };
                session.send(request, message.framed_len(), |out| message.write(out))
            }
            SharedStreams::Pipeline(pipeline) => {
                let pipeline = pipeline.get_or_insert_with(|| {
                    let request = Request { token: PIPELINE_TOKEN, path: Method::PIPELINE };
                    Pipeline::new(session.open_streaming(request))
                });
                session.write(pipeline.stream, |out| message.write_pipelined(sending.tag, out));
                pipeline.stream
            }
            SharedStreams::Batches(batches) => batches.open(sending, session),
        };
        Some(Route { link: self.number, stream })
    }

    /// Adds an operation to the Batch that [`Link::send`] has opened since the last flush. Returns false if
    /// that is full.
    pub fn join_batch(&mut self, token: u32, sending: &Sending<'_>) -> bool {
        let ConnectionState::Up(up) = &mut self.state else { return false };
        let SharedStreams::Batches(batches) = &mut up.streams else { return false };
        batches.add(token, sending, &mut up.connection.session)
    }

    /// Cancels a unary call, or a Batch with its last operation. An operation of a Pipeline cannot be
    /// cancelled.
    pub fn cancel(&mut self, stream: u32) {
        let ConnectionState::Up(up) = &mut self.state else { return };
        match &mut up.streams {
            SharedStreams::None => up.connection.session.cancel(stream),
            SharedStreams::Pipeline(_) => {}
            SharedStreams::Batches(batches) => batches.abandon(stream, &mut up.connection.session),
        }
    }

    /// Writes the queued bytes. After an error the next poll drops the connection.
    pub fn flush(&mut self) {
        let ConnectionState::Up(up) = &mut self.state else { return };
        if let SharedStreams::Batches(batches) = &mut up.streams {
            batches.flush(&mut up.connection.session);
        }
        let mut context = Context::from_waker(&self.waker);
        if let Poll::Ready(Err(_)) = up.connection.poll_write(&mut context) {
            up.is_broken = true;
            self.waker.wake_by_ref();
        }
        if self.refused && up.connection.session.has_room() {
            self.refused = false;
            self.waker.wake_by_ref();
        }
    }
}

/// Why a connection ended. Only a protocol violation is logged.
enum End {
    /// The server closed it, or it was lost.
    Closed,
    /// The server violated the protocol.
    Broken(ProtocolError),
}

/// The streams of a connection that carry several operations.
enum SharedStreams {
    None,
    /// The next operation opens a missing stream.
    Pipeline(Option<Pipeline>),
    Batches(Batches),
}

impl SharedStreams {
    fn of(mode: StreamMode) -> Self {
        match mode {
            StreamMode::Unary => Self::None,
            StreamMode::Pipeline => Self::Pipeline(None),
            StreamMode::Batch(limits) => Self::Batches(Batches::new(limits)),
        }
    }
}

/// An established connection.
struct Up {
    connection: Connection,
    streams: SharedStreams,
    is_broken: bool,
}

impl Up {
    /// Reads until the socket is empty, up to [`READS_MAX`] times, and handles the frames. After a read that
    /// did not fill the buffer, tokio reports an empty socket without another system call.
    fn poll(
        &mut self,
        number: u32,
        completions: &mut Completions<'_>,
        context: &mut Context<'_>,
    ) -> Result<(), End> {
        for _ in 0..READS_MAX {
            match self.connection.poll_read(context) {
                Poll::Pending => {
                    let is_over = self.is_broken || self.connection.session.is_finished();
                    return if is_over { Err(End::Closed) } else { Ok(()) };
                }
                Poll::Ready(Err(_)) => return Err(End::Closed),
                Poll::Ready(Ok(())) => completions.bytes_arrived(),
            }
            self.take(number, completions).map_err(End::Broken)?;
        }
        context.waker().wake_by_ref();
        Ok(())
    }

    /// Handles the complete frames in the buffer.
    fn take(&mut self, number: u32, completions: &mut Completions<'_>) -> Result<(), ProtocolError> {
        let Self { connection, streams, .. } = self;
        let mut malformed = None;
        connection.receive(&mut |event| {
            if let Some(stream) = dispatch(event, number, streams, completions) {
                malformed = Some(stream);
            }
        })?;
        if let Some(stream) = malformed {
            self.connection.session.cancel(stream);
        }
        Ok(())
    }
}

/// Passes an event on to its call, Batch or Pipeline. Returns the stream of a Pipeline that has failed.
fn dispatch(
    event: Event<'_>,
    number: u32,
    streams: &mut SharedStreams,
    completions: &mut Completions<'_>,
) -> Option<u32> {
    match streams {
        SharedStreams::None => completions.take(event),
        SharedStreams::Batches(batches) => batches.take(event, completions),
        SharedStreams::Pipeline(pipeline) => return dispatch_pipelined(event, number, pipeline, completions),
    }
    None
}

/// Passes an event on to the Pipeline. Returns its stream if it has failed.
fn dispatch_pipelined(
    event: Event<'_>,
    number: u32,
    pipeline: &mut Option<Pipeline>,
    completions: &mut Completions<'_>,
) -> Option<u32> {
    let open = pipeline.as_mut()?;
    let failure = match event.kind {
        EventKind::Fields(fields) => {
            open.take_fields(fields);
            return None;
        }
        EventKind::Data(data) => {
            match open.take(data, &mut |tag, outcome| completions.complete_tagged(tag, outcome)) {
                Ok(()) => return None,
                Err(_) => Failure::of(ErrorKind::Malformed),
            }
        }
        EventKind::End => pipeline_failure(open.status),
        EventKind::Reset(code) => Failure::of(ErrorKind::Reset(code)),
        EventKind::Lost => Failure::of(ErrorKind::ConnectionLost),
    };
    let stream = open.stream;
    *pipeline = None;
    completions.fail_pipelined(Route { link: number, stream }, failure);
    Some(stream)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::shared::Shared;
    use crate::protocol::message::Message;
    use crate::protocol::routing::Routing;
    use crate::workload::keys::format_key;

    fn link(address: &str) -> Result<Link, BadAddress> {
        Link::new(
            address,
            Security::default(),
            &Login::default(),
            0,
            StreamMode::Unary,
            Duration::from_secs(1),
            Waker::noop().clone(),
        )
    }

    #[test]
    fn timeouts_and_addresses() {
        assert_eq!(grpc_timeout(Duration::from_millis(1500)), "1500m");
        assert_eq!(grpc_timeout(Duration::from_secs(100_000)), "100000S");
        assert_eq!(link("not an address").err(), Some(BadAddress));
    }

    #[tokio::test(flavor = "current_thread")]
    async fn failed_dials_back_off_exponentially() {
        let mut link = link("127.0.0.1:1").expect("a good address");
        let shared = Shared::new(Routing::any_of(&[]));
        let (mut pauses, mut ended, mut now_ns) = (Vec::new(), Vec::new(), 0);
        for _ in 0..7 {
            let mut completions =
                Completions { calls: &mut [], entries: 0..0, ended: &mut ended, shared: &shared, now_ns };
            while link.poll(&mut completions) != LinkChange::WentDown {
                tokio::task::yield_now().await;
            }
            let next_ns = link.dial_ns().expect("it is down");
            pauses.push((next_ns - now_ns) / 1_000_000);
            now_ns = next_ns;
        }
        assert_eq!(pauses, [50, 100, 200, 400, 800, 1000, 1000]);
        assert!(link.is_settled() && !link.is_up());
        let message = Message { method: Method::Put, key: &format_key(1), value: b"", number: 0 };
        assert_eq!(link.send(&Sending { message, tag: 0, index: 0 }), None);
    }
}
