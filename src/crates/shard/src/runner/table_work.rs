//! Decides which table a core writes next and how fast, and queues the requests for its tables.
//!
//! Nothing here waits or does I/O. The tasks are in [`jobs`](super::jobs) and [`tables`](super::tables).

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{Index, ShardId};
use distribkv_env::signal::AnswerReceiver;
use distribkv_env::{Env, Instant};

use super::jobs::{Job, JobInput};
use super::questions::Questions;
use super::routes::Routes;
use super::shards::Shards;
use crate::counters::TableCounters;
use crate::event::MeshItem;
use crate::feature::Feature;
use crate::route::parcel::{Parcel, TableAsk, TableName, TablePart};
use crate::runner_config::Config;
use crate::storage::files::pace::Pace;
use crate::storage::group_work::JobContext;
use crate::storage::merges::JobKind;
use crate::storage::snapshot_requests::{SnapshotAnswer, SnapshotAsk, SnapshotReply};
use crate::storage::space::Level;
use crate::storage::transfer::served::Source;

/// The interval between two checks whether a table is due, and the one after the node had no permit left.
const SNAPSHOT_CHECK_EVERY: Duration = Duration::from_millis(100);
const PERMIT_RETRY_AFTER: Duration = Duration::from_millis(10);

/// The most requests for parts of tables that a turn answers. The requesters retry the others.
const PART_REQUESTS_MAX: usize = 32;

/// The work on tables that a turn starts.
pub(super) struct TableWork<E: Env> {
    config: Rc<Config>,
    counters: TableCounters,
    /// The next check whether a table is due.
    check_at: Instant,
    pace: Rc<Pace>,
    /// Requests of other nodes for parts of tables.
    part_requests: Vec<(TableAsk, Source<E>)>,
    /// This core's requests for tables that have no answer yet.
    questions: Questions<SnapshotAnswer>,
}

impl<E: Env> TableWork<E> {
    pub(super) fn new(config: Rc<Config>, pace: Rc<Pace>, now: Instant) -> Self {
        Self {
            config,
            counters: TableCounters::default(),
            check_at: now,
            pace,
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

    /// Makes the next turn check for due tables.
    pub(super) fn check_soon(&mut self) {
        self.check_at = Instant::default();
    }

    pub(super) fn pace(&self) -> &Rc<Pace> {
        &self.pace
    }

    /// What this core contributes to a job with a random salt.
    pub(super) fn context(&self, routes: &Routes, salt: u64) -> JobContext<'_> {
        let is_upgraded =
            routes.directory().peers().all_know(Feature::Runs.minor(), self.config.layout.nodes);
        JobContext { config: &self.config, pace: &self.pace, salt: salt.max(1), is_upgraded }
    }

    /// Begins the most urgent merge or collection, if one is due.
    pub(super) fn begin_job(
        &mut self,
        shards: &mut Shards<E>,
        routes: &Routes,
        is_fetching: impl Fn(ShardId) -> bool,
        now: Instant,
        random: u64,
    ) -> Option<Job<E>> {
        let (shard, due) = shards.job_due(is_fetching, now)?;
        let (kind, mut tables) = (due.kind, shards.get_mut(shard)?.tables());
        let write = tables.begin_job(due, &self.context(routes, random));
        let input = match kind {
            JobKind::Collection => JobInput::Merge(tables.merge_values(&write)),
            JobKind::Removal => JobInput::Nothing,
            _ => JobInput::Runs,
        };
        // Another one may be due as well.
        self.check_soon();
        Some(Job { kind, write, input, permit: None })
    }

    /// Freezes the shard whose flush is most overdue, if this core is not already flushing and the node has a
    /// permit left.
    pub(super) fn begin_flush(
        &mut self,
        shards: &mut Shards<E>,
        routes: &Routes,
        level: Level,
        now: Instant,
        random: u64,
    ) -> Option<Job<E>> {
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
        let (write, merge) = replica.tables().begin_flush(&self.context(routes, random), now);
        self.check_soon();
        Some(Job { kind: JobKind::Flush, write, input: JobInput::Merge(merge), permit: Some(permit) })
    }

    /// Sets the pace of the current or next merge. It is slow unless a shard of this core, a core that
    /// waits for the permit, or a disk that is short of space needs the table soon. Tables free space.
    pub(super) fn pace_merge(&self, shards: &Shards<E>, level: Level) {
        let is_awaited = self.config.permits.snapshots.are_awaited() || level != Level::Enough;
        let is_urgent = is_awaited || shards.need_table_soon();
        self.pace.set_urgent(is_urgent);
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
        let reads_listings = routes.directory().peers().knows(ask.node, Feature::Runs);
        match replica.tables().serve(&ask, reads_listings, &self.config, now) {
            Some(source) => self.part_requests.push((ask, source)),
            None => refuse_part(&ask, routes),
        }
    }

    pub(super) fn counters(&mut self) -> &mut TableCounters {
        &mut self.counters
    }

    /// Takes the requests for parts of tables.
    pub(super) fn take_part_requests(&mut self) -> Vec<(TableAsk, Source<E>)> {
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
        self.check_soon();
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
