//! Makes the policy and the catalog of a node fresh enough for a request.
//!
//! A change of the policy succeeds without a node that is paused or cut off, and no clock can show that node
//! that it missed one: a virtual machine pauses together with its clocks. So a write or a linearizable read
//! waits for a linearizable read of the policy, and is checked afterwards. The waiting requests of a core
//! share one read, and slow reads overlap, so the cost is the latency of one. A read has no effect, so it may
//! run [during that wait](read_with_check), and only its result waits for the check.
//!
//! The same holds for the catalog, which gives ports and names their meaning. It is read at the same time, if
//! the keyspace of a waiting request depends on it. Such a request waits even while access control is off.
//!
//! Invariant: a read confirms them only for the requests that arrived before it began.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::planted::PlantedBug;
use distribkv_client::wire::batch::answer_margin;
use distribkv_cluster::members::Catalog;
use distribkv_env::signal::{AnswerSender, Signal, answer};
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Failure, FailureKind, Request};
use distribkv_state::auth::{Denied, Rights};
use futures_lite::future::{or, yield_now, zip};

use super::Scope;
use super::selection::Doubt;
use crate::access::{
    AccessError, Caller, Freshness, NodeAccess, PolicyStore, Requirement, check_request, may_be_linearizable,
};
use crate::grpc::{AuthCall, EtcdMethod, Method, Status};
use crate::keyspace::Store;
use crate::limits::budget::Reservation;
use crate::members::{CatalogStore, MemberError};

/// How long [`Freshness::Preferred`] waits for the leader of the system group.
const PREFERRED_WAIT_MAX: Duration = Duration::from_secs(1);
/// The same for [`Freshness::Brief`]. It is a small part of the shortest TTL of a lease.
const BRIEF_WAIT_MAX: Duration = Duration::from_millis(200);
/// The time limit of one read.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a failed read, and between two checks of the deadlines.
const TICK: Duration = Duration::from_millis(20);
/// The most reads of a core that overlap. They are spread over twice the duration of one.
const READS_MAX: u32 = 32;
/// The least time between their starts, so that fast reads do not overlap.
const SPACING_MIN: Duration = Duration::from_millis(2);
/// The pause between two questions to the peers of a node without a policy.
const PEERS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The requests of one core that wait for the next read. Each belongs to an open call.
#[derive(Default)]
pub(super) struct Waiters {
    queue: RefCell<Vec<Waiter>>,
    /// Whether a task is about to take the queue.
    has_task: Cell<bool>,
    /// The reads in progress. The end of each raises the signal.
    reads: Cell<u32>,
    read_ended: Signal,
    /// The time from which the next read may overlap them.
    next_at: Cell<Instant>,
    /// The duration of the last read that succeeded.
    latency: Cell<Duration>,
}

/// The end of a wait, with the current catalog if that was read.
type Outcome = Result<Option<Arc<Catalog>>, AccessError>;

struct Waiter {
    needs_catalog: bool,
    /// From this time on, any known policy is sufficient.
    settles_at: Instant,
    fails_at: Instant,
    sender: AnswerSender<Outcome>,
}

/// Waits until the node's policy is fresh enough for a request that has arrived. A check has to follow.
///
/// Fails if the connection has lost its keyspace in a catalog that is as fresh.
pub(crate) async fn wait_for_policy<E: Env, S: Store>(
    scope: &Scope<E, S>,
    freshness: Freshness,
    deadline: Instant,
) -> Result<(), AccessError> {
    let access = scope.access();
    let is_local =
        freshness == Freshness::Local || access.node().planted().is(PlantedBug::PolicyNotConfirmed);
    let has_policy = access.is_off() || (is_local && access.is_known());
    let needs_catalog = !is_local && scope.depends_on_catalog();
    if (needs_catalog || !has_policy)
        && let Some(catalog) = wait_for_read(scope, freshness, deadline, needs_catalog).await?
    {
        scope.compare_selection(&catalog);
    }
    if scope.is_selection_outdated() {
        return Err(AccessError::Failed(Failure::of(FailureKind::ShuttingDown)));
    }
    Ok(())
}

/// Waits until the node's policy is fresh enough, and checks a requirement against it.
pub(crate) async fn authorize<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    freshness: Freshness,
    deadline: Instant,
    requirement: impl FnOnce(Rights<'_>) -> Result<(), Denied>,
) -> Result<(), Status> {
    wait_for_policy(scope, freshness, deadline).await?;
    Ok(scope.access().check(caller, requirement)?)
}

/// One wait for the policy, which native requests share if they have arrived together.
pub(crate) struct PolicyWait<'a, E: Env, S: Store> {
    scope: &'a Scope<E, S>,
    caller: &'a Caller,
    waited: Result<(), AccessError>,
}

impl<'a, E: Env, S: Store> PolicyWait<'a, E, S> {
    /// Waits until the policy is fresh enough for each of the requests.
    pub(crate) async fn of(
        scope: &'a Scope<E, S>,
        caller: &'a Caller,
        requests: impl Iterator<Item = &Request>,
        deadline: Instant,
    ) -> Self {
        let freshness = requests.map(|request| scope.access().freshness_of(caller, request)).max();
        let waited = wait_for_policy(scope, freshness.unwrap_or(Freshness::Local), deadline).await;
        Self { scope, caller, waited }
    }

    /// Checks one of the requests, and converts its session id. Stale reads do not fail with the wait.
    pub(crate) fn check(&self, request: &mut Request) -> Result<(), AccessError> {
        let access = self.scope.access();
        match &self.waited {
            Err(error) if access.freshness_of(self.caller, request) == Freshness::Confirmed => {
                Err(error.clone())
            }
            _ => access.check(self.caller, |rights| check_request(self.caller, rights, request)),
        }
    }
}

/// Runs a read that the node's present policy permits, while `check` waits for a fresh policy and checks it.
/// So the rounds of both groups overlap. Nothing is returned before the check has passed, not even an error.
///
/// A result that waits for the check needs memory. If `hold` has none, the read is repeated afterwards.
pub(crate) async fn read_with_check<T, Error, Read: Future<Output = Result<T, Error>>>(
    check: impl Future<Output = Result<(), Error>>,
    read: impl Fn() -> Read,
    hold: impl FnOnce(&T) -> Option<Reservation>,
) -> Result<T, Error> {
    let (mut check, mut reading) = (pin!(check), pin!(read()));
    let checked = async { check.as_mut().await.map(|()| None) };
    let Some(result) = or(checked, async { Ok(Some(reading.as_mut().await)) }).await? else {
        return reading.await;
    };
    let held = match result {
        Ok(answer) => hold(&answer).map(|memory| (Ok(answer), Some(memory))),
        Err(error) => Some((Err(error), None)),
    };
    check.await?;
    if let Some((result, _memory)) = held {
        return result;
    }
    reading.set(read());
    reading.await
}

/// The freshness of the catalog for the first calls of a connection. `None`: this call needs no such wait.
pub(crate) fn first_freshness<E: Env, S: Store>(scope: &Scope<E, S>, method: Method) -> Option<Freshness> {
    let freshness = match scope.unsettled_doubt() {
        Doubt::None => return None,
        Doubt::Slight if has_own_wait(method) => return None,
        Doubt::Slight => Freshness::Preferred,
        Doubt::Serious => Freshness::Confirmed,
    };
    // These return no keys, and help to diagnose a lost quorum.
    let is_status = Freshness::of(method) == Freshness::Local && !may_be_linearizable(method);
    (!is_status).then_some(freshness)
}

/// Whether a call waits for the catalog anyway, and a second wait could outlast a lease or a dial timeout.
fn has_own_wait(method: Method) -> bool {
    use EtcdMethod::{Auth, LeaseKeepAlive, Snapshot};
    matches!(method, Method::Etcd(LeaseKeepAlive | Snapshot | Auth(AuthCall::Authenticate)))
}

async fn wait_for_read<E: Env, S: Store>(
    scope: &Scope<E, S>,
    freshness: Freshness,
    deadline: Instant,
    needs_catalog: bool,
) -> Outcome {
    // All keyspaces of the core share one read.
    let (now, waiters) = (scope.env().now(), &scope.core.waiters);
    let wait = deadline.since(now);
    let settles_at = match freshness {
        Freshness::Local => now,
        Freshness::Brief => now + BRIEF_WAIT_MAX.min(wait / 2),
        Freshness::Preferred => now + PREFERRED_WAIT_MAX.min(wait / 2),
        Freshness::Confirmed => Instant::MAX,
    };
    // A wait fails before its deadline, so that the client learns that nothing was executed.
    let early = answer_margin(wait).max(3 * TICK).min(wait / 2);
    let (sender, receiver) = answer();
    let fails_at = now + (wait - early);
    waiters.queue.borrow_mut().push(Waiter { needs_catalog, settles_at, fails_at, sender });
    if !waiters.has_task.replace(true) {
        scope.env().spawn(read_for_waiters(scope.clone()));
    }
    receiver.await.unwrap_or_else(|| Err(AccessError::Failed(Failure::of(FailureKind::ShuttingDown))))
}

/// Checks a new call that `Access::admits_at_once` did not admit. Before a
/// refusal it reads the policy, because the user or the permission may be new.
pub(crate) async fn admit_late<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    method: Method,
    deadline: Instant,
) -> Result<(), AccessError> {
    let access = scope.access();
    if let Some(freshness) = first_freshness(scope, method) {
        let due = deadline.min(scope.env().now() + scope.options().etcd.request_timeout());
        wait_for_policy(scope, freshness, due).await?;
        scope.settle_selection();
    }
    if access.admit(caller, method) == Err(AccessError::UnknownPolicy) {
        let known = async { wait_for_policy(scope, Freshness::Local, deadline).await.map(|()| false) };
        let is_open = async {
            if Requirement::of(method) != Requirement::Status || caller.is_stranger() {
                return std::future::pending().await;
            }
            while !scope.gatherer().has_peer_without_access_control().await {
                scope.env().sleep(PEERS_POLL_INTERVAL).await;
            }
            Ok(true)
        };
        if or(known, is_open).await? {
            return Ok(());
        }
    }
    if access.admits_at_once(caller, method) {
        return Ok(());
    }
    wait_for_policy(scope, Freshness::of(method).max(Freshness::Preferred), deadline).await?;
    if access.admit(caller, method) == Err(AccessError::InvalidToken) && caller.is_expired() {
        // The token may be in use on other nodes.
        access.node().tokens().refresh(scope.env()).await;
    }
    // A node that is cut off may have missed the user, and clients do not retry a denial on another node.
    if may_be_linearizable(method)
        && matches!(access.admit(caller, method), Err(AccessError::UnknownCommonName(_)))
    {
        wait_for_policy(scope, Freshness::Confirmed, deadline).await?;
    }
    access.admit(caller, method)
}

/// Waits until another read may start, and reads for the requests that have arrived by then.
async fn read_for_waiters<E: Env, S: Store>(scope: Scope<E, S>) {
    let (env, waiters) = (scope.env(), &scope.core.waiters);
    while let reads @ 1.. = waiters.reads.get() {
        let may_overlap =
            reads < READS_MAX && !scope.access().node().planted().is(PlantedBug::PolicyReadJoinedLate);
        let pause = if may_overlap { waiters.next_at.get().since(env.now()) } else { TICK };
        if pause.is_zero() {
            break;
        }
        waiters.read_ended.wait_until(env.sleep(pause.min(TICK))).await;
        release_due(&mut waiters.queue.borrow_mut(), scope.access().node(), env.now());
    }
    // The other requests of this round of the event loop share the read.
    yield_now().await;
    waiters.has_task.set(false);
    waiters.next_at.set(env.now() + (2 * waiters.latency.get() / READS_MAX).max(SPACING_MIN));
    waiters.reads.update(|reads| reads + 1);
    read_for(&scope, waiters.queue.take()).await;
    waiters.reads.update(|reads| reads - 1);
    waiters.read_ended.raise();
}

/// Reads the policy until none of these requests waits.
async fn read_for<E: Env, S: Store>(scope: &Scope<E, S>, mut covered: Vec<Waiter>) {
    let (env, node, waiters) = (scope.env(), scope.access().node(), &scope.core.waiters);
    while !covered.is_empty() {
        let began = env.now();
        let needs_catalog = covered.iter().any(|waiter| waiter.needs_catalog);
        let ticks = async {
            loop {
                env.sleep(TICK).await;
                release_due(&mut covered, node, env.now());
            }
        };
        let outcome = or(read(scope, needs_catalog), ticks).await;
        let may_retry = match &outcome {
            Err(AccessError::Failed(failure)) => failure.kind != FailureKind::ShuttingDown,
            Err(error) => *error == AccessError::UnknownPolicy,
            Ok(_) => false,
        };
        if node.planted().is(PlantedBug::PolicyReadJoinedLate) {
            covered.append(&mut waiters.queue.borrow_mut());
        }
        if may_retry {
            env.sleep(TICK).await;
            release_due(&mut covered, node, env.now());
        } else {
            waiters.latency.set(env.now().since(began));
            for waiter in covered.drain(..) {
                waiter.sender.send(outcome.clone());
            }
        }
    }
}

/// Reads the policy, and the catalog at the same time.
async fn read<E: Env, S: Store>(scope: &Scope<E, S>, needs_catalog: bool) -> Outcome {
    let (env, node, deadline) = (scope.env(), scope.access().node(), scope.env().now() + READ_TIMEOUT);
    let policies = PolicyStore::new(env, scope.store(), node, deadline);
    if !needs_catalog {
        return policies.read().await.map(|_| None);
    }
    let catalogs = CatalogStore::new(env, scope.store(), deadline);
    let policy = async { if node.is_off() { Ok(()) } else { policies.read().await.map(drop) } };
    let (policy, catalog) = zip(policy, catalogs.current()).await;
    policy?;
    match catalog {
        Ok(catalog) => Ok(Some(catalog)),
        Err(MemberError::Failed(failure)) => Err(AccessError::Failed(failure)),
        Err(_) => Err(AccessError::Unreadable),
    }
}

/// Ends the waits that are cancelled, that need no read any more, or whose time is over.
fn release_due(waiters: &mut Vec<Waiter>, node: &NodeAccess, now: Instant) {
    let (is_off, is_known) = (node.is_off(), node.policy().is_some());
    let is_settled =
        |waiter: &Waiter| (is_off && !waiter.needs_catalog) || (is_known && waiter.settles_at <= now);
    let is_due =
        |waiter: &mut Waiter| is_settled(waiter) || waiter.fails_at <= now || !waiter.sender.is_awaited();
    for waiter in waiters.extract_if(.., is_due) {
        let outcome = match (is_settled(&waiter), is_known) {
            (true, _) => Ok(None),
            (false, true) => Err(AccessError::Failed(Failure::of(FailureKind::NoLeader))),
            (false, false) => Err(AccessError::UnknownPolicy),
        };
        waiter.sender.send(outcome);
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::limits::budget::CoreBudget;

    type Answer = Result<u32, &'static str>;

    /// Runs a check and a read that take these numbers of turns. The nth read returns n. Also returns the
    /// number of reads that began before the check ended.
    fn run(check: (u32, Result<(), &'static str>), read: (u32, Answer), has_memory: bool) -> (Answer, u32) {
        let (reads, early, budget) = (Cell::new(0), Cell::new(0), CoreBudget::new(100).connection(100));
        let wait = async |turns| {
            for _ in 0..turns {
                yield_now().await;
            }
        };
        let checking = async {
            wait(check.0).await;
            early.set(reads.get());
            check.1
        };
        let reading = || async {
            reads.update(|reads| reads + 1);
            wait(read.0).await;
            read.1.map(|_| reads.get())
        };
        let hold = |_: &u32| has_memory.then(|| budget.force_reserve(1));
        (block_on(read_with_check(checking, reading, hold)), early.get())
    }

    #[test]
    fn a_read_overlaps_its_check_and_reveals_nothing_without_it() {
        for (check, read) in [(1, 3), (3, 1), (2, 2)] {
            assert_eq!(run((check, Ok(())), (read, Ok(0)), true), (Ok(1), 1));
            assert_eq!(run((check, Ok(())), (read, Err("compacted")), true), (Err("compacted"), 1));
            assert_eq!(run((check, Err("denied")), (read, Ok(0)), true).0, Err("denied"));
            assert_eq!(run((check, Err("denied")), (read, Ok(0)), false).0, Err("denied"));
            assert_eq!(run((check, Err("denied")), (read, Err("compacted")), true).0, Err("denied"));
        }
        assert_eq!(run((3, Ok(())), (1, Ok(0)), false), (Ok(2), 1), "without memory it reads again");
    }
}
