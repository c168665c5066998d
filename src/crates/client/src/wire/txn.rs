//! Short constructors for transactions.

#![warn(missing_docs, clippy::all)]

use std::time::Duration;

use super::v1::condition::{Comparison, Target};
use super::v1::operation::Operation as Of;
use super::v1::{self, Condition, ExpiringTxnRequest, Operation, OperationResult, TxnRequest};

impl Operation {
    /// Reads a key.
    #[must_use]
    pub fn get(key: impl Into<Vec<u8>>) -> Self {
        let request = v1::GetRequest { key: key.into().into(), ..Default::default() };
        Self { operation: Some(Of::Get(request)) }
    }

    /// Sets the value of a key.
    #[must_use]
    pub fn put(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        let request =
            v1::PutRequest { key: key.into().into(), value: value.into().into(), ..Default::default() };
        Self { operation: Some(Of::Put(request)) }
    }

    /// Appends to the value of a key.
    #[must_use]
    pub fn append(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        let request =
            v1::AppendRequest { key: key.into().into(), value: value.into().into(), ..Default::default() };
        Self { operation: Some(Of::Append(request)) }
    }

    /// Deletes a key.
    #[must_use]
    pub fn delete(key: impl Into<Vec<u8>>) -> Self {
        let request = v1::DeleteRequest { key: key.into().into(), ..Default::default() };
        Self { operation: Some(Of::Delete(request)) }
    }
}

impl Condition {
    /// Holds if an attribute of the key has this relation to the target.
    #[must_use]
    pub fn new(key: impl Into<Vec<u8>>, comparison: Comparison, target: Target) -> Self {
        Self { key: key.into().into(), comparison: comparison.into(), target: Some(target) }
    }

    /// Holds if the key exists.
    #[must_use]
    pub fn exists(key: impl Into<Vec<u8>>) -> Self {
        Self::new(key, Comparison::Greater, Target::Version(0))
    }

    /// Holds if the key does not exist.
    #[must_use]
    pub fn absent(key: impl Into<Vec<u8>>) -> Self {
        Self::new(key, Comparison::Equal, Target::Version(0))
    }

    /// Holds if the key has this value.
    #[must_use]
    pub fn value_is(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        Self::new(key, Comparison::Equal, Target::Value(value.into().into()))
    }

    /// Holds if the key was last written at this revision; with 0, if it does not exist.
    #[must_use]
    pub fn mod_revision_is(key: impl Into<Vec<u8>>, revision: u64) -> Self {
        Self::new(key, Comparison::Equal, Target::ModRevision(revision))
    }
}

impl TxnRequest {
    /// A transaction with these conditions, which may be none.
    #[must_use]
    pub fn when(conditions: impl IntoIterator<Item = Condition>) -> Self {
        Self { conditions: conditions.into_iter().collect(), ..Self::default() }
    }

    /// Adds operations that run if all conditions hold.
    #[must_use]
    pub fn then(mut self, operations: impl IntoIterator<Item = Operation>) -> Self {
        self.then.extend(operations);
        self
    }

    /// Adds operations that run if a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, operations: impl IntoIterator<Item = Operation>) -> Self {
        self.otherwise.extend(operations);
        self
    }

    /// Like [`Self::then`] for a put that expires. [`Clerk::expiring_txn`](crate::Clerk::expiring_txn) takes
    /// the result.
    #[must_use]
    pub fn then_put_with_ttl(
        self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        ttl: Duration,
    ) -> ExpiringTxnRequest {
        ExpiringTxnRequest { txn: Some(self), ..Default::default() }.then_put_with_ttl(key, value, ttl)
    }

    /// Like [`Self::otherwise`] for a put that expires. [`Clerk::expiring_txn`](crate::Clerk::expiring_txn)
    /// takes the result.
    #[must_use]
    pub fn otherwise_put_with_ttl(
        self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        ttl: Duration,
    ) -> ExpiringTxnRequest {
        ExpiringTxnRequest { txn: Some(self), ..Default::default() }.otherwise_put_with_ttl(key, value, ttl)
    }
}

impl ExpiringTxnRequest {
    /// See [`TxnRequest::then`].
    #[must_use]
    pub fn then(mut self, operations: impl IntoIterator<Item = Operation>) -> Self {
        self.txn.get_or_insert_default().then.extend(operations);
        self
    }

    /// See [`TxnRequest::then_put_with_ttl`].
    #[must_use]
    pub fn then_put_with_ttl(
        mut self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        ttl: Duration,
    ) -> Self {
        self.then_ttl_ms.resize(self.txn.get_or_insert_default().then.len(), 0);
        self.then_ttl_ms.push(ttl_ms(ttl));
        self.then([Operation::put(key, value)])
    }

    /// See [`TxnRequest::otherwise`].
    #[must_use]
    pub fn otherwise(mut self, operations: impl IntoIterator<Item = Operation>) -> Self {
        self.txn.get_or_insert_default().otherwise.extend(operations);
        self
    }

    /// See [`TxnRequest::otherwise_put_with_ttl`].
    #[must_use]
    pub fn otherwise_put_with_ttl(
        mut self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        ttl: Duration,
    ) -> Self {
        self.otherwise_ttl_ms.resize(self.txn.get_or_insert_default().otherwise.len(), 0);
        self.otherwise_ttl_ms.push(ttl_ms(ttl));
        self.otherwise([Operation::put(key, value)])
    }
}

/// Rounds a time to live up. Zero would mean "none" in a Txn, so it becomes a time that nodes refuse.
pub(crate) fn ttl_ms(ttl: Duration) -> u64 {
    let ms = u64::try_from(ttl.as_nanos().div_ceil(1_000_000));
    ms.ok().filter(|ms| *ms > 0).unwrap_or(u64::MAX)
}

impl OperationResult {
    /// The key that a Get has found.
    #[must_use]
    pub fn found(&self) -> Option<&v1::KeyValue> {
        let Some(v1::operation_result::Result::Get(response)) = &self.result else { return None };
        response.kv.as_ref()
    }
}
