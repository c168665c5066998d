//! The task of core 0 that finalizes its node: at a request, or by the record in the system group.
//!
//! A new cluster gets that record together with its instance, and any other one from its operator. It takes
//! effect when all members run this version. A member with an earlier one cancels it, so that its upgrade
//! stays reversible.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_env::{Env, Instant};
use distribkv_shard::Runner;
use distribkv_shard::admission::{Admission, Finalization, MemberVersion};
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
    /// Runs until the node is finalized.
    pub(super) async fn run(self) {
        let finalization = self.runner.finalization();
        or(finalization.requested(), self.wait_for_record(&finalization)).await;
        finalization.request();
        self.admission.instance_changed();
        finalization.settled(&self.env, Instant::MAX).await;
        self.runner.announce_finalized();
        tracing::info!("data directory finalized: earlier versions of kvserver cannot open it");
    }

    async fn wait_for_record(&self, finalization: &Finalization) {
        if self.runner.awaits_instance() {
            finalization.set_founding(true);
            while self.runner.awaits_instance() {
                self.env.sleep(FOUNDING_INTERVAL).await;
            }
            // The local replica may not have applied the entry of the instance yet.
            if self.is_due(finalization, Consistency::Linearizable).await {
                return;
            }
            finalization.set_founding(false);
        }
        while !self.is_due(finalization, Consistency::Stale).await {
            self.env.sleep(POLL_INTERVAL).await;
        }
    }

    async fn is_due(&self, finalization: &Finalization, consistency: Consistency) -> bool {
        let key = Bytes::from(Finalization::key(self.runner.members().cluster()));
        let query = Query::Get { key: key.clone() };
        let deadline = self.env.now() + POLL_INTERVAL;
        let read = self.runner.call(self.system_group, Request::Query { query, consistency }, deadline).await;
        let members = finalization.members(&self.runner.members(), self.runner.node());
        let Ok(Body::Query(QueryAnswer::Get(Some(record)))) = read.map(|answered| answered.body) else {
            return false;
        };
        if members.iter().any(|(_, version)| *version == MemberVersion::Earlier) {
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
        members.iter().all(|(_, version)| version.obstacle().is_none())
    }
}
