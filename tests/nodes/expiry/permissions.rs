//! The permissions of each operation.

use distribkv::client::{Credentials, ErrorKind};
use distribkv::wire::v1::{self, Condition, TxnRequest};

use super::support::HOUR;
use crate::access::support::{add_users, as_root};
use crate::clerk_calls::{connect, kind};
use crate::processes::{Cluster, put};

#[tokio::test]
async fn an_operation_that_reveals_a_key_needs_the_permission_to_read() {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    let grants = ["role grant-permission app read readable", "role grant-permission app write writable"];
    as_root(&cluster, &[grants[0], grants[1], "auth enable"]).await;
    let clerk = connect(&cluster, Some(Credentials::new("app", "app-secret")));
    let expected = |is_allowed: bool| (!is_allowed).then_some(ErrorKind::PermissionDenied);
    for (key, may_read, may_write) in
        [("app/k", true, true), ("readable", true, false), ("writable", false, true), ("other", false, false)]
    {
        assert_eq!(kind(clerk.get_ttl(key).await), expected(may_read), "{key}");
        let txn =
            |condition: Option<Condition>| TxnRequest::when(condition).then_put_with_ttl(key, "1", HOUR);
        let writes = [
            kind(clerk.put_with_ttl(key, "1", HOUR).await),
            kind(clerk.expiring_txn(txn(None)).await),
            kind(clerk.set_ttl(key, HOUR).await),
            kind(clerk.remove_ttl(key).await),
        ];
        assert_eq!(writes, [expected(may_write); 4], "{key}");
        let if_mod_revision = Some(2);
        let revealing = [
            kind(clerk.expiring_put(v1::PutRequest { if_mod_revision, ..put(key, "1") }, HOUR).await),
            kind(clerk.expiring_put(v1::PutRequest { return_previous: true, ..put(key, "1") }, HOUR).await),
            kind(clerk.expiring_txn(txn(Some(Condition::exists(key)))).await),
            kind(
                clerk
                    .set_ttl_with(v1::SetTtlRequest { key: key.into(), ttl_ms: None, if_mod_revision })
                    .await,
            ),
            kind(clerk.increment(key, 0).await),
            kind(clerk.increment_with_ttl(key, 1, HOUR).await),
        ];
        assert_eq!(revealing, [expected(may_read && may_write); 6], "{key}");
    }
    as_root(&cluster, &["put readable v --ttl 1h"]).await;
    as_root(&cluster, &["role grant-permission app read readable --prefix"]).await;
    cluster.kvctl("--user app:app-secret export --prefix readable").await.assert_prints(&["ttl_ms"]);
}
