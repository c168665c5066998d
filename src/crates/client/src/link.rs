//! The current connection to one address, and when it is checked or replaced.
//!
//! A NAT drops all idle connections together, and without notice. So after one silent call, each connection
//! of the client has to answer again before its next use. A [dial](crate::dial) replaces those that do not.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::connection::Connection;
use crate::dial::{Candidate, Dialer, Progress};
use crate::events::Reachability;
use crate::identity::{Identity, Origin};
use crate::tls_connector::is_spent;
use crate::tracker::lock;
use crate::unprocessed::{is_refused, mark_if_lost, unreached};

/// The silence after which an abandoned call casts doubt on its connection. It doubles for each such
/// connection in a row, up to this number of times, so that a slow handshake completes.
const SILENCE_MIN: Duration = Duration::from_millis(150);
const DOUBLINGS_MAX: u32 = 6;
/// After this silence a new connection is preferred, which a TCP proxy may give to another node.
const LONG_SILENCE: Duration = Duration::from_secs(1);
/// The idle time after which a connection is checked before a request that cannot be repeated.
const IDLE_MAX: Duration = Duration::from_secs(1);
/// How long an attempt waits for a lookup. The lookup continues, and the next attempt may use another name.
const LOOKUP_WAIT_MAX: Duration = Duration::from_millis(500);
/// A shorter attempt does not wait for a late lookup: its own timeout could fire first, and hide the cause.
const SHORT_ATTEMPT: Duration = Duration::from_millis(100);
/// Covers the resolution of timers, so that the wait for a dial ends before its attempt.
const TIMER_MARGIN: Duration = Duration::from_millis(5);
/// The pause after a failure to open an additional connection.
const REOPEN_PAUSE: Duration = Duration::from_secs(5);

/// When a connection of the client last fell silent. All its links share that.
pub(crate) type SilentAt = Arc<Mutex<Option<Instant>>>;

pub(crate) struct Link {
    pub(crate) origin: Origin,
    pub(crate) reachability: Arc<Reachability>,
    dialer: Arc<Dialer>,
    silent_at: SilentAt,
    state: Mutex<State>,
    /// The connections in a row that were silent.
    silent: AtomicU32,
    /// Whether the task of [`Self::is_ready`] runs.
    is_opening: AtomicBool,
}

enum State {
    Closed,
    Dialing(watch::Receiver<Progress>),
    Open(Arc<Connection>),
    /// It has had a long silence.
    Silent(Arc<Connection>),
}

/// A call that waits for its response. It may end while the whole connection is silent.
pub(crate) struct Wait<'a> {
    link: &'a Link,
    connection: &'a Arc<Connection>,
    began: Instant,
}

impl Wait<'_> {
    pub(crate) fn answered(self) {
        self.link.answered(self.connection);
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        self.link.gave_up(self.connection, self.began);
    }
}

impl Link {
    pub(crate) fn new(
        origin: Origin,
        reachability: Arc<Reachability>,
        dialer: Arc<Dialer>,
        silent_at: SilentAt,
    ) -> Arc<Self> {
        let (state, (silent, is_opening)) = (Mutex::new(State::Closed), Default::default());
        Arc::new(Self { origin, reachability, dialer, silent_at, state, silent, is_opening })
    }

    /// Another link to the same address, with a connection of its own.
    pub(crate) fn sibling(&self) -> Arc<Self> {
        let Self { origin, reachability, dialer, silent_at, .. } = self;
        Self::new(*origin, Arc::clone(reachability), Arc::clone(dialer), Arc::clone(silent_at))
    }

    /// The current connection, or else the dial that finds the next one.
    pub(crate) fn current(&self) -> Result<Arc<Connection>, watch::Receiver<Progress>> {
        let (mut state, dialer) = (lock(&self.state), &self.dialer);
        loop {
            *state = match &*state {
                State::Open(old) if self.is_in_doubt(old) => self.start_check(old),
                State::Open(connection) => return Ok(Arc::clone(connection)),
                State::Silent(old) => {
                    State::Dialing(dialer.start([Candidate::New, Candidate::Old(Arc::clone(old))]))
                }
                // An IP address leaves no choice.
                State::Closed if dialer.connector.name().is_none() => {
                    State::Open(Connection::new(&dialer.endpoint, &dialer.connector))
                }
                State::Closed => State::Dialing(dialer.start([Candidate::New])),
                State::Dialing(dial) => {
                    // The runtime of its task may have ended.
                    let is_running = dial.has_changed().is_ok();
                    match &*dial.borrow() {
                        Progress::Ended(Ok(connection)) => State::Open(Arc::clone(connection)),
                        Progress::LookingUp(_) | Progress::Connecting if is_running => {
                            return Err(dial.clone());
                        }
                        _ => State::Closed,
                    }
                }
            };
            if let State::Dialing(started) = &*state {
                return Err(started.clone());
            }
        }
    }

    fn is_in_doubt(&self, connection: &Connection) -> bool {
        connection.responded_at().is_some_and(|at| Some(at) < *lock(&self.silent_at))
    }

    fn start_check(&self, old: &Arc<Connection>) -> State {
        State::Dialing(self.dialer.start([Candidate::Old(Arc::clone(old)), Candidate::New]))
    }

    /// Precedes a request that cannot be repeated, and so cannot afford a silent attempt.
    pub(crate) fn check_if_idle(&self) {
        let Ok(connection) = self.current() else { return };
        if connection.responded_at().is_some_and(|at| at.elapsed() > IDLE_MAX) {
            self.replace(&connection, || self.start_check(&connection));
        }
    }

    /// The connection for the next request. The caller limits the time. After an error, nothing was sent.
    pub(crate) async fn connection(&self) -> Result<Arc<Connection>, Status> {
        match self.current() {
            Ok(connection) => Ok(connection),
            Err(dial) => Box::pin(self.result_of(dial)).await,
        }
    }

    async fn result_of(&self, mut dial: watch::Receiver<Progress>) -> Result<Arc<Connection>, Status> {
        let status = match dial.wait_for(|it| matches!(it, Progress::Ended(_))).await.as_deref() {
            Ok(Progress::Ended(Ok(connection))) => return Ok(Arc::clone(connection)),
            Ok(Progress::Ended(Err(status))) => status.clone(),
            _ => unreached("the runtime has ended"),
        };
        self.reachability.lost("no connection");
        Err(Status::from_error(mark_if_lost(status)))
    }

    /// Waits for a dial within the time of an attempt. The timeout of the attempt itself would leave the
    /// outcome of a write unknown, although nothing was sent.
    pub(crate) async fn wait_for_dial(&self, attempt_time: Duration) -> Result<(), Status> {
        let Err(dial) = self.current() else { return Ok(()) };
        if attempt_time < SHORT_ATTEMPT
            && matches!(*dial.borrow(), Progress::LookingUp(since) if since.elapsed() > attempt_time)
        {
            return Err(self.late_lookup());
        }
        let limit = (attempt_time - attempt_time / 8).saturating_sub(TIMER_MARGIN);
        for part in [limit.min(LOOKUP_WAIT_MAX), limit.saturating_sub(LOOKUP_WAIT_MAX)] {
            if let Ok(result) = Box::pin(timeout(part, self.result_of(dial.clone()))).await {
                return result.map(drop);
            }
            if matches!(*dial.borrow(), Progress::LookingUp(_)) {
                return Err(self.late_lookup());
            }
        }
        Err(unreached("no answer in time"))
    }

    /// Waits until no lookup delays the next request.
    pub(crate) async fn wait_for_lookup(&self, limit: Duration) -> Result<(), Status> {
        let Err(mut dial) = self.current() else { return Ok(()) };
        let resolved = timeout(limit, dial.wait_for(|it| !matches!(it, Progress::LookingUp(_))));
        let has_ended = match resolved.await {
            Ok(progress) => matches!(progress.as_deref(), Ok(Progress::Ended(_))),
            Err(_) => return Err(self.late_lookup()),
        };
        if has_ended { self.result_of(dial).await.map(drop) } else { Ok(()) }
    }

    fn late_lookup(&self) -> Status {
        let name = self.dialer.connector.name().unwrap_or_default();
        unreached(format!("dns error: the lookup of {name} did not end in time"))
    }

    /// Whether an additional link has an open connection. Otherwise a task opens it, so that no call waits
    /// for a handshake, or fails at a limit on connections.
    pub(crate) fn is_ready(self: &Arc<Self>) -> bool {
        if self.is_opening.load(Ordering::Relaxed) {
            return false;
        }
        if self.current().is_ok_and(|connection| connection.responded_at().is_some()) {
            return true;
        }
        self.is_opening.store(true, Ordering::Relaxed);
        let link = Arc::clone(self);
        tokio::spawn(async move {
            match link.connection().await {
                Ok(it) if matches!(timeout(link.dialer.round_time, it.identity()).await, Ok(Ok(_))) => {
                    it.record_response();
                }
                _ => {
                    *lock(&link.state) = State::Closed;
                    sleep(REOPEN_PAUSE).await;
                }
            }
            link.is_opening.store(false, Ordering::Relaxed);
        });
        false
    }

    pub(crate) fn begin_wait<'a>(&'a self, connection: &'a Arc<Connection>) -> Wait<'a> {
        Wait { link: self, connection, began: Instant::now() }
    }

    pub(crate) fn answered(&self, connection: &Connection) {
        connection.record_response();
        self.silent.store(0, Ordering::Relaxed);
        self.reachability.reached();
    }

    /// Ends the wait for a response that began at this time.
    pub(crate) fn gave_up(&self, connection: &Arc<Connection>, began: Instant) {
        if connection.responded_at() < Some(began) {
            self.fell_silent(connection, began.elapsed());
        }
    }

    fn fell_silent(&self, connection: &Arc<Connection>, silence: Duration) {
        let silent = self.silent.load(Ordering::Relaxed);
        if silence < SILENCE_MIN * (1 << silent) {
            return;
        }
        let (has_responded, is_long) = (connection.responded_at().is_some(), silence >= LONG_SILENCE);
        let next = || match (has_responded, is_long) {
            (false, false) => State::Closed,
            (true, false) => State::Open(Arc::clone(connection)),
            // A slow handshake continues beside the new one.
            (_, true) => State::Silent(Arc::clone(connection)),
        };
        if !self.replace(connection, next) {
            return;
        }
        if has_responded {
            *lock(&self.silent_at) = Some(Instant::now());
        }
        if is_long || !has_responded {
            self.silent.store((silent + 1).min(DOUBLINGS_MAX), Ordering::Relaxed);
        }
        if is_long {
            self.reachability.lost("no answer");
        }
    }

    /// Makes later calls use a new connection. The calls on this one continue.
    pub(crate) fn discard(&self, connection: &Arc<Connection>) {
        self.replace(connection, || State::Closed);
    }

    /// Changes the state if this connection is the current one, and returns whether it was.
    fn replace(&self, connection: &Arc<Connection>, next: impl FnOnce() -> State) -> bool {
        let mut state = lock(&self.state);
        let is_current = match &*state {
            State::Open(it) => Arc::ptr_eq(it, connection),
            State::Dialing(dial) => {
                matches!(&*dial.borrow(), Progress::Ended(Ok(it)) if Arc::ptr_eq(it, connection))
            }
            State::Closed | State::Silent(_) => false,
        };
        if is_current {
            *state = next();
        }
        is_current
    }

    /// See [`Connection::is_to_node`].
    pub(crate) async fn is_to_node(&self) -> bool {
        let Ok(connection) = self.current() else { return false };
        connection.is_to_node().await
    }

    /// See [`Connection::identify_again`]. Also returns [`Connection::has_absent_peer`].
    pub(crate) async fn identify_again(&self) -> Option<(Identity, bool)> {
        let mut connection = self.connection().await.ok()?;
        let mut answer = connection.identify_again().await;
        if answer.as_ref().is_err_and(|status| is_spent(status) || is_refused(status)) {
            self.discard(&connection);
            connection = self.connection().await.ok()?;
            answer = connection.identify_again().await;
        }
        Some((answer.ok()??, connection.has_absent_peer.load(Ordering::Relaxed)))
    }
}
