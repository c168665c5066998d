//! Exchanges announcements with the other nodes, on the core of the system group.
//!
//! Each sign of life acknowledges the receiver's announcement, which is repeated only until then. So the
//! signs of an idle cluster are short, whatever its number of shards.
//!
//! Invariants:
//! - While a peer is present, no older announcement replaces its latest one. After that any does, because a
//!   new data directory counts its incarnations again.
//! - The own announcement names a catalog only when every core has adopted it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use distribkv_base::ids::NodeId;
use distribkv_base::planted::PlantedBug;
use distribkv_env::Instant;

use crate::admission::board::{Board, CorePart};
use crate::members::placement::{Announcement, Site};
use crate::route::sign::{Sign, Version};
use crate::runner_config::Config;

/// The election timeouts for which an announcement outlasts the last sign of life. A node that is merely
/// busy loses its leaderships before that.
const VALID_TIMEOUTS: u32 = 2;
/// The leading bits that announced sizes keep, so that they rarely change.
const SIZE_BITS: u32 = 5;

#[derive(Default)]
struct Peer {
    announcement: Option<Arc<Announcement>>,
    version: Version,
    /// The version that it has of the own announcement.
    received: Version,
    /// `None`: it is absent.
    expires_at: Option<Instant>,
}

pub(super) struct Announcer {
    config: Rc<Config>,
    pub(super) board: Board,
    pub(super) zone: String,
    pub(super) room_bytes: u64,
    /// The progress of this core's last fetch.
    pub(super) fetched_bytes: u64,
    own: Option<Arc<Announcement>>,
    version: Version,
    peers: BTreeMap<NodeId, Peer>,
    /// Whether a peer has come or gone, or leads other shards.
    has_news: bool,
}

/// Rounds a size down.
pub(super) fn coarse(bytes: u64) -> u64 {
    let dropped = (u64::BITS - bytes.leading_zeros()).saturating_sub(SIZE_BITS);
    bytes >> dropped << dropped
}

impl Announcer {
    pub(super) fn new(config: Rc<Config>) -> Self {
        Self {
            board: Board::default(),
            zone: String::new(),
            room_bytes: 0,
            fetched_bytes: 0,
            own: None,
            version: Version { incarnation: config.incarnation, number: 0 },
            peers: BTreeMap::new(),
            has_news: false,
            config,
        }
    }

    /// On any core: sets its part of the own announcement. Returns whether that has changed.
    pub(super) fn post(&self, part: CorePart) -> bool {
        let parts = &mut self.board.lock().parts;
        let has_changed = parts.get(&self.config.core()) != Some(&part);
        parts.insert(self.config.core(), part);
        has_changed
    }

    /// Updates the own announcement from the parts of all cores. Returns whether it has changed.
    pub(super) fn compose(&mut self) -> bool {
        let (mut posted, layout) = (self.board.lock(), self.config.layout);
        let is_complete = posted.parts.len() == layout.cores as usize;
        let oldest = posted.parts.values().map(|part| part.adopted).min().unwrap_or(0);
        let catalog = self.config.members.get();
        let is_unheard = |node: &NodeId| {
            *node != self.config.node() && self.peers.get(node).is_none_or(|peer| peer.expires_at.is_none())
        };
        let members = catalog.placement().into_iter().flat_map(|_| catalog.listed()).map(|member| member.id);
        let own = Announcement {
            site: Site { zone: self.zone.clone(), lanes: layout.lanes, is_spread: layout.is_spread },
            adopted: if is_complete { oldest } else { 0 },
            room_bytes: coarse(self.room_bytes),
            leads: posted.parts.values().flat_map(|part| &part.leads).copied().collect(),
            unheard: members.filter(is_unheard).collect(),
            arrival: posted.parts.values().filter_map(|part| part.arrival).reduce(u64::wrapping_add),
        };
        let has_changed = self.own.as_deref() != Some(&own);
        if has_changed {
            self.version.number += 1;
            posted.announced.insert(self.config.node(), Arc::clone(self.own.insert(Arc::new(own))));
        }
        has_changed
    }

    /// The sign of life for a peer. `None` before the first [`Self::compose`].
    pub(super) fn sign(&self, to: NodeId) -> Option<Sign> {
        let (own, peer) = (self.own.as_ref()?, self.peers.get(&to));
        let is_known = peer.is_some_and(|peer| peer.expires_at.is_some() && peer.received == self.version);
        Some(Sign {
            from: self.config.node(),
            version: self.version,
            received: peer.map(|peer| peer.version).unwrap_or_default(),
            announcement: (!is_known).then(|| Arc::clone(own)),
        })
    }

    /// Returns whether it is the first announcement of the sender's process.
    pub(super) fn receive(&mut self, sign: Sign, now: Instant) -> bool {
        let peer = self.peers.entry(sign.from).or_default();
        let mut is_outdated = peer.expires_at.is_some() && sign.version < peer.version;
        if self.config.planted.is(PlantedBug::OlderAnnouncementWins) {
            is_outdated = false;
        }
        if is_outdated {
            return false;
        }
        peer.received = sign.received;
        let kept = if sign.version == peer.version { peer.announcement.clone() } else { None };
        let Some(announcement) = sign.announcement.or(kept) else { return false };
        let was_absent =
            peer.expires_at.replace(now + self.config.times.election() * VALID_TIMEOUTS).is_none();
        let before = std::mem::replace(&mut peer.version, sign.version);
        if was_absent || before != sign.version {
            self.has_news |=
                was_absent || peer.announcement.as_ref().is_none_or(|it| it.leads != announcement.leads);
            self.board.lock().announced.insert(sign.from, Arc::clone(&announcement));
            peer.announcement = Some(announcement);
        }
        before.incarnation != sign.version.incarnation
    }

    /// Withdraws the announcements of silent peers, and forgets those that are no members.
    pub(super) fn expire(&mut self, now: Instant) {
        for (node, peer) in &mut self.peers {
            if peer.expires_at.take_if(|at| *at <= now).is_some() {
                self.board.lock().announced.remove(node);
                self.has_news = true;
            }
        }
        let catalog = self.config.members.get();
        self.peers.retain(|node, peer| peer.expires_at.is_some() || catalog.node(*node).is_some());
    }

    /// Whether the directories of the cores have become outdated since the last call.
    pub(super) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::CoreId;

    use super::*;
    use crate::route::place::{Layout, Place};

    const NOW: Instant = Instant(0);
    const LATER: Instant = Instant(2_000_000);

    fn started(node: u32, incarnation: u64, adopted: u64) -> Announcer {
        let place = Place { node: NodeId(node), core: CoreId(0) };
        let mut announcer = Announcer::new(Rc::new(Config { place, incarnation, ..Config::for_tests(3) }));
        adopt(&mut announcer, adopted);
        announcer
    }

    fn adopt(announcer: &mut Announcer, adopted: u64) {
        assert!(
            announcer.post(CorePart { adopted, leads: Vec::new(), arrival: None }) && announcer.compose()
        );
    }

    /// Returns whether the sign has the announcement.
    fn send(from: &Announcer, to: &mut Announcer) -> bool {
        let sign = from.sign(to.config.node()).expect("it has composed one");
        to.receive(sign.clone(), NOW);
        sign.announcement.is_some()
    }

    fn adopted_by_first(at: &Announcer) -> Option<u64> {
        at.board.lock().announced.get(&NodeId(1)).map(|it| it.adopted)
    }

    #[test]
    fn an_announcement_is_repeated_until_the_receiving_process_has_it() {
        let (mut one, mut other) = (started(1, 1, 5), started(2, 1, 5));
        assert!(send(&one, &mut other) && send(&one, &mut other));
        send(&other, &mut one);
        other.expire(LATER);
        assert_eq!(adopted_by_first(&other), None);
        assert!(!send(&one, &mut other));
        assert_eq!(adopted_by_first(&other), Some(5), "a short sign ends the absence");
        other = started(2, 2, 5);
        send(&other, &mut one);
        assert!(send(&one, &mut other));
    }

    #[test]
    fn an_older_announcement_counts_only_after_an_absence() {
        let (mut one, mut other) = (started(1, 7, 5), started(2, 1, 5));
        adopt(&mut one, 6);
        send(&one, &mut other);
        let (delayed, wiped) = (started(1, 7, 5), started(1, 1, 0));
        send(&delayed, &mut other);
        send(&wiped, &mut other);
        assert_eq!(adopted_by_first(&other), Some(6));
        other.expire(LATER);
        send(&wiped, &mut other);
        assert_eq!(adopted_by_first(&other), Some(0));
    }

    #[test]
    fn a_catalog_is_announced_when_all_cores_have_it() {
        let mut one =
            Announcer::new(Rc::new(Config { layout: Layout::new(3, 1, 1, 2), ..Config::for_tests(3) }));
        adopt(&mut one, 6);
        assert_eq!(adopted_by_first(&one), Some(0));
        for (adopted, announced) in [(5, 5), (7, 6)] {
            one.board.lock().parts.insert(CoreId(1), CorePart { adopted, leads: Vec::new(), arrival: None });
            one.compose();
            assert_eq!(adopted_by_first(&one), Some(announced));
        }
    }
}
