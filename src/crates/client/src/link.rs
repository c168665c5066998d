//! The current connection to one address, and the identity of the server behind it.
//!
//! A channel of tonic reconnects without notice, possibly to another server. Here each channel connects only
//! once, so an identity holds for every request of its channel.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::identify::identify;
use crate::identity::{Identity, Instance, Origin};
use crate::tls_connector::{Connector, is_spent};
use crate::unprocessed::is_refused;

/// The time after which a server that revealed no identity is asked again.
const ANONYMOUS_TIME_MAX: Duration = Duration::from_secs(3);

/// The silence after which an abandoned call ends the use of its connection. It doubles for each such
/// connection in a row, up to this number of times, so that a slow handshake completes.
const SILENCE_MIN: Duration = Duration::from_millis(150);
const DOUBLINGS_MAX: u32 = 6;

pub(crate) struct Link {
    pub(crate) origin: Origin,
    endpoint: Endpoint,
    connector: Connector,
    current: Mutex<Option<Arc<Connection>>>,
    /// The connections in a row that were silent.
    silent: AtomicU32,
}

pub(crate) struct Connection {
    pub(crate) channel: Channel,
    responses: AtomicU64,
    is_opening: AtomicBool,
    /// The latest answer and its time. Concurrent calls wait for the lock, and share one question.
    answer: tokio::sync::Mutex<Option<(Option<Identity>, Instant)>>,
}

/// A call that waits for its response. If it ends while the whole connection is silent, later calls use a new
/// one, which a TCP proxy may give to another node.
pub(crate) struct Wait<'a> {
    link: &'a Link,
    connection: &'a Arc<Connection>,
    began: Instant,
    responses: u64,
}

impl Wait<'_> {
    pub(crate) fn answered(self) {
        self.connection.responses.fetch_add(1, Ordering::Relaxed);
        self.link.silent.store(0, Ordering::Relaxed);
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let silent = self.link.silent.load(Ordering::Relaxed);
        if self.connection.responses.load(Ordering::Relaxed) == self.responses
            && self.began.elapsed() >= SILENCE_MIN * (1 << silent)
            && self.link.discard(self.connection)
        {
            self.link.silent.store((silent + 1).min(DOUBLINGS_MAX), Ordering::Relaxed);
        }
    }
}

impl Link {
    pub(crate) fn new(origin: Origin, endpoint: Endpoint, connector: Connector) -> Self {
        Self { origin, endpoint, connector, current: Mutex::default(), silent: AtomicU32::new(0) }
    }

    /// Another link to the same address, with a connection of its own.
    pub(crate) fn sibling(&self) -> Self {
        Self::new(self.origin, self.endpoint.clone(), self.connector.clone())
    }

    /// The current connection. Its first request connects.
    pub(crate) fn connection(&self) -> Arc<Connection> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(current.get_or_insert_with(|| {
            let channel = self.endpoint.connect_with_connector_lazy(self.connector.once());
            Arc::new(Connection {
                channel,
                responses: AtomicU64::new(0),
                is_opening: AtomicBool::new(false),
                answer: tokio::sync::Mutex::default(),
            })
        }))
    }

    pub(crate) fn begin_wait<'a>(&'a self, connection: &'a Arc<Connection>) -> Wait<'a> {
        Wait {
            link: self,
            connection,
            began: Instant::now(),
            responses: connection.responses.load(Ordering::Relaxed),
        }
    }

    /// Makes later calls use a new connection. The calls on this one continue. Returns whether it was
    /// current.
    pub(crate) fn discard(&self, connection: &Arc<Connection>) -> bool {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        current.take_if(|current| Arc::ptr_eq(current, connection)).is_some()
    }

    /// Asks the server again, because it may have ended, or be a proxy with a new backend.
    pub(crate) async fn identify_again(&self) -> Option<Identity> {
        let mut connection = self.connection();
        let mut answer = identify(&mut connection.channel.clone()).await;
        if answer.as_ref().is_err_and(|status| is_spent(status) || is_refused(status)) {
            self.discard(&connection);
            connection = self.connection();
            answer = identify(&mut connection.channel.clone()).await;
        }
        let identity = answer.ok()??;
        *connection.answer.lock().await = Some((Some(identity), Instant::now()));
        Some(identity)
    }
}

impl Connection {
    pub(crate) fn has_responded(&self) -> bool {
        self.responses.load(Ordering::Relaxed) > 0
    }

    /// Returns true only to the first caller.
    pub(crate) fn begin_opening(&self) -> bool {
        !self.is_opening.swap(true, Ordering::Relaxed)
    }

    /// The identity of the server. It is asked until its answer is final.
    pub(crate) async fn identity(&self) -> Result<Option<Identity>, Status> {
        let needed_at = Instant::now();
        let mut answer = self.answer.lock().await;
        match *answer {
            Some((Some(it), at)) if it.instance != Instance::Pending || at > needed_at => Ok(Some(it)),
            Some((None, at)) if at + ANONYMOUS_TIME_MAX > needed_at => Ok(None),
            _ => {
                let identity = Box::pin(identify(&mut self.channel.clone())).await?;
                *answer = Some((identity, Instant::now()));
                Ok(identity)
            }
        }
    }
}
