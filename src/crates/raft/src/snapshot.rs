//! Log compaction, and snapshots for followers that lack compacted entries. The snapshot of a shard is its
//! table.
//!
//! ```text
//!  leader                          follower                           its driver
//!    next entry is compacted
//!    ├─ Ready::snapshots
//!    ├── Snapshot { index, term } ──► is behind? ──── Ready::offer ──► fetches the leader's table,
//!    │   (repeated by each heartbeat)                                  part by part, in the background
//!    │                                 installed ◄──────────────────── makes it durable
//!    │                                 ├─ Persist::restart
//!    ◄── AppendReply { accepted } ─────┘  then_send
//! ```
//!
//! Invariants:
//! - Only entries that are applied and durable on this node are compacted. The driver decides when, since it
//!   owns the table.
//! - A table never reverts committed state. A table that ends at or before the commit index changes nothing.
//!   If the log holds the table's last entry, it keeps the entries after it. Otherwise the log has a
//!   different entry there, or none; since the table's entry is committed, no later entry of this log can be,
//!   and the whole log may be removed.
//! - A table is acknowledged only once it is durable. An offer reaches the driver only once the hard state
//!   with the offer's term is durable. So after a crash, the table is never newer than the hard state.
//! - A crash between the installation of a table and the persist that restarts the log leaves a log that does
//!   not reach the table. Recovery then restarts the log ([`recovered_log`]).
//!
//! Out of scope: the contents of tables and their transfer. Offers may be lost, repeated or outdated, and a
//! table that is newer than the offered one is accepted as well.

use distribkv_base::ids::{Index, NodeId, Term};
use distribkv_base::planted::PlantedBug;

use crate::log::Log;
use crate::progress::Mode;
use crate::ready::{Installed, RecoverError, Recovered, SnapshotNeed, SnapshotOffer, SnapshotOutcome};
use crate::standing::Standing;
use crate::{Body, Raft, RoleState};

/// Messages with this index or a later one are invalid. No log ever reaches it.
const INDEX_MAX: Index = Index(1 << 62);

/// The latest accepted offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Offered {
    offer: SnapshotOffer,
    /// Whether the driver has received it.
    is_delivered: bool,
}

/// Leader side.
impl Raft {
    /// Removes all entries up to an index from the log. A durable table of this node must cover them.
    /// Followers that still lack such entries need the whole table, so a driver should keep some entries
    /// before the table's end.
    ///
    /// # Panics
    /// The index is not applied, or not durable in this node's log.
    pub fn compact(&mut self, index: Index) {
        self.log.compact(index);
    }

    /// Reports the result of sending a table to a follower.
    pub fn snapshot_ended(&mut self, to: NodeId, outcome: SnapshotOutcome) {
        let RoleState::Leader(own) = &mut self.role else { return };
        if let Some(progress) = own.peers.get_mut(&to) {
            progress.end_snapshot(outcome);
        }
    }

    /// Starts to send a table to a follower that lacks compacted entries. A follower without contact for T
    /// has to reconnect first: it may stay away for long, and the table would have to be kept for it.
    pub(super) fn begin_snapshot(&mut self, to: NodeId) {
        let index = self.log.start();
        let RoleState::Leader(own) = &mut self.role else { return };
        let Some(progress) = own.peers.get_mut(&to) else { return };
        if progress.contact_ticks >= self.config.election_ticks || index <= progress.matched() {
            return progress.fetch_failed();
        }
        progress.begin_snapshot(index);
        self.out.snapshots.push(SnapshotNeed { to, index });
        self.offer_snapshot(to);
    }

    /// Repeats the offer to all followers that need a table, because the offer may be lost or the transfer
    /// have failed.
    pub(super) fn repeat_snapshots(&mut self) {
        let RoleState::Leader(own) = &self.role else { return };
        let waits = |mode| matches!(mode, Mode::Snapshot { .. });
        let peers = own.peers.iter().filter(|(_, progress)| waits(progress.mode()));
        let peers: Vec<_> = peers.map(|(&peer, _)| peer).collect();
        for peer in peers {
            self.offer_snapshot(peer);
        }
    }

    fn offer_snapshot(&mut self, to: NodeId) {
        let index = self.log.start();
        if let Some(term) = self.log.term_at(index) {
            self.send(to, Body::Snapshot { index, term });
        }
    }
}

/// Follower side.
impl Raft {
    /// Handles an offer. If this replica already has the entries, it acknowledges them. Otherwise the driver
    /// fetches the table.
    pub(super) fn on_snapshot(&mut self, from: NodeId, index: Index, term: Term) {
        let is_valid = index.0 > 0 && index < INDEX_MAX && term.0 > 0 && term <= self.term;
        if !is_valid || !self.follow_leader(from) || self.writes.is_full() {
            return;
        }
        if self.config.planted.is(PlantedBug::SnapshotAckBeforeDurable) {
            self.acknowledge(from, index);
        }
        if self.config.planted.is(PlantedBug::SnapshotOlderThanLogTruncates) && index <= self.commit {
            return self.accept_offer(SnapshotOffer { from, index, term });
        }
        if index <= self.commit || self.log.term_at(index) == Some(term) {
            self.verified = self.verified.max(index.min(self.log.last_index()));
            self.follow_commit(index);
            return self.acknowledge(from, self.verified);
        }
        self.accept_offer(SnapshotOffer { from, index, term });
    }

    /// Whether an offered table is neither installed nor has failed.
    #[must_use]
    pub fn awaits_table(&self) -> bool {
        self.offered.is_some()
    }

    /// Has the driver fetch a table, unless it has this offer already.
    pub(super) fn accept_offer(&mut self, offer: SnapshotOffer) {
        if self.offered.is_none_or(|before| before.offer != offer) {
            self.offered = Some(Offered { offer, is_delivered: false });
        }
    }

    /// The offer that the next [`crate::Ready`] should contain.
    fn offer_due(&self) -> Option<SnapshotOffer> {
        let offered = self.offered.filter(|offered| !offered.is_delivered)?;
        (self.writes.durable_ballot().0 >= offered.offer.term).then_some(offered.offer)
    }

    /// Whether the next [`crate::Ready`] should contain an offer.
    pub(super) fn has_offer(&self) -> bool {
        self.offer_due().is_some()
    }

    /// Takes the offer for the next [`crate::Ready`].
    pub(super) fn take_offer(&mut self) -> Option<SnapshotOffer> {
        let offer = self.offer_due()?;
        self.offered = Some(Offered { offer, is_delivered: true });
        Some(offer)
    }

    /// Whether this replica should install a table that ends with an entry of this index and term. The driver
    /// checks this before each installation. A table whose term is newer than the durable hard state has to
    /// wait; the leader's next messages bring the hard state up to date.
    #[must_use]
    pub fn wants_table(&self, index: Index, term: Term) -> bool {
        let is_valid = index.0 > 0 && index < INDEX_MAX && term.0 > 0;
        if !is_valid || term > self.writes.durable_ballot().0 {
            return false;
        }
        let leads = matches!(self.role, RoleState::Leader(_));
        if self.config.planted.is(PlantedBug::SnapshotOlderThanLogTruncates) {
            return !leads;
        }
        index > self.commit && !leads
    }

    /// Whether a table that ends with an entry of this index and term may replace a state machine that the
    /// driver lost: either the table ends within the durable log, or [`Raft::wants_table`] is true.
    #[must_use]
    pub fn accepts_table(&self, index: Index, term: Term) -> bool {
        let is_own = index >= self.log.start() && self.log.term_at(index) == Some(term);
        let is_durable = term.0 > 0 && term <= self.writes.durable_ballot().0;
        let leads = matches!(self.role, RoleState::Leader(_));
        (is_own && is_durable && index <= self.log.persisted() && !leads) || self.wants_table(index, term)
    }

    /// Reports that a table from a peer is durable on this node. It ends with an entry of this index and
    /// term. [`Installed`] defines what happens to the state machine. The driver must not release any part of
    /// its log before the next persist.
    ///
    /// # Panics
    /// Neither [`Raft::wants_table`] nor [`Raft::accepts_table`] was true for the table.
    pub fn installed(&mut self, index: Index, term: Term) -> Installed {
        // If the leader's offer went beyond this table, the leader repeats it, and it is handled as a new
        // offer.
        if self.offered.is_some_and(|offered| offered.offer.index <= index || offered.is_delivered) {
            self.offered = None;
        }
        let became = self.take_table(index, term);
        self.finish_recovery();
        match (became, self.leader()) {
            (Installed::Restarted | Installed::Kept, Some(leader)) if leader != self.config.id => {
                self.acknowledge(leader, self.verified);
            }
            (Installed::Restarted | Installed::Kept | Installed::Stale, _) => {}
        }
        became
    }

    /// Reports that the offered table could not be fetched or was invalid. The next offer is handled as a new
    /// one.
    pub fn install_failed(&mut self) {
        self.offered = None;
    }

    fn take_table(&mut self, index: Index, term: Term) -> Installed {
        assert!(index.0 > 0 && index < INDEX_MAX, "installed table has invalid last index {index}");
        assert!(
            term.0 > 0 && term <= self.term,
            "installed table has invalid term {term} in term {}",
            self.term
        );
        if self.config.planted.is(PlantedBug::SnapshotOlderThanLogTruncates) && index > self.log.start() {
            return self.restart_at(index, term);
        }
        let is_held = self.log.term_at(index) == Some(term);
        if is_held && index > self.log.start() {
            if !self.log.install_table(index) {
                self.out.restart = Some((index, term));
            }
            self.commit = self.commit.max(index);
            self.verified = self.verified.max(self.commit);
            return Installed::Kept;
        }
        if self.wants_table(index, term) { self.restart_at(index, term) } else { Installed::Stale }
    }

    fn restart_at(&mut self, index: Index, term: Term) -> Installed {
        self.writes.mark_overwritten(Index(1));
        self.log.restart(index, term);
        self.out.restart = Some((index, term));
        self.out.hard_state.commit = self.out.hard_state.commit.min(index);
        self.commit = index;
        self.verified = index;
        Installed::Restarted
    }
}

/// The recovered log and, if the log has to restart after the table, the new start to persist.
pub(super) fn recovered_log(recovered: &Recovered) -> Result<(Log, Option<(Index, Term)>), RecoverError> {
    let Recovered { hard_state, standing, table, terms, last_index, .. } = recovered;
    let first = terms.first().map_or(last_index.next(), |first| first.0);
    if first > table.0.next() {
        return Err(RecoverError::Gap { table: table.0, first });
    }
    let is_reached = *last_index >= table.0;
    let run = terms.iter().take_while(|run| run.0 <= table.0).last();
    let is_equal = first == table.0.next() || run.is_some_and(|run| run.1 == table.1);
    if is_reached && is_equal {
        return Ok((Log::new(table.0, table.1, terms.clone(), *last_index), None));
    }
    if is_reached && hard_state.commit >= table.0 && *standing == Standing::Whole {
        return Err(RecoverError::TableContradicted { index: table.0 });
    }
    Ok((Log::new(table.0, table.1, Vec::new(), table.0), Some(*table)))
}
