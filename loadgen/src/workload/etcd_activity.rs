//! Runs the watchers and the compaction during a load, as tasks on the supervisor's thread.

use std::fmt::Display;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::args::Settings;
use crate::interrupt;
use crate::protocol::control::ControlError;
use crate::report::activity_results::ActivityResults;
use crate::workload::compaction::Compaction;
use crate::workload::watchers::Watchers;

/// Does nothing without `--watchers` and `--compact`. Errors are messages for the user.
pub struct Activity<'a> {
    settings: &'a Settings,
    watchers: Option<Watchers>,
    compaction: Option<Compaction>,
    compacting: Option<JoinHandle<Result<Duration, ControlError>>>,
}

impl<'a> Activity<'a> {
    /// Returns when the server has created all watchers.
    pub async fn prepare(settings: &'a Settings) -> Result<Self, String> {
        let mut activity = Self { settings, watchers: None, compaction: None, compacting: None };
        if settings.watchers > 0 {
            activity.watchers = Some(Watchers::create(settings).await.map_err(failure_of("--watchers"))?);
        }
        if settings.compact.is_some() {
            activity.compaction = Some(Compaction::prepare(settings).await.map_err(failure_of("--compact"))?);
        }
        Ok(activity)
    }

    /// The warm-up begins now.
    pub fn start(&mut self) {
        let measured_from = Instant::now() + self.settings.warmup;
        if let Some(watchers) = &self.watchers {
            watchers.measure(measured_from..measured_from + self.settings.duration);
        }
        self.compacting =
            self.compaction.take().map(|compaction| tokio::spawn(compaction.run(measured_from)));
    }

    /// Ends the watchers. Waits for the compaction, so that it does not disturb the next run, until a signal.
    pub async fn finish(self) -> Result<ActivityResults, String> {
        let watched = self.watchers.map(Watchers::finish).transpose().map_err(failure_of("--watchers"))?;
        let Some(mut task) = self.compacting else {
            return Ok(ActivityResults { watched, compaction: None });
        };
        let compaction = tokio::select! {
            biased;
            ended = &mut task => ended.ok().transpose().map_err(failure_of("--compact"))?,
            () = interrupt::nth(1) => None,
        };
        task.abort();
        Ok(ActivityResults { watched, compaction })
    }
}

fn failure_of<E: Display>(option: &'static str) -> impl Fn(E) -> String {
    move |error| format!("{option}: {error}")
}
