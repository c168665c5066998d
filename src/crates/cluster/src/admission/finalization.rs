//! The [`Level`] to which a node is finalized: it may store the formats of that level, and cannot return to a
//! version without them.
//!
//! The first node is finalized by a record in the system group. The state then travels ahead of the data:
//! a finalized node sends [`HintKind::Finalized`](crate::hint::HintKind::Finalized) before any further
//! parcel of each link, and the receiver reads on only when it has that level too. That also covers a node
//! that was down, that joins, or that recovers.
//!
//! Invariants:
//! - A node has a level only after its identity is durably marked. The level never falls.
//! - Only a node with the level of a format creates, receives or stores that format.
//! - A node has no link to a version that does not know its level.

use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use distribkv_base::ids::{ClusterId, NodeId};
use distribkv_base::level::Level;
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
    requested: AtomicLevel,
    stored: AtomicLevel,
    /// The number of the last ping.
    pings: AtomicU64,
    /// The task that waits for the request.
    waiter: Mutex<Option<Waker>>,
    links: Mutex<Vec<Weak<PeerLink>>>,
}

/// An open incoming link. It is evidence of its sender's version until it is dropped.
#[derive(Debug)]
pub struct PeerLink {
    hello: Hello,
    level: AtomicLevel,
    /// The newest ping that the sender has answered.
    answered: AtomicU64,
}

#[derive(Debug, Default)]
struct AtomicLevel(AtomicU8);

impl AtomicLevel {
    #[inline]
    fn get(&self) -> Level {
        Level::new(self.0.load(Ordering::Acquire)).expect("only levels are stored")
    }

    fn raise(&self, level: Level) {
        self.0.fetch_max(level.number(), Ordering::AcqRel);
    }
}

/// What the record of a level means for a node that reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordEffect {
    Due,
    /// The version of a member is unknown.
    Waiting,
    /// A member runs an earlier version, and its upgrade has to stay reversible.
    Cancelled,
}

/// What the links show of a member, with regard to one level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberVersion {
    Unreachable,
    Earlier,
    Ready,
    Finalized,
}

impl Finalization {
    /// The value of a record that was written after each member had answered. An empty record takes effect
    /// only when all members are ready.
    pub const AGREED: &[u8] = b"agreed";

    /// The key of the record in the system group that finalizes a cluster to a level above the lowest.
    #[must_use]
    pub fn key(cluster: ClusterId, level: Level) -> String {
        format!("members/{cluster}{}", Self::key_suffix(level))
    }

    /// The end of that key, which is the same in all clusters.
    #[must_use]
    pub fn key_suffix(level: Level) -> String {
        format!("/features/{}", level.features()[0])
    }

    #[must_use]
    #[inline]
    pub fn level(&self) -> Level {
        self.0.stored.get()
    }

    pub(super) fn set_stored(&self, level: Level) {
        self.0.stored.raise(level);
    }

    pub(super) fn requested_level(&self) -> Level {
        self.0.requested.get()
    }

    /// Asks admission to mark the directory.
    pub fn request(&self, level: Level) {
        self.0.requested.raise(level);
        if let Some(waiter) = lock(&self.0.waiter).take() {
            waiter.wake();
        }
    }

    /// Waits for a [request](Self::request) of a higher level, and returns that. Only one task may wait.
    pub async fn requested_above(&self, level: Level) -> Level {
        poll_fn(|context| {
            *lock(&self.0.waiter) = Some(context.waker().clone());
            let requested = self.requested_level();
            if requested > level { Poll::Ready(requested) } else { Poll::Pending }
        })
        .await
    }

    /// Sets whether the node may be a founder of a cluster that is about to finalize itself.
    pub fn set_founding(&self, is_founding: bool) {
        self.0.is_founding.store(is_founding, Ordering::Release);
    }

    /// Whether the level is likely to rise in a moment.
    #[must_use]
    pub fn is_pending(&self) -> bool {
        self.0.is_founding.load(Ordering::Acquire) || self.requested_level() > self.level()
    }

    /// Waits for a level while a rise [is pending](Self::is_pending). Returns whether the node has it.
    pub async fn reaches(&self, level: Level, env: &impl Env, until: Instant) -> bool {
        while self.level() < level && self.is_pending() && env.now() < until {
            env.sleep(POLL_INTERVAL).await;
        }
        self.level() >= level
    }

    /// Records an incoming link that was welcomed.
    #[must_use]
    pub fn add_link(&self, hello: Hello) -> Arc<PeerLink> {
        let link = Arc::new(PeerLink { hello, level: AtomicLevel::default(), answered: AtomicU64::new(0) });
        let mut links = lock(&self.0.links);
        links.retain(|link| link.strong_count() > 0);
        links.push(Arc::downgrade(&link));
        link
    }

    /// Handles the hint of a finalized peer.
    pub fn follow(&self, link: &PeerLink, level: Level) {
        link.level.raise(level);
        self.request(level);
    }

    /// The number for a new ping.
    #[must_use]
    pub fn next_ping(&self) -> u64 {
        self.0.pings.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Handles the answer to a ping. A number that was not sent yet is from before a restart.
    pub fn record_pong(&self, link: &PeerLink, ping: u64) {
        if ping <= self.0.pings.load(Ordering::Acquire) {
            link.answered.fetch_max(ping, Ordering::Relaxed);
        }
    }

    /// Whether a member has answered this ping or a later one. An open link does not show that it runs.
    #[must_use]
    pub fn has_answered(&self, node: NodeId, ping: u64) -> bool {
        self.links().iter().any(|it| it.hello.node == node && it.answered.load(Ordering::Relaxed) >= ping)
    }

    /// The other members that have started.
    #[must_use]
    pub fn members(&self, catalog: &Catalog, own: NodeId, level: Level) -> Vec<(NodeId, MemberVersion)> {
        let links = self.links();
        let version_of = |node| {
            let of_node = links.iter().filter(|link| link.hello.node == node);
            match of_node.max_by_key(|it| (it.hello.incarnation, it.level.get())) {
                None => MemberVersion::Unreachable,
                Some(link) if link.level.get() >= level => MemberVersion::Finalized,
                Some(link) if link.hello.level() >= level => MemberVersion::Ready,
                Some(_) => MemberVersion::Earlier,
            }
        };
        let others = catalog.listed().filter(|member| member.id != own && catalog.has_started(member));
        others.map(|member| (member.id, version_of(member.id))).collect()
    }

    fn links(&self) -> Vec<Arc<PeerLink>> {
        lock(&self.0.links).iter().filter_map(Weak::upgrade).collect()
    }
}

impl RecordEffect {
    /// Takes the value of the record, and the [members](Finalization::members) for its level.
    #[must_use]
    pub fn of(value: &[u8], members: &[(NodeId, MemberVersion)]) -> Self {
        let any_is = |version| members.iter().any(|(_, it)| *it == version);
        if any_is(MemberVersion::Earlier) {
            Self::Cancelled
        } else if any_is(MemberVersion::Unreachable) && value != Finalization::AGREED {
            Self::Waiting
        } else {
            Self::Due
        }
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
