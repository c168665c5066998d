//! The task of core 0 that finalizes its node: at a request, or by a record in the system group.
//!
//! A new cluster gets its records together with its instance, and any other one from its operator. A member
//! whose version lacks the level of a record cancels it, so that its upgrade stays reversible.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_base::level::Level;
use distribkv_cluster::admission::{Admission, Finalization, RecordEffect};
use distribkv_env::{Env, Instant};
use distribkv_shard::Runner;
use distribkv_shard::route::call::{Body, Consistency, Request};
use distribkv_state::kv::{Command, Previous, Query, QueryAnswer, Write};
use futures_lite::future::or;

/// The pauses between two checks, during the founding and afterwards.
const FOUNDING_INTERVAL: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct FinalizeTask<E: Env> {
    pub(super) env: E,
    pub(super) runner: Runner<E>,
    pub(super) admission: Admission<E>,
    pub(super) system_group: ShardId,
}

impl<E: Env> FinalizeTask<E> {
    /// Runs until the node has the latest level.
    pub(super) async fn run(self) {
        let finalization = self.runner.finalization();
        let mut level = finalization.level();
        while level < Level::LATEST {
            level = or(finalization.requested_above(level), self.wait_for_record(&finalization)).await;
            finalization.request(level);
            finalization.set_founding(false);
            self.admission.instance_changed();
            finalization.reaches(level, &self.env, Instant::MAX).await;
            self.runner.announce_finalized();
            let version = level.enabled().last().map(|release| release.version);
            tracing::info!(version, "data directory finalized: earlier versions of kvserver cannot open it");
        }
    }

    async fn wait_for_record(&self, finalization: &Finalization) -> Level {
        if self.runner.awaits_instance() {
            finalization.set_founding(true);
            while self.runner.awaits_instance() {
                self.env.sleep(FOUNDING_INTERVAL).await;
            }
            // The local replica may not have applied the entry of the instance yet.
            if let Some(level) = self.highest_due(Consistency::Linearizable).await {
                return level;
            }
            finalization.set_founding(false);
        }
        loop {
            if let Some(level) = self.highest_due(Consistency::Stale).await {
                return level;
            }
            self.env.sleep(POLL_INTERVAL).await;
        }
    }

    async fn highest_due(&self, consistency: Consistency) -> Option<Level> {
        for level in self.runner.level().pending().rev() {
            if self.is_due(level, consistency).await {
                return Some(level);
            }
        }
        None
    }

    async fn is_due(&self, level: Level, consistency: Consistency) -> bool {
        let key = Bytes::from(Finalization::key(self.runner.members().cluster(), level));
        let query = Query::Get { key: key.clone() };
        let deadline = self.env.now() + POLL_INTERVAL;
        let read = self.runner.call(self.system_group, Request::Query { query, consistency }, deadline).await;
        let Ok(Body::Query(QueryAnswer::Get(Some(record)))) = read.map(|answered| answered.body) else {
            return false;
        };
        let members = self.runner.finalization().members(&self.runner.members(), self.runner.node(), level);
        let effect = RecordEffect::of(&record.value, &members);
        if effect == RecordEffect::Cancelled {
            let write = Write::Delete {
                key,
                if_mod_revision: Some(record.mod_revision),
                return_previous: Previous::Omit,
            };
            // The next check repeats it after a failure.
            let _ = self
                .runner
                .call(self.system_group, Request::Command(Command::Write { id: None, write }), deadline)
                .await;
        }
        effect == RecordEffect::Due
    }
}
