//! Runs a Range in steps.
//!
//! A Range in the order of the keys, up or down, ends its scan at the limit, and gets its count from
//! [`Count`]. Any other order visits all keys.

use std::ops::ControlFlow;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::{Ranged, Refusal};
use super::last_keys::LastKeys;
use super::limits::ITEM_BYTES;
use super::loading::Item;
use super::meter::{Meter, SLOW_KEY_WORK};
use super::plan::Plan;
use super::reader::{Reader, Stop, VISIT_COST};
use super::request::{KeyRange, Range, Returned, RevisionBounds, Sort, SortTarget};
use super::scan::{Count, Scan};
use super::selection::{AnswerWeight, Selection, passes, trimmed};

/// The state that a Range reads.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) revision: Revision,
    /// The additional work for each key: see [`SLOW_KEY_WORK`].
    pub(super) key_work: u64,
    /// Writes on top of that revision.
    pub(super) plan: Option<&'a Plan>,
    /// Whether a Range that descends or follows writes visits all keys. The work of an entry decides its
    /// outcome, so entries without [`Limits::deletes`](super::Limits) have to keep that.
    pub(super) visits_all: bool,
}

impl View<'_> {
    /// Counts the visit of a key.
    fn visit(&self, key: &[u8], value_bytes: usize, meter: &mut Meter) -> Result<(), Refusal> {
        meter.take(self.key_work)?;
        meter.visit(key, value_bytes)
    }
}

/// The progress of a Range.
#[derive(Default)]
pub(super) struct RangeRun {
    phase: Phase,
    scan: Scan,
    selection: Selection,
    count: u64,
    /// The stored keys that have passed the filters.
    selected: u64,
    /// The last part of the range, if the result is within it.
    last_keys: Option<KeyRange>,
    /// The number of keys in the range, if an earlier page has left it.
    pub(super) known_count: Option<u64>,
    /// Whether it ends before its answer gets too large: see [`PinnedRead::Page`](super::PinnedRead::Page).
    pub(super) may_be_cut: bool,
    pub(super) is_cut: bool,
    /// The count up to the last key of the result.
    count_to_last: u64,
}

#[derive(Default)]
enum Phase {
    #[default]
    Start,
    FindLast(Box<LastKeys>),
    Select,
    /// The keys of the result are complete, but not their count.
    ChooseCount,
    CountByTotals(Count),
    /// See [`Plan::subtract_swept`].
    CountSwept(usize),
    CountByScan,
    Finish,
}

/// Reads a single key at the newest revision, which needs no progress.
pub(super) fn read_single(
    reader: &mut Reader<'_>,
    range: &Range,
    revision: Revision,
) -> Result<Ranged, Stop> {
    let key = &range.keys.key;
    let version = reader.version_at(key, revision)?.map(|found| found.version());
    let count = u64::from(version.is_some());
    let returned = version.filter(|version| passes(range, version.create_revision, version.mod_revision));
    let kv = returned.map(|version| trimmed(version.into_item(key.clone()), range).into_answer(reader));
    let kvs = kv.transpose()?.map_or_else(Vec::new, |kv| vec![kv]);
    Ok(Ranged { revision, kvs, has_more: false, count })
}

impl RangeRun {
    /// Estimates the size of an answer whose keys so far have `bytes`, so that its next attempt fits.
    pub(super) fn estimate(&self, range: &Range, bytes: u64) -> u64 {
        let keys =
            self.known_count.map_or(0, |count| if range.limit > 0 { count.min(range.limit) } else { count });
        bytes.max((bytes / self.count.max(1)).saturating_mul(keys))
    }

    /// Continues the Range. The result has the revision of the view.
    pub(super) fn run(
        &mut self,
        reader: &mut Reader<'_>,
        range: &Range,
        view: View<'_>,
        weight: &mut AnswerWeight,
        meter: &mut Meter,
    ) -> Result<Ranged, Stop> {
        let (keys, revision) = (&range.keys, view.revision);
        loop {
            self.phase = match &mut self.phase {
                Phase::Start => self.start(reader, range, view, weight, meter)?,
                Phase::FindLast(last) => {
                    // One more key shows whether the limit cuts the result.
                    self.last_keys =
                        Some(last.find(reader, keys, revision, range.limit.saturating_add(1))?);
                    Phase::Select
                }
                Phase::Select => self.select(reader, range, view, weight, meter)?,
                Phase::ChooseCount if self.is_cut => {
                    self.count = self.count_to_last;
                    Phase::Finish
                }
                // The reader has moved to a view, which lacks the newest changes.
                Phase::CountByTotals(count) if count.is_ahead_of(reader) => Phase::ChooseCount,
                Phase::ChooseCount if let Some(count) = self.known_count => {
                    self.count = count;
                    Phase::Finish
                }
                Phase::ChooseCount => Count::start(reader, keys, revision, meter)?
                    .map_or(Phase::CountByScan, Phase::CountByTotals),
                Phase::CountByTotals(count) => {
                    let Some(count) = count.finish(reader, keys, meter)? else {
                        self.phase = Phase::CountByScan;
                        continue;
                    };
                    self.count = count;
                    if let Some(plan) = view.plan {
                        self.count = self.count.saturating_add_signed(plan.delta_in(keys, reader, meter)?);
                    }
                    Phase::CountSwept(0)
                }
                Phase::CountSwept(spans) => {
                    if let Some(plan) = view.plan {
                        plan.subtract_swept(keys, reader, spans, &mut self.count)?;
                    }
                    Phase::Finish
                }
                Phase::CountByScan => {
                    // The work for a key depends on the length of its value.
                    self.scan.ignores_versions = !meter.has_limit();
                    self.scan.keys(reader, keys, revision, meter, |visit, meter| {
                        view.visit(visit.key, visit.tuple().value.length(), meter)?;
                        self.count += 1;
                        Ok(ControlFlow::Continue(0))
                    })?;
                    Phase::Finish
                }
                Phase::Finish => break,
            };
        }
        let kvs = self.selection.finish(reader, range)?;
        Ok(Ranged { revision, kvs, has_more: self.is_cut || self.selection.has_more(), count: self.count })
    }

    fn start(
        &mut self,
        reader: &mut Reader<'_>,
        range: &Range,
        view: View<'_>,
        weight: &mut AnswerWeight,
        meter: &mut Meter,
    ) -> Result<Phase, Stop> {
        self.scan.loads_values = range.sort.target == SortTarget::Value && range.returned != Returned::Count;
        let puts = view.plan.into_iter().flat_map(|plan| plan.puts_in(&range.keys));
        for mut item in puts.skip(self.count as usize) {
            if self.scan.loads_values {
                item.load(reader)?;
            }
            reader.spend(VISIT_COST);
            meter.visit(&item.kv.key, item.value_bytes())?;
            self.count += 1;
            if passes(range, item.kv.create_revision, item.kv.mod_revision) {
                meter.take(SLOW_KEY_WORK)?;
                self.selection.insert(item, range, weight)?;
            }
        }
        if range.keys.end.is_empty() || (view.visits_all && view.plan.is_some()) {
            return Ok(Phase::Select);
        }
        if range.returned == Returned::Count {
            return Ok(Phase::ChooseCount);
        }
        let wants_last = range.limit > 0
            && range.sort == Sort { target: SortTarget::Key, is_descending: true }
            && [range.created, range.modified] == [RevisionBounds::default(); 2];
        // The meter cannot count the search, which at an older revision may pass over many deleted keys.
        let can_search = !view.visits_all
            && !view.plan.is_some_and(Plan::has_deletes)
            && (view.key_work == 0 || !meter.has_limit());
        if wants_last && can_search {
            return Ok(Phase::FindLast(Box::new(LastKeys::new(reader, &range.keys))));
        }
        Ok(Phase::Select)
    }

    fn select(
        &mut self,
        reader: &mut Reader<'_>,
        range: &Range,
        view: View<'_>,
        weight: &mut AnswerWeight,
        meter: &mut Meter,
    ) -> Result<Phase, Stop> {
        let is_in_order = range.sort == Sort::default() && view.plan.is_none();
        let needs_values = range.returned == Returned::Values || self.scan.loads_values;
        let ends_at_limit = range.sort == Sort::default() && range.limit > 0 && !view.visits_all;
        let keys = self.last_keys.as_ref().unwrap_or(&range.keys);
        let is_complete = self.scan.keys(reader, keys, view.revision, meter, |visit, meter| {
            let (key, entry) = (visit.key, visit.tuple());
            view.visit(key, entry.value.length(), meter)?;
            let is_hidden = view.plan.is_some_and(|plan| plan.hides(key));
            self.count += u64::from(!is_hidden);
            if is_hidden || !passes(range, entry.create_revision, entry.mod_revision) {
                return Ok(ControlFlow::Continue(0));
            }
            let key = Bytes::copy_from_slice(key);
            let kv =
                if needs_values { visit.version().into_item(key) } else { Item::without_value(key, &entry) };
            let copied = if needs_values { entry.value.inline().map_or(0, <[u8]>::len) } else { 0 };
            if !is_in_order {
                meter.take(SLOW_KEY_WORK)?;
                self.selection.insert(kv, range, weight)?;
                self.selected += 1;
                if ends_at_limit && self.selected > range.limit {
                    return Ok(ControlFlow::Break(()));
                }
                return Ok(ControlFlow::Continue(VISIT_COST + copied));
            }
            let fits = weight.has_room(kv.weight() + ITEM_BYTES);
            if !fits && self.may_be_cut && self.selection.is_partly_filled(range) {
                self.is_cut = true;
                return Ok(ControlFlow::Break(()));
            }
            self.count_to_last = self.count;
            self.selection.append(kv, range, weight)?;
            let is_full = self.selection.has_more();
            Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(copied) })
        })?;
        if keys.key != range.keys.key {
            (self.scan, self.count) = (Scan::default(), 0);
            return Ok(Phase::ChooseCount);
        }
        Ok(if is_complete { Phase::Finish } else { Phase::ChooseCount })
    }
}
