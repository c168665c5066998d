//! Progress of a run: collects the engines' records once a second, builds the time series, writes the
//! interval log, and prints a line or draws the live view.
//!
//! It runs on the supervisor's thread. It locks an engine's record only to swap its interval for an empty
//! one.

use std::fs::File;
use std::io::{self, BufWriter};
use std::time::{Duration, SystemTime};

use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::args::{Settings, Workload};
use crate::engine::shared::Shared;
use crate::output;
use crate::report::interval_log::IntervalLog;
use crate::report::live::{Live, Scene};
use crate::report::progress;
use crate::report::record::{self, Interval, SharedRecord};
use crate::report::series::{Point, Series};
use crate::report::warnings;

/// Length of an interval.
const INTERVAL: Duration = Duration::from_secs(1);
/// Frames of the live view per interval.
const FRAMES: u32 = 4;

/// Monitors one run.
pub struct Monitor<'a> {
    settings: &'a Settings,
    shared: &'a Shared,
    records: Vec<SharedRecord>,
    start: Instant,
    /// End of the last interval, in seconds since the start.
    last_s: f64,
    sum: Interval,
    /// The part of `sum` that started in the warm-up.
    warmup: Interval,
    /// Empty intervals that replace those of an engine.
    spares: [Interval; 2],
    series: Series,
    /// The last interval.
    point: Point,
    operations: u64,
    log: Option<IntervalLog<BufWriter<&'a File>>>,
    log_error: Option<io::Error>,
    live: Option<Live>,
    is_warned: bool,
}

impl<'a> Monitor<'a> {
    /// Starts to monitor a run that begins now.
    pub fn begin(settings: &'a Settings, shared: &'a Shared, records: Vec<SharedRecord>) -> Self {
        let begin = |to| IntervalLog::begin(BufWriter::new(to), SystemTime::now());
        let log = settings.interval_log.as_ref().map(|log| output::truncate(&log.file).and_then(begin));
        let (log, log_error) = match log {
            None => (None, None),
            Some(Ok(log)) => (Some(log), None),
            Some(Err(error)) => (None, Some(error)),
        };
        Self {
            settings,
            shared,
            records,
            start: Instant::now(),
            last_s: 0.0,
            sum: Interval::default(),
            warmup: Interval::default(),
            spares: Default::default(),
            series: Series::default(),
            point: Point::of(&Interval::default(), 0.0, 0.0, true),
            operations: 0,
            log,
            log_error,
            live: if settings.live && !settings.quiet { Live::of_terminal(title(settings)) } else { None },
            is_warned: false,
        }
    }

    /// Whether the live view is drawn, so that nothing else may write to the terminal.
    pub fn is_live(&self) -> bool {
        self.live.is_some()
    }

    /// Collects and shows the progress until it is dropped.
    pub async fn run(&mut self) {
        let frames = if self.is_live() { FRAMES } else { 1 };
        let every = INTERVAL / frames;
        let mut ticks = interval_at(self.start + every, every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for tick in 1..u32::MAX {
            ticks.tick().await;
            // On a busy host the tick may be late, so the actual time is used.
            let elapsed_s = self.start.elapsed().as_secs_f64();
            if tick.is_multiple_of(frames) {
                self.collect(elapsed_s);
                self.series.push(self.point.clone());
                self.print_progress(elapsed_s);
            }
            self.draw(elapsed_s);
        }
    }

    /// Collects the last records after the engines have ended. Returns the series, and the error of an
    /// incomplete log.
    pub fn end(mut self) -> (Series, Option<io::Error>) {
        let elapsed_s = self.start.elapsed().as_secs_f64();
        let shown = self.point.clone();
        self.collect(elapsed_s);
        self.series.end(self.point.clone());
        if shown.to_s > 0.0 {
            // The last frame shows a complete interval instead of the final partial one.
            self.point = shown;
        }
        self.draw(elapsed_s);
        (self.series, self.log_error)
    }

    /// Collects the engines' records since the last call.
    fn collect(&mut self, to_s: f64) {
        self.sum.clear();
        self.warmup.clear();
        for record in &self.records {
            let [all, warmup] = &mut self.spares;
            let mut record = record::lock(record);
            std::mem::swap(&mut record.interval, all);
            std::mem::swap(&mut record.warmup, warmup);
            drop(record);
            for (sum, part) in [(&mut self.sum, all), (&mut self.warmup, warmup)] {
                sum.merge(part);
                part.clear();
            }
        }
        let is_warmup = self.last_s < self.settings.warmup.as_secs_f64();
        self.point = Point::of(&self.sum, self.last_s, to_s, is_warmup);
        self.operations += self.point.operations;
        if let Some(log) = &mut self.log
            && let Err(error) = log.write(&self.sum, &self.warmup, self.last_s..to_s)
        {
            self.log_error = Some(error);
            self.log = None;
        }
        self.last_s = to_s;
    }

    /// Prints a progress line, or updates the live view.
    fn print_progress(&mut self, elapsed_s: f64) {
        if let Some(live) = &mut self.live {
            live.push_rate(self.point.rate_per_s());
            return;
        }
        if self.settings.quiet {
            return;
        }
        output::write_stderr(progress(elapsed_s, self.point.span_s(), &self.sum) + "\n");
        let warnings = warnings::of_point(&self.point);
        if !self.is_warned {
            for why in warnings.iter() {
                output::log(format!("warning: {why}"));
            }
        }
        self.is_warned = !warnings.is_empty();
    }

    fn draw(&mut self, elapsed_s: f64) {
        let Some(live) = &mut self.live else { return };
        let (warmup_s, settings) = (self.settings.warmup.as_secs_f64(), self.settings);
        let is_load = settings.workload == Workload::Load;
        let whole_s = (!is_load).then_some(warmup_s + settings.duration.as_secs_f64());
        let done = match whole_s {
            Some(whole_s) => elapsed_s / whole_s,
            None => self.operations as f64 / settings.keys as f64,
        };
        let phase = match whole_s {
            None if self.shared.stopped_ns().is_some() => "ending",
            Some(_) if self.shared.stopped_ns().is_some() => "interrupted",
            Some(_) if elapsed_s < warmup_s => "warm-up",
            Some(whole_s) if elapsed_s >= whole_s => "finished",
            Some(_) => "measuring",
            None => "loading",
        };
        let warnings = warnings::of_point(&self.point);
        live.draw(&Scene { elapsed_s, whole_s, done, phase, point: &self.point, warnings: &warnings });
    }
}

/// A one-line description of the run.
pub fn title(settings: &Settings) -> String {
    format!("{} on {}, {}", settings.workload, settings.target, pace(settings))
}

/// A short description of the loop type.
pub fn pace(settings: &Settings) -> String {
    let clients = settings.clients.map(|clients| format!(", {clients} client(s)")).unwrap_or_default();
    match settings.rate {
        None => format!("closed loop, {} in flight{clients}", settings.in_flight),
        Some(rate) => format!("open loop, {rate}/s{clients}"),
    }
}
