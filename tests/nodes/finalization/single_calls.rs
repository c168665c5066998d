//! A busy Clerk whose batches become single calls.

use distribkv::client::{Clerk, Credentials, ErrorKind};
use tokio::task::JoinSet;

use super::restored_from_fixture;
use crate::access::support::{add_users, as_root};
use crate::clerk_calls::{connect, kind};

const IN_FLIGHT: usize = 4096;

/// Appends to new keys and reads them, all at once. Each eighth key is not one of the user `app`.
async fn assert_served(clerk: Clerk, round: &str, of_foreign_keys: Option<ErrorKind>) {
    let mut calls = JoinSet::new();
    for number in 0..IN_FLIGHT {
        let (prefix, expected) = if number % 8 == 0 { ("secret", of_foreign_keys) } else { ("app", None) };
        let (clerk, key) = (clerk.clone(), format!("{prefix}/{round}/{number}"));
        calls.spawn(async move {
            assert_eq!(kind(clerk.append(&*key, &*key).await), expected, "{key}");
            let read = clerk.get(&*key).await.map(|it| it.kv.unwrap_or_default().value);
            assert_eq!(read.map_err(|error| error.kind()), expected.map_or(Ok(key.into()), Err));
        });
    }
    calls.join_all().await;
}

#[tokio::test]
async fn thousands_of_calls_succeed_on_an_unfinalized_cluster_and_among_denied_keys() {
    let cluster = restored_from_fixture(1, "backup-2").await;
    let app = || connect(&cluster, Some(Credentials::new("app", "app-secret")));
    assert_eq!(kind(app().increment("app/count", 1).await), Some(ErrorKind::NotFinalized));
    assert_served(app(), "open", None).await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    assert_served(app(), "unfinalized", Some(ErrorKind::PermissionDenied)).await;
    as_root(&cluster, &["cluster finalize"]).await;
    assert_served(app(), "finalized", Some(ErrorKind::PermissionDenied)).await;
}
