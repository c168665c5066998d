//! The checks of expiry and counters before and after a finalization.

use distribkv::client::{Clerk, ErrorKind};
use distribkv::wire::v1::TxnRequest;

use super::support::{HOUR, Lifetime, SHORT};
use crate::clerk_calls::kind;
use crate::processes::Cluster;

/// Asserts that each new call names the cause, and that exports and imports without times work.
pub async fn assert_expiry_is_refused(cluster: &Cluster, clerk: &Clerk) {
    let (put, plain) = tokio::join!(clerk.put_with_ttl("{t}new", "v", HOUR), clerk.put("{t}plain", "v"));
    plain.expect("a concurrent call does not share the refusal");
    assert!(put.as_ref().is_err_and(|it| !it.to_string().contains("change it")), "{put:?}");
    let kinds = [
        kind(put),
        kind(clerk.expiring_txn(TxnRequest::when([]).then_put_with_ttl("{t}new", "v", HOUR)).await),
        kind(clerk.increment("{t}new", 1).await),
        kind(clerk.set_ttl("{t}plain", HOUR).await),
        kind(clerk.get_ttl("{t}plain").await),
    ];
    assert_eq!(kinds, [Some(ErrorKind::NotFinalized); 5]);
    let line = r#"{"key": "{t}new", "value": "7", "ttl_ms": 3600000}"#;
    std::fs::write(cluster.dir().join("timed"), line).expect("the test directory is writable");
    for line in ["put {t}new v --ttl 1h", "increment {t}new", "ttl {t}plain", "import timed"] {
        cluster.kvctl(line).await.observe(2, "run `kvctl cluster finalize`").expect(line);
    }
    let export = cluster.kvctl("export plain --prefix {t}").await;
    assert!(export.output.contains("ok keys=1 ") && !export.output.contains("warning"), "{export:?}");
    cluster.kvctl("import plain").await.assert_prints(&["ok keys=1 "]);
}

/// Follows [`assert_expiry_is_refused`] and the finalization. The same Clerk is served at once.
pub async fn assert_expiry_is_served(cluster: &Cluster, clerk: &Clerk) {
    let lifetime = Lifetime::put(clerk, "{t}plain", SHORT).await;
    cluster.kvctl("import timed").await.assert_prints(&["ok keys=1 "]);
    assert_eq!(clerk.increment("{t}new", 1).await.expect("an increment").value, 8);
    lifetime.wait_for_end(clerk, "{t}plain").await;
}
