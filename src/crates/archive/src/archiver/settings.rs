//! Reads the settings of the cluster. Keyspaces that ask at the same time share one call.

use std::rc::Rc;
use std::time::Duration;

use distribkv_client::Error;
use distribkv_client::keyspace::Keyspaces;
use distribkv_client::wire::v1::ExportSettingsRequest;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep_until};

use crate::fault::Fault;
use crate::name::TimelineId;
use crate::record::{Record, export_whole};
use crate::time::Time;

/// The pause after a call is this multiple of its duration, so that many keyspaces keep no node busy.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_millis(250);

pub struct SettingsReader {
    client: Keyspaces,
    last: Mutex<LastCall>,
    pub changed: Notify,
}

#[derive(Default)]
struct LastCall {
    started: Option<Instant>,
    next: Option<Instant>,
    error: Option<Error>,
    record: Option<Rc<Record>>,
}

impl SettingsReader {
    pub fn new(client: Keyspaces) -> Self {
        Self { client, last: Mutex::default(), changed: Notify::new() }
    }

    /// The settings with every change before this call. `None`: the node has version 0.2. `on_time` receives
    /// the node's time.
    pub async fn read(&self, on_time: impl FnOnce(Time)) -> Result<Option<Rc<Record>>, Fault> {
        let asked = Instant::now();
        let mut last = self.last.lock().await;
        if last.started <= Some(asked) {
            if let Some(next) = last.next.filter(|it| *it > asked) {
                sleep_until(next).await;
            }
            self.call(&mut last, on_time).await?;
        }
        last.error.clone().map_or_else(|| Ok(last.record.clone()), |error| Err(error.into()))
    }

    async fn call(&self, last: &mut LastCall, on_time: impl FnOnce(Time)) -> Result<(), Fault> {
        let started = Instant::now();
        let (cluster_id, version) = last.record.as_ref().map_or((0, 0), |it| (it.timeline.0, it.version));
        let answer = export_whole(&self.client, ExportSettingsRequest { cluster_id, version }).await;
        last.next = Some(Instant::now() + PAUSE_MAX.min(started.elapsed() * PAUSE_FACTOR));
        last.error = None;
        match answer {
            Err(error) => last.error = Some(error),
            Ok(None) => last.record = None,
            Ok(Some(answer)) => {
                if answer.time_ms > 0 {
                    on_time(Time(answer.time_ms + 1));
                }
                if let Some(settings) = answer.settings {
                    let record = Record::new(TimelineId(answer.cluster_id), answer.version, settings);
                    last.record = Some(Rc::new(record.map_err(|it| Fault::BadAnswer(it.to_string()))?));
                    self.changed.notify_one();
                }
            }
        }
        last.started = Some(started);
        Ok(())
    }
}
