//! The hints for a command that looks for keys in the wrong keyspace. Any failure results in no hint.
//!
//! The numbers of keys come from the status of a node, which reads no key and is open to every user. Only if
//! both keyspaces have keys, and the user has named neither, a hint also reads one key.

use std::time::Duration;

use bytes::Bytes;
use distribkv_client::keyspace::KeyRange;
use distribkv_client::wire::{etcdserverpb as pb, v1};

use super::context::Context;
use super::failure::Failure;
use super::groups::{KeyCounts, sum_over_shards};
use super::keys::not_found;
use super::print::note;
use super::values::{KEYSPACE_VARIABLE, KeyspaceName};

/// The longest delay of a command whose result is already known.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The longest time between two counts during a watch.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The hint for a command that has found no key from `start` up to `end`.
async fn for_range(context: &Context, (start, end): (Bytes, Bytes)) -> Option<String> {
    let other = match &context.keyspace {
        KeyspaceName::Native => "etcd",
        KeyspaceName::Etcd => "native",
        KeyspaceName::Created(_) => return None,
    };
    let finding = async {
        match (&context.keyspace, first_counts(context).await?) {
            (KeyspaceName::Native, KeyCounts { native: 0, etcd: 1.. })
            | (KeyspaceName::Etcd, KeyCounts { native: 1.., etcd: 0 }) => Some("keys"),
            (_, KeyCounts { native: 1.., etcd: 1.. }) if !context.is_keyspace_named => {
                other_has_key(context, start, end).await?.then_some("such a key")
            }
            _ => None,
        }
    };
    let found = tokio::time::timeout(context.timeout.min(WAIT_MAX), finding).await.ok()??;
    Some(format!(
        "hint: only the {other} keyspace has {found}; use --keyspace {other}, or set \
         {KEYSPACE_VARIABLE}={other}"
    ))
}

/// Prints the hint for a range without keys.
pub async fn note_empty(context: &Context, range: (Bytes, Bytes)) {
    if let Some(hint) = for_range(context, range).await {
        note(hint);
    }
}

/// The failure for a missing key, with its hint.
pub async fn missing_key(context: &Context, key: &Bytes) -> Failure {
    match for_range(context, (key.clone(), [key, &[0][..]].concat().into())).await {
        Some(hint) => Failure::negative(format!("{}\nkvctl: {hint}", not_found(key))),
        None => not_found(key),
    }
}

async fn other_has_key(context: &Context, start: Bytes, end: Bytes) -> Option<bool> {
    // A scan that is still running would delay the exit.
    let clerk = context.clerk.with_timeout(WAIT_MAX);
    if context.keyspace == KeyspaceName::Etcd {
        let request = v1::ScanRequest { start, end, limit: 1, keys_only: true, ..Default::default() };
        return Some(clerk.scan(request).next().await.ok()?.is_some());
    }
    let KeyRange { key, range_end } = KeyRange::between(start, end);
    let request = pb::RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
    Some(!clerk.keyspace().range(request).await.ok()?.kvs.is_empty())
}

/// Runs a watch, and reports once that it misses the keys of a plain `kvctl put`. It reports nothing if
/// the user has named the keyspace, or while the cluster evidently uses only the etcd keyspace.
pub async fn during_watch<T>(context: &Context, watch: impl Future<Output = T>) -> T {
    if context.is_keyspace_named {
        return watch.await;
    }
    let report = async {
        let mut pause = Duration::from_secs(1);
        while let None | Some(KeyCounts { native: 0, etcd: 1.. }) = first_counts(context).await {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
        }
        note(format_args!(
            "hint: watching the etcd keyspace. A plain `kvctl put` writes a native key, which cannot be \
             watched; use --keyspace etcd for both, or set {KEYSPACE_VARIABLE}=etcd"
        ));
        std::future::pending().await
    };
    futures_lite::future::or(watch, report).await
}

async fn first_counts(context: &Context) -> Option<KeyCounts> {
    let call = |address: String| {
        let clerk = context.clerk.clone();
        async move { tokio::try_join!(clerk.status_at(&address), clerk.groups(&address)) }
    };
    let (status, groups) = context.first_answer(call).await?;
    let mut counts = KeyCounts::of(&status, &groups);
    // The groups have the numbers that follow those of the shards.
    let shards = groups.iter().filter_map(|group| Some(group.replica.as_ref()?.shard)).min().unwrap_or(0);
    // With placement, the keys may be in the shards of other nodes.
    if counts.native == 0 && status.replicas.len() < shards as usize {
        counts.native = sum_over_shards(&context.statuses().await.ok()?, |replica| replica.keys);
    }
    Some(counts)
}
