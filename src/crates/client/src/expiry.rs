//! The Clerk's calls for keys that expire, and for counters.

use std::time::Duration;

use crate::clerk::{Clerk, mismatch, of_put};
use crate::error::Error;
use crate::operation::{Operation, Reply};
use crate::wire::{ttl_ms, v1};

/// Keys that expire, and counters. Before an upgrade is finalized, these calls fail with
/// [`NotFinalized`](crate::ErrorKind::NotFinalized).
///
/// A time to live is above zero, and at most 100 years. A key lives at least that long after the call began,
/// and normally about half a second longer. Any other put of the key removes the time. Appends and
/// increments keep it.
impl Clerk {
    /// Writes a key that expires.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
        ttl: Duration,
    ) -> Result<v1::PutResponse, Error> {
        let (key, value) = (key.into().into(), value.into().into());
        self.expiring_put(v1::PutRequest { key, value, ..Default::default() }, ttl).await
    }

    /// Like [`Clerk::put_with_ttl`] with the given request, which can have a condition.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn expiring_put(
        &self,
        request: v1::PutRequest,
        ttl: Duration,
    ) -> Result<v1::PutResponse, Error> {
        let call = self
            .call(Operation::ExpiringPut(v1::ExpiringPutRequest { put: Some(request), ttl_ms: ttl_ms(ttl) }));
        call.await.map(of_put)
    }

    /// Executes a transaction with puts that expire: see [`v1::TxnRequest::then_put_with_ttl`].
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn expiring_txn(&self, request: v1::ExpiringTxnRequest) -> Result<v1::TxnResponse, Error> {
        match self.call(Operation::ExpiringTxn(request.into())).await? {
            Reply::Txn(response) => Ok(response),
            other => mismatch(&other),
        }
    }

    /// Reads the remaining time of a key, without its value.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get_ttl(&self, key: impl Into<Vec<u8>>) -> Result<v1::GetTtlResponse, Error> {
        self.get_ttl_with(v1::GetTtlRequest { key: key.into().into(), ..Default::default() }).await
    }

    /// Like [`Clerk::get_ttl`] with the given request, which can ask for the value too.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn get_ttl_with(&self, request: v1::GetTtlRequest) -> Result<v1::GetTtlResponse, Error> {
        match self.call(Operation::GetTtl(request)).await? {
            Reply::GetTtl(response) => Ok(response),
            other => mismatch(&other),
        }
    }

    /// Sets or renews the time to live of a key. Its mod revision stays. The response has `succeeded` set if
    /// the key exists.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn set_ttl(&self, key: impl Into<Vec<u8>>, ttl: Duration) -> Result<v1::SetTtlResponse, Error> {
        let (key, ttl_ms) = (key.into().into(), Some(ttl_ms(ttl)));
        self.set_ttl_with(v1::SetTtlRequest { key, ttl_ms, if_mod_revision: None }).await
    }

    /// Like [`Clerk::set_ttl`], but the key no longer expires.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn remove_ttl(&self, key: impl Into<Vec<u8>>) -> Result<v1::SetTtlResponse, Error> {
        self.set_ttl_with(v1::SetTtlRequest { key: key.into().into(), ..Default::default() }).await
    }

    /// Like [`Clerk::set_ttl`] with the given request, which can have a condition.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn set_ttl_with(&self, request: v1::SetTtlRequest) -> Result<v1::SetTtlResponse, Error> {
        match self.call(Operation::SetTtl(request)).await? {
            Reply::SetTtl(response) => Ok(response),
            other => mismatch(&other),
        }
    }

    /// Adds to a value that is a 64-bit integer in decimal, and returns the sum. A missing key counts as 0.
    ///
    /// # Errors
    /// See [`Error`]. Another value is [`NotAnInteger`](crate::ErrorKind::NotAnInteger), and an overflow is
    /// [`LimitExceeded`](crate::ErrorKind::LimitExceeded). Neither changes the key.
    pub async fn increment(
        &self,
        key: impl Into<Vec<u8>>,
        amount: i64,
    ) -> Result<v1::IncrementResponse, Error> {
        self.increment_with(v1::IncrementRequest { key: key.into().into(), amount, ttl_ms: None }).await
    }

    /// Like [`Clerk::increment`]. If it creates the key, that expires.
    ///
    /// # Errors
    /// As [`Clerk::increment`].
    pub async fn increment_with_ttl(
        &self,
        key: impl Into<Vec<u8>>,
        amount: i64,
        ttl: Duration,
    ) -> Result<v1::IncrementResponse, Error> {
        let (key, ttl_ms) = (key.into().into(), Some(ttl_ms(ttl)));
        self.increment_with(v1::IncrementRequest { key, amount, ttl_ms }).await
    }

    async fn increment_with(&self, request: v1::IncrementRequest) -> Result<v1::IncrementResponse, Error> {
        match self.call(Operation::Increment(request)).await? {
            Reply::Increment(response) => Ok(response),
            other => mismatch(&other),
        }
    }
}
