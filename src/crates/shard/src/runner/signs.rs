//! What a core does for the signs of life: it posts its part of the announcement, and on the core of the
//! system group sends and receives them.

use distribkv_base::ids::NodeId;
use distribkv_base::level::Level;
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::admission::board::CorePart;
use distribkv_cluster::hint::{Hint, HintKind};
use distribkv_cluster::members::placement::LedShard;
use distribkv_cluster::place::system_group;
use distribkv_env::{Env, Instant};

use super::announcer::coarse;
use super::core::{Core, LOG_TARGET};
use super::event::MeshItem;
use super::presence::silence_at_absence;
use crate::replica::Replica;
use crate::route::parcel::Parcel;
use crate::route::sign::Sign;
use crate::runner_config::Config;
use crate::turn::{Notice, Turn};

impl<E: Env> Core<E> {
    pub(super) fn tick_presence(&mut self, turn: &mut Turn<'_>) {
        if self.presence.as_mut().is_some_and(|presence| presence.tick(turn.now, &mut turn.out.notices)) {
            self.announcer.expire(turn.now);
            self.compose(turn.now);
            if self.announcer.take_link_news() {
                turn.out.notices.push(Notice::Links);
            }
            self.send_signs();
            self.help_cut_members(turn.now);
        }
    }

    /// Passes on what members may lack because of their cut links.
    fn help_cut_members(&mut self, now: Instant) {
        let catalog = self.config.members.get();
        for to in catalog.listed().map(|member| member.id) {
            for hearsay in self.announcer.hearsay(to) {
                self.routes.try_link(to, Parcel::Hearsay(hearsay));
            }
            if self.announcer.offers_catalog(to, catalog.revision, now) {
                self.routes.try_link(to, Parcel::Members(catalog.clone()));
            }
        }
    }

    pub(super) fn check_disk(&mut self, now: Instant) {
        let stalled = self.shards.stalled_lanes(now);
        if (std::mem::replace(&mut self.stalled_lanes, stalled) > 0) == (stalled > 0) {
            return;
        }
        self.is_part_outdated = true;
        let core = self.config.core();
        if stalled > 0 {
            tracing::warn!(target: LOG_TARGET, %core, "the disk is stalled: a write of the log does not end");
        } else {
            tracing::info!(target: LOG_TARGET, %core, "the stalled disk continues");
        }
    }

    pub(super) fn are_signs_due(&self, now: Instant) -> bool {
        self.presence.as_ref().is_some_and(|presence| presence.are_signs_due(now))
    }

    pub(super) fn level(&self) -> Level {
        self.offers.recorded.finalization().level()
    }

    /// Returns whether the own announcement has changed.
    fn compose(&mut self, now: Instant) -> bool {
        let level = self.level();
        level >= Level::PLACEMENT && self.announcer.compose(level, now)
    }

    pub(super) fn take_sign(&mut self, sign: Sign, turn: &mut Turn<'_>) {
        let (Some(presence), from) = (&mut self.presence, sign.from) else { return };
        presence.receive(from, sign.version.incarnation, turn.now, &mut turn.out.notices);
        // A node that has just started needs the leaders.
        if self.announcer.receive(sign, turn.now) && self.routes.directory().has_placement() {
            self.send_alive(from);
        }
    }

    /// Updates this core's part of the announcement. With placement, calls and moves wait for a change, so
    /// it is announced at once.
    pub(super) fn post_part(&mut self, now: Instant) {
        let leads = self.shards.iter().filter_map(Replica::led_shard);
        let leads = leads.map(|led| LedShard { bytes: coarse(led.bytes), ..led }).collect();
        if self.lingering.is_empty() {
            self.adopted = self.config.members.get().revision;
        }
        let applied =
            self.shards.iter().filter_map(|it| it.lagging_arrival(&self.config)).reduce(u64::wrapping_add);
        let arrival = applied.map(|applied| applied.wrapping_add(self.announcer.fetched_bytes));
        let part = CorePart {
            adopted: self.adopted,
            leads,
            arrival,
            is_disk_stalled: self.stalled_lanes > 0,
            written: self.shards.written(),
            copied: self.announcer.fetched_bytes,
            faults: self.shards.iter().flat_map(Replica::faults).copied().collect(),
            settled: self.shards.iter().filter_map(|it| it.settled_move(&self.config)).collect(),
        };
        if !self.announcer.post(part) || !self.routes.directory().has_placement() {
            return;
        }
        match self.routes.core_of(system_group(self.config.layout.shards)) {
            core if core == self.config.core() => self.announce_change(now),
            core => self.routes.push_mesh(core, MeshItem::Notice(Notice::Posted)),
        }
    }

    pub(super) fn announce_change(&mut self, now: Instant) {
        if self.compose(now) {
            self.send_signs();
        }
    }

    fn send_signs(&mut self) {
        for member in &self.config.members.get().members {
            self.send_alive(member.id);
        }
    }

    fn send_alive(&mut self, to: NodeId) {
        let Config { incarnation, layout, .. } = *self.config;
        let (shard, from) = (system_group(layout.shards), self.config.node());
        let is_alive = self.is_entitled && !self.stalls.suspects();
        if to != from && is_alive {
            let hint = Parcel::Hint(Hint { shard, from, kind: HintKind::Alive { incarnation } });
            self.routes.try_link(to, self.announcer.sign(to).map_or(hint, Parcel::Sign));
        }
    }

    pub(super) fn note_presence(&mut self, node: NodeId, is_present: bool) {
        if self.config.planted.is(PlantedBug::WakeUpMissed) && !is_present {
            return;
        }
        self.shards.set_present(node, is_present);
        if !is_present {
            self.shards.suspect(node, silence_at_absence(&self.config.times));
            // An idle link notices a lost peer only when it sends.
            self.send_alive(node);
        }
    }
}
