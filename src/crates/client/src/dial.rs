//! Finds a connection that answers: to one of the IP addresses of a name, or an old one that may be dead.
//!
//! The candidates start in turn, and then run side by side up to Identify, because the kernel of a frozen
//! node still accepts connections. A dial has its own task, so short attempts can share a slow one.
//!
//! Invariants:
//! - An old connection stays open until another one has answered, or the dial has failed.
//! - A server of another cluster wins only if all other candidates have failed, or after [`GRACE_TIME`].
//! - No result of a lookup is reused: an IP address may have passed to another cluster.

use std::collections::{BTreeSet, VecDeque};
use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[cfg(not(test))]
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep, sleep};
use tonic::Status;
use tonic::transport::Endpoint;

#[cfg(test)]
use crate::clerk_tests::connections::lookup_host;
use crate::connection::Connection;
use crate::identity::{GRACE_TIME, Home, Instance};
use crate::tls_connector::{Connector, is_mismatch, is_tls_required};
use crate::tracker::lock;
use crate::unprocessed::{is_unreached, unreached};

/// The lead of the first candidate. It halves for each further one, so all run after twice this time.
const HEAD_START: Duration = Duration::from_millis(250);
/// The most IP addresses of a name that are tried.
const ADDRESSES_MAX: usize = 32;
/// How often a dial tries each address. A TCP proxy may give the next connection to another node.
const ROUNDS_MAX: u32 = 5;

/// Makes the connections to one address.
pub(crate) struct Dialer {
    pub(crate) endpoint: Endpoint,
    pub(crate) connector: Connector,
    pub(crate) home: Arc<Mutex<Home>>,
    /// The silence after which the next round starts. The earlier candidates continue.
    pub(crate) round_time: Duration,
}

pub(crate) enum Candidate {
    Old(Arc<Connection>),
    /// A new connection to the address, or to each IP address of its name.
    New,
    At(SocketAddr),
}

/// The state of a dial. It ends early if all its receivers are dropped.
#[derive(Clone)]
pub(crate) enum Progress {
    /// Since this time.
    LookingUp(Instant),
    Connecting,
    Ended(Result<Arc<Connection>, Status>),
}

/// The result of a candidate.
enum Step {
    Resolved(io::Result<Vec<SocketAddr>>),
    Answered(Arc<Connection>),
    /// The server has refused Identify for now.
    Unready(Arc<Connection>),
    /// The server may belong to another cluster.
    Foreign(Arc<Connection>, Instance),
    Failed(Status),
}

impl Dialer {
    pub(crate) fn start(
        self: &Arc<Self>,
        candidates: impl Into<VecDeque<Candidate>>,
    ) -> watch::Receiver<Progress> {
        let (progress, receiver) = watch::channel(Progress::Connecting);
        let mut dial = Dial {
            dialer: Arc::clone(self),
            progress: progress.clone(),
            waiting: candidates.into(),
            running: JoinSet::new(),
            families: Families::default(),
            head_start: HEAD_START,
            round_end: Box::pin(sleep(self.round_time)),
            fallback: Err(unreached("no answer in time")),
        };
        dial.start_next();
        tokio::spawn(async move {
            tokio::select! {
                () = progress.closed() => {}
                result = dial.run() => {
                    if let Ok(connection) = &result {
                        connection.record_response();
                    }
                    progress.send_replace(Progress::Ended(result));
                }
            }
        });
        receiver
    }

    async fn try_candidate(self: Arc<Self>, candidate: Candidate) -> Step {
        let connector = match (candidate, self.connector.name()) {
            (Candidate::Old(old), _) => {
                return old.check().await.map_or_else(Step::Failed, |()| Step::Answered(old));
            }
            (Candidate::New, Some(name)) => {
                return Step::Resolved(lookup_host(name).await.map(|all| all.take(ADDRESSES_MAX).collect()));
            }
            (Candidate::New, None) => self.connector.clone(),
            (Candidate::At(socket), _) => self.connector.at(socket),
        };
        let connection = Connection::new(&self.endpoint, &connector);
        match connection.identity().await {
            Ok(Some(server)) if lock(&self.home).doubts(server) => Step::Foreign(connection, server.instance),
            Ok(_) => Step::Answered(connection),
            Err(status) if status.source().is_some() || is_tls_required(&status) => Step::Failed(status),
            Err(_) => Step::Unready(connection),
        }
    }
}

/// The results of a name's addresses by family, because nodes often serve only one. `true` is IPv6.
#[derive(Default)]
struct Families {
    foreign: BTreeSet<bool>,
    /// The address has not shown its cluster.
    absent: BTreeSet<bool>,
}

impl Families {
    fn record(&mut self, step: &Step, socket: Option<SocketAddr>) {
        let family = socket.map(|it| it.is_ipv6());
        match step {
            Step::Foreign(_, instance) if *instance != Instance::Pending => self.foreign.extend(family),
            _ => self.absent.extend(family),
        }
    }
}

struct Dial {
    dialer: Arc<Dialer>,
    progress: watch::Sender<Progress>,
    waiting: VecDeque<Candidate>,
    /// Each result comes with its IP address, if that is from a lookup.
    running: JoinSet<(Step, Option<SocketAddr>)>,
    families: Families,
    head_start: Duration,
    round_end: Pin<Box<Sleep>>,
    /// The result if no candidate does better.
    fallback: Result<Arc<Connection>, Status>,
}

impl Dial {
    async fn run(mut self) -> Result<Arc<Connection>, Status> {
        let mut round = 1;
        while !self.running.is_empty() {
            let is_looking_up = matches!(*self.progress.borrow(), Progress::LookingUp(_));
            tokio::select! {
                biased;
                Some(step) = self.running.join_next() => {
                    // An error means that the runtime is shutting down.
                    let Ok((step, socket)) = step else { break };
                    self.families.record(&step, socket);
                    if let Some(winner) = self.record(step) {
                        return Ok(winner);
                    }
                }
                () = sleep(self.head_start), if !self.waiting.is_empty() => self.head_start /= 2,
                () = &mut self.round_end, if !is_looking_up => {
                    if self.fallback.is_ok() || round == ROUNDS_MAX {
                        return self.fallback;
                    }
                    round += 1;
                    self.round_end.set(sleep(self.dialer.round_time));
                    self.waiting.push_back(Candidate::New);
                }
            }
            self.start_next();
        }
        if let Ok(connection) = &self.fallback {
            let Families { foreign, absent } = &self.families;
            connection.has_absent_peer.store(!foreign.is_disjoint(absent), Ordering::Relaxed);
        }
        self.fallback
    }

    fn start_next(&mut self) {
        let Some(candidate) = self.waiting.pop_front() else { return };
        if matches!(candidate, Candidate::New) && self.dialer.connector.name().is_some() {
            self.progress.send_replace(Progress::LookingUp(Instant::now()));
        }
        let socket = if let Candidate::At(socket) = candidate { Some(socket) } else { None };
        let step = Arc::clone(&self.dialer).try_candidate(candidate);
        self.running.spawn(async move { (step.await, socket) });
    }

    /// Returns the connection if this result ends the dial.
    fn record(&mut self, step: Step) -> Option<Arc<Connection>> {
        match step {
            Step::Answered(connection) => return Some(connection),
            Step::Resolved(result) => self.resolved(result),
            Step::Unready(connection) => self.fallback = Ok(connection),
            Step::Foreign(connection, _) if self.fallback.is_err() => {
                self.round_end.set(sleep(GRACE_TIME));
                self.fallback = Ok(connection);
            }
            Step::Foreign(..) => {}
            Step::Failed(status) => self.failed(status),
        }
        None
    }

    fn resolved(&mut self, result: io::Result<Vec<SocketAddr>>) {
        self.progress.send_replace(Progress::Connecting);
        if self.fallback.is_err() {
            self.round_end.set(sleep(self.dialer.round_time));
        }
        match result {
            Ok(sockets) => {
                for socket in sockets.into_iter().rev() {
                    self.waiting.push_front(Candidate::At(socket));
                }
            }
            Err(error) => {
                let name = self.dialer.connector.name().unwrap_or_default();
                self.failed(unreached(format!("dns error: the lookup of {name} failed: {error}")));
            }
        }
    }

    /// Keeps the most useful error. `localhost` often has one address without a listener.
    fn failed(&mut self, status: Status) {
        let rank = |status: &Status| (is_mismatch(status), !is_unreached(status));
        if self.fallback.as_ref().is_err_and(|kept| rank(kept) <= rank(&status)) {
            self.fallback = Err(status);
        }
    }
}
