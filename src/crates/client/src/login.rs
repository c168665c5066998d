//! A channel that logs in, adds the token to each request, and logs in again when a node refuses the token.
//!
//! Invariants:
//! - A request is repeated at most once, and only if the node refused its credentials without executing it.
//! - Each channel has its own token, so an unreachable node delays no login at another one.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};

use distribkv_base::sentences::ETCD_USER_EMPTY;
use tokio::sync::Mutex;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::codegen::{BoxFuture, Service, StdError};
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::replay::Recorder;
use crate::unprocessed::mark_if_lost;
use crate::wire::etcdserverpb::AuthenticateRequest;
use crate::wire::etcdserverpb::auth_client::AuthClient;

/// A learner of etcd refuses nearly all calls with this text, logins too.
pub(crate) const NOT_FOR_LEARNER: &str = "etcdserver: rpc not supported for learner";

/// Whether etcd has refused a call because its users or roles have changed since the login.
pub(crate) fn is_outdated(status: &Status) -> bool {
    ["etcdserver: revision of auth store is old", "auth: revision in header is old"]
        .contains(&status.message())
}

/// A user name with its password. `Debug` shows only the name.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    user: String,
    password: String,
}

impl Credentials {
    /// Stores both. Nothing is checked before the first login.
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self { user: user.into(), password: password.into() }
    }

    /// Logs in, and returns the value for the metadata `token`. `None`: the node has no access control.
    ///
    /// # Errors
    /// The node could not be reached, or refused the login.
    pub async fn log_in(&self, channel: Channel) -> Result<Option<String>, Status> {
        self.log_in_at(UserChannel::new(channel, None).transport).await
    }

    async fn log_in_at(&self, channel: Transport) -> Result<Option<String>, Status> {
        let request = AuthenticateRequest { name: self.user.clone(), password: self.password.clone() };
        match AuthClient::new(channel).authenticate(request).await {
            Ok(response) => Ok(Some(response.into_inner().token)),
            Err(status) if status.message() == NOT_FOR_LEARNER => Err(status),
            Err(status) if matches!(status.code(), Code::FailedPrecondition | Code::Unimplemented) => {
                Ok(None)
            }
            Err(status) => Err(status),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// The result of a login. `None`: access control was off.
type Token = Option<HeaderValue>;

/// A channel for any gRPC client of tonic, which acts as a user. Cloning is cheap: it is a handle.
#[derive(Clone)]
pub struct UserChannel {
    transport: Transport,
    login: Option<Arc<Login>>,
}

type Responding = BoxFuture<Response<Body>, StdError>;

/// Sends requests unchanged.
#[derive(Clone)]
struct Transport(Arc<dyn Fn(Request<Body>) -> Responding + Send + Sync>);

impl Service<Request<Body>> for Transport {
    type Response = Response<Body>;
    type Error = StdError;
    type Future = Responding;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Responding {
        (self.0)(request)
    }
}

pub(crate) struct Login {
    credentials: Credentials,
    latest: Mutex<Latest>,
    /// The number of successful ones.
    count: AtomicU64,
}

#[derive(Default)]
struct Latest {
    /// `None` before the first login.
    token: Option<Token>,
    /// The node's refusal of the password, unless a login has succeeded since.
    wrong_password: Option<Status>,
}

impl Latest {
    /// The error to report for a failed login. A node throttles a wrong password, which is then still the
    /// cause.
    fn cause_of(&mut self, failure: Status) -> Status {
        match failure.code() {
            Code::InvalidArgument => self.wrong_password.insert(failure).clone(),
            Code::ResourceExhausted => self.wrong_password.clone().unwrap_or(failure),
            _ => failure,
        }
    }
}

impl UserChannel {
    /// Without credentials, requests pass unchanged.
    #[must_use]
    pub fn new(channel: Channel, credentials: Option<Credentials>) -> Self {
        let send = move |request| {
            let mut channel = channel.clone();
            async move {
                std::future::poll_fn(|context| channel.poll_ready(context)).await?;
                Ok(channel.call(request).await?)
            }
        };
        Self::over(send, credentials.map(Login::new))
    }

    /// A channel whose requests and logins all pass through `send`.
    pub(crate) fn over<F: Future<Output = Result<Response<Body>, StdError>> + Send + 'static>(
        send: impl Fn(Request<Body>) -> F + Send + Sync + 'static,
        login: Option<Arc<Login>>,
    ) -> Self {
        Self { transport: Transport(Arc::new(move |request| Box::pin(send(request)))), login }
    }

    /// How often it has logged in.
    pub(crate) fn logins(&self) -> u64 {
        self.login.as_ref().map_or(0, |login| login.count.load(Ordering::Relaxed))
    }

    /// Whether it has a password, but perhaps no token.
    pub(crate) fn may_lack_token(&self) -> bool {
        let has_token =
            |login: &Login| login.latest.try_lock().is_ok_and(|it| matches!(it.token, Some(Some(_))));
        self.login.as_deref().is_some_and(|login| !has_token(login))
    }

    /// The same channel, which records whether its latest request had a token.
    pub(crate) fn reporting_token(&self, has_token: Arc<AtomicBool>) -> Self {
        let Transport(inner) = self.transport.clone();
        let send = move |request: Request<Body>| {
            has_token.store(request.headers().contains_key("token"), Ordering::Relaxed);
            inner(request)
        };
        Self::over(send, self.login.clone())
    }
}

impl Service<Request<Body>> for UserChannel {
    type Response = Response<Body>;
    type Error = StdError;
    type Future = BoxFuture<Response<Body>, StdError>;

    /// The future of a call waits for the channel. A place reserved here could block the login.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let channel = self.transport.clone();
        // Health and reflection need no user.
        let needs_user = !request.uri().path().starts_with("/grpc.");
        match self.login.clone() {
            Some(login) if needs_user => Box::pin(async move { login.call(channel, request).await }),
            _ => send(channel, request, None),
        }
    }
}

impl Login {
    pub(crate) fn new(credentials: Credentials) -> Arc<Self> {
        Arc::new(Self { credentials, latest: Mutex::default(), count: AtomicU64::new(0) })
    }

    async fn call(&self, channel: Transport, request: Request<Body>) -> Result<Response<Body>, StdError> {
        let is_status = request.uri().path().starts_with("/distribkv.v1.Cluster/");
        let token = match self.token(&channel, None).await {
            // A node that has lost the users accepts no login, but reports its status.
            Err(status) if is_status && status.code() == Code::Unavailable => None,
            token => token.map_err(mark_if_lost)?,
        };
        let (head, body) = request.into_parts();
        let recorder = Recorder::new(body);
        let first = Request::from_parts(head.clone(), Body::new(recorder.clone()));
        let response = send(channel.clone(), first, token.clone()).await?;
        if needs_login(&response, &token)
            && let Some(body) = recorder.rewind()
        {
            let token = self.token(&channel, Some(&token)).await.map_err(mark_if_lost)?;
            return send(channel, Request::from_parts(head, body), token).await;
        }
        recorder.stop();
        Ok(response)
    }

    /// The latest token. Logs in if there is none, or if it is the refused one.
    async fn token(&self, channel: &Transport, refused: Option<&Token>) -> Result<Token, Status> {
        let mut latest = self.latest.lock().await;
        if let Some(token) = latest.token.as_ref().filter(|token| Some(*token) != refused) {
            return Ok(token.clone());
        }
        let outcome = self.credentials.log_in_at(channel.clone()).await;
        let text = outcome.map_err(|failure| latest.cause_of(failure))?;
        let token = text.map(HeaderValue::try_from).transpose();
        let token = token.map_err(|_| Status::internal("the node sent a malformed token"))?;
        *latest = Latest { token: Some(token.clone()), wrong_password: None };
        self.count.fetch_add(1, Ordering::Relaxed);
        Ok(token)
    }
}

fn needs_login(response: &Response<Body>, token: &Token) -> bool {
    Status::from_header_map(response.headers()).is_some_and(|status| match status.code() {
        Code::Unauthenticated => true,
        _ if is_outdated(&status) => true,
        // Access control was enabled after the latest login. The node used the certificate, or found no user.
        Code::PermissionDenied => token.is_none(),
        Code::InvalidArgument => {
            token.is_none() && status.message().strip_prefix("etcdserver: ") == Some(ETCD_USER_EMPTY)
        }
        _ => false,
    })
}

fn send(mut channel: Transport, mut request: Request<Body>, token: Token) -> Responding {
    if let Some(token) = token {
        request.headers_mut().insert("token", token);
    }
    channel.call(request)
}
