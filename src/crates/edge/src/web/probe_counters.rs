//! Counts the results of the probes of a core.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use distribkv_env::Instant;
use distribkv_env::metrics::{Metric, Readings};

#[derive(Default)]
pub(crate) struct ProbeCounters {
    healthy: Cell<u64>,
    unhealthy: Cell<u64>,
    /// By the names of the check and of its probe.
    checks: RefCell<BTreeMap<[&'static str; 2], CheckCounts>>,
}

#[derive(Default)]
struct CheckCounts {
    passed: u64,
    failed: u64,
    last_at: Instant,
    has_last_passed: bool,
}

impl ProbeCounters {
    pub(super) fn count_health(&self, is_healthy: bool) {
        let count = if is_healthy { &self.healthy } else { &self.unhealthy };
        count.update(|count| count + 1);
    }

    pub(super) fn count_check(&self, labels: [&'static str; 2], has_passed: bool, now: Instant) {
        let mut checks = self.checks.borrow_mut();
        let counts = checks.entry(labels).or_default();
        counts.passed += u64::from(has_passed);
        counts.failed += u64::from(!has_passed);
        (counts.last_at, counts.has_last_passed) = (now, has_passed);
    }

    pub(crate) fn measure(&self, readings: &mut Readings) {
        readings.add(Metric::EtcdHealthSuccesses, &[], self.healthy.get());
        readings.add(Metric::EtcdHealthFailures, &[], self.unhealthy.get());
        for (&[name, probe], counts) in self.checks.borrow().iter() {
            readings.add(Metric::EtcdChecks, &[name, "success", probe], counts.passed);
            readings.add(Metric::EtcdChecks, &[name, "error", probe], counts.failed);
            readings.add_check_result(&[name, probe], counts.has_last_passed, counts.last_at.0);
        }
    }
}
