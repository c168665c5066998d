//! `--compact`: compacts the history that was written before the run.

use std::time::Duration;

use distribkv_client::wire::etcdserverpb::CompactionRequest;
use tokio::time::{Instant, sleep_until, timeout};

use crate::args::Settings;
use crate::protocol::control::{self, ControlError, Session};

const COMPACTION_TIME_MAX: Duration = Duration::from_secs(600);

pub struct Compaction {
    session: Session,
    revision: i64,
}

impl Compaction {
    /// Connects, and notes the current revision.
    pub async fn prepare(settings: &Settings) -> Result<Self, ControlError> {
        let dialling = control::dial(&settings.endpoints[0], &settings.security, &settings.login);
        let mut session = control::limited(dialling).await?;
        let revision = control::limited(control::etcd_revision(&mut session)).await?;
        Ok(Self { session, revision })
    }

    /// Compacts at that revision, and returns how long the server took to remove the history.
    pub async fn run(mut self, start: Instant) -> Result<Duration, ControlError> {
        sleep_until(start).await;
        let request = control::framed(&CompactionRequest { revision: self.revision, physical: true });
        let call = control::call(&mut self.session, "/etcdserverpb.KV/Compact", request);
        timeout(COMPACTION_TIME_MAX, call).await.map_err(|late| ControlError::Unreachable(late.into()))??;
        Ok(start.elapsed())
    }
}
