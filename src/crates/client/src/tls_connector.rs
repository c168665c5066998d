//! Makes connections, with TLS or a keyspace if set, and detects a client whose settings no node accepts.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::Status;
use tonic::codegen::{BoxFuture, Service, StdError};
use tonic::transport::Uri;

use crate::error::{Cause, FailedAttempt};
use crate::message::Event;
use crate::preamble::SelectionError;
use crate::security::Security;
use crate::tls::{REQUIRED_HEADER, Stream, TlsError};

/// The least time that a handshake may take, after the TCP connection is made.
const HANDSHAKE_TIMEOUT_MIN: Duration = Duration::from_secs(3);

/// Makes the connections of a channel.
#[derive(Clone)]
pub(super) struct Connector {
    security: Security,
    address: String,
    /// The result of a lookup. `None`: it tries the IP addresses of a name in turn.
    socket: Option<SocketAddr>,
    timeout: Duration,
    /// Whether it has made its only connection. `None`: it makes any number.
    is_spent: Option<Arc<AtomicBool>>,
}

#[derive(Debug, thiserror::Error)]
#[error("the server closed the connection")]
struct Spent;

/// Whether a request was not sent because the only connection of its channel had ended.
pub(super) fn is_spent(error: &(dyn Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| (*error).source()).any(<dyn Error>::is::<Spent>)
}

impl Connector {
    pub(super) fn new(security: &Security, address: &str, timeout: Duration) -> Self {
        Self {
            security: security.clone(),
            address: address.to_owned(),
            socket: None,
            timeout,
            is_spent: None,
        }
    }

    /// The `host:port` that it connects to, unless the host is an IP address.
    pub(super) fn name(&self) -> Option<&str> {
        let target = self.security.target_of(&self.address).unwrap_or(&self.address);
        target.parse::<SocketAddr>().is_err().then_some(target)
    }

    /// A connector to one IP address of its name.
    pub(super) fn at(&self, socket: SocketAddr) -> Self {
        Self { socket: Some(socket), ..self.clone() }
    }

    /// A connector that succeeds at most once.
    pub(super) fn once(&self) -> Self {
        Self { is_spent: Some(Arc::default()), ..self.clone() }
    }

    // The time limits are here, because tonic does not mark its own timeout as a failure to connect.
    async fn connect(self, mut uri: Uri) -> Result<TokioIo<Stream<TcpStream>>, StdError> {
        if self.is_spent.as_ref().is_some_and(|is_spent| is_spent.load(Ordering::Acquire)) {
            return Err(Spent.into());
        }
        let tls = self.security.tls.clone().transpose().map_err(io::Error::from)?;
        let target = self.security.target_of(&self.address);
        if let Some(socket) = self.socket {
            uri = format!("http://{socket}").parse()?;
        } else if let Some(target) = target {
            uri = format!("http://{target}").parse()?;
        }
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(self.timeout));
        let socket = match (tcp.call(uri).await, target) {
            (Err(error), Some(target)) => return Err(format!("{error} at {target}").into()),
            (socket, _) => socket?,
        };
        let handshake = self.security.negotiate(socket.into_inner(), &self.address);
        let stream = tokio::time::timeout(self.timeout.max(HANDSHAKE_TIMEOUT_MIN), handshake).await;
        let late = match (tls, self.security.keyspace()) {
            (Some(_), None) => "the TLS handshake timed out",
            (Some(_), Some(_)) => "the TLS handshake or the selection of the keyspace timed out",
            (None, _) => "the selection of the keyspace timed out",
        };
        let stream = stream.map_err(|_| late)??;
        if let Some(is_spent) = &self.is_spent {
            is_spent.store(true, Ordering::Release);
        }
        Ok(TokioIo::new(stream))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream<TcpStream>>;
    type Error = StdError;
    type Future = BoxFuture<Self::Response, StdError>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// Whether the node refused the call because it came in plain text.
pub(super) fn is_tls_required(status: &Status) -> bool {
    status.metadata().contains_key(REQUIRED_HEADER)
}

/// Whether the call failed because of the TLS settings of the client or the node, or of its keyspace.
pub(super) fn is_mismatch(status: &Status) -> bool {
    let mut causes = std::iter::successors(status.source(), |error| (*error).source());
    is_tls_required(status)
        || SelectionError::of_status(status).is_some()
        || causes.any(|cause| cause.downcast_ref().and_then(TlsError::of_io).is_some())
}

impl FailedAttempt {
    /// Whether the TLS settings of the client and the node do not fit each other.
    #[doc(hidden)]
    #[must_use]
    pub fn is_tls_mismatch(&self) -> bool {
        ["TLS: ", "this node requires TLS"].iter().any(|text| self.detail.contains(text))
    }
}

/// Ends the retries of a client that has never reached a node, once each endpoint is down or has other TLS
/// settings. A client that has reached a node keeps retrying, because the operator may be replacing
/// certificates.
pub(super) struct FirstContact {
    /// Whether each endpoint has failed in this round. Empty once a node was reached.
    has_failed: BTreeMap<String, bool>,
    mismatch: Option<FailedAttempt>,
}

impl FirstContact {
    pub(super) fn new(endpoints: &[String]) -> Self {
        Self {
            has_failed: endpoints.iter().map(|address| (address.clone(), false)).collect(),
            mismatch: None,
        }
    }

    /// Records the end of an attempt, and whether it [is a mismatch](is_mismatch). Returns the reason if the
    /// waiting calls should fail now.
    pub(super) fn record<A>(
        &mut self,
        address: &Arc<str>,
        event: &Event<A>,
        is_mismatch: bool,
    ) -> Option<FailedAttempt> {
        *self.has_failed.get_mut(&**address)? = true;
        match event {
            Event::Unreached { detail, .. } | Event::Lost { detail, .. } if is_mismatch => {
                let address = Arc::clone(address);
                self.mismatch =
                    Some(FailedAttempt { address, cause: Cause::Unreached, detail: detail.clone() });
            }
            Event::Unreached { .. } | Event::Lost { .. } => {}
            Event::Answered { .. } | Event::Refused { .. } | Event::Unknown { .. } => *self = Self::new(&[]),
        }
        let mismatch = self.mismatch.take_if(|_| self.has_failed.values().all(|has_failed| *has_failed))?;
        for has_failed in self.has_failed.values_mut() {
            *has_failed = false;
        }
        Some(mismatch)
    }
}
