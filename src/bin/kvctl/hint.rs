//! The hint for a read that found nothing, because all keys are in the other keyspace.
//!
//! The numbers of keys come from the status of a node, which reads no key and is open to every user.

use std::time::Duration;

use distribkv_client::Clerk;
use tokio::task::JoinSet;

use crate::args::KeyspaceName;
use crate::groups::KeyCounts;
use crate::selection::KEYSPACE_VARIABLE;

/// The longest delay of a command whose result is already known.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// The hint, if the keyspace is empty and the other one is not. Any failure results in no hint.
pub async fn other_keyspace(clerk: &Clerk, used: &KeyspaceName, timeout: Duration) -> Option<String> {
    if let KeyspaceName::Created(_) = used {
        return None;
    }
    let counts = tokio::time::timeout(timeout.min(WAIT_MAX), first_counts(clerk)).await.ok()??;
    let other = match (used, counts) {
        (KeyspaceName::Native, KeyCounts { native: 0, etcd: 1.. }) => "etcd",
        (KeyspaceName::Etcd, KeyCounts { native: 1.., etcd: 0 }) => "native",
        _ => return None,
    };
    Some(format!(
        "hint: only the {other} keyspace has keys; use --keyspace {other}, or set {KEYSPACE_VARIABLE}={other}"
    ))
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
