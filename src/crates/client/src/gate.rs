//! Sends each request of a Clerk, after [`Home`] has admitted its connection. Logins pass here as well.
//!
//! A rejected connection looks like a failure to connect: the request was not sent, and may go elsewhere.
//! A request that its connection has left [unprocessed](crate::unprocessed) is resent once, on a new one.

use std::error::Error as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prost::Message as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{Service as _, StdError};
use tonic::metadata::MetadataValue;
use tonic::{Code, ConnectError, Status};

use crate::connection::Connection;
use crate::error::Reason;
use crate::events;
use crate::identity::{Home, Identity, Instance, Origin, Rejection};
use crate::link::Link;
use crate::preamble::refuse_created;
use crate::replay::Recorder;
use crate::rpc::verdict_of;
use crate::status::{TRAILER, Verdict};
use crate::tls_connector::{is_spent, is_tls_required};
use crate::transfer::Counted;
use crate::unprocessed::{is_refused, is_unreached, mark, mark_if_lost, unreached};
use crate::wire::{exchange, v1};

/// Parts of the paths that a node answers even if its cluster is lost.
const LOCAL_METHODS: [&str; 4] = [".Cluster/", "/grpc.", "/Authenticate", "/Status"];

/// The servers that may get a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Any server: the user has chosen the address.
    Any,
    /// The client's cluster.
    Cluster,
    /// The cluster that the client had after this number of adoptions, in which it opened a session. Another
    /// cluster gives the same session id to another client.
    Session(u64),
}

/// Marks a request that a node answers even if its cluster is lost.
#[derive(Clone, Copy)]
pub(crate) struct Probe;

pub(crate) struct Gate {
    home: Arc<Mutex<Home>>,
    endpoints: Vec<Arc<Link>>,
    identify_timeout: Duration,
    /// Whether only the keyspace `etcd` may get requests.
    needs_default_keyspace: bool,
    started_at: Instant,
    /// The end of the latest survey. A running survey holds the lock.
    surveyed_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

impl Gate {
    pub(crate) fn new(
        endpoints: Vec<Arc<Link>>,
        home: Arc<Mutex<Home>>,
        identify_timeout: Duration,
        needs_default_keyspace: bool,
    ) -> Self {
        let (started_at, surveyed_at) = (Instant::now(), Arc::default());
        Self { home, endpoints, identify_timeout, needs_default_keyspace, started_at, surveyed_at }
    }

    pub(crate) fn home(&self) -> MutexGuard<'_, Home> {
        self.home.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request. The extensions of the response have the [`Identity`] of its server, if it is known.
    pub(crate) async fn send(
        self: Arc<Self>,
        link: Arc<Link>,
        scope: Scope,
        request: Request<Body>,
    ) -> Result<Response<Body>, StdError> {
        let (head, mut body) = request.into_parts();
        let mut is_resent = false;
        loop {
            let (recorder, connection) = (Recorder::new(body), self.connection_of(&link, scope).await?);
            let request = Request::from_parts(head.clone(), Body::new(recorder.clone()));
            let error = match self.send_on(&link, &connection, scope, request).await {
                Ok(response) => {
                    recorder.stop();
                    return Ok(response.map(|body| Body::new(Counted(body))));
                }
                Err(error) => error,
            };
            let rewound = recorder.rewind();
            // The connection has ended while the request waited in a queue of hyper.
            let is_unwritten =
                error.is::<tonic::transport::Error>() && !is_unreached(&*error) && recorder.is_unread();
            if !is_unwritten && !is_spent(&*error) && !is_refused(&*error) {
                if is_unreached(&*error) {
                    link.reachability.lost("no connection");
                }
                return Err(error);
            }
            link.discard(&connection);
            match rewound {
                Some(rewound) if !is_resent => body = rewound,
                _ => return Err(mark_if_lost(Status::from_error(error))),
            }
            is_resent = true;
        }
    }

    async fn connection_of(&self, link: &Link, scope: Scope) -> Result<Arc<Connection>, Status> {
        if link.origin == Origin::Configured || scope == Scope::Any {
            return link.connection().await;
        }
        let connection = timeout(self.identify_timeout, link.connection()).await;
        connection.unwrap_or_else(|_| Err(unreached("no answer in time")))
    }

    async fn send_on(
        self: &Arc<Self>,
        link: &Link,
        connection: &Arc<Connection>,
        scope: Scope,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, StdError> {
        // A proxy may hold a stream back, although its connection works.
        let is_stream = request.uri().path() == exchange::PATH;
        // A wait for a key is silent by design. Pings watch over its connection.
        let is_silent = is_stream || request.uri().path() == crate::wait::PATH;
        let wait = (!is_silent).then(|| link.begin_wait(connection));
        let identity = if scope == Scope::Any { None } else { self.admit(link, connection).await? };
        if matches!(scope, Scope::Session(adoptions) if adoptions != self.home().adoptions()) {
            return Err(session_expired().into());
        }
        let is_local = LOCAL_METHODS.iter().any(|part| request.uri().path().contains(part));
        let is_probe = is_stream || request.extensions().get::<Probe>().is_some();
        let is_of_session =
            is_stream || matches!(scope, Scope::Session(_)) || request.uri().path().ends_with("Session/Open");
        if is_of_session
            && let Some(Instance::Private(id) | Instance::Public(id)) = identity.map(|it| it.instance)
        {
            request.headers_mut().insert("distribkv-instance", id.into());
        }
        let mut channel = connection.channel.clone();
        std::future::poll_fn(|context| channel.poll_ready(context)).await?;
        let mut response = channel.call(request).await?;
        if let Some(wait) = wait {
            wait.answered();
        }
        if is_of_session && is_of_other_instance(&response) {
            // A proxy has kept the connection. The next one is identified again.
            link.discard(connection);
            return Err(ConnectError(Rejection::Stranger.into()).into());
        }
        if let Some(identity) = identity {
            response.extensions_mut().insert(identity);
            // Only a failure has its status in the headers.
            if !is_local && !is_probe && !response.headers().contains_key("grpc-status") {
                self.home().served(identity);
            }
        }
        Ok(response)
    }

    async fn admit(
        self: &Arc<Self>,
        link: &Link,
        connection: &Arc<Connection>,
    ) -> Result<Option<Identity>, StdError> {
        let mut identity = self.identity_of(link, connection).await?;
        if self.needs_default_keyspace
            && let Err(refusal) = refuse_created(identity)
        {
            link.discard(connection);
            return Err(ConnectError(refusal.into()).into());
        }
        if self.home().check(link.origin, identity).is_err() {
            self.survey().await;
            identity = self.identity_of(link, connection).await?;
            if let Err(rejection) = self.home().check(link.origin, identity) {
                // The address may lead to the right server next time.
                link.discard(connection);
                return Err(ConnectError(rejection.into()).into());
            }
        }
        Ok(identity)
    }

    async fn identity_of(&self, link: &Link, connection: &Connection) -> Result<Option<Identity>, StdError> {
        if link.origin == Origin::Configured {
            return connection.identity().await.map_err(not_identified);
        }
        // Any program may have this address. Its failure must not leave the outcome of a write open.
        match timeout(self.identify_timeout, connection.identity()).await {
            Ok(answer) => answer.map_err(mark),
            Err(_) => Err(ConnectError("no answer in time".into()).into()),
        }
    }

    /// Asks the endpoints for their cluster, or waits for the survey that is running.
    async fn survey(self: &Arc<Self>) {
        let (gate, needed_at) = (Arc::clone(self), Instant::now());
        let mut surveyed_at = Arc::clone(&self.surveyed_at).lock_owned().await;
        if surveyed_at.is_some_and(|at| at > needed_at) {
            return;
        }
        // A task completes the survey even if every call has a shorter timeout.
        let survey = tokio::spawn(async move {
            gate.ask_endpoints().await;
            *surveyed_at = Some(Instant::now());
        });
        // An error means that the runtime is shutting down.
        let _ = survey.await;
    }

    async fn ask_endpoints(&self) {
        let (mut questions, limit) = (JoinSet::new(), self.identify_timeout);
        for link in self.endpoints.iter().map(Arc::clone) {
            questions.spawn(async move { timeout(limit, link.identify_again()).await });
        }
        let mut others = Vec::new();
        while let Some(answer) = questions.join_next().await {
            let (identity, has_absent_peer) = answer.ok().and_then(Result::ok).flatten().unzip();
            if identity.is_some_and(|identity| self.home().confirm(identity)) {
                return;
            }
            others.push(identity);
            if has_absent_peer == Some(true) {
                // That address counts as a silent endpoint.
                others.push(None);
            }
        }
        let before = self.home().adoptions();
        self.home().conclude(&others, self.started_at.elapsed());
        if self.home().adoptions() > before {
            events::adopted();
        }
    }
}

/// Keeps the errors of the transport and of TLS, because callers explain those by their causes.
fn not_identified(status: Status) -> StdError {
    if status.source().is_some() || is_tls_required(&status) {
        return mark_if_lost(status);
    }
    mark(status)
}

fn is_of_other_instance(response: &Response<Body>) -> bool {
    let status = Status::from_header_map(response.headers()).filter(|it| it.code() == Code::Unavailable);
    let verdict = status.as_ref().map(verdict_of);
    matches!(verdict, Some(Verdict::Refused(it)) if it.reason == Reason::SessionExpired)
}

fn session_expired() -> Status {
    let error = v1::Error { reason: v1::Reason::SessionExpired.into(), ..Default::default() };
    let mut status = Status::unavailable("the session belongs to the previous cluster of the endpoints");
    status.metadata_mut().insert_bin(TRAILER, MetadataValue::from_bytes(&error.encode_to_vec()));
    status
}
