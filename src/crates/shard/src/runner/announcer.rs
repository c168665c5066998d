//! Exchanges announcements with the other nodes, on the core of the system group.
//!
//! Each sign of life acknowledges the receiver's announcement, which is repeated only until then. So the
//! signs of an idle cluster are short, whatever its number of shards.
//!
//! From [`Level::VERDICTS`] on, a node passes on the announcements that a peer lacks. So both ends of a cut
//! link know that the other one runs, and all nodes have the same view.
//!
//! Invariants:
//! - While a peer is present, no older announcement replaces its latest one. After that any does, because a
//!   new data directory counts its incarnations again.
//! - The own announcement names a catalog only when every core has adopted it.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_base::level::Level;
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::admission::board::{Board, CorePart};
use distribkv_cluster::members::placement::{Announcement, Health, Links, STANDSTILL_TIMEOUTS, Site};
use distribkv_env::Instant;

use crate::route::sign::{Hearsay, Sign, Version};
use crate::runner_config::Config;

/// The election timeouts for which an announcement outlasts the last sign of life. A node that is merely
/// busy loses its leaderships before that.
const VALID_TIMEOUTS: u32 = 2;
/// The least time for which a copy counts as advancing. Cores post their progress once a second.
const COPYING_MIN: Duration = Duration::from_secs(3);
/// The time after which a catalog is sent again. A peer with a full or stalled disk cannot adopt it.
const OFFER_INTERVAL: Duration = Duration::from_secs(5);
/// The leading bits that announced sizes keep, so that they rarely change.
const SIZE_BITS: u32 = 5;

#[derive(Default)]
struct Peer {
    announcement: Option<Arc<Announcement>>,
    version: Version,
    /// The version that it has of the own announcement.
    received: Version,
    /// `None`: this node does not hear it.
    expires_at: Option<Instant>,
    /// Meanwhile: the node that has last passed on its announcement, and since when any has.
    hearsay: Option<(NodeId, Instant)>,
    /// The revision of the last catalog that it was sent, and when.
    offered: Option<(u64, Instant)>,
}

impl Peer {
    fn heard(&self) -> Option<&Arc<Announcement>> {
        self.expires_at.and(self.announcement.as_ref())
    }
}

pub(super) struct Announcer {
    config: Rc<Config>,
    pub(super) board: Board,
    pub(super) zone: String,
    pub(super) room_bytes: u64,
    /// The advance of this core's fetches.
    pub(super) fetched_bytes: u64,
    own: Option<Arc<Announcement>>,
    version: Version,
    peers: BTreeMap<NodeId, Peer>,
    /// Whether a peer has come or gone, or leads other shards.
    has_news: bool,
    /// The advance of the node's fetches, and the time until which it counts as recent.
    copied: (u64, Instant),
    /// The cut links that the cores know.
    links: Links,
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
            copied: (0, Instant(0)),
            links: Links::default(),
            config,
        }
    }

    /// On any core: sets its part of the own announcement. Returns whether that has changed.
    pub(super) fn post(&self, part: CorePart) -> bool {
        let parts = &mut self.board.lock().parts;
        // The writes count only during a stall, and then the next regular sign is early enough.
        let old = parts.remove(&self.config.core()).map(|old| CorePart { written: part.written, ..old });
        let has_changed = old.as_ref() != Some(&part);
        parts.insert(self.config.core(), part);
        has_changed
    }

    fn health(&mut self, now: Instant) -> Health {
        let (posted, election) = (self.board.lock(), self.config.times.election());
        let parts = || posted.parts.values();
        let sum = |value: fn(&CorePart) -> u64| parts().map(value).fold(0, u64::wrapping_add);
        let copied = sum(|part| part.copied);
        if copied != self.copied.0 {
            self.copied = (copied, now + (election * STANDSTILL_TIMEOUTS).max(COPYING_MIN));
        }
        // The links of a node that starts come up one after the other.
        let is_cut = |peer: &Peer| peer.hearsay.is_some_and(|(_, since)| now.since(since) >= election);
        Health {
            cut_from: self.peers.iter().filter(|(_, peer)| is_cut(peer)).map(|(node, _)| *node).collect(),
            stalled_at: parts().any(|part| part.is_disk_stalled).then(|| sum(|part| part.written)),
            copied,
            is_copying: now < self.copied.1,
            faults: parts().flat_map(|part| &part.faults).copied().collect(),
            settled: parts().flat_map(|part| &part.settled).copied().collect(),
        }
    }

    /// Updates the own announcement from the parts of all cores. Returns whether it has changed.
    pub(super) fn compose(&mut self, level: Level, now: Instant) -> bool {
        let health = (level >= Level::VERDICTS).then(|| self.health(now));
        let (mut posted, layout) = (self.board.lock(), self.config.layout);
        let is_complete = posted.parts.len() == layout.cores as usize;
        let oldest = posted.parts.values().map(|part| part.adopted).min().unwrap_or(0);
        let catalog = self.config.members.get();
        let is_unheard = |node: &NodeId| {
            *node != self.config.node() && self.peers.get(node).is_none_or(|peer| peer.expires_at.is_none())
        };
        let names_unheard = catalog.placement().is_some() || health.is_some();
        let members = catalog.listed().filter(|_| names_unheard).map(|member| member.id);
        let own = Announcement {
            site: Site { zone: self.zone.clone(), lanes: layout.lanes, is_spread: layout.is_spread },
            adopted: if is_complete { oldest } else { 0 },
            room_bytes: coarse(self.room_bytes),
            leads: posted.parts.values().flat_map(|part| &part.leads).copied().collect(),
            unheard: members.filter(is_unheard).collect(),
            arrival: posted.parts.values().filter_map(|part| part.arrival).reduce(u64::wrapping_add),
            health,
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

    /// The announcements that a peer lacks, and that this node has heard itself.
    pub(super) fn hearsay(&self, to: NodeId) -> Vec<Hearsay> {
        let lacking = self.peers.get(&to).and_then(Peer::heard).filter(|it| it.health.is_some());
        let tell = |about: &NodeId| {
            let peer = self.peers.get(about)?;
            let announcement = Arc::clone(peer.heard()?);
            Some(Hearsay { from: self.config.node(), about: *about, version: peer.version, announcement })
        };
        lacking.into_iter().flat_map(|it| &it.unheard).filter_map(tell).collect()
    }

    /// Whether to send a peer this revision of the catalog now, because it may lack the link for it.
    pub(super) fn offers_catalog(&mut self, node: NodeId, revision: u64, now: Instant) -> bool {
        let is_cut = self.links.cut().any(|(one, other)| one == node || other == node);
        let Some(peer) = self.peers.get_mut(&node).filter(|_| is_cut) else { return false };
        let is_due = peer.heard().is_some_and(|it| it.adopted < revision && it.health.is_some())
            && peer.offered.is_none_or(|(sent, at)| sent < revision || now.since(at) >= OFFER_INTERVAL);
        if is_due {
            peer.offered = Some((revision, now));
        }
        is_due
    }

    pub(super) fn receive_hearsay(&mut self, hearsay: Hearsay, now: Instant) {
        let Hearsay { from, about, version, announcement } = hearsay;
        let is_member = about != self.config.node() && self.config.members.get().member(about).is_some();
        if !is_member || !self.hears(from, about) {
            return;
        }
        let peer = self.peers.entry(about).or_default();
        // A new data directory counts its incarnations again.
        let is_outdated = |(by, _)| {
            version < peer.version && (by != from || version.incarnation == peer.version.incarnation)
        };
        if peer.expires_at.is_some() || peer.hearsay.is_some_and(is_outdated) {
            return;
        }
        peer.hearsay = Some((from, peer.hearsay.map_or(now, |(_, since)| since)));
        (peer.version, peer.announcement) = (version, Some(Arc::clone(&announcement)));
        let mut posted = self.board.lock();
        posted.announced.insert(about, announcement);
        posted.unheard.insert(about);
    }

    /// Whether this node hears a peer, and that peer hears another one.
    fn hears(&self, peer: NodeId, other: NodeId) -> bool {
        self.peers.get(&peer).and_then(Peer::heard).is_some_and(|it| !it.unheard.contains(&other))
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
            let mut posted = self.board.lock();
            posted.announced.insert(sign.from, Arc::clone(&announcement));
            posted.unheard.remove(&sign.from);
            (peer.announcement, peer.hearsay) = (Some(announcement), None);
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
        let told = self.peers.iter().filter_map(|(node, peer)| Some((*node, peer.hearsay?.0)));
        for (node, by) in told.collect::<Vec<_>>() {
            if self.hears(by, node) && catalog.member(node).is_some() {
                continue;
            }
            // A cut link stays cut if only this witness is lost.
            let other = self.peers.keys().copied().find(|it| self.hears(*it, node) && *it != node);
            let other =
                other.filter(|it| catalog.member(node).is_some() && self.knows(*it, catalog.revision));
            let Some(peer) = self.peers.get_mut(&node) else { continue };
            peer.hearsay = other.zip(peer.hearsay.map(|(_, since)| since));
            if peer.hearsay.is_none() {
                let mut posted = self.board.lock();
                posted.announced.remove(&node);
                posted.unheard.remove(&node);
            }
        }
        self.peers.retain(|node, peer| peer.expires_at.is_some() || catalog.node(*node).is_some());
    }

    /// Whether a peer would name every member that it does not hear.
    fn knows(&self, peer: NodeId, revision: u64) -> bool {
        let heard = self.peers.get(&peer).and_then(Peer::heard);
        heard.is_some_and(|it| it.health.is_some() && it.adopted >= revision)
    }

    /// Whether other links are cut than at the last call.
    pub(super) fn take_link_news(&mut self) -> bool {
        let links = Links::of(&self.board.lock().announced);
        std::mem::replace(&mut self.links, links) != self.links
    }

    /// Whether the directories of the cores have become outdated since the last call.
    pub(super) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::CoreId;
    use distribkv_cluster::place::{Layout, Place};

    use super::*;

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
            announcer.post(CorePart { adopted, ..CorePart::default() })
                && announcer.compose(Level::LATEST, NOW)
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
    fn a_link_is_cut_while_a_third_node_hears_its_other_end() {
        let [one, mut two, mut three] = [1, 2, 3].map(|node| started(node, 1, 5));
        send(&one, &mut three);
        send(&two, &mut three);
        three.compose(Level::LATEST, NOW);
        send(&three, &mut two);
        for hearsay in three.hearsay(NodeId(2)) {
            two.receive_hearsay(hearsay, NOW);
        }
        assert_eq!(adopted_by_first(&two), Some(5));
        assert!(!two.board.lock().heard().contains_key(&NodeId(1)));
        assert_eq!((two.health(NOW).cut_from, two.health(LATER).cut_from), (vec![], vec![NodeId(1)]));
        three.expire(LATER);
        three.compose(Level::LATEST, LATER);
        send(&three, &mut two);
        two.expire(NOW);
        assert_eq!((adopted_by_first(&two), two.health(LATER).cut_from), (None, vec![]));
    }

    #[test]
    fn a_catalog_is_announced_when_all_cores_have_it() {
        let mut one =
            Announcer::new(Rc::new(Config { layout: Layout::new(3, 1, 1, 2), ..Config::for_tests(3) }));
        adopt(&mut one, 6);
        assert_eq!(adopted_by_first(&one), Some(0));
        for (adopted, announced) in [(5, 5), (7, 6)] {
            one.board.lock().parts.insert(CoreId(1), CorePart { adopted, ..CorePart::default() });
            one.compose(Level::LATEST, NOW);
            assert_eq!(adopted_by_first(&one), Some(announced));
        }
    }
}
