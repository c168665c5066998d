//! The Clerk's calls for many keys, its transactions, the kinds of its errors, and its connections.

use distribkv::client::{Clerk, Credentials, Error, ErrorKind, Options, Security};
use distribkv::wire::v1::{Condition, Operation, TxnRequest};

use crate::access::support::{add_users, as_root};
use crate::processes::stored::noise;
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, WAIT_MAX, key_of, web};
use crate::shard_batch::entries_at;

pub fn connect(cluster: &Cluster, user: Option<Credentials>) -> Clerk {
    let options = Options { timeout: WAIT_MAX, ..Options::default() };
    let security = Security::default().with_credentials(user);
    Clerk::connect_secure(cluster.endpoints(), options, security).expect("valid addresses")
}

/// Writes new keys in one call, and reads them in another.
pub async fn write_and_read(clerk: &Clerk, prefix: &str, count: usize, bytes: usize) {
    let pairs = Vec::from_iter((0..count).map(|number| (format!("{prefix}/{number}"), noise(number, bytes))));
    let written = clerk.put_many(pairs.clone()).await;
    let read = clerk.get_many(pairs.iter().map(|(key, _)| key.as_str())).await;
    assert_eq!((written.len(), read.len()), (count, count));
    for (((key, value), written), read) in pairs.iter().zip(written).zip(read) {
        let (header, kv) = (written.expect(key).header.expect(key), read.expect(key).kv.expect(key));
        assert!(kv.key == key && kv.value == value, "{key}");
        assert_eq!((kv.version, kv.mod_revision), (1, header.revision), "{key}");
    }
}

pub fn kind<T>(result: Result<T, Error>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

/// Asserts that a key fails in `put_many` and `get_many`, and that its neighbours in the shard do not.
async fn assert_fails_alone(clerk: &Clerk, key: &str, expected: ErrorKind) {
    let (keys, expected) = (["app/{t}1", key, "app/{t}2"], [None, Some(expected), None]);
    let written = clerk.put_many(keys.map(|it| (it, key))).await;
    assert_eq!(Vec::from_iter(written.into_iter().map(kind)), expected);
    let read = clerk.get_many(keys).await;
    assert!(read.iter().flatten().all(|it| it.kv.as_ref().is_some_and(|kv| kv.value == key)), "{read:?}");
    assert_eq!(Vec::from_iter(read.into_iter().map(kind)), expected);
}

#[tokio::test]
async fn many_keys_are_written_and_read_in_one_call() {
    let cluster = Cluster::quick(1).await;
    let clerk = connect(&cluster, None);
    write_and_read(&clerk, "small", 2000, 20).await;
    let entries = entries_at(cluster.node(1), 2000).await;
    assert!(entries < 200, "the first 2000 puts of a Clerk made {entries} entries");
    write_and_read(&clerk, "{t}large", 6, 1 << 20).await;
    assert!(clerk.put_many([("", ""); 0]).await.is_empty() && clerk.get_many([""; 0]).await.is_empty());

    let written = clerk.put_many([("a", "1"), ("a", "2"), ("b", "3"), ("a", "4")]).await;
    assert_eq!(Vec::from_iter(written.into_iter().map(|it| it.expect("a put").version)), [1, 2, 1, 3]);
    let read = clerk.get_many(["a", "none", "b", "a"]).await;
    let values = read.into_iter().map(|it| it.expect("a get").kv.unwrap_or_default().value);
    assert_eq!(Vec::from_iter(values), ["4", "", "3", "4"]);
}

#[tokio::test]
async fn the_constructors_build_transactions() {
    let cluster = Cluster::quick(1).await;
    let clerk = connect(&cluster, None);
    let create = TxnRequest::when([Condition::absent("{t}a")])
        .then([Operation::append("{t}a", "12"), Operation::put("{t}b", "3")])
        .otherwise([Operation::delete("{t}b"), Operation::get("{t}a")]);
    assert!(clerk.txn(create.clone()).await.expect("a Txn").succeeded);
    let second = clerk.txn(create).await.expect("a Txn");
    assert!(!second.succeeded && second.results[0].found().is_none(), "{second:?}");
    let revision = second.results[1].found().expect("the key exists").mod_revision;
    for (condition, holds) in [
        (Condition::exists("{t}a"), true),
        (Condition::exists("{t}b"), false),
        (Condition::value_is("{t}a", "12"), true),
        (Condition::value_is("{t}a", "1"), false),
        (Condition::mod_revision_is("{t}a", revision), true),
        (Condition::mod_revision_is("{t}a", 0), false),
    ] {
        let answer = clerk.txn(TxnRequest::when([condition.clone()])).await.expect("a Txn");
        assert_eq!(answer.succeeded, holds, "{condition:?}");
    }
}

#[tokio::test]
async fn an_error_has_its_kind_and_fails_no_other_key() {
    let cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    as_root(&cluster, &["auth enable"]).await;
    for (password, expected) in [
        (Some("app-secret"), ErrorKind::PermissionDenied),
        (None, ErrorKind::Unauthenticated),
        (Some("wrong"), ErrorKind::Unauthenticated),
    ] {
        let clerk = connect(&cluster, password.map(|it| Credentials::new("app", it)));
        let native = [kind(clerk.get("k").await), kind(clerk.put("k", "v").await)];
        let etcd = [kind(clerk.keyspace().get("k").await), kind(clerk.keyspace().put("k", "v").await)];
        assert_eq!([native, etcd], [[Some(expected); 2]; 2], "{password:?}");
        let of_login = Some(expected).filter(|it| *it == ErrorKind::Unauthenticated);
        assert_eq!(kind(clerk.ping().await), of_login, "{password:?}");
    }
    let clerk = connect(&cluster, Some(Credentials::new("app", "app-secret")));
    assert_fails_alone(&clerk, "secret/{t}", ErrorKind::PermissionDenied).await;
    assert_fails_alone(&clerk, &"app/{t}".repeat(1000), ErrorKind::LimitExceeded).await;
    let txn = TxnRequest::when([]).then([0, 1].map(|shard| Operation::put(key_of(shard, "app/"), "v")));
    assert_eq!(kind(clerk.txn(txn).await), Some(ErrorKind::CrossShard));
    let txn = TxnRequest::when([Condition::exists("app/k")]).then([Operation::default()]);
    assert_eq!(kind(clerk.txn(txn).await), Some(ErrorKind::InvalidRequest));
    // etcd has one limit for a message, and a lower one for a request.
    for large in [3 << 20, 1800 << 10].map(|bytes| "v".repeat(bytes)) {
        assert_eq!(kind(clerk.put("app/k", large.as_str()).await), Some(ErrorKind::LimitExceeded));
        assert_eq!(kind(clerk.keyspace().put("app/k", large).await), Some(ErrorKind::LimitExceeded));
    }
}

#[tokio::test]
async fn the_connections_of_a_busy_clerk_move_to_the_cores_of_their_shards() {
    let mut cluster = Cluster::new(1, &["--cores", "4", "--no-pin"]);
    cluster.start_all().await;
    let moved = async || {
        let scrape = web::wait_for(cluster.node(1), "/metrics", 200, |_| true).await;
        web::sum(&scrape, "distribkv_network_client_connections_moved")
    };
    let clerk = connect(&cluster, None);
    write_and_read(&clerk, "idle", 16, 20).await;
    assert_eq!(moved().await, 0.0);
    let mut round = 0;
    // A connection that the core of its shard has accepted does not move.
    wait_until("a connection moves", async || {
        round += 1;
        write_and_read(&clerk, &round.to_string(), 1000, 20).await;
        observe(moved().await, |count| *count > 0.0)
    })
    .await;
    write_and_read(&clerk, "moved", 1000, 20).await;
}
