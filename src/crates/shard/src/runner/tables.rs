//! The tasks of a core that read tables for its replicas and for peers, and the reports of their damage.
//!
//! Each read runs in a task of its own. A turn only starts the task. Its result returns as an event, or
//! between two turns through [`CoreTables`](super::core_tables::CoreTables).
//!
//! Invariant: served parts are verified, see [`server`](crate::storage::transfer::server). Damage found by
//! this is repaired like any other.

use distribkv_base::ids::ShardId;
use distribkv_env::Env;

use super::{Runner, table_reads};
use crate::replica::repair::StateDamage;
use crate::route::parcel::TableAsk;
use crate::storage::files::TableReadError;
use crate::storage::transfer::served::Source;
use crate::turn::BlockLoad;

const LOG_TARGET: &str = "distribkv::shard::runner::tables";

impl<E: Env> Runner<E> {
    /// Reads blocks in a separate task, which reports them with an event.
    pub(super) fn read_blocks(&self, load: BlockLoad) {
        let files = self.with_tables(|tables| tables.files_for(&load));
        let runner = self.clone();
        self.env.spawn(async move {
            runner.enter(table_reads::read_blocks(&runner.env, &files, load).await);
        });
    }

    // ---- serving tables ----

    /// Answers a request for a part of a table. If the table is damaged, it is reported for repair and the
    /// request is refused.
    pub(super) fn serve_part(&self, ask: TableAsk, from: Source<E>) {
        let runner = self.clone();
        self.env.spawn(async move {
            match table_reads::read_part(&runner.env, &from, &ask).await {
                Ok(part) => {
                    runner.with_tables(|tables| tables.send_part(ask.node, part));
                    runner.outgoing.raise();
                }

                Err(source) => runner.served_damaged(&ask, &from, source),
            }
        });
    }

    fn served_damaged(&self, ask: &TableAsk, from: &Source<E>, source: TableReadError) {
        let (shard, group, to) = (ask.shard, self.config().layout.kind_of(ask.shard), ask.node);
        tracing::error!(
            target: LOG_TARGET, %shard, %group, %to, %source, "a table that a peer is fetching is damaged"
        );
        if let Source::Table(server) = from {
            self.with_tables(|tables| tables.stop_serving(ask, server.file().salt()));
        }
        self.table_damaged(shard, source);
    }

    // ---- damage ----

    /// Reports a damaged table of a shard of this core.
    pub fn table_damaged(&self, shard: ShardId, source: TableReadError) {
        self.mark_damaged(shard, StateDamage::Table(source));
    }

    /// Reports a damaged table of a shard of any core of this node.
    pub(crate) fn report_table_damaged(&self, shard: ShardId, source: TableReadError) {
        let config = self.config();
        let core = config.layout.core_of(shard);
        if core == config.core() {
            return self.table_damaged(shard, source);
        }
        self.with_tables(|tables| tables.forward_damage(core, shard, source));
        self.outgoing.raise();
    }

    pub(super) fn mark_damaged(&self, shard: ShardId, why: StateDamage) {
        self.change(shard, |replica, turn| replica.mark_damaged_once(why, turn));
    }

    /// Corrupts the state of a shard in memory, as a hardware fault would. For tests.
    #[cfg(debug_assertions)]
    pub fn corrupt(&self, shard: ShardId) {
        self.with_tables(|tables| tables.corrupt(shard));
    }
}
