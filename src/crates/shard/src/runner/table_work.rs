//! Decides which table a core writes next and how fast, and queues the requests for its tables.
//!
//! Nothing here waits or does I/O. The tasks are in [`tables`](super::tables).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::Index;
use distribkv_env::signal::AnswerReceiver;
use distribkv_env::{Env, Instant};

use super::questions::Questions;
use super::routes::Routes;
use super::shards::Shards;
use crate::counters::TableCounters;
use crate::event::MeshItem;
use crate::route::parcel::{Parcel, TableAsk, TableName, TablePart};
use crate::runner_config::Config;
use crate::snapshot::space::Level;
use crate::snapshot::table_requests::{SnapshotAnswer, SnapshotAsk, SnapshotReply};
use crate::tables::server::TableServer;
use crate::tables::write::WriteJob;
use crate::tables::{Permit, Snapshots};

/// The interval between two checks whether a table is due, and the one after the node had no permit left.
const SNAPSHOT_CHECK_EVERY: Duration = Duration::from_millis(100);
const PERMIT_RETRY_AFTER: Duration = Duration::from_millis(10);

/// The most requests for parts of tables that a turn answers. The requesters retry the others.
const PART_REQUESTS_MAX: usize = 4;

/// The work on tables that a turn starts.
pub(super) struct TableWork<E: Env> {
    config: Rc<Config>,
    counters: TableCounters,
    /// The next check whether a table is due.
    check_at: Instant,
    /// The pause between two steps of a merge, shared with the running merge.
    merge_rest: Rc<Cell<Duration>>,
    /// Requests of other nodes for parts of tables.
    part_requests: Vec<(TableAsk, Rc<TableServer<E>>)>,
    /// This core's requests for tables that have no answer yet.
    questions: Questions<SnapshotAnswer>,
}

impl<E: Env> TableWork<E> {
    pub(super) fn new(config: Rc<Config>, now: Instant) -> Self {
        let merge_rest = Rc::new(Cell::new(config.snapshots.rest));
        Self {
            config,
            counters: TableCounters::default(),
            check_at: now,
            merge_rest,
            part_requests: Vec::new(),
            questions: Questions::default(),
        }
    }

    /// Whether it is time to check for a due table. If so, schedules the next check.
    pub(super) fn begin_check(&mut self, now: Instant) -> bool {
        let is_due = now >= self.check_at;
        if is_due {
            self.check_at = now + SNAPSHOT_CHECK_EVERY;
        }
        is_due
    }

    /// Freezes the shard whose table is most overdue, if this core is not already writing one and the node
    /// has a permit left.
    pub(super) fn begin_snapshot(
        &mut self,
        shards: &mut Shards<E>,
        level: Level,
        now: Instant,
        random: u64,
    ) -> Option<(WriteJob<E>, Permit)> {
        let (permits, core) = (&self.config.permits.snapshots, self.config.core());
        let Some(shard) = shards.most_due(now, level) else {
            if !shards.wait_for_disk(now) {
                permits.withdraw(core);
            }
            return None;
        };
        let Some(permit) = permits.take(core) else {
            self.check_at = now + PERMIT_RETRY_AFTER;
            return None;
        };
        let replica = shards.get_mut(shard).expect("its table was just found to be due");
        let rest = Rc::clone(&self.merge_rest);
        Some((replica.tables().begin_snapshot(&self.config, now, random, rest), permit))
    }

    /// Sets the pace of the current or next merge. It is slow unless a shard of this core, a core that
    /// waits for the permit, or a disk that is short of space needs the table soon. Tables free space.
    pub(super) fn pace_merge(&self, shards: &Shards<E>, level: Level) {
        let Snapshots { rest, rest_calm, .. } = self.config.snapshots;
        let is_awaited = self.config.permits.snapshots.are_awaited() || level != Level::Enough;
        let is_urgent = is_awaited || shards.need_table_soon();
        self.merge_rest.set(if is_urgent { rest } else { rest_calm });
    }

    /// Accepts a request for a part of a table.
    pub(super) fn accept_part_request(
        &mut self,
        ask: TableAsk,
        shards: &mut Shards<E>,
        routes: &mut Routes,
        now: Instant,
    ) {
        if self.part_requests.len() >= PART_REQUESTS_MAX {
            return;
        }
        let Some(replica) = shards.get_mut(ask.shard) else { return };
        match replica.tables().serve_table(&ask, now) {
            Some(server) => self.part_requests.push((ask, server)),
            None => refuse_part(&ask, routes),
        }
    }

    pub(super) fn counters(&mut self) -> &mut TableCounters {
        &mut self.counters
    }

    /// Takes the requests for parts of tables.
    pub(super) fn take_part_requests(&mut self) -> Vec<(TableAsk, Rc<TableServer<E>>)> {
        std::mem::take(&mut self.part_requests)
    }

    /// Registers a request of this core for a table. Returns its number and its pending answer.
    pub(super) fn ask(&mut self) -> (u64, AnswerReceiver<SnapshotAnswer>) {
        self.questions.ask()
    }

    /// Completes a request of this core.
    pub(super) fn answer(&mut self, number: u64, answer: SnapshotAnswer) {
        self.questions.answer(number, answer);
    }

    /// Accepts a request for a table of a shard of this core.
    pub(super) fn accept_ask(
        &mut self,
        ask: SnapshotAsk,
        shards: &mut Shards<E>,
        routes: &mut Routes,
        now: Instant,
    ) {
        let replica = shards.get_mut(ask.shard).expect("a shard's core has its replica");
        self.reply(replica.tables().request_table(ask, now), routes);
        // The next turn checks whether the table is due.
        self.check_at = Instant::default();
    }

    /// Sends answers to the cores that requested tables.
    pub(super) fn reply(&mut self, replies: impl IntoIterator<Item = SnapshotReply>, routes: &mut Routes) {
        for SnapshotReply { ask, answer } in replies {
            if ask.from == self.config.core() {
                self.answer(ask.number, answer);
            } else {
                routes.push_mesh(ask.from, MeshItem::SnapshotReply { number: ask.number, answer });
            }
        }
    }
}

/// Refuses a request for a part of a table at once, because there is no such table yet, or it is damaged. The
/// reply names an empty table.
pub(super) fn refuse_part(ask: &TableAsk, routes: &mut Routes) {
    let named =
        TableName { generation: 0, index: Index(0), term: <_>::default(), bytes: 0, footer_checksum: 0 };
    let TableAsk { shard, core, number, .. } = *ask;
    let part = TablePart { shard, core, number, named, offset: 0, data: <_>::default() };
    routes.try_link(ask.node, Parcel::TablePart(part));
}
