//! Runs a Range in steps.
//!
//! A Range in key order ends its scan at the limit, and gets its count from [`Count`]. Any other order, and a
//! Range after writes of its transaction, visits all keys.

use std::ops::ControlFlow;

use bytes::Bytes;
use distribkv_base::ids::Revision;

use super::answer::{Ranged, Refusal};
use super::loading::Item;
use super::meter::{Meter, SLOW_KEY_WORK};
use super::plan::Plan;
use super::reader::{Reader, Stop, VISIT_COST};
use super::request::{Range, Returned, Sort, SortTarget};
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
    /// The number of keys in the range, if an earlier page has left it.
    pub(super) known_count: Option<u64>,
}

#[derive(Default)]
enum Phase {
    #[default]
    Start,
    Select,
    /// The keys of the result are complete, but not their count.
    ChooseCount,
    CountByTotals(Count),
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
                Phase::Select => self.select(reader, range, view, weight, meter)?,
                Phase::ChooseCount if let Some(count) = self.known_count => {
                    self.count = count;
                    Phase::Finish
                }
                Phase::ChooseCount => {
                    Count::start(reader, keys, revision)?.map_or(Phase::CountByScan, Phase::CountByTotals)
                }
                Phase::CountByTotals(count) => {
                    self.count = count.finish(reader, keys, meter)?;
                    Phase::Finish
                }
                Phase::CountByScan => {
                    // The work for a key depends on the length of its value.
                    self.scan.ignores_versions = !meter.has_limit();
                    self.scan.keys(reader, keys, revision, meter, |visit, meter| {
                        view.visit(visit.key, visit.row().value.length(), meter)?;
                        self.count += 1;
                        Ok(ControlFlow::Continue(0))
                    })?;
                    Phase::Finish
                }
                Phase::Finish => break,
            };
        }
        let kvs = self.selection.finish(reader, range)?;
        Ok(Ranged { revision, kvs, has_more: self.selection.has_more(), count: self.count })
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
        for item in view.plan.into_iter().flat_map(|plan| plan.puts_in(&range.keys)) {
            reader.spend(VISIT_COST);
            meter.visit(&item.kv.key, item.value_bytes())?;
            self.count += 1;
            if passes(range, item.kv.create_revision, item.kv.mod_revision) {
                meter.take(SLOW_KEY_WORK)?;
                self.selection.insert(item, range, weight)?;
            }
        }
        let only_counts =
            range.returned == Returned::Count && view.plan.is_none() && !range.keys.end.is_empty();
        Ok(if only_counts { Phase::ChooseCount } else { Phase::Select })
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
        let is_complete = self.scan.keys(reader, &range.keys, view.revision, meter, |visit, meter| {
            let (key, entry) = (visit.key, visit.row());
            view.visit(key, entry.value.length(), meter)?;
            let is_hidden = view.plan.is_some_and(|plan| plan.hides(key));
            self.count += u64::from(!is_hidden);
            if is_hidden || !passes(range, entry.create_revision, entry.mod_revision) {
                return Ok(ControlFlow::Continue(0));
            }
            let key = Bytes::copy_from_slice(key);
            let kv =
                if needs_values { visit.version().into_item(key) } else { Item::without_value(key, &entry) };
            let copied = entry.value.inline().filter(|_| needs_values).map_or(0, <[u8]>::len);
            if !is_in_order {
                meter.take(SLOW_KEY_WORK)?;
                self.selection.insert(kv, range, weight)?;
                return Ok(ControlFlow::Continue(VISIT_COST + copied));
            }
            self.selection.append(kv, range, weight)?;
            let is_full = self.selection.has_more();
            Ok(if is_full { ControlFlow::Break(()) } else { ControlFlow::Continue(copied) })
        })?;
        Ok(if is_complete { Phase::Finish } else { Phase::ChooseCount })
    }
}
