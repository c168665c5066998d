//! `kvctl delete --prefix`: deletes all keys with a prefix.
//!
//! Invariants:
//! - Each key is deleted by a separate call, exactly once. The command is not atomic: a concurrent reader may
//!   see some of the keys, and a key that is written at the same time may remain.
//! - At most [`CALLS_MAX`] calls are in flight.

use distribkv_client::wire::v1;
use distribkv_client::{Clerk, Error, range_of_prefix};
use tokio::task::JoinSet;

/// The maximum number of deletions in flight: enough to share disk flushes, but a small load for the cluster.
const CALLS_MAX: usize = 64;

/// The result of a deletion.
#[derive(Debug, Default)]
pub struct Deleted {
    /// The number of keys whose deletion was confirmed.
    pub keys: u64,
    /// The reason why some keys may remain.
    pub failure: Option<Error>,
}

impl Deleted {
    fn count(&mut self, ended: Result<v1::DeleteResponse, Error>) {
        match ended {
            Ok(response) => self.keys += u64::from(response.existed),
            Err(error) => self.fail(error),
        }
    }

    /// Keeps the first failure, but prefers one with an unknown outcome.
    fn fail(&mut self, error: Error) {
        if self.failure.as_ref().is_none_or(|first| first.is_not_executed() && !error.is_not_executed()) {
            self.failure = Some(error);
        }
    }
}

/// Deletes the keys with this prefix in key order, until none is left or a call fails.
pub async fn delete_prefix(clerk: &Clerk, prefix: &[u8]) -> Deleted {
    let (start, end) = range_of_prefix(prefix);
    let mut scan = clerk.scan(v1::ScanRequest { start, end, keys_only: true, ..Default::default() });
    let (mut deleted, mut calls) = (Deleted::default(), JoinSet::new());
    while deleted.failure.is_none() {
        let page = match scan.next().await {
            Ok(Some(page)) => page,
            Ok(None) => break,
            Err(error) => {
                deleted.fail(error);
                break;
            }
        };
        for kv in page {
            if calls.len() >= CALLS_MAX
                && let Some(ended) = calls.join_next().await
            {
                deleted.count(ended.expect("a call does not panic"));
            }
            if deleted.failure.is_some() {
                break;
            }
            let clerk = clerk.clone();
            calls.spawn(async move { clerk.delete(kv.key).await });
        }
    }
    while let Some(ended) = calls.join_next().await {
        deleted.count(ended.expect("a call does not panic"));
    }
    deleted
}
