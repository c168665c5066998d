//! The part of the state that is always in memory: revisions, totals, leases and alarms.
//!
//! ```text
//! ledger  revision: u64 │ compacted: option of u64 │ keys: u64 │ hash: u64 │ live, written, dropped: sums │
//!         alarms: list of u64 │ leases: list of (id: i64 │ ttl: u64 │ load: u64)
//! sums    entries: u64 │ bytes: u64 │ digest: u64
//! ```
//!
//! Invariant: the ledger depends only on the applied entries, never on the time of merges.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use distribkv_base::codec::{DecodeError, Reader, Sink};
use distribkv_base::ids::Revision;
use xxhash_rust::xxh64::xxh64;

use super::answer::Refusal;
use super::limits::{ALARMS_MAX, LEASE_SIZE_BYTES, LEASES_MAX};
use super::mirror::{Mirror, MirrorStatus, Stage};
use super::request::{Alarm, LeaseId};
use crate::engine::Sums;

/// Revisions, totals, leases and alarms.
#[derive(Clone, Default)]
pub(super) struct Ledger {
    pub(super) revision: Revision,
    /// The revision of the last compaction.
    pub(super) compaction: Option<Revision>,
    /// The number of live keys.
    pub(super) keys: u64,
    /// The hash of all changes.
    pub(super) hash: u64,
    /// The totals of the current entries and attachments.
    pub(super) live: Sums,
    /// The totals of all history and change entries ever written.
    pub(super) written: Sums,
    /// The compacted part of `written`.
    pub(super) dropped: Sums,
    pub(super) alarms: BTreeSet<Alarm>,
    pub(super) leases: Leases,
    /// The trailer stores these two.
    pub(super) is_closed: bool,
    pub(super) mirror: Option<Box<Mirror>>,
}

/// All leases.
#[derive(Clone, Default)]
pub(super) struct Leases {
    by_id: BTreeMap<LeaseId, Lease>,
    digest: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) ttl: u64,
    /// The [cost](super::limits::delete_cost) of deleting its keys.
    pub(super) load: u64,
}

/// Continues a hash with a number.
pub(super) fn chain(hash: u64, number: u64) -> u64 {
    xxh64(&number.to_le_bytes(), hash)
}

impl Ledger {
    /// The compacted revision, or 0.
    pub(super) fn compacted(&self) -> Revision {
        self.compaction.unwrap_or_default()
    }

    /// The totals of all entries that are not compacted.
    pub(super) fn sums(&self) -> Sums {
        self.live.plus(self.written).minus(self.dropped)
    }

    /// The size that a quota limits: those entries and the leases.
    pub(super) fn used_bytes(&self) -> u64 {
        self.sums().bytes + self.leases.bytes() as u64
    }

    pub(super) fn digest(&self) -> u64 {
        let parts = [self.revision.0, self.compacted().0, self.keys, self.sums().digest, self.leases.digest];
        parts
            .into_iter()
            .chain(self.alarms.iter().map(|alarm| alarm.member))
            .chain(self.mirror.iter().flat_map(|it| [it.stage as u64, it.epoch, it.source, it.base.0]))
            .fold(self.hash ^ u64::from(self.is_closed), chain)
    }

    pub(super) fn stage(&self) -> Stage {
        self.mirror.as_ref().map_or(Stage::Serving, |mirror| mirror.stage)
    }

    /// The revision after the base of a mirror, or else 0. No earlier one has its events.
    pub(super) fn first_replayed(&self) -> Revision {
        let base = self.mirror.as_ref().map(|mirror| mirror.base).filter(|base| *base > Revision(1));
        base.map_or(Revision(0), Revision::next)
    }

    pub(super) fn status(&self, leases: Vec<(LeaseId, u64)>) -> MirrorStatus {
        MirrorStatus {
            mirror: self.mirror.as_deref().cloned().unwrap_or_default(),
            revision: self.revision,
            compacted: self.compacted(),
            keys: self.keys,
            lease_count: self.leases.by_id.len() as u64,
            leases,
        }
    }

    /// Continues at a revision without any history. This is how a restore opens a closed keyspace.
    pub(super) fn restart_at(&mut self, revision: Revision) {
        (self.revision, self.compaction, self.dropped) = (revision, Some(revision), self.written);
        self.is_closed = false;
    }

    /// Raises or clears an alarm. Returns it, unless there was none to clear.
    pub(super) fn set_alarm(&mut self, alarm: Alarm, is_raised: bool) -> Result<Option<Alarm>, Refusal> {
        if !is_raised {
            return Ok(self.alarms.take(&alarm));
        }
        if self.alarms.len() >= ALARMS_MAX && !self.alarms.contains(&alarm) {
            return Err(Refusal::TooMany);
        }
        self.alarms.insert(alarm);
        Ok(Some(alarm))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.u64(self.revision.0);
        out.option(self.compaction.as_ref(), |out, revision| out.u64(revision.0));
        out.u64(self.keys);
        out.u64(self.hash);
        for sums in [self.live, self.written, self.dropped] {
            for number in [sums.keys, sums.bytes, sums.digest] {
                out.u64(number);
            }
        }
        out.count(self.alarms.len());
        for alarm in &self.alarms {
            out.u64(alarm.member);
        }
        out.count(self.leases.by_id.len());
        for (id, lease) in &self.leases.by_id {
            for number in [id.0.cast_unsigned(), lease.ttl, lease.load] {
                out.u64(number);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            revision: Revision(reader.u64()?),
            compaction: reader.option(Reader::u64)?.map(Revision),
            keys: reader.u64()?,
            hash: reader.u64()?,
            live: take_sums(reader)?,
            written: take_sums(reader)?,
            dropped: take_sums(reader)?,
            alarms: reader.list(Reader::u64)?.into_iter().map(|member| Alarm { member }).collect(),
            leases: Leases::decode(reader)?,
            is_closed: false,
            mirror: None,
        })
    }
}

fn take_sums(reader: &mut Reader) -> Result<Sums, DecodeError> {
    Ok(Sums { keys: reader.u64()?, bytes: reader.u64()?, digest: reader.u64()? })
}

impl Leases {
    pub(super) fn get(&self, id: LeaseId) -> Result<Lease, Refusal> {
        self.by_id.get(&id).copied().ok_or(Refusal::LeaseNotFound)
    }

    pub(super) fn bytes(&self) -> usize {
        self.by_id.len() * LEASE_SIZE_BYTES
    }

    /// The ids in order, with their times to live.
    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (LeaseId, u64)> {
        self.by_id.iter().map(|(id, lease)| (*id, lease.ttl))
    }

    /// The ids after one, or all of them, in order.
    pub(super) fn ids_after(&self, last: Option<LeaseId>) -> impl Iterator<Item = LeaseId> {
        self.by_id
            .range((last.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
            .map(|(id, _)| *id)
    }

    pub(super) fn grant(&mut self, id: LeaseId, ttl: u64) -> Result<(), Refusal> {
        if id == LeaseId::NONE {
            return Err(Refusal::LeaseNotFound);
        }
        if self.by_id.contains_key(&id) {
            return Err(Refusal::LeaseExists);
        }
        if self.by_id.len() >= LEASES_MAX {
            return Err(Refusal::TooMany);
        }
        self.by_id.insert(id, Lease { ttl, load: 0 });
        self.digest ^= digest_of(id, ttl);
        Ok(())
    }

    pub(super) fn remove(&mut self, id: LeaseId) {
        self.digest ^= self.by_id.remove(&id).map_or(0, |lease| digest_of(id, lease.ttl));
    }

    /// Sets the time to live of a lease, which need not exist. 0 removes it, unless it has keys.
    pub(super) fn set(&mut self, id: LeaseId, ttl: u64) {
        let load = self.by_id.get(&id).map_or(0, |lease| lease.load);
        if ttl > 0 || load == 0 {
            self.remove(id);
        }
        if ttl > 0 {
            self.by_id.insert(id, Lease { ttl, load });
            self.digest ^= digest_of(id, ttl);
        }
    }

    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    /// Changes the load of a lease.
    pub(super) fn add_load(&mut self, id: LeaseId, cost: i64) {
        if let Some(lease) = self.by_id.get_mut(&id) {
            lease.load = lease.load.saturating_add_signed(cost);
        }
    }

    pub(super) fn clear_loads(&mut self) {
        for lease in self.by_id.values_mut() {
            lease.load = 0;
        }
    }

    fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let leases = reader.list(|reader| {
            Ok((LeaseId(reader.u64()?.cast_signed()), Lease { ttl: reader.u64()?, load: reader.u64()? }))
        })?;
        let by_id = BTreeMap::from_iter(leases);
        let digest = by_id.iter().fold(0, |digest, (id, lease)| digest ^ digest_of(*id, lease.ttl));
        Ok(Self { by_id, digest })
    }
}

impl MirrorStatus {
    /// The digest of distinct leases with their times to live.
    #[must_use]
    pub fn digest_of(leases: &[(LeaseId, u64)]) -> u64 {
        leases.iter().fold(0, |digest, (id, ttl)| digest ^ digest_of(*id, *ttl))
    }
}

fn digest_of(id: LeaseId, ttl: u64) -> u64 {
    chain(chain(0, id.0.cast_unsigned()), ttl)
}
