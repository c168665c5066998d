//! Checks and applies the commands of a [mirror](super::mirror): first all keys are looked up, then written.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;

use super::answer::Refusal;
use super::check::check_key;
use super::entries::{Version, current_key, data_of};
use super::key_value::{KeyValue, LeaseId};
use super::ledger::Ledger;
use super::limits::{ADVANCE_REVISION_MAX, LEASES_MAX};
use super::mirror::{Mirror, MirrorCommand, Step};
use super::plan::Write;
use super::reader::{Reader, Stop};
use super::store::Store;
use crate::engine::table::Data;

/// The longest time to live of etcd, in seconds.
const TTL_MAX: u64 = 9_000_000_000;
/// The most bytes of the texts in a record.
const TEXT_BYTES_MAX: usize = 64 << 10;
/// The later keys whose blocks are requested together with a missing one.
const LOOK_AHEAD: usize = 64;

impl MirrorCommand {
    /// The most keys of a load, or leases, in one command. They are written in one step.
    pub const ITEMS_MAX: usize = 1024;

    pub(super) fn check(&self) -> Result<(), Refusal> {
        let require = |holds: bool, refusal| if holds { Ok(()) } else { Err(refusal) };
        let is_lease = |(lease, ttl): &(LeaseId, u64)| *lease != LeaseId::NONE && *ttl <= TTL_MAX;
        match &self.step {
            Step::Begin { base, .. } if base.0 > ADVANCE_REVISION_MAX => Err(Refusal::FutureRevision),
            Step::Begin { address, .. } | Step::Follow { address } | Step::Close { address } => {
                require(address.len() <= TEXT_BYTES_MAX, Refusal::TooMany)
            }
            Step::Users { operators, .. } => {
                let bytes: usize = operators.iter().map(|name| name.len() + 4).sum();
                require(bytes <= TEXT_BYTES_MAX, Refusal::TooMany)
            }
            Step::Load(keys) => {
                require(keys.len() <= Self::ITEMS_MAX, Refusal::TooManyOps)?;
                require(keys.is_sorted_by(|a, b| a.key < b.key), Refusal::DuplicateKey)?;
                keys.iter().try_for_each(check_version)
            }
            Step::Leases(leases) => {
                require(leases.len() <= Self::ITEMS_MAX, Refusal::TooManyOps)?;
                require(leases.iter().all(is_lease), Refusal::LeaseNotFound)
            }
            Step::Replay { changes, leases, .. } => {
                require(leases.iter().all(|it| is_lease(it) && it.1 > 0), Refusal::LeaseNotFound)?;
                require(leases.is_sorted_by(|a, b| a.0 < b.0), Refusal::LeaseExists)?;
                let follows =
                    |a: &KeyValue, b: &KeyValue| b.mod_revision.0.wrapping_sub(a.mod_revision.0) <= 1;
                require(changes.is_sorted_by(follows), Refusal::FutureRevision)?;
                let distinct: BTreeSet<_> = changes.iter().map(|kv| (kv.mod_revision, &kv.key)).collect();
                require(distinct.len() == changes.len(), Refusal::DuplicateKey)?;
                changes.iter().try_for_each(check_version)
            }
            Step::Compact(_) | Step::Report { .. } | Step::Fence | Step::Seal { .. } => Ok(()),
            Step::Promote { .. } | Step::Reopen => Ok(()),
        }
    }

    /// Whether it adds keys.
    pub(super) fn grows(&self) -> bool {
        self.keys().iter().any(|kv| kv.version > 0)
    }

    fn keys(&self) -> &[KeyValue] {
        match &self.step {
            Step::Load(keys) | Step::Replay { changes: keys, .. } => keys,
            _ => &[],
        }
    }

    fn leases(&self) -> &[(LeaseId, u64)] {
        match &self.step {
            Step::Leases(leases) | Step::Replay { leases, .. } => leases,
            _ => &[],
        }
    }
}

fn check_version(kv: &KeyValue) -> Result<(), Refusal> {
    let is_version =
        (Revision(1)..=kv.mod_revision).contains(&kv.create_revision) && kv.version <= ADVANCE_REVISION_MAX;
    if kv.version == 0 || is_version { check_key(&kv.key) } else { Err(Refusal::FutureRevision) }
}

fn version_of(kv: &KeyValue) -> Option<Version> {
    let KeyValue { create_revision, mod_revision, version, .. } = *kv;
    let data = || Data::Inline(data_of(kv.lease, &kv.value));
    (version > 0).then(|| Version { data: data(), create_revision, mod_revision, version })
}

/// The progress of a command.
pub(super) struct MirrorWrites {
    next: Mirror,
    /// The number of the command's keys that were looked up.
    looked_up: usize,
    /// The versions that the planned writes leave.
    planned: BTreeMap<Bytes, Option<Version>>,
    /// Each write with its revision.
    writes: VecDeque<(Revision, Write)>,
    /// The digest of the state, once the writes have begun.
    pub(super) digest_before: Option<u64>,
}

fn has_future_revision(step: &Step, store: &Store) -> bool {
    if store.planted.is(PlantedBug::MirrorRevisionSkipped) && matches!(step, Step::Replay { .. }) {
        return false;
    }
    let revision = store.ledger.revision;
    match step {
        Step::Load(keys) => keys.iter().any(|kv| kv.mod_revision > revision),
        Step::Replay { changes, .. } => changes.first().is_some_and(|it| it.mod_revision > revision.next()),
        Step::Promote { skipped } => revision.0.saturating_add(*skipped) > ADVANCE_REVISION_MAX,
        _ => false,
    }
}

impl MirrorWrites {
    /// Makes the checks that need no keys.
    pub(super) fn begin(command: &MirrorCommand, store: &Store) -> Result<Self, Refusal> {
        let ledger = &store.ledger;
        let next = command.next(&ledger.status(Vec::new()), ledger.leases.digest(), store.planted);
        let next = next.ok_or(Refusal::Mirror)?;
        let is_new = |(lease, ttl): &&(LeaseId, u64)| *ttl > 0 && ledger.leases.get(*lease).is_err();
        if ledger.leases.iter().len() + command.leases().iter().filter(is_new).count() > LEASES_MAX {
            return Err(Refusal::TooMany);
        }
        if has_future_revision(&command.step, store) {
            return Err(Refusal::FutureRevision);
        }
        let (looked_up, planned, writes, digest_before) = Default::default();
        Ok(Self { next, looked_up, planned, writes, digest_before })
    }

    /// Continues to look up the keys.
    pub(super) fn decide(
        &mut self,
        command: &MirrorCommand,
        reader: &mut Reader<'_>,
        store: &Store,
    ) -> Result<(), Stop> {
        while let Some(kv) = command.keys().get(self.looked_up) {
            if let Err(stop) = self.plan(command, kv, reader, store) {
                for later in command.keys()[self.looked_up..].iter().take(LOOK_AHEAD) {
                    drop(reader.get(&current_key(&later.key)));
                }
                return Err(stop);
            }
            self.looked_up += 1;
            reader.advanced(kv.key.len() + kv.value.len())?;
        }
        Ok(())
    }

    fn plan(
        &mut self,
        command: &MirrorCommand,
        kv: &KeyValue,
        reader: &mut Reader<'_>,
        store: &Store,
    ) -> Result<(), Stop> {
        let (ledger, is_replay) = (&store.ledger, matches!(command.step, Step::Replay { .. }));
        let mut skips_applied = is_replay;
        if store.planted.is(PlantedBug::MirrorRevisionAppliedTwice) {
            skips_applied = false;
        }
        if skips_applied && kv.mod_revision < ledger.revision {
            return Ok(());
        }
        let old = match self.planned.get(&kv.key) {
            Some(planned) => planned.clone(),
            None => reader.get(&current_key(&kv.key))?.map(|found| found.version()),
        };
        let (new, mismatch) = (version_of(kv), Refusal::Mismatch { revision: kv.mod_revision });
        if skips_applied && kv.mod_revision == ledger.revision {
            let fields = |it: Version| (it.create_revision, it.mod_revision, it.version, it.hash());
            return if old.map(fields) == new.map(fields) { Ok(()) } else { Err(mismatch.into()) };
        }
        if is_replay && !continues(old.as_ref(), kv) {
            return Err(mismatch.into());
        }
        if new.is_some() && !has_lease(command, ledger, kv.lease) {
            return Err(Refusal::LeaseNotFound.into());
        }
        if old.is_some() || new.is_some() {
            self.planned.insert(kv.key.clone(), new.clone());
            self.writes.push_back((kv.mod_revision, Write { key: kv.key.clone(), old, new }));
        }
        Ok(())
    }

    /// Continues the writes, and returns their cost. They are complete if [`Self::is_done`].
    pub(super) fn write(&mut self, command: &MirrorCommand, store: &mut Store, budget: usize) -> usize {
        if self.digest_before.is_none() {
            self.digest_before = Some(store.ledger.digest());
            self.write_ledger(command, store);
        }
        let (is_load, mut cost) = (matches!(command.step, Step::Load(_)), 0);
        while let Some((revision, write)) = self.writes.pop_front_if(|_| is_load || cost <= budget) {
            cost += write.step_cost();
            if is_load {
                store.load(&write);
                continue;
            }
            if write.new.is_none() {
                store.layers.active.bulk_bytes += write.memory_bytes();
            }
            store.write(write, self.writes.front().is_none_or(|(next, _)| *next != revision));
        }
        cost
    }

    pub(super) fn is_done(&self) -> bool {
        self.writes.is_empty()
    }

    fn write_ledger(&mut self, command: &MirrorCommand, store: &mut Store) {
        match command.step {
            Step::Begin { base, .. } => store.advance(base),
            // These counts assume that the keys of a revision never change.
            Step::Load(_) => store.page_counts = <_>::default(),
            Step::Promote { skipped } => skip_revisions(store, skipped),
            _ => {}
        }
        // The leases of applied revisions may have ended since.
        if !matches!(command.step, Step::Replay { .. }) || !self.writes.is_empty() {
            for &(lease, ttl) in command.leases() {
                store.ledger.leases.set(lease, ttl);
            }
        }
        store.ledger.mirror = Some(Box::new(std::mem::take(&mut self.next)));
    }
}

fn skip_revisions(store: &mut Store, skipped: u64) {
    if store.planted.is(PlantedBug::MirrorForcedWithoutJump) {
        return;
    }
    store.advance(Revision(store.ledger.revision.0 + skipped));
}

/// Whether a change of the source can follow the version that the mirror has.
fn continues(old: Option<&Version>, kv: &KeyValue) -> bool {
    match old {
        _ if kv.version == 0 => old.is_some(),
        Some(old) => (old.create_revision, old.version + 1) == (kv.create_revision, kv.version),
        None => (kv.mod_revision, 1) == (kv.create_revision, kv.version),
    }
}

fn has_lease(command: &MirrorCommand, ledger: &Ledger, lease: LeaseId) -> bool {
    lease == LeaseId::NONE
        || ledger.leases.get(lease).is_ok()
        || command.leases().binary_search_by_key(&lease, |(id, _)| *id).is_ok()
}
