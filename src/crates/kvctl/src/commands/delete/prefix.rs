//! `kvctl delete --prefix`: deletes all keys with a prefix.
//!
//! Invariants for native keys:
//! - Each key is deleted by a separate call, exactly once. The command is not atomic: a concurrent reader may
//!   see some of the keys, and a key that is written at the same time may remain.
//! - Memory holds the pages of one scan, and at most [`CALLS_MAX`] calls.

use distribkv_client::keyspace::KeyRange;
use distribkv_client::wire::{etcdserverpb as pb, v1};
use distribkv_client::{Clerk, Error, range_of_prefix};
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::hint;
use crate::shared::print::start_progress;
use crate::shared::uploads::Uploads;

/// The Clerk combines concurrent calls. As many keys share a disk flush as in an import.
const CALLS_MAX: usize = 8192;

pub async fn run(context: &Context, prefix: &[u8]) -> Result<(), Failure> {
    if prefix.is_empty() {
        return Err(Failure::usage("--prefix is empty: this would delete every key"));
    }
    let Deleted { keys, failure } = if let Some(etcd) = &context.etcd {
        let KeyRange { key, range_end } = KeyRange::of_prefix(prefix);
        let response = etcd.delete_with(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await?;
        Deleted { keys: response.deleted.unsigned_abs(), failure: None }
    } else {
        delete_native(&context.clerk, prefix).await
    };
    let json = json!({"succeeded": failure.is_none(), "deleted": keys});
    if let Some(error) = failure {
        let partly = format!("{keys} keys were deleted, then a call failed: {error}; repeat the command");
        let failure = if keys == 0 { error.into() } else { Failure::unknown(partly) };
        return context.report_failure(failure, &json);
    }
    if keys == 0 && !context.is_keyspace_named {
        hint::note_empty(context, range_of_prefix(prefix)).await;
    }
    context.report(&format!("ok deleted={keys}"), &json)
}

/// The result of a deletion.
#[derive(Debug, Default)]
struct Deleted {
    /// The number of keys whose deletion was confirmed.
    keys: u64,
    /// The reason why some keys may remain.
    failure: Option<Error>,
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
async fn delete_native(clerk: &Clerk, prefix: &[u8]) -> Deleted {
    let (start, end) = range_of_prefix(prefix);
    let mut scan = clerk.scan(v1::ScanRequest { start, end, keys_only: true, ..Default::default() });
    let (mut deleted, mut calls) = (Deleted::default(), Uploads::new(CALLS_MAX));
    let progress = start_progress();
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
            while let Some(result) = calls.make_room(kv.key.len()).await {
                deleted.count(result);
                progress.show(|| format!("deleted {} keys", deleted.keys));
            }
            if deleted.failure.is_some() {
                break;
            }
            let clerk = clerk.clone();
            calls.start(kv.key.len(), async move { clerk.delete(kv.key).await });
        }
    }
    while let Some(result) = calls.next().await {
        deleted.count(result);
    }
    deleted
}
