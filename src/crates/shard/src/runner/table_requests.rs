//! Requests for tables between the cores of one node: sent by any core, answered by the core of the shard.

use std::time::Duration;

use distribkv_base::ids::{NodeId, ShardId};
use distribkv_env::Env;
use distribkv_env::signal::AnswerReceiver;

use super::Runner;
use crate::route::place::Layout;
use crate::storage::snapshot_requests::{SnapshotAnswer, SnapshotAsk, Wanted};

impl<E: Env> Runner<E> {
    /// The environment, the id and the layout of this node, for a backup.
    pub(crate) fn backup_context(&self) -> (E, NodeId, Layout) {
        let config = self.config();
        (self.env.clone(), config.node(), config.layout)
    }

    /// Requests a durable table of a shard of this node. The answer comes within `patience` and one tick. The
    /// request is sent by this call, before the receiver is polled. `None`: the node shuts down.
    pub fn ask_snapshot(
        &self,
        shard: ShardId,
        wanted: Wanted,
        patience: Duration,
    ) -> AnswerReceiver<SnapshotAnswer> {
        let now = self.env.now();
        let receiver = self.with_tables(|tables| tables.ask(shard, wanted, patience, now));
        self.wake.raise();
        self.outgoing.raise();
        receiver
    }

    /// Accepts a request from another core.
    pub(super) fn deliver_snapshot_ask(&self, ask: SnapshotAsk) {
        let now = self.env.now();
        self.with_tables(|tables| tables.accept_ask(ask, now));
        self.wake.raise();
        self.outgoing.raise();
    }
}
