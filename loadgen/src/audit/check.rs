//! Checks the operations of a run in rounds, and discards them. It reads no clock and does no IO.
//!
//! The *watermark* is the time at which the oldest call in flight was sent. If an answer before the watermark
//! shows a revision of a shard, then every write up to that revision was sent before the watermark, and has
//! been handed over. The shard is *settled* up to that revision: its operations can be checked in order. This
//! needs no moment at which a key is idle.
//!
//! A call that hangs would make all later operations wait. So if too many wait, the watermark passes it, and
//! it counts as a write with an unknown outcome until its answer arrives.

use std::collections::BTreeMap;

use crate::audit::check_key::Step;
use crate::audit::event::{Event, Handover, KeyName, Outcome, Position, Request};
use crate::audit::frontier::Frontier;
use crate::audit::mark::Placed;
use crate::audit::rules::Rules;
use crate::audit::sample::Sample;
use crate::audit::violation::{ViolationKind, Violations};

/// Operations of the load for each probe.
const OPERATIONS_PER_PROBE: u64 = 100;
/// Probes after one round.
pub const PROBES_MAX: usize = 5;

/// The extent of an audit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    /// All operations of the load, sampled or not.
    pub started: u64,
    /// Those on sampled keys that have a known outcome.
    pub checked: u64,
    /// Answers that contained the state of a key.
    pub reads: u64,
    /// Reads that found a put expired. Without any, a key that never expires is not detected.
    pub expired_reads: u64,
    pub final_reads: usize,
    /// Time of the last checked answer to a successful operation of the load.
    pub covered_ns: u64,
}

/// The state of an audit.
pub struct Checker {
    rules: Rules,
    sample: Sample,
    shards: BTreeMap<u32, Shard>,
    watermark_ns: u64,
    pending: Vec<Pending>,
    /// The value of `counts.started` at the last probe.
    probed_at: u64,
    counts: Counts,
    violations: Violations,
}

#[derive(Default)]
struct Shard {
    /// Of [`Event::order`].
    reached: Frontier,
    /// Of the revisions of expired puts.
    expired: Frontier,
    last_write: Option<Event>,
}

/// An operation that is not settled.
struct Pending {
    event: Event,
    origin: Origin,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Load,
    /// A call of the load that the watermark has passed. If it writes, it is among its key's unknown writes.
    Overdue,
    /// A read of the audit itself.
    Audit,
}

impl Checker {
    pub fn new(rules: Rules, salt: u64, hash_max: u64) -> Self {
        Self {
            rules,
            sample: Sample::new(rules, salt, hash_max),
            shards: BTreeMap::new(),
            watermark_ns: 0,
            pending: Vec::new(),
            probed_at: 0,
            counts: Counts::default(),
            violations: Violations::default(),
        }
    }

    /// Takes the next handover of every running thread, and checks the settled operations. Without any
    /// handover the load has ended, and all are settled.
    pub fn round(&mut self, handovers: Vec<Handover>) {
        let handed_ns = handovers.iter().map(|handover| handover.at_ns).min().unwrap_or(u64::MAX);
        let mut in_flight = Vec::new();
        for handover in handovers {
            self.counts.started += handover.started;
            in_flight.extend(handover.in_flight.into_iter().filter(|call| call.sent_ns >= self.watermark_ns));
            for event in handover.ended {
                let is_overdue = event.sent_ns < self.watermark_ns;
                self.add(event, if is_overdue { Origin::Overdue } else { Origin::Load });
            }
        }
        let oldest_ns = in_flight.iter().map(|call| call.sent_ns).min().unwrap_or(u64::MAX);
        self.watermark_ns = oldest_ns.max(self.overflow_ns()).min(handed_ns);
        for call in in_flight {
            if call.sent_ns < self.watermark_ns {
                self.add(call, Origin::Load);
            }
        }
        self.settle();
    }

    fn add(&mut self, event: Event, origin: Origin) {
        match event.position() {
            Some(at) => self.shards.entry(at.shard).or_default().reached.raise(event.order(), &event),
            None if event.outcome == Outcome::Unknown && origin == Origin::Overdue => return,
            None => {}
        }
        if event.mark().is_some() {
            self.violations.remember(&event);
        }
        self.pending.push(Pending { event, origin });
    }

    /// A watermark that leaves at most `pending_max` operations waiting.
    fn overflow_ns(&self) -> u64 {
        let Some(last) = self.pending.len().checked_sub(self.rules.limits.pending_max + 1) else { return 0 };
        let mut times: Vec<u64> = self.pending.iter().map(|pending| pending.event.known_ns()).collect();
        *times.select_nth_unstable(last).1 + 1
    }

    /// Checks and discards the settled operations.
    fn settle(&mut self) {
        let watermark_ns = self.watermark_ns;
        let settled_of = |(id, shard): (&u32, &Shard)| Some((*id, shard.reached.before(watermark_ns)?.0));
        let settled_orders: BTreeMap<u32, u64> = self.shards.iter().filter_map(settled_of).collect();
        let is_settled = |Pending { event, .. }: &mut Pending| {
            event.sent_ns < watermark_ns
                && event.position().is_none_or(|at| Some(&event.order()) <= settled_orders.get(&at.shard))
        };
        let mut settled: Vec<Pending> = self.pending.extract_if(.., is_settled).collect();
        // Writes without a position come first, so that they can explain the answers.
        settled.sort_by_cached_key(|Pending { event, .. }| {
            (event.position().map(|at| at.shard), event.order(), event.known_ns())
        });
        let has_unknown = settled.iter().any(|pending| pending.event.outcome == Outcome::Unknown);
        for Pending { event, origin } in settled {
            self.check(&event, origin);
        }
        if has_unknown {
            self.sample.truncate_unknown();
        }
        let timely = self.pending.iter().filter(|pending| pending.origin == Origin::Load);
        let oldest_ns = timely.map(|pending| pending.event.sent_ns).fold(watermark_ns, u64::min);
        for shard in self.shards.values_mut() {
            shard.reached.forget_before(oldest_ns);
            shard.expired.forget_before(oldest_ns);
        }
    }

    fn check(&mut self, event: &Event, origin: Origin) {
        let Some(key) = self.sample.key_of(event) else { return };
        // A failed read only adds its key to the final reads.
        if event.request == Request::Get && event.position().is_none() {
            return;
        }
        if event.outcome == Outcome::Unknown {
            return key.add_unknown(event.clone());
        }
        if origin == Origin::Overdue && event.request != Request::Get {
            key.remove_unknown(event);
        }
        self.counts.checked += u64::from(origin != Origin::Audit);
        let Some(Position { shard, revision }) = event.position() else { return };
        if origin != Origin::Audit {
            self.counts.covered_ns = self.counts.covered_ns.max(event.ended_ns);
        }
        self.counts.reads += u64::from(event.is_read() || event.request == Request::Increment);
        let shard = self.shards.entry(shard).or_default();
        if let Some((reached, earlier)) = shard.reached.before(event.sent_ns)
            && reached > event.order()
        {
            if event.is_read() {
                return self.violations.add(ViolationKind::StaleRead, event, Some(earlier));
            }
            self.violations.add(ViolationKind::WriteOutOfOrder, event, Some(earlier));
        }
        if !event.is_read() {
            let previous = shard.last_write.replace(event.clone());
            if let Some(other) = previous.filter(|other| other.order() == event.order()) {
                self.violations.add(ViolationKind::DuplicateRevision, event, Some(&other));
            }
        }
        key.check(&mut Step {
            event,
            revision,
            rules: &self.rules,
            reached: &shard.reached,
            expired: &mut shard.expired,
            expired_reads: &mut self.counts.expired_reads,
            violations: &mut self.violations,
        });
    }

    /// The keys to read now. A key with a time to live can show its loss only before that time has passed, so
    /// the final reads alone would cover just the end of the run.
    pub fn next_probes(&mut self, now_ns: u64) -> Vec<KeyName> {
        let due = (self.counts.started - self.probed_at) / OPERATIONS_PER_PROBE;
        if due == 0 {
            return Vec::new();
        }
        self.probed_at += due * OPERATIONS_PER_PROBE;
        self.sample.living(now_ns).into_iter().take(PROBES_MAX.min(due as usize)).collect()
    }

    /// Adds the answer to a probe, for the next round.
    pub fn add_probe(&mut self, read: Event) {
        self.add(read, Origin::Audit);
    }

    /// Checks a key's final value, which has these marks, after the last round.
    pub fn check_final(&mut self, read: &Event, marks: &[Placed]) {
        self.counts.final_reads += 1;
        if let Some(at) = read.position() {
            self.shards.entry(at.shard).or_default().reached.raise(read.order(), read);
        }
        self.check(read, Origin::Audit);
        if let Some(key) = self.sample.key_of(read) {
            key.check_marks(read, marks, &self.rules, &mut self.violations);
        }
    }

    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    pub fn sample(&self) -> &Sample {
        &self.sample
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    pub fn violations(&self) -> &Violations {
        &self.violations
    }

    /// Number of operations in the collections that have no fixed size.
    #[cfg(test)]
    pub fn kept_events(&self) -> usize {
        let steps = self.shards.values().map(|it| it.reached.kept_events() + it.expired.kept_events());
        self.pending.len() + steps.sum::<usize>() + self.sample.kept_unknown()
    }
}
