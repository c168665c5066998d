//! Detects failed nodes on behalf of all sleeping groups, which exchange no heartbeats.
//!
//! The core of the system group sends a sign of life to each peer about four times in an election timeout.
//! It reports to all cores of its node when a peer becomes silent, restarts or returns. A group sleeps only
//! while its members are present.
//!
//! One message for each pair of cores would wake every core, and would depend on the peer's layout. Instead,
//! a call that gets no answer wakes a group whose leader has only lost its core or its link.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_base::ids::NodeId;
use distribkv_env::Instant;

use crate::runner_config::Times;
use crate::turn::Notice;

struct Peer {
    incarnation: u64,
    silent_at: Instant,
}

/// The peers that are present, and the time of the next signs of life.
pub(super) struct Presence {
    /// A multiple of the heartbeat interval, so that heartbeats and signs of life share their frames.
    interval: Duration,
    grace: Duration,
    send_at: Instant,
    peers: BTreeMap<NodeId, Peer>,
}

/// The silence that sleeping replicas count when a peer is reported absent. With regular heartbeats, they
/// would have counted at most as much by then.
pub(super) fn silence_at_absence(times: &Times) -> Duration {
    times.election() / 4 + times.heartbeat()
}

impl Presence {
    pub(super) fn new(times: &Times) -> Self {
        let interval = times.heartbeat() * (times.election_ticks / 4).div_ceil(times.heartbeat_ticks).max(1);
        Self { interval, grace: times.election() / 4, send_at: Instant(0), peers: BTreeMap::new() }
    }

    /// Records a sign of life.
    pub(super) fn receive(&mut self, node: NodeId, incarnation: u64, now: Instant, out: &mut Vec<Notice>) {
        let silent_at = now + self.interval + self.grace;
        let before = self.peers.insert(node, Peer { incarnation, silent_at }).map(|peer| peer.incarnation);
        if before != Some(incarnation) {
            out.extend(before.map(|_| Notice::Presence { node, is_present: false }));
            out.push(Notice::Presence { node, is_present: true });
        }
    }

    /// Reports the peers that have become silent. Returns whether signs of life are due.
    pub(super) fn tick(&mut self, now: Instant, out: &mut Vec<Notice>) -> bool {
        let silent = self.peers.extract_if(.., |_, peer| peer.silent_at <= now);
        out.extend(silent.map(|(node, _)| Notice::Presence { node, is_present: false }));
        let (is_due, interval) = (self.are_signs_due(now), self.interval.as_micros() as u64);
        self.send_at = Instant((now.0 / interval + 1) * interval);
        is_due
    }

    pub(super) fn are_signs_due(&self, now: Instant) -> bool {
        self.send_at <= now
    }

    /// The time at which [`Self::tick`] is needed.
    pub(super) fn due_at(&self) -> Instant {
        self.peers.values().map(|peer| peer.silent_at).fold(self.send_at, Instant::min)
    }
}
