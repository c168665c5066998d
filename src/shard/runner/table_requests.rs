//! Requests for tables between the cores of one node: sent by any core, answered by the core of the shard.

use std::time::Duration;

use crate::env::Env;
use crate::env::signal::AnswerReceiver;
use crate::ids::{NodeId, ShardId};
use crate::route::place::Layout;
use crate::shard::event::MeshItem;
use crate::shard::table_requests::{SnapshotAnswer, SnapshotAsk, Wanted, WriteFault};

use super::Runner;

impl<E: Env> Runner<E> {
    /// The environment, the id and the layout of this node, for a backup.
    pub(crate) fn backup_context(&self) -> (E, NodeId, Layout) {
        let inner = self.inner.borrow();
        (self.env.clone(), inner.config.node(), inner.config.layout)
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
        let mut inner = self.inner.borrow_mut();
        let from = inner.config.core();
        let (number, receiver) = inner.tables.ask();
        let ask = SnapshotAsk { from, number, shard, wanted, patience };
        let core = inner.config.layout.core_of(shard);
        if core == from {
            inner.accept_snapshot_ask(ask, now);
        } else {
            inner.routes.push_mesh(core, MeshItem::SnapshotAsk(ask));
        }
        drop(inner);
        self.wake.raise();
        self.outgoing.raise();
        receiver
    }

    /// Accepts a request from another core.
    pub(super) fn deliver_snapshot_ask(&self, ask: SnapshotAsk) {
        let now = self.env.now();
        self.inner.borrow_mut().accept_snapshot_ask(ask, now);
        self.wake.raise();
        self.outgoing.raise();
    }

    /// Fails all requests that wait for a table whose file could not be written.
    pub(crate) fn fail_table_waiters(&self, shard: ShardId, fault: &WriteFault) {
        let mut inner = self.inner.borrow_mut();
        let replica = inner.shards.get_mut(shard);
        let replies = replica.map(|replica| replica.tables().fail_table_waiters(fault)).unwrap_or_default();
        inner.reply_to_table_waiters(replies);
        drop(inner);
        self.outgoing.raise();
    }
}
