//! The current connection to one address, and the identity of the server behind it.
//!
//! A channel of tonic reconnects without notice, possibly to another server. Here each channel connects only
//! once, so an identity holds for every request of its channel.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::identify::identify;
use crate::identity::{Identity, Instance, Origin};
use crate::tls_connector::{Connector, is_spent};

/// The time after which a server that revealed no identity is asked again.
const ANONYMOUS_TIME_MAX: Duration = Duration::from_secs(3);

pub(crate) struct Link {
    pub(crate) origin: Origin,
    endpoint: Endpoint,
    connector: Connector,
    current: Mutex<Option<Arc<Connection>>>,
}

pub(crate) struct Connection {
    pub(crate) channel: Channel,
    /// The latest answer and its time. Concurrent calls wait for the lock, and share one question.
    answer: tokio::sync::Mutex<Option<(Option<Identity>, Instant)>>,
}

impl Link {
    pub(crate) fn new(origin: Origin, endpoint: Endpoint, connector: Connector) -> Self {
        Self { origin, endpoint, connector, current: Mutex::default() }
    }

    /// The current connection. Its first request connects.
    pub(crate) fn connection(&self) -> Arc<Connection> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(current.get_or_insert_with(|| {
            let channel = self.endpoint.connect_with_connector_lazy(self.connector.once());
            Arc::new(Connection { channel, answer: tokio::sync::Mutex::default() })
        }))
    }

    /// Makes later calls use a new connection. The calls on this one continue.
    pub(crate) fn discard(&self, connection: &Arc<Connection>) {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        current.take_if(|current| Arc::ptr_eq(current, connection));
    }

    /// Asks the server again, because it may have ended, or be a proxy with a new backend.
    pub(crate) async fn identify_again(&self) -> Option<Identity> {
        let mut connection = self.connection();
        let mut answer = identify(&mut connection.channel.clone()).await;
        if answer.as_ref().is_err_and(|status| is_spent(status)) {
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
