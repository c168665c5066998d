//! A Lock or Campaign call: adds its key to the queue, waits until it is the first, or withdraws it.
//!
//! A client that gives up may call again with the same lease, and thus the same key, on any node. The late
//! withdrawal of the first call must not delete a lock that the second call has granted. Therefore:
//! - A call withdraws only the version of the key that it wrote itself, as a new key or behind another one.
//! - A call grants only a version that it wrote itself, or that this core has granted before. It rewrites any
//!   other version, which keeps the place in the queue.
//! - A call whose key is gone adds it again, at the end of the queue, unless the deleted version was its own.
//!   Any other version may have been withdrawn, while the lease is still alive.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_client::wire::etcdserverpb::{LeaseGrantRequest, ResponseHeader};
use distribkv_client::wire::mvccpb::event::EventType;
use distribkv_env::{Env, Instant};
use distribkv_state::auth::{Action, Rights};
use distribkv_state::mvcc::{
    Answer, Command, KeyRange, LeaseId, Op, Operand, Query, Range, Refusal, Returned, Txn,
};

use super::call::Call;
use super::convert::signed;
use super::lock_queue::{self as queue, equals, found, has_succeeded, only_if};
use super::{auth_leases, lease};
use crate::grpc::{Status, etcd_error as error};
use crate::keyspace::{KeyspaceError, Served, Store};
use crate::scope::counters::TimerStop;
use crate::watch::Create;

/// The TTL of the lease for a request without one, in seconds.
const DEFAULT_TTL: i64 = 60;
/// Attempts to withdraw a key. After them it stays until its lease ends.
const WITHDRAWALS_MAX: usize = 10;
/// The length of [`RecentGrants`].
const GRANTS_MAX: usize = 256;
/// The error of a waiter whose key was deleted, usually with its lease. The text is etcd's.
const EXPIRED: &str = "mutex: session is expired";

type Change<'a> = Pin<Box<dyn Future<Output = Result<Served<Answer>, KeyspaceError>> + 'a>>;

/// The mod revisions of the keys that this core has granted last. No call withdraws them.
#[derive(Default)]
pub(crate) struct RecentGrants(RefCell<VecDeque<Revision>>);

impl RecentGrants {
    fn contains(&self, revision: Revision) -> bool {
        self.0.borrow().contains(&revision)
    }

    fn record(&self, revision: Revision) {
        let mut grants = self.0.borrow_mut();
        grants.truncate(GRANTS_MAX - 1);
        grants.push_front(revision);
    }
}

/// The request of a waiter.
pub(super) struct Claim {
    pub(super) name: Bytes,
    pub(super) lease: LeaseId,
    pub(super) value: Bytes,
}

/// The first place in a queue.
pub(super) struct Granted {
    pub(super) header: Option<ResponseHeader>,
    pub(super) key: Bytes,
    pub(super) created: Revision,
    pub(super) lease: LeaseId,
}

/// The state of one call. It outlives the handler, which is dropped when the client cancels.
pub(super) struct Waiter<'a, E: Env, S: Store> {
    call: &'a Call<'a, E, S>,
    key: Bytes,
    /// A write of the key whose result is not known yet.
    writing: Option<Change<'a>>,
    /// The version of the key to withdraw.
    written: Option<Revision>,
    /// The key was deleted while this call waited. A missing lease then means that it has expired.
    has_lost_key: bool,
    timer_stop: TimerStop,
}

impl<'a, E: Env, S: Store> Waiter<'a, E, S> {
    pub(super) fn new(call: &'a Call<'a, E, S>, timer_stop: TimerStop) -> Self {
        Self { call, key: Bytes::new(), writing: None, written: None, has_lost_key: false, timer_stop }
    }

    /// Waits for the first place. [`Self::finish`] has to follow, also if this future is dropped.
    pub(super) async fn acquire(&mut self, claim: Claim) -> Result<Granted, Status> {
        let (call, keys) = (self.call, queue::keys_of(&claim.name));
        let uses_queue =
            |rights: Rights<'_>| rights.range(Action::Read, &keys).and(rights.range(Action::Write, &keys));
        let outcome = call
            .while_permitted(uses_queue, Box::pin(queue::interruptible(call, self.wait_in_queue(claim))))
            .await;
        // A node that shuts down waits only for unanswered calls.
        if outcome.is_err() && self.call.has_leader() {
            self.withdraw().await;
        }
        outcome
    }

    /// Withdraws the key unless it was granted.
    pub(super) async fn finish(mut self) {
        for _ in 0..WITHDRAWALS_MAX {
            self.withdraw().await;
            if self.written.is_none() {
                return;
            }
            self.call.scope.env().sleep(queue::RETRY_DELAY).await;
        }
    }

    async fn wait_in_queue(&mut self, Claim { name, mut lease, value }: Claim) -> Result<Granted, Status> {
        let (call, grants) = (self.call, &self.call.service.recent_grants);
        if lease == LeaseId::NONE {
            lease = LeaseId(lease::grant(call, LeaseGrantRequest { ttl: DEFAULT_TTL, id: 0 }).await?.id);
        }
        self.key = queue::key_of(&name, lease);
        let put = queue::put(self.key.clone(), value.clone(), lease);
        let mut created = self.enqueue(put.clone()).await?;
        loop {
            let exists = equals(&self.key, Operand::Create(signed(created.0)));
            let read = queue::read_with_retries(call, self.place_query(&name, created)).await?;
            let Some(own) = found(&read.value, 0).filter(|own| own.create_revision == created) else {
                created = self.enqueue_again(put.clone()).await?;
                continue;
            };
            let is_safe = self.written == Some(own.mod_revision) || grants.contains(own.mod_revision);
            let (version, header) = match found(&read.value, 1) {
                None if is_safe && own.value == value => (own.mod_revision, call.header(&read)),
                None => match queue::change(call, only_if(vec![exists], put.clone())).await? {
                    served if has_succeeded(&served.value) => (served.revision, call.header(&served)),
                    _ => continue,
                },
                Some(ahead) if self.written.is_none() => {
                    let is_behind = equals(&ahead.key, Operand::Create(signed(ahead.create_revision.0)));
                    self.write(only_if(vec![exists, is_behind], put.clone())).await?;
                    continue;
                }
                Some(ahead) => {
                    self.timer_stop.update(|first| first.or_else(|| Some(call.scope.env().now())));
                    self.wait_for_delete(ahead.key.clone(), read.revision).await?;
                    continue;
                }
            };
            grants.record(version);
            self.written = None;
            return Ok(Granted { header, key: self.key.clone(), created, lease });
        }
    }

    /// Creates the key unless it exists, and returns its create revision.
    async fn enqueue(&mut self, put: Op) -> Result<Revision, Status> {
        let compares = vec![equals(&self.key, Operand::Create(0))];
        let txn = Txn { compares, then: vec![put], otherwise: vec![self.read_own()] };
        let served = self.write(Command::Txn(txn)).await?;
        Ok(found(&served.value, 0).map_or(served.revision, |own| own.create_revision))
    }

    /// Handles the deletion of the key: fails, or creates it again and returns its create revision.
    async fn enqueue_again(&mut self, put: Op) -> Result<Revision, Status> {
        if let Some(written) = self.written.take() {
            let mut watches = self.call.open_watches();
            let keys = KeyRange::single(self.key.clone());
            watches.create(Create { start: Some(written.next()), ..Create::of(keys) });
            let mut events = queue::next_events(&mut watches).await?.unwrap_or_default();
            if events.next().is_some_and(|event| event.r#type() == EventType::Delete) {
                return Err(queue::unknown(EXPIRED));
            }
        }
        self.has_lost_key = true;
        self.enqueue(put).await
    }

    fn read_own(&self) -> Op {
        Op::Range(Range { keys: KeyRange::single(self.key.clone()), ..Range::default() })
    }

    /// Reads the own key and the one directly ahead of it, at one revision.
    fn place_query(&self, name: &[u8], created: Revision) -> Query {
        let mut ahead = Range { returned: Returned::Keys, ..queue::first_of(queue::keys_of(name)) };
        ahead.sort.is_descending = true;
        ahead.created.max = signed(created.0) - 1;
        let txn = Txn { then: vec![self.read_own(), Op::Range(ahead)], ..Txn::default() };
        Query::Txn { txn, bytes_max: queue::READ_BYTES_MAX }
    }

    /// Waits until the own key or the one ahead may have been deleted. A release wakes only one waiter.
    async fn wait_for_delete(&self, ahead: Bytes, after: Revision) -> Result<(), Status> {
        let mut watches = self.call.open_watches();
        for keys in [ahead, self.key.clone()].map(KeyRange::single) {
            watches.create(Create { start: Some(after.next()), omits_puts: true, ..Create::of(keys) });
        }
        queue::next_events(&mut watches).await.map(drop)
    }

    /// Runs a Txn that puts the key if it succeeds.
    async fn write(&mut self, command: Command) -> Result<Served<Answer>, Status> {
        command.check().map_err(error::of_refusal)?;
        let writable = auth_leases::authorize(self.call, &command)?;
        self.call.check_quota(&command).await?;
        // The waiter needs the revision of its key to withdraw it, even if the local replica lags.
        self.writing = Some(Box::pin(self.call.scope.keyspace().execute(command, writable, self.due())));
        let outcome = self.complete_write().await.expect("a write was started above");
        outcome.map_err(|error| match error {
            KeyspaceError::Refused(Refusal::LeaseNotFound) if self.has_lost_key => queue::unknown(EXPIRED),
            _ => queue::status_of(self.call, &error),
        })
    }

    async fn complete_write(&mut self) -> Option<Result<Served<Answer>, KeyspaceError>> {
        let outcome = self.writing.as_mut()?.await;
        self.writing = None;
        if let Ok(served) = &outcome
            && has_succeeded(&served.value)
        {
            self.written = Some(served.revision);
        }
        Some(outcome)
    }

    /// Makes one attempt to delete the written version. It is idempotent.
    async fn withdraw(&mut self) {
        self.complete_write().await;
        let Some(written) = self.written else { return };
        let is_unchanged = equals(&self.key, Operand::Mod(signed(written.0)));
        let command = only_if(vec![is_unchanged], queue::delete(self.key.clone()));
        if self.call.scope.keyspace().change(command, self.due()).await.is_ok() {
            self.written = None;
        }
    }

    /// The deadline of a change. It ignores the client's, because the result is needed after that.
    fn due(&self) -> Instant {
        self.call.scope.env().now() + self.call.options().request_timeout()
    }
}
