//! The etcd keyspace, as the services of one core use it. It does not depend on gRPC, so the simulator
//! runs it unchanged.
//!
//! Changes and lease times go to the leader. Reads go to this node's replica; see [`etcd`].
//!
//! | module | content |
//! |---|---|
//! | [`store`] | the interface to all groups of the node |
//! | `published` | the names and URLs of the founders, before there is a catalog |
//! | [`key_messages`] | a version of a key in the messages of both APIs |
//!
//! Invariants:
//! - Linearizable reads share a read index only if all of them began before it was requested.
//! - A client's change succeeds only when the local replica has applied it, or refuses all reads.

pub mod key_messages;
pub(crate) mod published;
pub mod store;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::{Index, NodeId, Revision, ShardId, Term};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::metrics::{Metric, Readings};
use distribkv_env::signal::{AnswerSender, answer};
use distribkv_env::{Env, Instant};
use distribkv_shard::ShardLeader;
use distribkv_shard::fair_queue::{Account, Cost};
use distribkv_shard::route::call::{self, Consistency, Failure, FailureKind};
use distribkv_shard::route::etcd::{self, After, Body, Question, Request};
use distribkv_state::mvcc::{
    Answer, Command, DELETE_COST_MAX, Events, EventsQuery, KeySet, LeaseId, Limits, MirrorQuery, Query,
    Refusal,
};
use futures_lite::future::or;

pub use distribkv_shard::route::etcd::LeaseTime;
pub use store::{BackupSource, Identity, PipelineOrder, Serving, ShardRoute, Store};

/// The pause before an overloaded leader gets a change again, or a mirror gets a client's call again.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(50);

/// A larger answer waits for its share of the core before it is encoded. Its memory is reserved.
const UNSHARED_ANSWER_BYTES_MAX: usize = 64 << 10;

/// The additional time for a delete of millions of keys.
const LARGE_DELETE_TIME: Duration = Duration::from_secs(120);

/// A result with the state of the replica that produced it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Served<T> {
    /// The newest revision at that time.
    pub revision: Revision,
    /// The term of the replica.
    pub term: Term,
    /// The result.
    pub value: T,
}

impl<T> Served<T> {
    fn try_map<U>(self, convert: impl FnOnce(T) -> Result<U, KeyspaceError>) -> Outcome<U> {
        Ok(Served { revision: self.revision, term: self.term, value: convert(self.value)? })
    }
}

/// Why a request to the keyspace has no result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyspaceError {
    /// The state machine refused it, and changed nothing.
    Refused(Refusal),
    /// It did not reach the state machine, or its outcome is unknown.
    Failed(Failure),
}

type Outcome<T> = Result<Served<T>, KeyspaceError>;

/// A handle to the etcd keyspace. Callers validate commands and queries with their `check` methods.
#[derive(Clone)]
pub struct Keyspace<E: Env, S: Store>(Rc<Inner<E, S>>);

struct Inner<E, S> {
    env: E,
    store: S,
    group: ShardId,
    account: Option<Account>,
    planted: Planted,
    /// The limit of the writes of a large delete.
    cost_max: Cell<u32>,
    /// The last change that this core has answered.
    changed: Cell<Index>,
    /// The last change that another node has answered, unless the local replica is known to have applied it.
    unapplied: Cell<Option<Index>>,
    /// The first revision of a restored keyspace, until the local replica is known to have reached it.
    start: Cell<Option<Revision>>,
    /// The calls that wait for the next request of each [`Shared`] kind.
    waiters: [RefCell<Vec<Waiter>>; 2],
    /// The reads that got no read index, and those of them that ran out of time.
    failed_indexes: Cell<u64>,
    late_indexes: Cell<u64>,
}

/// A request that the calls of one round of the event loop share.
#[derive(Clone, Copy)]
enum Shared {
    /// Gets a read index from the leader.
    ReadIndex,
    /// Waits until the local replica has applied the changes that other nodes have answered.
    LocalApply,
}

struct Waiter {
    deadline: Instant,
    sender: AnswerSender<Result<Index, KeyspaceError>>,
}

impl<E: Env, S: Store> Keyspace<E, S> {
    /// The keyspace of a store.
    pub fn new(env: E, store: S) -> Self {
        Self::with_planted(env, store, Planted::NONE)
    }

    /// Like [`Self::new`], with a deliberate bug.
    #[doc(hidden)]
    pub fn with_planted(env: E, store: S, planted: Planted) -> Self {
        let group = store.identity().etcd_group();
        Self::of_group(env, store, group, planted)
    }

    /// The keyspace in a group of a store.
    #[doc(hidden)]
    pub fn of_group(env: E, store: S, group: ShardId, planted: Planted) -> Self {
        Self(Rc::new(Inner {
            env,
            account: store.account(group),
            store,
            group,
            planted,
            cost_max: Cell::new(DELETE_COST_MAX as u32),
            changed: Cell::default(),
            start: Cell::default(),
            unapplied: Cell::default(),
            waiters: Default::default(),
            failed_indexes: Cell::default(),
            late_indexes: Cell::default(),
        }))
    }

    /// Its Raft group.
    #[doc(hidden)]
    #[must_use]
    pub fn group(&self) -> ShardId {
        self.0.group
    }

    /// Waits until the keyspace's share of the core allows work of this cost.
    pub(crate) async fn wait_for_share(&self, cost: Cost) {
        if let Some(turn) = self.0.account.as_ref().and_then(|it| it.admit(cost, self.0.env.now())) {
            turn.await;
        }
    }

    /// Like [`Self::wait_for_share`], before a request has had any effect. It is refused at its deadline.
    /// Returns the time of the wait.
    async fn admit(&self, cost: Cost, deadline: Instant) -> Result<Duration, KeyspaceError> {
        let (env, began) = (&self.0.env, self.0.env.now());
        if let Some(turn) = self.0.account.as_ref().and_then(|account| account.admit(cost, began)) {
            let late = async {
                env.sleep(deadline.since(began)).await;
                None
            };
            let refusal = || KeyspaceError::Failed(Failure::of(FailureKind::Overloaded));
            Box::pin(or(turn, late)).await.ok_or_else(refusal)?;
            return Ok(env.now().since(began));
        }
        Ok(Duration::ZERO)
    }

    /// Raises the limit of the memory that one command may take on each replica.
    pub(crate) fn set_delete_memory(&self, bytes: u32) {
        self.0.cost_max.set(bytes.max(DELETE_COST_MAX as u32));
    }

    /// Makes stale reads linearizable while the local replica has only a part of the restored keys.
    pub(crate) fn set_start(&self, start: Revision) {
        self.0.start.set((start > Revision(1)).then_some(start));
    }

    pub(crate) fn measure(&self, readings: &mut Readings) {
        readings.add(Metric::EtcdFailedReadIndexes, &[], self.0.failed_indexes.get());
        readings.add(Metric::EtcdSlowReadIndexes, &[], self.0.late_indexes.get());
    }

    /// The leader, as this node knows it. [`Store::health_changed`] signals changes.
    #[must_use]
    pub fn leader(&self) -> ShardLeader {
        self.0.store.leader(self.0.group)
    }

    /// Executes a command at most once.
    ///
    /// An overloaded leader refuses it at once, for example while writes outrun the merges. The Clerk retries
    /// such a refusal, but etcd clients do not, so a bulk load would abort. It is therefore retried here
    /// until shortly before the deadline. The edge's limits of streams and bytes bound the waiting calls.
    pub async fn change(&self, command: Command, deadline: Instant) -> Outcome<Answer> {
        self.execute(command, None, deadline).await
    }

    /// Like [`Self::change`], for a client. It refuses a command if one of its leases has a key outside of
    /// `writable`. As in etcd, every later read on this node sees the change, also a serializable one.
    #[doc(hidden)]
    pub async fn change_within(
        &self,
        command: Command,
        writable: Option<KeySet>,
        deadline: Instant,
    ) -> Outcome<Answer> {
        let began = self.0.env.now();
        let served = self.execute(command, writable, deadline).await?;
        if self.0.unapplied.get().is_none() {
            return Ok(served);
        }
        // A large delete may have used up its time on the leader, and takes about as long here.
        let now = self.0.env.now();
        let deadline = deadline.max(now + 2 * now.since(began));
        match self.share(Shared::LocalApply, deadline).await {
            // A damaged replica serves no read, and its repair may take minutes.
            Ok(_) | Err(KeyspaceError::Failed(Failure { kind: FailureKind::Damaged, .. })) => Ok(served),
            // The change was executed, so no error may claim the opposite.
            Err(_) => Err(KeyspaceError::Failed(Failure::of(FailureKind::OutcomeUnknown))),
        }
    }

    /// Like [`Self::change_within`], but does not wait for the local replica.
    ///
    /// The replicas check `writable`, and the work of a Txn, when they apply the entry.
    pub(crate) async fn execute(
        &self,
        mut command: Command,
        writable: Option<KeySet>,
        deadline: Instant,
    ) -> Outcome<Answer> {
        self.admit(Cost::of_call(command.encoded_len()), deadline).await?;
        let may_answer_much = match &command {
            Command::DeleteRange(delete) => delete.wants_previous,
            other => matches!(other, Command::Txn(_)),
        };
        let has_limits = (writable.is_some() || may_answer_much)
            && !self.0.planted.is(PlantedBug::LeaseCheckedOnlyBeforeProposal);
        // A Revoke in the log delays the renewals of its lease, even if it is refused later.
        if let Some(writable) = &writable
            && (!has_limits || matches!(command, Command::Revoke { .. }))
        {
            let query = Query::CheckLeases { leases: command.leases(), permitted: writable.clone() };
            Box::pin(self.read(query, Consistency::Linearizable, deadline)).await?;
        }
        let mut limits = Limits { writable, ..Limits::default() };
        if has_limits {
            command = command.with_limits(limits.clone());
        }
        match self.propose(&command, deadline).await {
            Err(KeyspaceError::Refused(Refusal::ChangeTooLarge)) => {}
            outcome => return outcome,
        }
        // The refusal has changed nothing. Only such a delete gets more memory and time.
        limits.deletes = Some(self.0.cost_max.get());
        self.propose(&command.with_limits(limits), deadline + LARGE_DELETE_TIME).await
    }

    async fn propose(&self, command: &Command, deadline: Instant) -> Outcome<Answer> {
        loop {
            let answered = self.call(Request::Change(command.clone()), deadline).await;
            let is_remote = answered.as_ref().is_ok_and(|it| it.node != self.0.store.identity().node);
            let outcome =
                served(answered).and_then(|it| it.try_map(|body| self.answer_of_change(body, is_remote)));
            let is_temporary = match &outcome {
                Err(KeyspaceError::Failed(failure)) => failure.kind == FailureKind::Overloaded,
                Err(KeyspaceError::Refused(Refusal::Mirror)) => !command.is_for_mirrors(),
                _ => false,
            };
            if !is_temporary || !self.has_time_to_repeat(deadline) {
                return outcome;
            }
            self.0.env.sleep(OVERLOAD_PAUSE).await;
        }
    }

    fn answer_of_change(&self, body: Body, is_remote: bool) -> Result<Answer, KeyspaceError> {
        let Body::Changed { index, outcome } = body else { return Err(unexpected()) };
        self.0.changed.update(|changed| changed.max(index));
        if is_remote {
            self.0.unapplied.update(|unapplied| unapplied.max(Some(index)));
        }
        outcome.map_err(KeyspaceError::Refused)
    }

    fn has_time_to_repeat(&self, deadline: Instant) -> bool {
        self.0.env.now() + 4 * OVERLOAD_PAUSE < deadline
    }

    /// Executes a query. A stale one waits briefly for the changes that this core has answered, so that the
    /// caller of [`Self::change`] reads its own writes.
    pub async fn read(&self, query: Query, consistency: Consistency, deadline: Instant) -> Outcome<Answer> {
        self.read_long(query, consistency, deadline, deadline).await
    }

    /// Like [`Self::read`], but waits for the cluster only until `wait_until`.
    pub(crate) async fn read_long(
        &self,
        query: Query,
        consistency: Consistency,
        mut wait_until: Instant,
        deadline: Instant,
    ) -> Outcome<Answer> {
        // Renewals of leases, quotas and operators depend on these.
        if !matches!(
            query,
            Query::CheckLeases { .. } | Query::Summary | Query::Mirror(MirrorQuery::Status(_))
        ) {
            wait_until = deadline.min(wait_until + self.admit(Cost::of_call(0), deadline).await?);
        }
        let served = loop {
            match self.read_now(&query, consistency, wait_until, deadline).await {
                // As in an election, the call waits for the promotion.
                Err(KeyspaceError::Refused(Refusal::Mirror)) if self.has_time_to_repeat(wait_until) => {}
                outcome => break outcome?,
            }
            self.0.env.sleep(OVERLOAD_PAUSE).await;
        };
        let bytes = served.value.weight();
        if bytes > UNSHARED_ANSWER_BYTES_MAX {
            self.wait_for_share(Cost::of_encoding(bytes)).await;
        } else if let Some(account) = &self.0.account {
            account.charge(Cost::of_encoding(bytes), self.0.env.now());
        }
        Ok(served)
    }

    async fn read_now(
        &self,
        query: &Query,
        mut consistency: Consistency,
        wait_until: Instant,
        deadline: Instant,
    ) -> Outcome<Answer> {
        if let (Consistency::Stale, Some(start)) = (consistency, self.0.start.get()) {
            let request = Request::Read { query: Query::Summary, after: After::AppliedOrTimeout(Index(0)) };
            if served(self.call(request, deadline).await)?.revision < start {
                consistency = Consistency::Linearizable;
            } else {
                self.0.start.set(None);
            }
        }
        let wait = || wait_until.since(self.0.env.now());
        let leads = || self.leader().leader == Some(self.0.store.identity().node);
        if consistency == Consistency::Linearizable && leads() {
            let request = Request::Read { query: query.clone(), after: After::ConfirmedWithin(wait()) };
            match self.call(request, deadline).await {
                Err(Failure { kind: FailureKind::NoLeader, .. }) => {}
                outcome => return served(outcome)?.try_map(read_answer),
            }
        }
        let after = match consistency {
            Consistency::Linearizable => {
                let index = self.share(Shared::ReadIndex, wait_until).await;
                if let Err(KeyspaceError::Failed(failure)) = &index {
                    let is_late = failure.kind != FailureKind::Overloaded;
                    self.0.failed_indexes.update(|count| count + 1);
                    self.0.late_indexes.update(|count| count + u64::from(is_late));
                }
                After::AppliedWithin(index?, wait())
            }
            // A replica that lags behind this core's changes would delay every page.
            Consistency::Stale if continues_pin(query) => After::AppliedOrTimeout(Index(0)),
            Consistency::Stale => After::AppliedOrTimeout(self.0.changed.get()),
        };
        let answering = self.call(Request::Read { query: query.clone(), after }, deadline);
        served(answering.await)?.try_map(read_answer)
    }

    /// Reads a page of events as soon as its first revision exists, or an empty one after half a second.
    pub async fn follow(&self, query: EventsQuery, deadline: Instant) -> Outcome<Events> {
        self.events_from(query.from.revision, Query::Events(query), deadline).await
    }

    /// Like [`Self::follow`], for any query of events.
    pub(crate) async fn events_from(
        &self,
        first: Revision,
        query: Query,
        deadline: Instant,
    ) -> Outcome<Events> {
        let answering = self.call(Request::Read { query, after: After::RevisionOrTimeout(first) }, deadline);
        served(answering.await)?.try_map(|body| match read_answer(body)? {
            Answer::Events(events) => Ok(events),
            _ => Err(unexpected()),
        })
    }

    /// Restarts the time of a lease, and returns its time to live. `None`: it does not exist.
    pub async fn keep_alive(&self, lease: LeaseId, deadline: Instant) -> Outcome<Option<u64>> {
        let answering = self.call(Request::Leader(Question::KeepAlive(lease)), deadline);
        served(answering.await)?.try_map(|body| Ok(lease_time(&body)?.map(|time| time.granted)))
    }

    /// The time of a lease. `None`: it does not exist.
    pub async fn time_to_live(&self, lease: LeaseId, deadline: Instant) -> Outcome<Option<LeaseTime>> {
        let answering = self.call(Request::Leader(Question::TimeToLive(lease)), deadline);
        served(answering.await)?.try_map(|body| lease_time(&body))
    }

    /// All leases in the order of their expiry.
    pub(crate) async fn leases_by_expiry(&self, deadline: Instant) -> Outcome<Vec<LeaseId>> {
        served(self.call(Request::Leader(Question::Leases), deadline).await)?.try_map(|body| match body {
            Body::Leases(leases) => Ok(leases),
            _ => Err(unexpected()),
        })
    }

    /// Keeps automatic compactions from passing a revision for some time, if the leader is reached.
    pub(crate) async fn keep_history(&self, revision: Revision, deadline: Instant) {
        drop(self.call(Request::Leader(Question::KeepHistory(revision)), deadline).await);
    }

    /// Makes a node the leader.
    pub async fn transfer(&self, to: NodeId, deadline: Instant) -> Outcome<()> {
        let answering = self.0.store.call(self.0.group, call::Request::Transfer { to: Some(to) }, deadline);
        let answered = answering.await.map_err(KeyspaceError::Failed)?;
        if answered.body != (call::Body::Transferred { leader: to }) {
            return Err(KeyspaceError::Failed(Failure::of(FailureKind::TransferFailed)));
        }
        Ok(Served { revision: answered.revision, term: answered.term, value: () })
    }

    fn call(&self, request: etcd::Request, deadline: Instant) -> S::Answering {
        self.0.store.call(self.0.group, call::Request::Ordered(Box::new(request)), deadline)
    }

    /// Makes a request together with the other calls that arrive in this round of the event loop.
    async fn share(&self, request: Shared, deadline: Instant) -> Result<Index, KeyspaceError> {
        let ((sender, receiver), waiters) = (answer(), &self.0.waiters[request as usize]);
        waiters.borrow_mut().push(Waiter { deadline, sender });
        if waiters.borrow().len() == 1 {
            self.0.env.spawn(self.clone().request_for_waiters(request));
        }
        receiver.await.unwrap_or_else(|| Err(KeyspaceError::Failed(Failure::of(FailureKind::ShuttingDown))))
    }

    async fn request_for_waiters(self, request: Shared) {
        futures_lite::future::yield_now().await;
        let mut waiters = self.0.waiters[request as usize].take();
        while let Some(deadline) = waiters.iter().map(|waiter| waiter.deadline).min() {
            // Waiters with nearly the same deadline fail together. The others ask again.
            let near = deadline + deadline.since(self.0.env.now()) / 8;
            let result = match request {
                Shared::ReadIndex => self.read_index(deadline).await,
                Shared::LocalApply => self.local_apply(deadline).await,
            };
            let is_done = |waiter: &mut Waiter| {
                result.is_ok() || waiter.deadline <= near || !waiter.sender.is_awaited()
            };
            for waiter in waiters.extract_if(.., is_done) {
                waiter.sender.send(result.clone());
            }
        }
    }

    async fn read_index(&self, deadline: Instant) -> Result<Index, KeyspaceError> {
        match served(self.call(Request::Leader(Question::ReadIndex), deadline).await)?.value {
            Body::ReadIndex(index) => Ok(index),
            _ => Err(unexpected()),
        }
    }

    async fn local_apply(&self, deadline: Instant) -> Result<Index, KeyspaceError> {
        let Some(index) = self.0.unapplied.get() else { return Ok(Index(0)) };
        let request = || Request::Read { query: Query::Summary, after: After::Applied(index) };
        while let Err(failure) = self.call(request(), deadline).await {
            if failure.kind != FailureKind::Overloaded || !self.has_time_to_repeat(deadline) {
                return Err(KeyspaceError::Failed(failure));
            }
            self.0.env.sleep(OVERLOAD_PAUSE).await;
        }
        self.0.unapplied.update(|unapplied| unapplied.filter(|later| *later > index));
        Ok(index)
    }
}

/// Whether a query reads a revision that an earlier one has found in the local replica.
fn continues_pin(query: &Query) -> bool {
    matches!(query, Query::Pinned(pin, _) if pin.is_used())
}

fn served(outcome: Result<call::Answered, Failure>) -> Outcome<Body> {
    let call::Answered { revision, term, body, .. } = outcome.map_err(KeyspaceError::Failed)?;
    let call::Body::Ordered(body) = body else { return Err(unexpected()) };
    Ok(Served { revision, term, value: *body })
}

fn read_answer(body: Body) -> Result<Answer, KeyspaceError> {
    let Body::Read(outcome) = body else { return Err(unexpected()) };
    outcome.map_err(KeyspaceError::Refused)
}

fn lease_time(body: &Body) -> Result<Option<LeaseTime>, KeyspaceError> {
    let Body::Lease(time) = body else { return Err(unexpected()) };
    Ok(*time)
}

/// The error for a peer's answer that does not match the request.
fn unexpected() -> KeyspaceError {
    KeyspaceError::Failed(Failure::of(FailureKind::OutcomeUnknown))
}
