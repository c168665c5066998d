//! The part of a replica that knows its API. Each service owns its state, its reads and its timers.
//!
//! A service reads no file. If it needs blocks that are not in memory, it has them loaded and continues then.
//!
//! Invariant: no result is returned that depends on a lost page of a table's mapped index.

pub(crate) mod caller;
pub(crate) mod demand;
mod etcd;
mod native;
pub(crate) mod pace;
mod read_indexes;
pub(crate) mod streams;

use distribkv_base::codec::DecodeError;
use distribkv_base::ids::{Revision, ShardId};
use distribkv_cluster::place::{GroupKind, system_group};
use distribkv_env::Instant;
use distribkv_env::metrics::keyspaces::KeyspaceReadings;
use distribkv_env::metrics::{Metric, Readings, Totals};
use distribkv_raft::{Entry, Message, Raft, ReadState, Role};
use distribkv_state::engine::Retired;
use distribkv_state::engine::table::{Block, BlockHandle};
use distribkv_state::kv::{self, Peek};
use distribkv_state::machine::{GroupState, Machine};

use crate::fair_queue::Cost;
use crate::route::call::{Body, FailureKind, Request, Witnessed};
use crate::route::groups::Group;
use crate::route::parcel::{Call, CallId, LeaseTimes};
use crate::route::wait::WaitMessage;
use crate::runner_config::Config;
use crate::service::caller::{CallResult, Caller, Context};
use crate::service::etcd::Etcd;
use crate::service::native::Native;
use crate::storage::files::cache::Pinned;

pub(crate) enum Service {
    Native(Box<Native>),
    Etcd(Box<Etcd>),
}

/// The progress of an entry that its state does not keep.
pub(crate) type Steps = kv::Steps;

/// The result of an attempt to apply an entry.
pub(crate) enum ApplyStep {
    /// The result may be missing if no caller waits for it.
    Done(Option<CallResult>),
    /// These blocks have to be loaded. The next attempt may need the earlier ones too.
    Missing { handles: Vec<BlockHandle>, needs_earlier: bool },
    /// The entry has to reserve this many bytes, and then starts again.
    NeedsMemory(usize),
    /// The entry needs another turn.
    Again,
    /// The state needs a repair.
    IndexLost,
}

/// Evaluates the same expression for either service.
macro_rules! either {
    ($value:expr, $service:ident => $result:expr) => {
        match $value {
            Service::Native($service) => $result,
            Service::Etcd($service) => $result,
        }
    };
}

impl Service {
    pub(crate) fn new(state: GroupState, shard: ShardId, config: &Config, now: Instant) -> Self {
        let is_system = shard == system_group(config.layout.shards);
        match state {
            GroupState::Kv(state) => {
                Self::Native(Native::new(state, is_system, config.limits.reads_pending_max).into())
            }
            GroupState::Mvcc(state) => Self::Etcd(Etcd::new(*state, shard, config, now).into()),
        }
    }

    #[inline]
    pub(crate) fn kind(&self) -> GroupKind {
        match self {
            Self::Native(native) if native.is_system => GroupKind::System,
            Self::Native(_) => GroupKind::Hashed,
            Self::Etcd(_) => GroupKind::Etcd,
        }
    }

    #[inline]
    pub(crate) fn state(&self) -> &dyn Machine {
        either!(self, it => &it.state)
    }

    #[inline]
    pub(crate) fn state_mut(&mut self) -> &mut dyn Machine {
        either!(self, it => &mut it.state)
    }

    /// Continues with a peer's state, and keeps the waiting reads. Returns the old one, to be freed in steps.
    pub(crate) fn replace(&mut self, state: GroupState) -> Retired {
        self.leadership_changed();
        match (self, state) {
            (Self::Native(native), GroupState::Kv(state)) => {
                native.waiters.invalidate();
                std::mem::replace(&mut native.state, state).retire()
            }
            (Self::Etcd(etcd), GroupState::Mvcc(state)) => etcd.replace(*state),
            _ => unreachable!("a fetch opens its snapshot as the kind of the service"),
        }
    }

    /// Ends the service of a deleted group. Returns its state, to be freed in steps.
    pub(crate) fn retire(self) -> Retired {
        either!(self, it => it.state.retire())
    }

    /// Takes the settings of its group from the catalog. Returns whether its timers have changed.
    pub(crate) fn follow(&mut self, group: &Group, config: &Config, now: Instant) -> bool {
        let (Self::Etcd(etcd), Some(created)) = (self, &group.created) else { return false };
        etcd.follow(created, config, now)
    }

    /// Prefetches the keys of entries into the CPU cache.
    pub(crate) fn prefetch<'a>(&self, entries: impl Iterator<Item = &'a Entry> + Clone) {
        if let Self::Native(native) = self {
            native.state.warm(entries.filter_map(|entry| Some(Peek::of(&entry.data)?.key)));
        }
    }

    /// The number of operations that an entry counts as.
    pub(crate) fn operations_in(&self, entry: &Entry) -> usize {
        if let Self::Native(_) = self { kv::operations_in(&entry.data) } else { 1 }
    }

    /// Takes one step of an entry. Fails if it is not a command that this version knows.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        has_caller: bool,
        pinned: &Pinned,
        steps: &mut Steps,
        cx: &Context<'_, '_>,
    ) -> Result<ApplyStep, DecodeError> {
        let mut blocks = cx.blocks(pinned);
        let step = match self {
            Self::Native(native) => native.apply(entry, steps, &mut blocks, cx),
            Self::Etcd(etcd) => etcd.apply(entry, has_caller, &mut blocks, cx.turn.now),
        };
        if !matches!(step, Ok(ApplyStep::Missing { needs_earlier: true, .. })) {
            blocks.count();
        }
        for replaced in self.state_mut().take_released() {
            cx.storage.cache().borrow_mut().release(cx.shard, &replaced);
        }
        step
    }

    /// The uncached blocks that an entry is likely to need. `None`: it is not a command.
    pub(crate) fn missing_blocks(
        &self,
        entry: &Entry,
        pinned: &Pinned,
        cx: &Context<'_, '_>,
    ) -> Option<Vec<BlockHandle>> {
        let handles = either!(self, it => it.missing_blocks(entry.data.clone(), &mut cx.blocks(pinned)));
        if self.state().is_index_lost() { None } else { handles }
    }

    /// Records that all entries of the log at the start of the process are applied.
    pub(crate) fn restarted(&mut self) {
        if let Self::Native(native) = self {
            native.state.restarted();
        }
    }

    /// Keeps a call until [`Self::refuse`] can judge it, or returns it if it need not wait.
    pub(crate) fn prepare(&mut self, call: Call, cx: &Context<'_, '_>) -> Option<Call> {
        if let Self::Native(it) = self { it.lookups.admit(call, &it.state, cx) } else { Some(call) }
    }

    /// The next call that [`Self::prepare`] no longer keeps.
    pub(crate) fn next_prepared(&mut self, is_damaged: bool, cx: &mut Context<'_, '_>) -> Option<Call> {
        if let Self::Native(it) = self { it.lookups.next(&it.state, is_damaged, cx) } else { None }
    }

    /// The answer to a change that must not be proposed, as in a mirror.
    pub(crate) fn refuse(&mut self, request: &Request, cx: &mut Context<'_, '_>) -> Option<CallResult> {
        match (self, request) {
            (Self::Native(native), Request::Command(command)) => native.refuse(command, cx),
            (Self::Native(_), _) => None,
            (Self::Etcd(etcd), _) => etcd.refuse(demand::etcd_command(request)?, cx.storage.memory()),
        }
    }

    /// Records that a client's change is the last entry of the log.
    pub(crate) fn proposed(&mut self, request: &Request, raft: &Raft) {
        if let (Self::Native(native), Request::Command(command)) = (&mut *self, request) {
            native.answers.proposed(command, raft.last_index());
        } else if let (Self::Etcd(etcd), Some(command)) = (self, demand::etcd_command(request)) {
            etcd.proposed(command, raft);
        }
    }

    /// Accepts a request that needs no entry.
    pub(crate) fn read(&mut self, caller: Caller, request: Request, cx: &mut Context<'_, '_>) {
        match (self, request) {
            (Self::Native(it), Request::Query { query, consistency }) => {
                it.read(caller, query, consistency, cx)
            }
            (Self::Native(it), Request::Witnessed(Witnessed::Read(term, query))) => {
                it.read_witnessed(caller, term, query, cx)
            }
            (Self::Native(it), Request::Log(_)) => it.read_position(caller, cx),
            (Self::Etcd(it), Request::Ordered(request)) => it.read(caller, *request, cx),
            _ => cx.fail(&caller, FailureKind::NotProposed),
        }
    }

    pub(crate) fn receive_wait(&mut self, message: WaitMessage, is_damaged: bool, cx: &mut Context<'_, '_>) {
        match self {
            Self::Native(native) => native.waiters.receive(message, is_damaged, cx),
            Self::Etcd(_) => cx.turn.refuse_wait(message),
        }
    }

    /// Drops a read whose caller is gone.
    pub(crate) fn cancel_read(&mut self, id: CallId) {
        if let Self::Etcd(etcd) = self {
            etcd.cancel_read(id);
        }
    }

    /// Drops the messages of Raft that the peers do not need.
    pub(crate) fn drop_repeated(&mut self, messages: &mut Vec<Message>) {
        if let Self::Etcd(etcd) = self {
            messages.retain(|message| !etcd.is_repeated_reply(message));
        }
    }

    /// Handles the read indexes that a quorum has confirmed, and those that it will not confirm.
    pub(crate) fn confirmed(&mut self, reads: &[ReadState], lost: &[u64], cx: &mut Context<'_, '_>) {
        either!(self, it => it.confirmed(reads, lost, cx));
    }

    /// Continues the calls that no longer wait. This may leave work for Raft.
    pub(crate) fn advance(&mut self, cx: &mut Context<'_, '_>) {
        either!(self, it => it.advance(cx));
    }

    /// Does one turn's work on the reads that take many steps. Returns its cost.
    pub(crate) fn run_reads(&mut self, cost_max: Cost, cx: &mut Context<'_, '_>) -> Cost {
        if let Self::Etcd(etcd) = self { etcd.run_reads(cost_max, cx) } else { Cost::default() }
    }

    /// Whether reads can continue in the next turn.
    pub(crate) fn has_work(&self) -> bool {
        either!(self, it => it.has_work())
    }

    /// Whether the read that waits for a load is a scan.
    pub(crate) fn is_scan(&self, load: u64) -> bool {
        either!(self, it => it.is_scan(load))
    }

    /// Continues a read with its loaded blocks.
    pub(crate) fn blocks_loaded(&mut self, load: u64, blocks: &[Block], cx: &mut Context<'_, '_>) {
        match self {
            Self::Native(native) => native.blocks_loaded(load, blocks, cx),
            Self::Etcd(etcd) => etcd.blocks_loaded(load, blocks),
        }
    }

    /// Refuses the pending reads, because the state is damaged.
    pub(crate) fn refuse_all(&mut self, cx: &mut Context<'_, '_>) {
        either!(self, it => it.refuse_all(cx));
    }

    /// Advances the timers. A leader that `may_propose` ends sessions and leases, and compacts.
    pub(crate) fn tick(&mut self, raft: &mut Raft, may_propose: bool, now: Instant) {
        either!(self, it => it.tick(raft, may_propose, now));
    }

    /// Advances the clock of the native keys that expire.
    pub(crate) fn tick_keys(&mut self, raft: &mut Raft, may_propose: bool, raw_now: Instant) {
        if let Self::Native(native) = self {
            native.keys.tick(&native.state, raft, may_propose, raw_now);
        }
    }

    /// The time until which its timers need no tick. `None`: they need every one.
    pub(crate) fn idle_until(&self, raft: &Raft, now: Instant) -> Option<Instant> {
        match self {
            _ if raft.role() != Role::Leader => Some(Instant::MAX),
            Self::Native(native) => native.is_idle().then_some(Instant::MAX),
            Self::Etcd(etcd) => Some(etcd.idle_until(now)),
        }
    }

    /// The time at which the wait of a read ends.
    pub(crate) fn reads_due_at(&self) -> Instant {
        if let Self::Etcd(etcd) = self { etcd.reads_due_at() } else { Instant::MAX }
    }

    /// Prepares for a time without ticks, which should end at `until` or before.
    pub(crate) fn sleep(&mut self, until: Instant) {
        if let Self::Etcd(etcd) = self {
            etcd.sleep(until);
        }
    }

    pub(crate) fn wake(&mut self, now: Instant) {
        if let Self::Etcd(etcd) = self {
            etcd.wake(now);
        }
    }

    /// Handles gained or lost leadership.
    pub(crate) fn leadership_changed(&mut self) {
        if let Self::Native(native) = self {
            native.restart_timers();
        }
    }

    /// Accepts the times of leases from a leader that has handed over to this replica.
    pub(crate) fn inherit_leases(&mut self, times: LeaseTimes) {
        if let Self::Etcd(etcd) = self {
            etcd.inherit_leases(times);
        }
    }

    /// Whether an alarm is raised. `None`: its API has no alarms.
    pub(crate) fn has_alarm(&self) -> Option<bool> {
        if let Self::Etcd(etcd) = self { Some(etcd.state.has_alarm()) } else { None }
    }

    /// The number of sessions, and whether it has reached the limit. `None`: its clients open none.
    pub(crate) fn session_count(&self) -> Option<(usize, bool)> {
        match self {
            Self::Native(native) if !native.is_system => Some(native.state.session_count()),
            _ => None,
        }
    }

    pub(crate) fn has_expiring_keys(&self) -> bool {
        matches!(self, Self::Native(native) if native.state.expiring_keys() > 0)
    }

    /// Adds the metrics of the keys that expire or are awaited in a hashed shard.
    pub(crate) fn measure_keys(&self, totals: &mut Totals) {
        if let Self::Native(native) = self
            && !native.is_system
        {
            totals.add(Metric::ExpiringKeys, native.state.expiring_keys());
            totals.add(Metric::ExpiredKeys, native.freed_keys);
            totals.add(Metric::KeyWaiters, native.waiters.len() as u64);
        }
    }

    /// Whether it is or was a mirror or a fenced source.
    pub(crate) fn has_mirror_record(&self) -> bool {
        matches!(self, Self::Etcd(etcd) if etcd.state.has_mirror_record())
    }

    pub(crate) fn measure_keyspace(&self, readings: &mut KeyspaceReadings) {
        if let Self::Etcd(etcd) = self {
            etcd.measure_keyspace(readings);
        }
    }

    /// Adds the metrics that describe only the keyspace `etcd`.
    pub(crate) fn measure(&self, totals: &mut Totals, readings: &mut Readings) {
        if let Self::Etcd(etcd) = self {
            etcd.measure(totals, readings);
        }
    }
}

/// For a planted bug: answers changes that may never be applied.
pub(crate) fn invent_answers(callers: Vec<Caller>, revision: Revision, cx: &mut Context<'_, '_>) {
    for caller in callers {
        let answer = kv::Answer::Append { succeeded: true, length: 0, version: 1 };
        cx.reply(&caller, Ok((revision, Body::Command(answer))));
    }
}
