//! Reads the remaining times of scanned native keys, for an export.
//!
//! Invariants:
//! - A value and its time belong to the same mod revision.
//! - Times are left out only if no endpoint reports a finalized cluster. Only such a cluster has them.

use distribkv_client::wire::v1;
use distribkv_client::{Clerk, Error, ErrorKind};
use tokio::task::JoinSet;

use super::failure::Failure;
use super::print::note;

/// The most reads in flight: a full shard batch for each of eight shards.
const CALLS_MAX: usize = 4096;
/// The versions without `Cluster.Features`, and without keys that expire.
const EARLIER_VERSIONS: [&str; 4] = ["0.1.", "0.2.", "0.3.", "0.4."];

pub struct TimedKey {
    pub kv: v1::KeyValue,
    /// `None`: the key does not expire, or its time was not read.
    pub ttl_ms: Option<u64>,
}

pub fn without_times(kvs: Vec<v1::KeyValue>) -> Vec<TimedKey> {
    kvs.into_iter().map(|kv| TimedKey { kv, ttl_ms: None }).collect()
}

pub struct Times<'a> {
    clerk: &'a Clerk,
    has_checked_endpoints: bool,
}

impl<'a> Times<'a> {
    pub fn new(clerk: &'a Clerk) -> Self {
        Self { clerk, has_checked_endpoints: false }
    }

    /// Adds the times to a part of a scan, and drops the keys that are gone. `failure` describes an error.
    pub async fn add_to(
        &mut self,
        kvs: Vec<v1::KeyValue>,
        failure: impl Fn(Error) -> Failure,
    ) -> Result<Vec<TimedKey>, Failure> {
        let Some(first) = kvs.first() else { return Ok(Vec::new()) };
        // Each part asks again, because the cluster may be finalized during the export.
        match self.clerk.get_ttl(first.key.clone()).await {
            Ok(_) => return read_all(self.clerk, &kvs).await.map_err(failure),
            Err(error) if error.kind() == ErrorKind::NotFinalized => {}
            Err(error) => return Err(failure(error)),
        }
        if !self.has_checked_endpoints && is_any_finalized(self.clerk).await.map_err(failure)? {
            return Err(Failure::usage(
                "the export failed: the cluster is finalized, but KV.ShardBatch, which reads the times to \
                 live, is not served. Let the proxy pass that method. `kvctl scan --output json` prints the \
                 keys without times",
            ));
        }
        self.has_checked_endpoints = true;
        Ok(without_times(kvs))
    }
}

async fn read_all(clerk: &Clerk, kvs: &[v1::KeyValue]) -> Result<Vec<TimedKey>, Error> {
    let mut keys = Vec::with_capacity(kvs.len());
    for chunk in kvs.chunks(CALLS_MAX) {
        let calls = Vec::from_iter(chunk.iter().map(|kv| tokio::spawn(read(clerk.clone(), kv.clone()))));
        for call in calls {
            keys.extend(call.await.expect("a call does not panic")?);
        }
    }
    Ok(keys)
}

/// Returns `None` if the key has expired or was deleted since the scan.
async fn read(clerk: Clerk, scanned: v1::KeyValue) -> Result<Option<TimedKey>, Error> {
    let request =
        |with_value| v1::GetTtlRequest { key: scanned.key.clone(), with_value, ..Default::default() };
    let v1::GetTtlResponse { kv, ttl_ms, .. } = clerk.get_ttl_with(request(false)).await?;
    let Some(current) = kv else { return Ok(None) };
    if current.mod_revision == scanned.mod_revision {
        return Ok(Some(TimedKey { kv: scanned, ttl_ms }));
    }
    let v1::GetTtlResponse { kv, ttl_ms, .. } = clerk.get_ttl_with(request(true)).await?;
    Ok(kv.map(|kv| TimedKey { kv, ttl_ms }))
}

/// Fails if no endpoint answers.
async fn is_any_finalized(clerk: &Clerk) -> Result<bool, Error> {
    let calls = clerk.endpoints().iter().map(|address| is_finalized(clerk.clone(), address.clone()));
    let answers = JoinSet::from_iter(calls).join_all().await;
    let rank = |answer: &Result<bool, Error>| (answer.is_ok(), matches!(answer, Ok(true)));
    answers.into_iter().max_by_key(rank).expect("a Clerk has an endpoint")
}

async fn is_finalized(clerk: Clerk, address: String) -> Result<bool, Error> {
    if let Some(features) = clerk.features(&address).await? {
        return Ok(!features.enabled.is_empty());
    }
    // A proxy that lists the methods of an earlier version hides this one too.
    let version = clerk.status_at(&address).await.map(|status| status.version).unwrap_or_default();
    if !EARLIER_VERSIONS.iter().any(|earlier| version.starts_with(earlier)) {
        note(format_args!(
            "warning: {address} serves neither KV.ShardBatch nor Cluster.Features, so the export has no \
             times to live"
        ));
    }
    Ok(false)
}
