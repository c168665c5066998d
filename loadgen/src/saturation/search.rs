//! Chooses the rate of each trial, from the results of the previous ones. Pure.
//!
//! ```text
//!                        holds: × 1.5, until one fails                          holds
//! half the maximum ─► probe ─► bisect, until the bounds are 3 % apart ─► confirm ─────► found
//!                        fails twice: ÷ 2, until one holds                 │ fails
//!                                                                          └─► 5, 10, 20, 40 % lower
//! ```
//!
//! On a shared machine, interference often makes a good rate fail, and rarely makes a bad rate hold. A failed
//! rate is therefore tried a second time before it counts as failed. The highest rate that held is confirmed
//! by a longer trial before it becomes the result.
//!
//! Invariants:
//! - While it probes, every rate that held is lower than every rate that failed.
//! - The search ends after at most [`TRIALS_MAX`] probes and [`CONFIRMATIONS_MAX`] confirmations.

/// The search ends when the lowest failed rate is at most this factor above the highest one that held.
const BOUNDS_RATIO_MAX: f64 = 1.03;
/// Factor to the next rate until one fails.
const STEP_UP: f64 = 1.5;
/// Reduction after the first failed confirmation, as a share of the rate; it doubles with each further one.
/// Periodic work of the server, such as writing tables, can fall between the short probes and still affect
/// every confirmation.
const CONFIRM_STEP_DOWN: f64 = 0.05;
/// Maximum number of probes.
pub const TRIALS_MAX: usize = 24;
/// Maximum number of confirmations.
pub const CONFIRMATIONS_MAX: usize = 5;
/// The search gives up below this share of the maximum throughput.
const THROUGHPUT_SHARE_MIN: f64 = 0.01;
/// The highest rate that a schedule supports.
const RATE_MAX: f64 = 1e8;

/// The next step of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// A trial at this rate.
    Probe {
        /// Calls per second.
        rate: u64,
        /// Whether the rate has already failed once.
        is_retry: bool,
    },
    /// A longer trial at a rate that held.
    Confirm {
        /// Calls per second.
        rate: u64,
    },
    /// The search has ended, with the confirmed rate if there is one.
    End(Option<u64>),
}

/// The state of a search.
#[derive(Clone, Debug)]
pub struct Search {
    floor: u64,
    highest_held: Option<u64>,
    lowest_failed: Option<u64>,
    probes: usize,
    confirmations: usize,
    next: Next,
}

impl Search {
    /// Starts a search, given the throughput of the closed loop.
    pub fn new(ceiling_per_s: f64) -> Self {
        let floor = to_rate(ceiling_per_s * THROUGHPUT_SHARE_MIN);
        let next = Next::Probe { rate: to_rate(ceiling_per_s * 0.5), is_retry: false };
        Self { floor, highest_held: None, lowest_failed: None, probes: 0, confirmations: 0, next }
    }

    pub fn next(&self) -> Next {
        self.next
    }

    /// Records whether the trial of the current step held.
    pub fn record(&mut self, holds: bool) {
        self.next = match (self.next, holds) {
            (Next::Probe { rate, .. }, true) => {
                self.probes += 1;
                self.highest_held = Some(rate);
                self.next_probe()
            }
            (Next::Probe { rate, is_retry: false }, false) => {
                self.probes += 1;
                Next::Probe { rate, is_retry: true }
            }
            (Next::Probe { rate, is_retry: true }, false) => {
                self.probes += 1;
                self.lowest_failed = Some(rate);
                self.next_probe()
            }
            (Next::Confirm { rate }, true) => Next::End(Some(rate)),
            (Next::Confirm { rate }, false) => {
                let step = CONFIRM_STEP_DOWN * (1 << self.confirmations) as f64;
                self.confirmations += 1;
                self.lowest_failed = Some(rate);
                let lower = to_rate(rate as f64 * (1.0 - step));
                let is_over = self.confirmations >= CONFIRMATIONS_MAX || lower < self.floor || lower >= rate;
                if is_over { Next::End(None) } else { Next::Confirm { rate: lower } }
            }
            (Next::End(_), _) => panic!("the search has already ended"),
        };
        let is_in_order =
            self.highest_held.zip(self.lowest_failed).is_none_or(|(highest_held, lowest_failed)| {
                highest_held < lowest_failed || matches!(self.next, Next::Confirm { .. } | Next::End(_))
            });
        assert!(
            is_in_order,
            "the rate {:?} held, but the lower rate {:?} failed",
            self.highest_held, self.lowest_failed
        );
    }

    /// The next probe, or the next step if no further probe is useful.
    fn next_probe(&self) -> Next {
        let rate = match (self.highest_held, self.lowest_failed) {
            (Some(highest_held), _) if self.probes >= TRIALS_MAX => {
                return Next::Confirm { rate: highest_held };
            }
            (None, _) if self.probes >= TRIALS_MAX => return Next::End(None),
            (Some(highest_held), Some(lowest_failed)) => {
                let is_close = lowest_failed as f64 <= highest_held as f64 * BOUNDS_RATIO_MAX
                    || lowest_failed - highest_held <= 1;
                if is_close {
                    return Next::Confirm { rate: highest_held };
                }
                to_rate((highest_held as f64 * lowest_failed as f64).sqrt())
                    .clamp(highest_held + 1, lowest_failed - 1)
            }
            (Some(highest_held), None) => {
                let higher = to_rate(highest_held as f64 * STEP_UP).max(highest_held + 1);
                if higher as f64 > RATE_MAX {
                    return Next::Confirm { rate: highest_held };
                }
                higher
            }
            (None, lowest_failed) => {
                let lower = lowest_failed.unwrap_or(1) / 2;
                if lower < self.floor {
                    return Next::End(None);
                }
                lower
            }
        };
        Next::Probe { rate, is_retry: false }
    }
}

/// Rounds and limits a rate to one that a schedule supports.
fn to_rate(rate: f64) -> u64 {
    rate.clamp(1.0, RATE_MAX) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a search. `holds` gets the rate and the number of the trial. Returns the result and the trials.
    fn search(ceiling_per_s: f64, mut holds: impl FnMut(u64, usize) -> bool) -> (Option<u64>, Vec<Next>) {
        let mut search = Search::new(ceiling_per_s);
        let mut trials = Vec::new();
        loop {
            let next = search.next();
            let rate = match next {
                Next::Probe { rate, .. } | Next::Confirm { rate } => rate,
                Next::End(found) => return (found, trials),
            };
            assert!(trials.len() < TRIALS_MAX + 1 + CONFIRMATIONS_MAX, "no end: {trials:?}");
            trials.push(next);
            search.record(holds(rate, trials.len()));
        }
    }

    #[test]
    fn any_saturation_point_is_found() {
        for ceiling in [3.0, 100.0, 51_234.0, 2e6] {
            for share in [0.02, 0.1, 0.3, 0.5, 0.77, 0.99, 1.4, 3.0] {
                let saturation = (ceiling * share) as u64;
                let (found, trials) = search(ceiling, |rate, _| rate <= saturation);
                let Some(found) = found else {
                    assert!(saturation < 1, "nothing was found below {saturation}: {trials:?}");
                    continue;
                };
                let is_close =
                    found as f64 * BOUNDS_RATIO_MAX >= saturation as f64 || saturation - found <= 1;
                assert!(found <= saturation && is_close, "{found} for {saturation}");
                assert_eq!(trials.last(), Some(&Next::Confirm { rate: found }));
            }
        }
    }

    #[test]
    fn the_search_ends_if_no_rate_holds() {
        let (found, trials) = search(50_000.0, |_, _| false);
        assert_eq!(found, None);
        // Each rate is tried twice, down to 1 % of the maximum throughput.
        assert_eq!(trials.len(), 12);
        assert_eq!(trials[11], Next::Probe { rate: 781, is_retry: true });
        assert_eq!(search(0.0, |_, _| false).0, None);
    }

    #[test]
    fn the_search_ends_if_every_rate_holds() {
        let (found, trials) = search(50_000.0, |_, _| true);
        assert!(found.is_some_and(|found| found as f64 * STEP_UP > RATE_MAX), "{found:?}");
        assert!(trials.len() <= TRIALS_MAX + 1);
        assert!(search(1e-9, |_, _| true).0.is_some());
    }

    #[test]
    fn a_single_failed_trial_is_repeated() {
        let (found, trials) = search(1000.0, |rate, trial| rate <= 800 && trial % 4 != 1);
        assert_eq!(
            trials[..2],
            [Next::Probe { rate: 500, is_retry: false }, Next::Probe { rate: 500, is_retry: true }]
        );
        assert!(found.is_some_and(|found| (740..=800).contains(&found)), "{found:?}");
    }

    #[test]
    fn an_unconfirmed_rate_is_not_the_result() {
        let mut confirmed = 0;
        let mut trials = Vec::new();
        let mut searching = Search::new(1000.0);
        while !matches!(searching.next(), Next::End(_)) {
            let next = searching.next();
            trials.push(next);
            let holds = match next {
                Next::Probe { rate, .. } => rate <= 800,
                Next::Confirm { rate } => {
                    confirmed += 1;
                    rate <= 750
                }
                Next::End(_) => false,
            };
            searching.record(holds);
        }
        assert!(matches!(searching.next(), Next::End(Some(711..=750))), "{:?}", searching.next());
        assert!(confirmed > 1, "{trials:?}");
        let probe_or_never = |next| matches!(next, Next::Probe { rate, .. } if rate <= 800);
        let mut searching = Search::new(1000.0);
        while !matches!(searching.next(), Next::End(_)) {
            searching.record(probe_or_never(searching.next()));
        }
        assert_eq!(searching.next(), Next::End(None));
    }

    #[test]
    fn confirmations_step_down_to_a_much_lower_rate() {
        let mut searching = Search::new(1000.0);
        while !matches!(searching.next(), Next::End(_)) {
            let holds = match searching.next() {
                Next::Probe { rate, .. } => rate <= 900,
                Next::Confirm { rate } => rate <= 500,
                Next::End(_) => false,
            };
            searching.record(holds);
        }
        assert!(matches!(searching.next(), Next::End(Some(300..=500))), "{:?}", searching.next());
    }

    /// Random results of the trials.
    #[test]
    fn the_search_always_ends() {
        for seed in 0..2000_u64 {
            let mut random = seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1;
            search(10f64.powf(seed as f64 % 80.0 / 10.0), |_, _| {
                random ^= random << 13;
                random ^= random >> 7;
                random ^= random << 17;
                random.is_multiple_of(2)
            });
        }
    }
}
