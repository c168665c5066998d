//! One connection, and the identity of the server behind it.
//!
//! A channel of tonic reconnects without notice, possibly to another server. Here each channel connects only
//! once, so an identity holds for every request of its channel.

use std::error::Error as _;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::identify::{Ask as _, IDENTIFY, identify};
use crate::identity::{Identity, Instance};
use crate::tls_connector::Connector;
use crate::tracker::lock;

/// The time after which a server that revealed no identity is asked again.
const ANONYMOUS_TIME_MAX: Duration = Duration::from_secs(3);

pub(crate) struct Connection {
    pub(crate) channel: Channel,
    /// Its server is foreign, and another address of its name may still return with the client's cluster.
    pub(crate) has_absent_peer: AtomicBool,
    responded_at: Mutex<Option<Instant>>,
    /// The latest answer and its time. Concurrent calls wait for the lock, and share one question.
    answer: tokio::sync::Mutex<Option<(Option<Identity>, Instant)>>,
}

impl Connection {
    /// Its first request connects.
    pub(crate) fn new(endpoint: &Endpoint, connector: &Connector) -> Arc<Self> {
        let channel = endpoint.connect_with_connector_lazy(connector.once());
        let (has_absent_peer, responded_at, answer) = Default::default();
        Arc::new(Self { channel, has_absent_peer, responded_at, answer })
    }

    pub(crate) fn responded_at(&self) -> Option<Instant> {
        *lock(&self.responded_at)
    }

    pub(crate) fn record_response(&self) {
        *lock(&self.responded_at) = Some(Instant::now());
    }

    /// Makes one round trip. Any status of the server counts as success.
    pub(crate) async fn check(&self) -> Result<(), Status> {
        match self.channel.clone().ask::<()>(IDENTIFY).await {
            Err(status) if status.source().is_some() => Err(status),
            _ => Ok(()),
        }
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

    /// Asks the server again, because it may have ended, or be a proxy with a new backend.
    pub(crate) async fn identify_again(&self) -> Result<Option<Identity>, Status> {
        let identity = identify(&mut self.channel.clone()).await?;
        if identity.is_some() {
            *self.answer.lock().await = Some((identity, Instant::now()));
        }
        Ok(identity)
    }

    /// Whether the server has answered `Cluster.Identify`, which only a node of distribKV does.
    pub(crate) async fn is_to_node(&self) -> bool {
        matches!(*self.answer.lock().await, Some((Some(it), _)) if it.instance != Instance::Unsupported)
    }
}
