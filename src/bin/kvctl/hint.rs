//! The hints for a command that looks for keys in the wrong keyspace. Any failure results in no hint.
//!
//! The numbers of keys come from the status of a node, which reads no key and is open to every user. Only if
//! both keyspaces have keys, and the user has named neither, a hint also reads one key.

use std::time::Duration;

use bytes::Bytes;
use distribkv_client::Clerk;
use distribkv_client::keyspace::KeyRange;
use distribkv_client::wire::{etcdserverpb as pb, v1};
use tokio::task::JoinSet;

use crate::args::KeyspaceName;
use crate::groups::KeyCounts;
use crate::output::note;
use crate::selection::KEYSPACE_VARIABLE;

/// The longest delay of a command whose result is already known.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The longest time between two counts during a watch.
const PAUSE_MAX: Duration = Duration::from_secs(30);

pub struct Hints<'a> {
    pub clerk: &'a Clerk,
    pub used: &'a KeyspaceName,
    /// Whether the user has chosen the keyspace.
    pub is_named: bool,
    pub timeout: Duration,
}

impl Hints<'_> {
    /// The hint for a command that has found no key from `start` up to `end`.
    pub async fn for_range(&self, (start, end): (Bytes, Bytes)) -> Option<String> {
        let other = match self.used {
            KeyspaceName::Native => "etcd",
            KeyspaceName::Etcd => "native",
            KeyspaceName::Created(_) => return None,
        };
        let finding = async {
            match (self.used, first_counts(self.clerk).await?) {
                (KeyspaceName::Native, KeyCounts { native: 0, etcd: 1.. })
                | (KeyspaceName::Etcd, KeyCounts { native: 1.., etcd: 0 }) => Some("keys"),
                (_, KeyCounts { native: 1.., etcd: 1.. }) if !self.is_named => {
                    self.other_has_key(start, end).await?.then_some("such a key")
                }
                _ => None,
            }
        };
        let found = tokio::time::timeout(self.timeout.min(WAIT_MAX), finding).await.ok()??;
        Some(format!(
            "hint: only the {other} keyspace has {found}; use --keyspace {other}, or set \
             {KEYSPACE_VARIABLE}={other}"
        ))
    }

    /// The hint for a command that has not found this key.
    pub async fn for_key(&self, key: &[u8]) -> Option<String> {
        self.for_range((Bytes::copy_from_slice(key), [key, &[0]].concat().into())).await
    }

    async fn other_has_key(&self, start: Bytes, end: Bytes) -> Option<bool> {
        // A scan that is still running would delay the exit.
        let clerk = self.clerk.with_timeout(WAIT_MAX);
        if *self.used == KeyspaceName::Etcd {
            let request = v1::ScanRequest { start, end, limit: 1, keys_only: true, ..Default::default() };
            return Some(clerk.scan(request).next().await.ok()?.is_some());
        }
        let KeyRange { key, range_end } = KeyRange::between(start, end);
        let request = pb::RangeRequest { key, range_end, limit: 1, keys_only: true, ..Default::default() };
        Some(!clerk.keyspace().range(request).await.ok()?.kvs.is_empty())
    }

    /// Runs a watch, and reports once that it misses the keys of a plain `kvctl put`. It reports nothing if
    /// the user has named the keyspace, or while the cluster evidently uses only the etcd keyspace.
    pub async fn during_watch<T>(&self, watch: impl Future<Output = T>) -> T {
        if self.is_named {
            return watch.await;
        }
        let report = async {
            let mut pause = Duration::from_secs(1);
            while let None | Some(KeyCounts { native: 0, etcd: 1.. }) = first_counts(self.clerk).await {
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
}

/// Asks all endpoints at once, so that an unresponsive one causes no delay.
async fn first_counts(clerk: &Clerk) -> Option<KeyCounts> {
    let mut calls = JoinSet::new();
    for address in clerk.endpoints() {
        let (clerk, address) = (clerk.clone(), address.clone());
        calls.spawn(async move { tokio::try_join!(clerk.status_at(&address), clerk.groups(&address)) });
    }
    loop {
        if let Ok(Ok((status, groups))) = calls.join_next().await? {
            return Some(KeyCounts::of(&status, &groups));
        }
    }
}
