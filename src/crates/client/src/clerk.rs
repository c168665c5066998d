//! The Clerk: the handle that a program uses to access the cluster.
//!
//! A Clerk is cheap to clone and can be used by many tasks at once. Each call has one deadline for all its
//! attempts. Writes happen exactly once unless the options say otherwise. Dropping the future of a call does
//! not cancel it: the call continues until its deadline, so a write can still happen afterwards. With
//! sessions, a later write of the same key waits for it.
//!
//! `put`, `get`, `append` and `delete` take keys and values as text or bytes. Each has a variant (`put_with`,
//! …) that takes the full gRPC request. All return the gRPC response.
//!
//! A Clerk runs on the tokio runtime in which [`Clerk::connect`] was called. While that runtime is idle, no
//! call is sent, and calls end about 0.2 s after their deadlines.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::input::address;
use tokio::sync::watch;

use crate::channels::Channels;
use crate::driver::Driver;
use crate::error::Error;
use crate::keyspace_nodes::KeyspaceNodes;
use crate::operation::{Operation, Reply, StreamEnd};
use crate::policy::Config;
use crate::routing::TARGETS_MAX;
use crate::security::Security;
use crate::shared::Shared;
use crate::tracker::Pending;
use crate::wire::v1;

pub use crate::channels::EndpointFault;
pub use crate::operation::Writes;

/// Bytes of keys and values in one part of a scan. A part with unexpectedly large values has twice as many.
const SCAN_PART_BYTES: usize = 4 * 1024 * 1024;

/// The options of a Clerk.
#[derive(Clone, Debug)]
pub struct Options {
    /// The time limit of a call, including retries. Default 10 s.
    pub timeout: Duration,
    /// The time limit for connecting to a node. Default 1 s.
    pub connect_timeout: Duration,
    /// Whether writes are exactly-once. Default: yes.
    pub writes: Writes,
    /// The retry policy.
    pub policy: Config,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(1),
            writes: Writes::ExactlyOnce,
            policy: Config::default(),
        }
    }
}

/// A client of the cluster.
#[derive(Clone)]
pub struct Clerk {
    handle: Arc<Handle>,
    pub(super) channels: Arc<Channels>,
    pub(super) endpoints: Arc<[String]>,
    pub(super) options: Arc<Options>,
    pub(super) keyspace_nodes: Arc<Mutex<KeyspaceNodes>>,
}

/// Closes the Clerk when its last clone is dropped.
struct Handle {
    shared: Arc<Shared>,
    /// The driver has the receiver.
    driver: watch::Sender<()>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

/// Calls on keys.
impl Clerk {
    /// Creates a client with the default options. `endpoints` are addresses (`host:port`) of some or all
    /// nodes of the cluster, in any form that [`address`] accepts. The first call opens the connection.
    /// With `https://`, the client uses TLS and trusts the CAs of the system.
    ///
    /// # Errors
    /// There is no endpoint, there are too many, or one is malformed.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn connect(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Result<Self, EndpointFault> {
        Self::connect_with(endpoints, Options::default())
    }

    /// Like [`Clerk::connect`], with the given options.
    ///
    /// # Errors
    /// As [`Clerk::connect`].
    ///
    /// # Panics
    /// As [`Clerk::connect`].
    pub fn connect_with(
        endpoints: impl IntoIterator<Item = impl Into<String>>,
        options: Options,
    ) -> Result<Self, EndpointFault> {
        Self::connect_secure(endpoints, options, Security::default())
    }

    /// Like [`Clerk::connect_with`], with TLS or credentials.
    ///
    /// # Errors
    /// As [`Clerk::connect`].
    ///
    /// # Panics
    /// As [`Clerk::connect`].
    pub fn connect_secure(
        endpoints: impl IntoIterator<Item = impl Into<String>>,
        options: Options,
        mut security: Security,
    ) -> Result<Self, EndpointFault> {
        let mut plain = Vec::new();
        for endpoint in endpoints.into_iter().map(Into::into) {
            let Ok(parsed) = address::parse_endpoints(&[&endpoint]) else {
                return Err(EndpointFault::Malformed { endpoint });
            };
            if parsed.scheme == Some(address::Scheme::Https) {
                security.require_tls();
            }
            plain.extend(parsed.addresses);
        }
        let endpoints: Vec<String> = plain;
        if endpoints.is_empty() {
            return Err(EndpointFault::None);
        }
        if endpoints.len() > TARGETS_MAX {
            return Err(EndpointFault::TooMany { count: endpoints.len() });
        }
        let channels = Arc::new(Channels::new(&endpoints, options.connect_timeout, security)?);
        let shared = Shared::new(options.policy.clone(), &endpoints);
        let (driver, running) = watch::channel(());
        tokio::spawn(Driver::new(Arc::clone(&shared), &endpoints, Arc::clone(&channels), running).run());
        let keyspace_nodes = Arc::new(Mutex::new(KeyspaceNodes::new(&endpoints)));
        Ok(Self {
            handle: Arc::new(Handle { shared, driver }),
            channels,
            endpoints: endpoints.into(),
            options: Arc::new(options),
            keyspace_nodes,
        })
    }

    /// Returns a handle of the same client with another time limit for calls.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        let options = Options { timeout, ..Options::clone(&self.options) };
        Self { options: Arc::new(options), ..self.clone() }
    }

    /// Returns a handle of the same client with another write mode.
    #[must_use]
    pub fn with_writes(&self, writes: Writes) -> Self {
        let options = Options { writes, ..Options::clone(&self.options) };
        Self { options: Arc::new(options), ..self.clone() }
    }

    /// Reads a key. The read is linearizable.
    ///
    /// # Errors
    /// See [`Error`]; never [`Error::CheckOutcome`].
    pub async fn get(&self, key: impl Into<Vec<u8>>) -> Result<v1::GetResponse, Error> {
        // A call of `get_with` would keep the request in this future, which then needs more cache lines.
        let call = self.call(Operation::Get(v1::GetRequest { key: key.into().into(), ..Default::default() }));
        call.await.map(of_get)
    }

    /// Reads a key with the given request, which can choose a weaker consistency.
    ///
    /// # Errors
    /// As [`Clerk::get`].
    pub async fn get_with(&self, request: v1::GetRequest) -> Result<v1::GetResponse, Error> {
        self.call(Operation::Get(request)).await.map(of_get)
    }

    /// Reads many keys, and returns the result of each, in order. Each read is linearizable, but together
    /// they are no snapshot. They share one deadline, and cost less than concurrent calls of [`Clerk::get`].
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Vec<u8>>>,
    ) -> Vec<Result<v1::GetResponse, Error>> {
        let get = |key: Vec<u8>| Operation::Get(v1::GetRequest { key: key.into(), ..Default::default() });
        // The caller's iterator may block or panic, so it ends before the first call starts.
        let keys: Vec<Vec<u8>> = keys.into_iter().map(Into::into).collect();
        let calls = self.call_all(self.handle.shared.now(), keys.into_iter().map(get));
        let mut results = Vec::with_capacity(calls.len());
        for call in calls {
            results.push(call.await.map(of_get));
        }
        results
    }

    /// Writes many keys, and returns the result of each, in order. That is **not atomic**: some writes may
    /// fail while others succeed. They share one deadline. A repeated key is written as by consecutive calls.
    pub async fn put_many(
        &self,
        pairs: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>,
    ) -> Vec<Result<v1::PutResponse, Error>> {
        let began = self.handle.shared.now();
        let rounds = rounds_of(pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect());
        let mut results = Vec::with_capacity(rounds.iter().map(|(numbers, _)| numbers.len()).sum());
        for (numbers, puts) in rounds {
            for (number, call) in numbers.into_iter().zip(self.call_all(began, puts.into_iter())) {
                results.push((number, call.await.map(of_put)));
            }
        }
        results.sort_unstable_by_key(|(number, _)| *number);
        results.into_iter().map(|(_, result)| result).collect()
    }

    /// Writes a key unconditionally.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put(
        &self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
    ) -> Result<v1::PutResponse, Error> {
        let (key, value) = (key.into().into(), value.into().into());
        let call = self.call(Operation::Put(v1::PutRequest { key, value, ..Default::default() }));
        call.await.map(of_put)
    }

    /// Writes a key if its mod revision equals `mod_revision`; 0 means that the key must not exist.
    ///
    /// If the response has `succeeded` set, the revision in its header is the key's new mod revision.
    /// Otherwise nothing changed, and `previous` is the key's current value.
    ///
    /// Use a mod revision of the same key, from [`Clerk::get`] or from the response to a write.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn compare_and_swap(
        &self,
        key: impl Into<Vec<u8>>,
        mod_revision: u64,
        value: impl Into<Vec<u8>>,
    ) -> Result<v1::PutResponse, Error> {
        let (key, value) = (key.into().into(), value.into().into());
        let if_mod_revision = Some(mod_revision);
        self.put_with(v1::PutRequest { key, value, if_mod_revision, ..Default::default() }).await
    }

    /// Writes a key with the given request. The client sets the request's id.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put_with(&self, request: v1::PutRequest) -> Result<v1::PutResponse, Error> {
        self.call(Operation::Put(request)).await.map(of_put)
    }

    /// Appends to the value of a key. A missing key counts as empty.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn append(
        &self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
    ) -> Result<v1::AppendResponse, Error> {
        let (key, value) = (key.into().into(), value.into().into());
        self.append_with(v1::AppendRequest { key, value, ..Default::default() }).await
    }

    /// Appends to the value of a key with the given request. The client sets the request's id.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn append_with(&self, request: v1::AppendRequest) -> Result<v1::AppendResponse, Error> {
        match self.call(Operation::Append(request)).await? {
            Reply::Append(response) => Ok(response),
            other => mismatch(&other),
        }
    }

    /// Deletes a key. The response has `existed` set if there was one.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete(&self, key: impl Into<Vec<u8>>) -> Result<v1::DeleteResponse, Error> {
        self.delete_with(v1::DeleteRequest { key: key.into().into(), ..Default::default() }).await
    }

    /// Deletes a key with the given request. The client sets the request's id.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn delete_with(&self, request: v1::DeleteRequest) -> Result<v1::DeleteResponse, Error> {
        match self.call(Operation::Delete(request)).await? {
            Reply::Delete(response) => Ok(response),
            other => mismatch(&other),
        }
    }

    /// Executes one branch of a transaction atomically. The client sets the request's id.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn txn(&self, request: v1::TxnRequest) -> Result<v1::TxnResponse, Error> {
        match self.call(Operation::Txn(request)).await? {
            Reply::Txn(response) => Ok(response),
            other => mismatch(&other),
        }
    }

    /// Reads a range of keys in order, one part at a time: see [`Scan::next`].
    #[must_use]
    pub fn scan(&self, request: v1::ScanRequest) -> Scan {
        Scan { clerk: self.clone(), request, state: ScanState::More, part_keys: None }
    }

    /// Starts operations whose timeout counts from this time.
    fn call_all(&self, began: Duration, operations: impl Iterator<Item = Operation>) -> Vec<Pending> {
        let (shared, mut has_first) = (&self.handle.shared, false);
        let mut calls = Vec::with_capacity(operations.size_hint().0);
        for operation in operations {
            let (pending, is_first) =
                shared.intake.push(began, self.options.timeout, self.options.writes, operation);
            has_first |= is_first;
            calls.push(pending);
        }
        if has_first {
            shared.wake.notify_one();
        }
        calls
    }

    /// Starts an operation at once, and returns the future of its result.
    pub(super) fn call(&self, operation: Operation) -> Pending {
        let shared = &self.handle.shared;
        let (pending, is_first) =
            shared.intake.push(shared.now(), self.options.timeout, self.options.writes, operation);
        if is_first {
            shared.wake.notify_one();
        }
        pending
    }
}

/// Calls on the cluster.
impl Clerk {
    /// Checks the connection and the login by a round trip to one node, with the retries of a read. It needs
    /// no permission on a key, and does not show that each shard has a leader.
    ///
    /// # Errors
    /// No node answered, or the credentials are wrong or missing.
    pub async fn ping(&self) -> Result<(), Error> {
        self.shards().await.map(drop)
    }

    /// Reads the routing table from any node.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn shards(&self) -> Result<v1::ShardsResponse, Error> {
        match self.call(Operation::Shards).await? {
            Reply::Shards(response) => Ok(response),
            other => mismatch(&other),
        }
    }

    /// Transfers the leadership of a shard to a node; `None` selects the best follower. Returns the leader
    /// after the transfer.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn transfer(&self, shard: ShardId, to: Option<NodeId>) -> Result<Option<NodeId>, Error> {
        let request = v1::TransferLeadershipRequest { shard: shard.0, to: to.unwrap_or_default().0 };
        match self.call(Operation::Transfer(request)).await? {
            Reply::Transfer(response) => Ok((response.leader != 0).then_some(NodeId(response.leader))),
            other => mismatch(&other),
        }
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.handle.shared
    }

    /// Waits until the Clerk is closed.
    pub(super) async fn closed(&self) {
        self.handle.driver.closed().await;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.handle.driver.is_closed()
    }

    /// Finishes the calls in progress and closes the sessions, so that the cluster can free them before they
    /// expire. Later calls of this client and its clones return [`Error::Reconnect`].
    pub async fn close(self) {
        self.handle.shared.close();
        self.closed().await;
    }
}

/// A scan in progress. Its parts do not form one snapshot; see the proto file.
pub struct Scan {
    clerk: Clerk,
    request: v1::ScanRequest,
    state: ScanState,
    /// The keys that fill a part, judging by the previous one. With this limit a stream ends by itself.
    /// Dropping it would waste the bytes in flight.
    part_keys: Option<u64>,
}

/// Whether there may be more keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanState {
    More,
    Done,
}

impl Scan {
    /// Returns the next keys in order, and `None` after the last. After an error, the call can be repeated.
    /// The Clerk's timeout limits the time without progress.
    ///
    /// # Errors
    /// See [`Error`]; never [`Error::CheckOutcome`].
    pub async fn next(&mut self) -> Result<Option<Vec<v1::KeyValue>>, Error> {
        if self.state == ScanState::Done {
            return Ok(None);
        }
        let part_keys = self.part_keys.filter(|keys| self.request.limit == 0 || *keys < self.request.limit);
        let request =
            v1::ScanRequest { limit: part_keys.unwrap_or(self.request.limit), ..self.request.clone() };
        let bytes_max = if part_keys.is_some() { 2 * SCAN_PART_BYTES } else { SCAN_PART_BYTES };
        let operation = Operation::ScanPart { request, bytes_max };
        let (mut kvs, ended) = match self.clerk.call(operation).await? {
            Reply::ScanPart { kvs, ended } => (kvs, ended),
            other => mismatch(&other),
        };
        let keys = kvs.len() as u64;
        if ended == StreamEnd::Exhausted && part_keys.is_none_or(|limit| keys < limit) {
            self.state = ScanState::Done;
        }
        let bytes: usize = kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        self.part_keys = Some((keys * SCAN_PART_BYTES as u64).div_ceil(bytes.max(1) as u64).max(1));
        self.apply_limit(&mut kvs);
        if let Some(last) = kvs.last() {
            self.request.start = [&last.key[..], &[0]].concat().into();
        }
        Ok(if kvs.is_empty() { None } else { Some(kvs) })
    }

    /// Truncates the keys to the limit of the request, if it has one, and deducts them from it.
    fn apply_limit(&mut self, kvs: &mut Vec<v1::KeyValue>) {
        if self.request.limit == 0 {
            return;
        }
        kvs.truncate(usize::try_from(self.request.limit).unwrap_or(usize::MAX));
        self.request.limit -= u64::try_from(kvs.len()).unwrap_or(self.request.limit);
        if self.request.limit == 0 {
            self.state = ScanState::Done;
        }
    }
}

/// Returns the start and the end of a scan for the keys that begin with `prefix`. An empty end means: until
/// the last key.
#[must_use]
pub fn range_of_prefix(prefix: &[u8]) -> (Bytes, Bytes) {
    let kept = prefix.iter().rposition(|&byte| byte != 0xff).map_or(0, |last| last + 1);
    let mut end = prefix[..kept].to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    (Bytes::copy_from_slice(prefix), end.into())
}

/// Sorts puts into rounds without a repeated key. Each round has the positions of its puts.
fn rounds_of(pairs: Vec<(Vec<u8>, Vec<u8>)>) -> Vec<(Vec<usize>, Vec<Operation>)> {
    let mut counts = HashMap::with_capacity(pairs.len());
    let earlier: Vec<usize> =
        pairs.iter().map(|(key, _)| *counts.entry(key).and_modify(|n| *n += 1).or_default()).collect();
    let mut rounds = vec![(Vec::new(), Vec::new()); earlier.iter().max().map_or(0, |most| most + 1)];
    for (number, (key, value)) in pairs.into_iter().enumerate() {
        let (numbers, puts) = &mut rounds[earlier[number]];
        numbers.push(number);
        puts.push(Operation::Put(v1::PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        }));
    }
    rounds
}

/// Panics: the policy matches answers to calls, and `rpc` derives the answer's type from the operation.
pub(super) fn mismatch(reply: &Reply) -> ! {
    unreachable!("the answer belongs to another operation: {reply:?}")
}

#[inline]
fn of_get(reply: Reply) -> v1::GetResponse {
    if let Reply::Get(response) = reply { response } else { mismatch(&reply) }
}

#[inline]
pub(super) fn of_put(reply: Reply) -> v1::PutResponse {
    if let Reply::Put(response) = reply { response } else { mismatch(&reply) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_of_a_prefix_ends_after_its_last_key() {
        let range = |prefix: &'static [u8]| range_of_prefix(prefix).1;
        assert_eq!(range(b"ab"), Bytes::from_static(b"ac"));
        assert_eq!(range(b"a\xff\xff"), Bytes::from_static(b"b"));
        assert_eq!(range(b"\xff"), Bytes::new(), "until the last key");
        assert_eq!(range(b""), Bytes::new(), "all keys");
    }
}
