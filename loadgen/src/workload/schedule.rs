//! The schedule: when calls start, and which of them are measured. Pure; times are nanoseconds on the clock
//! of the run.
//!
//! Coordinated omission: a closed loop waits for a response before it sends the next request, so it sends
//! nothing while a server stalls, and its latencies hardly show the stall. The open loop keeps its schedule,
//! and latency counts from the scheduled time even if a call is sent later, as in Gil Tene's wrk2.
//!
//! Invariants:
//! - Nothing delays the schedule of an open loop. With constant arrivals, call n is due `n / rate` after the
//!   start, and thread i of m makes the calls whose numbers are i modulo m. With Poisson arrivals, each
//!   thread has its own process with its share of the rate, determined by the seed; together they form one
//!   Poisson process of the full rate. With `--clients`, each client takes the place of a thread.
//! - Every scheduled call is started or counted as dropped.
//! - A thread that sleeps until [`Coalescer::wake_ns`] starts each call at most one span late, and on time if
//!   no other call started within the span before it.

use crate::workload::engine_thread::EngineThread;
use crate::workload::random::Random;

/// Nanoseconds in a second.
const SECOND_NS: u128 = 1_000_000_000;
/// Distinguishes the random numbers of arrivals from those of keys.
const ARRIVALS_SEED: u64 = 0x6172_7269_7661_6c73;
/// A call that is sent this long after its scheduled time counts as late.
pub const LATE_NS: u64 = 1_000_000;

/// When the next call starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Now. The value is the scheduled time, which is not in the future.
    Now(u64),
    /// At this time, unless the run ends then.
    At(u64),
    /// Never: the run is over.
    Over,
}

/// The schedule of one client.
#[derive(Clone, Debug)]
pub struct Schedule {
    pace: Pace,
    /// Start of the measured window.
    measure_from_ns: u64,
    /// End of the measured window; no call starts from then on.
    end_ns: u64,
}

#[derive(Clone, Debug)]
enum Pace {
    /// As soon as the previous call has ended.
    Closed,
    /// At constant intervals.
    Constant { start_ns: u64, rate: u64, next: u64, step: u64, next_ns: u64 },
    /// At the times of a Poisson process.
    Poisson(Poisson),
}

/// A Poisson process: the gaps between its events are independent and exponentially distributed.
#[derive(Clone, Debug)]
struct Poisson {
    start_ns: u64,
    /// The next event after the start; fractional, so that rounding does not change a high rate.
    next_ns: f64,
    gap_mean_ns: f64,
    random: Random,
}

impl Poisson {
    fn advance(&mut self) {
        // The logarithm's argument is in (0, 1], so the gap is finite.
        self.next_ns += -(1.0 - self.random.unit()).ln() * self.gap_mean_ns;
    }
}

impl Pace {
    /// When the next call is due; `None` in a closed loop.
    fn due_ns(&self) -> Option<u64> {
        match self {
            Self::Closed => None,
            Self::Constant { start_ns, next_ns, .. } => Some(start_ns + next_ns),
            Self::Poisson(process) => Some(process.start_ns + process.next_ns as u64),
        }
    }
}

impl Schedule {
    /// A closed loop.
    pub fn closed(measure_from_ns: u64, end_ns: u64) -> Self {
        Self { pace: Pace::Closed, measure_from_ns, end_ns }
    }

    /// An open loop of `rate` calls per second over all threads, starting at `start_ns`. Returns the schedule
    /// of thread `(number, threads)`.
    pub fn open(rate: u64, thread: EngineThread, start_ns: u64, measure_from_ns: u64, end_ns: u64) -> Self {
        let EngineThread { number, threads } = thread;
        assert!(rate > 0 && number < threads, "rate {rate}, thread {number} of {threads}");
        let (next, step) = (number as u64, threads as u64);
        let pace = Pace::Constant { start_ns, rate, next, step, next_ns: span_ns(rate, next) };
        Self { pace, measure_from_ns, end_ns }
    }

    /// Like [`Schedule::open`], but with Poisson arrivals, determined by a seed.
    pub fn poisson(
        rate: u64,
        seed: u64,
        thread: EngineThread,
        start_ns: u64,
        measure_from_ns: u64,
        end_ns: u64,
    ) -> Self {
        let EngineThread { number, threads } = thread;
        assert!(rate > 0 && number < threads, "rate {rate}, thread {number} of {threads}");
        let gap_mean_ns = SECOND_NS as f64 * threads as f64 / rate as f64;
        let random = Random::of(seed ^ ARRIVALS_SEED, number);
        let mut process = Poisson { start_ns, next_ns: 0.0, gap_mean_ns, random };
        process.advance();
        Self { pace: Pace::Poisson(process), measure_from_ns, end_ns }
    }

    /// Ends the run early. Calls scheduled after the new end do not count as dropped.
    pub fn end_at(&mut self, end_ns: u64) {
        self.end_ns = self.end_ns.min(end_ns);
    }

    /// The scheduled time of the next call; `None` in a closed loop.
    pub fn due_ns(&self) -> Option<u64> {
        self.pace.due_ns()
    }

    /// When the next call starts.
    pub fn due(&self, now_ns: u64) -> Due {
        let at_ns = self.pace.due_ns().unwrap_or(now_ns);
        if at_ns >= self.end_ns && now_ns >= self.end_ns {
            Due::Over
        } else if at_ns > now_ns {
            Due::At(at_ns.min(self.end_ns))
        } else {
            Due::Now(at_ns)
        }
    }

    /// Moves on to the next call, after the current one was started or dropped.
    pub fn advance(&mut self) {
        match &mut self.pace {
            Pace::Closed => {}
            Pace::Constant { rate, next, step, next_ns, .. } => {
                *next += *step;
                *next_ns = span_ns(*rate, *next);
            }
            Pace::Poisson(process) => process.advance(),
        }
    }

    /// Drops the calls that were due before `before_ns`, because they can no longer complete in time. `skip`
    /// discards one operation and returns false if there is none left. Returns the number of dropped calls
    /// that would have been measured.
    pub fn drop_due_before(&mut self, before_ns: u64, mut skip: impl FnMut() -> bool) -> u64 {
        let mut measured = 0;
        while let Some(at_ns) = self.pace.due_ns() {
            if at_ns >= before_ns.min(self.end_ns) || !skip() {
                break;
            }
            measured += u64::from(self.measures(at_ns));
            self.advance();
        }
        measured
    }

    /// Whether this is an open loop.
    pub fn is_open(&self) -> bool {
        match self.pace {
            Pace::Closed => false,
            Pace::Constant { .. } | Pace::Poisson(_) => true,
        }
    }

    /// Whether a call with this start time is measured.
    pub fn measures(&self, start_ns: u64) -> bool {
        (self.measure_from_ns..self.end_ns).contains(&start_ns)
    }
}

/// Batches the calls of an open loop: the sending thread wakes at most once per span, and calls that become
/// due in the meantime are sent together. This saves CPU time on a machine that the server may share.
#[derive(Clone, Copy, Debug)]
pub struct Coalescer {
    span_ns: u64,
    /// End of the span that began with the last batch.
    until_ns: u64,
}

impl Coalescer {
    /// Batches calls for this span; 0 wakes for each call.
    pub fn new(span_ns: u64) -> Self {
        Self { span_ns, until_ns: 0 }
    }

    /// Notes that a call was started.
    pub fn started(&mut self, now_ns: u64) {
        self.until_ns = now_ns + self.span_ns;
    }

    /// When to wake for a call that is due at `due_ns`.
    pub fn wake_ns(&self, due_ns: u64) -> u64 {
        due_ns.max(self.until_ns)
    }
}

/// Time from the first call of this rate to call `number`.
fn span_ns(rate: u64, number: u64) -> u64 {
    (u128::from(number) * SECOND_NS / u128::from(rate)) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Runs a schedule against a server that handles one call at a time, each in `service_ns`, and stalls for
    /// one second from `stall_ns` on. Returns the latencies.
    fn latencies(mut schedule: Schedule, service_ns: u64, stall_ns: u64) -> Vec<u64> {
        let mut now_ns = 0;
        let mut latencies = Vec::new();
        loop {
            match schedule.due(now_ns) {
                Due::Over => return latencies,
                Due::At(at_ns) => now_ns = at_ns,
                Due::Now(start_ns) => {
                    schedule.advance();
                    let stalled = (stall_ns..stall_ns + 1000 * MS).contains(&now_ns);
                    now_ns = service_ns + if stalled { stall_ns + 1000 * MS } else { now_ns };
                    latencies.push(now_ns - start_ns);
                }
            }
        }
    }

    #[test]
    fn only_the_open_loop_shows_a_stall() {
        let slow = |latencies: &[u64]| latencies.iter().filter(|ns| **ns > 100 * MS).count();
        let open = latencies(Schedule::open(100, EngineThread::ONLY, 0, 0, 10_000 * MS), MS, 3_000 * MS);
        assert_eq!(open.len(), 1000);
        // 100 calls are due during the stall. The last ones wait less than 100 ms, and some calls after the
        // stall wait in the queue behind them.
        assert!((85..=110).contains(&slow(&open)), "{} slow calls", slow(&open));
        let closed = latencies(Schedule::closed(0, 10_000 * MS), 10 * MS, 3_000 * MS);
        assert_eq!(slow(&closed), 1);
    }

    #[test]
    fn the_threads_share_the_rate() {
        let mut due = Vec::new();
        for thread in 0..3 {
            let mut schedule =
                Schedule::open(7, EngineThread { number: thread, threads: 3 }, 5, 0, 1000 * MS);
            while let Due::Now(at_ns) = schedule.due(u64::MAX) {
                due.push(at_ns);
                schedule.advance();
            }
        }
        due.sort_unstable();
        assert_eq!(due, (0..7).map(|n| 5 + n * 1_000_000_000 / 7).collect::<Vec<_>>());
    }

    #[test]
    fn overdue_calls_are_dropped_and_the_measured_ones_counted() {
        let mut schedule = Schedule::open(1000, EngineThread::ONLY, 0, 10 * MS, 100 * MS);
        assert_eq!(schedule.drop_due_before(20 * MS, || true), 10);
        assert_eq!(schedule.due(50 * MS), Due::Now(20 * MS));
        assert_eq!(schedule.drop_due_before(1000 * MS, || true), 80);
        assert_eq!(schedule.due(100 * MS), Due::Over);
        assert_eq!(Schedule::closed(0, 100).drop_due_before(50, || true), 0);
    }

    fn start_times(mut schedule: Schedule) -> Vec<u64> {
        let mut times = Vec::new();
        while let Due::Now(at_ns) = schedule.due(u64::MAX) {
            times.push(at_ns);
            schedule.advance();
        }
        times
    }

    #[test]
    fn poisson_gaps_are_exponential_and_depend_on_the_seed() {
        let schedule = |seed, thread| {
            Schedule::poisson(1000, seed, EngineThread { number: thread, threads: 2 }, 7, 0, 100_000 * MS)
        };
        let one = start_times(schedule(1, 0));
        // The expected number is 50,000, with a standard deviation of 224.
        assert!((49_000..51_000).contains(&one.len()), "{} calls", one.len());
        let gaps: Vec<f64> = one.windows(2).map(|pair| (pair[1] - pair[0]) as f64).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance = gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64;
        assert!((mean / 2e6 - 1.0).abs() < 0.02, "a mean gap of {mean} ns");
        // An exponential distribution has a standard deviation equal to its mean, and 63.2 % lie below the
        // mean.
        assert!((variance.sqrt() / mean - 1.0).abs() < 0.03, "{} for {mean}", variance.sqrt());
        let short = gaps.iter().filter(|gap| **gap < mean).count() as f64 / gaps.len() as f64;
        assert!((short - 0.632).abs() < 0.01, "{short}");
        assert_eq!(one, start_times(schedule(1, 0)));
        assert_ne!(one, start_times(schedule(1, 1)));
        assert_ne!(one, start_times(schedule(2, 0)));
        assert!(!schedule(1, 0).due(0).eq(&Due::Now(7)) && schedule(1, 0).is_open());
    }

    #[test]
    fn dropped_calls_of_a_poisson_process_are_counted() {
        let new = || Schedule::poisson(100_000, 3, EngineThread::ONLY, 0, 10 * MS, 100 * MS);
        let all = start_times(new());
        let measured = all.iter().filter(|at| **at >= 10 * MS).count() as u64;
        let mut schedule = new();
        let mut dropped = schedule.drop_due_before(50 * MS, || true);
        assert_eq!(dropped, all.iter().filter(|at| (10 * MS..50 * MS).contains(*at)).count() as u64);
        let Due::Now(first) = schedule.due(60 * MS) else { panic!("calls are due") };
        assert!(first >= 50 * MS && all.contains(&first));
        schedule.advance();
        dropped += schedule.drop_due_before(u64::MAX, || true);
        assert_eq!(dropped + 1, measured);
        assert_eq!(schedule.due(100 * MS), Due::Over);
    }

    /// Runs a schedule on a thread that only sleeps and sends. Returns for each batch when it was sent, and
    /// when its calls were due.
    fn batches(mut schedule: Schedule, span_ns: u64) -> Vec<(u64, Vec<u64>)> {
        let (mut coalescer, mut turns, mut now_ns) = (Coalescer::new(span_ns), Vec::new(), 0);
        loop {
            let mut started = Vec::new();
            while let Due::Now(due_ns) = schedule.due(now_ns) {
                started.push(due_ns);
                schedule.advance();
                coalescer.started(now_ns);
            }
            if !started.is_empty() {
                turns.push((now_ns, started));
            }
            match schedule.due(now_ns) {
                Due::At(due_ns) => now_ns = coalescer.wake_ns(due_ns),
                Due::Now(_) | Due::Over => return turns,
            }
        }
    }

    #[test]
    fn calls_are_batched_and_none_is_late() {
        let constant = || Schedule::open(10_000, EngineThread::ONLY, 0, 0, 1000 * MS);
        let poisson = || Schedule::poisson(10_000, 9, EngineThread::ONLY, 0, 0, 1000 * MS);
        for (new, span_ns) in [(&constant as &dyn Fn() -> Schedule, MS), (&poisson, MS), (&poisson, MS / 20)]
        {
            let turns = batches(new(), span_ns);
            let all: Vec<u64> = turns.iter().flat_map(|(_, started)| started.clone()).collect();
            assert_eq!(all, start_times(new()));
            for (now_ns, started) in &turns {
                assert!(started.iter().all(|due_ns| now_ns - due_ns <= span_ns), "{started:?} at {now_ns}");
            }
            for pair in turns[1..].windows(2) {
                assert!(pair[1].0 - pair[0].0 >= span_ns, "{pair:?} within {span_ns} ns");
            }
        }
        // The first call is sent at once, and those of the last span at its end.
        assert_eq!(batches(constant(), MS).len(), 1001);
        assert_eq!(batches(constant(), 0).len(), 10_000);
    }

    #[test]
    fn calls_further_apart_than_the_span_are_on_time() {
        // Equal to the span, and longer.
        for (rate, span_ns) in [(20_000, MS / 20), (10_000, MS / 20), (10, MS)] {
            let turns = batches(Schedule::open(rate, EngineThread::ONLY, 0, 0, 1000 * MS), span_ns);
            assert_eq!(turns.len() as u64, rate);
            assert!(turns.iter().all(|(now_ns, started)| started == &[*now_ns]), "{rate}/s");
        }
        let mut coalescer = Coalescer::new(MS);
        assert_eq!(coalescer.wake_ns(0), 0);
        coalescer.started(5 * MS);
        let dues = [5 * MS, 6 * MS - 1, 6 * MS, 7 * MS];
        assert_eq!(dues.map(|due_ns| coalescer.wake_ns(due_ns)), [6 * MS, 6 * MS, 6 * MS, 7 * MS]);
    }

    #[test]
    fn an_open_loop_lasts_until_its_end() {
        let mut schedule = Schedule::open(1, EngineThread::ONLY, 0, 0, 100 * MS);
        assert_eq!(schedule.due(0), Due::Now(0));
        schedule.advance();
        assert_eq!([0, 99 * MS].map(|now_ns| schedule.due(now_ns)), [Due::At(100 * MS); 2]);
        assert_eq!(schedule.due(100 * MS), Due::Over);
    }

    #[test]
    fn the_measured_window() {
        let mut schedule = Schedule::closed(10, 20);
        assert_eq!([9, 10, 19, 20].map(|at| schedule.measures(at)), [false, true, true, false]);
        schedule.end_at(15);
        schedule.end_at(18);
        assert_eq!((schedule.due(14), schedule.due(15)), (Due::Now(14), Due::Over));
        assert!(!schedule.is_open());
    }
}
