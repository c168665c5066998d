//! Calls that may stay open for any time: streams such as Watch, and Wait, Lock and Campaign.
//!
//! They must not block the other calls of their connection, which may be the ones that they wait for. So they
//! do not count towards its concurrent streams or its bytes in flight. Only their memory limits them, in a
//! [`pool`](crate::limits::pool) of the node. Waits for keys get only a part of it: their clients repeat a
//! refused call, but those of etcd do not.
//!
//! A Watch stream continues after its client has ended its requests. But jetcd abandons a stream in just that
//! way, and cancels its watcher only if the id has arrived by then. The server cannot distinguish the two
//! cases. So if a client nears its limit, its oldest half-closed streams end. A client that still reads one
//! resumes it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use distribkv_env::Env;
use distribkv_env::signal::Signal;

use crate::access::Caller;
use crate::grpc::{ElectionCall, EtcdMethod, LockCall, Method, Status};
use crate::keyspace::Store;
use crate::limits::budget::{Budget, Reservation};
use crate::limits::pool::Allocation;
use crate::scope::Scope;

/// The measured memory of a Watch or Observe call without its request and watchers. Other streams take less.
const STREAM_BYTES: usize = 20 << 10;
/// The same for a Lock or Campaign call.
const WAITER_BYTES: usize = 32 << 10;
/// The same for a call of `KV.Wait`.
const KEY_WAIT_BYTES: usize = 8 << 10;
/// The bytes in flight of any other call.
pub(crate) const SHORT_CALL_BYTES: usize = 4 << 10;
/// The memory that a call keeps of its request, as a multiple of the message. Keys and ranges repeat a name.
const MEMORY_PER_REQUEST_BYTE: usize = 8;
/// The half-closed streams that end for each new call. More than one, so that their memory falls.
const EVICTIONS_PER_CALL: usize = 2;

/// Whether calls of this method may stay open for any time.
pub(crate) fn is_long(method: Method) -> bool {
    bytes_of(method).is_some()
}

/// The memory of a call of this method, if it is long-lived.
fn bytes_of(method: Method) -> Option<usize> {
    use ElectionCall::{Campaign, Observe};
    match method {
        Method::Pipeline
        | Method::Exchange
        | Method::HealthWatch
        | Method::Reflection
        | Method::Etcd(EtcdMethod::Watch | EtcdMethod::LeaseKeepAlive | EtcdMethod::Election(Observe)) => {
            Some(STREAM_BYTES)
        }
        Method::Etcd(EtcdMethod::Lock(LockCall::Lock) | EtcdMethod::Election(Campaign)) => Some(WAITER_BYTES),
        Method::Wait => Some(KEY_WAIT_BYTES),
        Method::Unary(_) | Method::Scan | Method::Backup | Method::BackupShards | Method::Etcd(_) => None,
    }
}

fn no_memory() -> Status {
    Status::overloaded("too many open streams and waiting calls of this client for the memory of this node")
}

/// Reserves the memory for the task of a new call: in the pool if it is long-lived, or else as bytes in
/// flight.
pub(crate) fn reserve_task<E: Env, S: Store>(
    scope: &Scope<E, S>,
    half_closed: &HalfClosed,
    budget: &Budget,
    caller: &Caller,
    method: Method,
) -> Result<Reservation, Status> {
    let Some(bytes) = bytes_of(method) else {
        return budget.try_reserve(SHORT_CALL_BYTES).ok_or_else(Status::too_many_bytes_in_flight);
    };
    let mut memory = scope.long_call_memory(budget, caller);
    if memory.is_tight() {
        half_closed.evict(budget.connection_id());
    }
    if memory.try_grow(bytes) {
        return Ok(budget.of_pool(memory));
    }
    // The watchers and waiting locks of a client must not make its leases expire.
    let is_renewal = matches!(method, Method::Etcd(EtcdMethod::LeaseKeepAlive));
    is_renewal.then(|| budget.try_reserve_spare(bytes)).flatten().ok_or_else(no_memory)
}

/// Moves a request that a long-lived call keeps from the bytes in flight to the pool.
pub(crate) fn keep_request<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    request: Reservation,
) -> Result<Allocation, Status> {
    let mut memory = scope.long_call_memory(request.budget(), caller);
    if memory.try_grow(request.bytes() * MEMORY_PER_REQUEST_BYTE) { Ok(memory) } else { Err(no_memory()) }
}

/// Like [`keep_request`] for a call of `KV.Wait`, which also has to fit into the part of the pool for waits.
pub(crate) fn keep_wait<E: Env, S: Store>(
    scope: &Scope<E, S>,
    caller: &Caller,
    request: Reservation,
) -> Result<[Allocation; 2], Status> {
    let mut part = scope.allocation(&scope.memory().key_waits, request.budget(), caller);
    if !part.try_grow(KEY_WAIT_BYTES + request.bytes() * MEMORY_PER_REQUEST_BYTE) {
        return Err(no_memory());
    }
    Ok([part, keep_request(scope, caller, request)?])
}

/// The Watch streams of a keyspace whose clients have ended their requests.
#[derive(Default)]
pub(crate) struct HalfClosed {
    /// By connection and age.
    streams: RefCell<BTreeMap<(usize, u64), Signal>>,
    last_number: Cell<u64>,
}

impl HalfClosed {
    /// Registers a stream of the connection with this budget, and waits until it has to end.
    pub(crate) async fn evicted(&self, budget: &Budget) {
        self.last_number.set(self.last_number.get() + 1);
        let (key, signal) = ((budget.connection_id(), self.last_number.get()), Signal::default());
        self.streams.borrow_mut().insert(key, signal.clone());
        let _registered = Registered { all: self, key };
        signal.wait().await;
    }

    fn evict(&self, connection: usize) {
        let mut streams = self.streams.borrow_mut();
        for _ in 0..EVICTIONS_PER_CALL {
            let Some((&oldest, signal)) = streams.range((connection, 0)..=(connection, u64::MAX)).next()
            else {
                return;
            };
            signal.raise();
            streams.remove(&oldest);
        }
    }
}

struct Registered<'a> {
    all: &'a HalfClosed,
    key: (usize, u64),
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.all.streams.borrow_mut().remove(&self.key);
    }
}
