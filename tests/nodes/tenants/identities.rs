//! The certificates and the logins of one tenant do not affect its neighbours.

use serde_json::{Value, json};
use tokio::task::{JoinSet, LocalSet};
use tonic::Code;

use super::isolation::{add_root, cluster_with_access_control};
use super::secure_cluster::Client;

/// Whether the certificate `holder` logs in.
async fn accepts(keyspace: &Client) -> bool {
    let answer = keyspace.with_certificate("holder").call("Range", r#"{"key": 'k'}"#).await.remove(0);
    assert!(answer["code"].is_null() || answer["code"] == Code::PermissionDenied as i32, "{answer}");
    answer["code"].is_null()
}

async fn code_of_login(client: Client, name: String, password: String) -> Value {
    let request = json!({"name": name, "password": password}).to_string();
    client.call("Authenticate", &request).await[0]["code"].clone()
}

#[tokio::test]
async fn a_certificate_counts_in_a_further_keyspace_only_if_an_operator_allows_it() {
    let cluster = cluster_with_access_control().await;
    let (red, blue) = (cluster.create("red").await, cluster.create("blue").await);
    add_root(&red, "holder", "red").await;
    let session = red.log_in("holder", "red").await;
    add_root(&blue, "neighbour", "blue").await;
    add_root(&blue.log_in("neighbour", "blue").await, "holder", "").await;
    assert_eq!([accepts(&red).await, accepts(&blue).await], [true, false], "a tenant has taken it");
    blue.ask("UserDelete", r#"{"name": "holder"}"#).await;
    add_root(&blue, "holder", "").await;
    assert_eq!([accepts(&red).await, accepts(&blue).await], [false, true]);

    // The token has survived. Its tenant cannot get the name back.
    add_root(&session, "admin", "red").await;
    let admin = red.log_in("admin", "red").await;
    admin.ask("UserDelete", r#"{"name": "holder"}"#).await;
    add_root(&admin, "holder", "").await;
    assert_eq!([accepts(&red).await, accepts(&blue).await], [false, true]);
    cluster.kvctl("keyspace list").await.assert_prints(&["does not count for the user in red"]);

    cluster.kvctl("keyspace allow-certificate red holder").await.assert_prints(&["allowed"]);
    assert_eq!([accepts(&red).await, accepts(&blue).await], [true, true]);
    cluster.kvctl("keyspace list").await.assert_prints(&["counts in several keyspaces: blue, red"]);
    cluster.kvctl("keyspace deny-certificate red holder").await.assert_prints(&["denied"]);
    assert!(!accepts(&red).await);
    for refused in ["red unknown", "unknown holder", "etcd root"] {
        assert_eq!(cluster.kvctl(&format!("keyspace deny-certificate {refused}")).await.code, Some(2));
    }

    // An operator sets up one client for two keyspaces.
    for (passwords, is_shared) in [(["a", "b"], false), (["a", "a"], true), (["", ""], true)] {
        for keyspace in [&blue, &red] {
            keyspace.ask("UserDelete", r#"{"name": "holder"}"#).await;
        }
        add_root(&blue, "holder", passwords[0]).await;
        add_root(&red, "holder", passwords[1]).await;
        assert_eq!([accepts(&red).await, accepts(&blue).await], [is_shared, true], "{passwords:?}");
    }

    cluster.kvctl("keyspace backup blue blue.db").await.assert_prints(&[]);
    cluster
        .kvctl("keyspace restore copy blue.db --with-users")
        .await
        .assert_prints(&["for the user in copy"]);
    assert_eq!([accepts(&cluster.root(1).naming("copy")).await, accepts(&blue).await], [false, true]);

    // A deleted keyspace holds no certificate.
    for command in ["deny-certificate red holder", "delete blue --yes", "restore again blue.db --with-users"]
    {
        cluster.kvctl(&format!("keyspace {command}")).await.assert_prints(&[]);
    }
    assert!(accepts(&cluster.root(1).naming("again")).await);
}

#[tokio::test]
async fn a_keyspace_neither_throttles_nor_delays_the_logins_of_another() {
    const FLOOD: usize = 150;
    let cluster = cluster_with_access_control().await;
    let (red, blue) = (cluster.create("red").await, cluster.create("blue").await);
    add_root(&blue, "app", "blue").await;
    let guess = |number: usize| code_of_login(red.clone(), "operator".into(), number.to_string());
    let mut guesses = 0;
    while guess(guesses).await != Code::ResourceExhausted as i32 {
        guesses += 1;
        assert!(guesses < 100, "guesses are not throttled");
    }
    for other in [&cluster.root(1), &blue] {
        other.log_in("operator", "secret").await;
    }

    let overtake = async {
        let mut flood = JoinSet::new();
        for number in 0..FLOOD {
            flood.spawn_local(code_of_login(red.clone(), number.to_string(), "wrong".into()));
        }
        for _ in 0..5 {
            flood.join_next().await;
        }
        blue.log_in("app", "blue").await;
        let earlier = std::iter::from_fn(|| flood.try_join_next()).count();
        assert!(earlier < FLOOD * 3 / 4, "the neighbour has waited for {earlier} logins");
    };
    LocalSet::new().run_until(overtake).await;
}
