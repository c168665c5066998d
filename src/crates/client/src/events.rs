//! The log of a Clerk. Except for one warning, its levels are below `info`, so a program sees it on request.
//!
//! Invariant: no event has a key, a value, a secret, or the text of a server, which may quote a key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use distribkv_base::ids::ShardId;
use tonic::Code;

use crate::error::Cause;

const LOG_TARGET: &str = "distribkv::client";

/// A failed attempt that another one follows.
pub(crate) struct Retry<'a> {
    pub(crate) endpoint: &'a str,
    pub(crate) method: &'static str,
    pub(crate) shard: Option<ShardId>,
    pub(crate) code: Option<Code>,
    pub(crate) cause: Cause,
}

impl Retry<'_> {
    pub(crate) fn log(self) {
        let Self { endpoint, method, shard, code, cause } = self;
        let (shard, code) = (shard.map(|it| it.0), code.map(tracing::field::debug));
        tracing::debug!(target: LOG_TARGET, endpoint, method, shard, code, reason = ?cause, "retrying");
    }
}

/// Logs the loss of an address once, until it has answered again.
pub(crate) struct Reachability {
    endpoint: String,
    is_lost: AtomicBool,
}

impl Reachability {
    pub(crate) fn new(endpoint: &str) -> Arc<Self> {
        Arc::new(Self { endpoint: endpoint.to_owned(), is_lost: AtomicBool::new(false) })
    }

    pub(crate) fn reached(&self) {
        self.is_lost.store(false, Ordering::Relaxed);
    }

    pub(crate) fn lost(&self, reason: &'static str) {
        if !self.is_lost.swap(true, Ordering::Relaxed) {
            tracing::debug!(target: LOG_TARGET, endpoint = self.endpoint, reason, "node lost");
        }
    }
}

pub(crate) fn wrong_tag() {
    tracing::warn!(target: LOG_TARGET, "a guarded key lacks the tag of its lock");
}

pub(crate) fn adopted() {
    tracing::debug!(target: LOG_TARGET, "adopted a new cluster");
}
