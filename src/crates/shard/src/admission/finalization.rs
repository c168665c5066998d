//! Whether a node is finalized: it may store the formats of this version, and cannot return to the last one.
//!
//! The first node is finalized by a record in the system group. The state then travels ahead of the data:
//! a finalized node sends [`HintKind::Finalized`](crate::route::hint::HintKind::Finalized) before any further
//! parcel of each link, and the receiver reads on only when it is finalized too. That also covers a node that
//! was down, that joins, or that recovers.
//!
//! Invariants:
//! - A node is finalized only after its identity is durably marked, and then for good.
//! - Only a finalized node creates, receives or stores a batch.
//! - A finalized node has no link to a node of an earlier version.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use distribkv_base::ids::{ClusterId, NodeId};
use distribkv_env::{Env, Instant};

use super::hello::Hello;
use crate::members::Catalog;

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The finalization as all cores of a node know it. Cloning is cheap: it is a handle.
#[derive(Clone, Debug, Default)]
pub struct Finalization(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    is_founding: AtomicBool,
    is_requested: AtomicBool,
    is_stored: AtomicBool,
    /// The task that waits for the request.
    waiter: Mutex<Option<Waker>>,
    links: Mutex<Vec<Weak<PeerLink>>>,
}

/// An open incoming link. It is evidence of its sender's version until it is dropped.
#[derive(Debug)]
pub struct PeerLink {
    hello: Hello,
    is_finalized: AtomicBool,
}

/// What the links show of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberVersion {
    Unreachable,
    Earlier,
    Ready,
    Finalized,
}

impl Finalization {
    /// The key in the system group that makes a cluster finalize as soon as all members are ready.
    #[must_use]
    pub fn key(cluster: ClusterId) -> String {
        format!("members/{cluster}/features/shard-batches")
    }

    #[must_use]
    #[inline]
    pub fn is_finalized(&self) -> bool {
        self.0.is_stored.load(Ordering::Acquire)
    }

    pub(super) fn set_stored(&self) {
        self.0.is_stored.store(true, Ordering::Release);
    }

    pub(super) fn is_requested(&self) -> bool {
        self.0.is_requested.load(Ordering::Acquire)
    }

    /// Asks admission to mark the directory.
    pub fn request(&self) {
        self.0.is_requested.store(true, Ordering::Release);
        if let Some(waiter) = lock(&self.0.waiter).take() {
            waiter.wake();
        }
    }

    /// Waits for [`Self::request`]. Only one task may wait.
    pub async fn requested(&self) {
        poll_fn(|context| {
            *lock(&self.0.waiter) = Some(context.waker().clone());
            if self.is_requested() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Sets whether the node may be a founder of a cluster that is about to finalize itself.
    pub fn set_founding(&self, is_founding: bool) {
        self.0.is_founding.store(is_founding, Ordering::Release);
    }

    /// Whether the node is likely to be finalized in a moment.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        !self.is_finalized() && (self.0.is_founding.load(Ordering::Acquire) || self.is_requested())
    }

    /// Waits while it [is pending](Self::is_pending). Returns whether the node is finalized.
    pub async fn settled(&self, env: &impl Env, until: Instant) -> bool {
        while self.is_pending() && env.now() < until {
            env.sleep(POLL_INTERVAL).await;
        }
        self.is_finalized()
    }

    /// Records an incoming link that was welcomed.
    #[must_use]
    pub fn add_link(&self, hello: Hello) -> Arc<PeerLink> {
        let link = Arc::new(PeerLink { hello, is_finalized: AtomicBool::new(false) });
        let mut links = lock(&self.0.links);
        links.retain(|link| link.strong_count() > 0);
        links.push(Arc::downgrade(&link));
        link
    }

    /// Handles the hint of a finalized peer.
    pub fn follow(&self, link: &PeerLink) {
        link.is_finalized.store(true, Ordering::Relaxed);
        self.request();
    }

    /// The other members that have started.
    #[must_use]
    pub fn members(&self, catalog: &Catalog, own: NodeId) -> Vec<(NodeId, MemberVersion)> {
        let links: Vec<_> = lock(&self.0.links).iter().filter_map(Weak::upgrade).collect();
        let version_of = |node| {
            let of_node = links.iter().filter(|link| link.hello.node == node);
            match of_node.max_by_key(|it| (it.hello.incarnation, it.is_finalized.load(Ordering::Relaxed))) {
                None => MemberVersion::Unreachable,
                Some(link) if link.is_finalized.load(Ordering::Relaxed) => MemberVersion::Finalized,
                Some(link) if link.hello.can_finalize() => MemberVersion::Ready,
                Some(_) => MemberVersion::Earlier,
            }
        };
        let others = catalog.listed().filter(|member| member.id != own && catalog.has_started(member));
        others.map(|member| (member.id, version_of(member.id))).collect()
    }
}

impl MemberVersion {
    /// Why the member keeps its cluster from being finalized.
    #[must_use]
    pub fn obstacle(self) -> Option<&'static str> {
        match self {
            Self::Unreachable => Some("is not reachable"),
            Self::Earlier => Some("runs an earlier version"),
            Self::Ready | Self::Finalized => None,
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
