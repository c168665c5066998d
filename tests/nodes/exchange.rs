//! `KV.Exchange` through the generated stub, and under the Clerk.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv::client::{Clerk, Credentials, Options, Security};
use distribkv::wire::v1::{self, Reason};
use tokio::sync::mpsc;
use tonic::{Code, Streaming};
use v1::exchange_answer::Outcome;
use v1::shard_operation::Operation as Op;

use crate::access::support::{add_users, as_root};
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Node, WAIT_MAX, get, key_of, put, web};
use crate::shard_batch::{append, new_id, shard_batch};

struct Stream {
    requests: mpsc::UnboundedSender<v1::ExchangeRequest>,
    responses: Streaming<v1::ExchangeResponse>,
}

impl Stream {
    /// Returns when its probe is answered.
    async fn open(node: &Node) -> Self {
        let (requests, mut queue) = mpsc::unbounded_channel();
        let queue = futures_lite::stream::poll_fn(move |context| queue.poll_recv(context));
        let responses = node.kv().exchange(queue).await.expect("it opens").into_inner();
        let mut stream = Self { requests, responses };
        stream.send(0, []);
        assert_eq!(stream.next().await.expect("it is open"), Some(v1::ExchangeResponse::default()));
        stream
    }

    /// Sends one message. The tags are the positions.
    fn send(&self, timeout_ms: u64, batches: impl IntoIterator<Item = v1::ShardBatchRequest>) {
        let item = |(tag, batch)| v1::ExchangeItem { tag, timeout_ms, request: Some(batch) };
        let items = (0..).zip(batches).map(item).collect();
        self.requests.send(v1::ExchangeRequest { items }).expect("it is open");
    }

    async fn next(&mut self) -> Result<Option<v1::ExchangeResponse>, tonic::Status> {
        tokio::time::timeout(WAIT_MAX, self.responses.message()).await.expect("the node answers")
    }

    /// The next outcomes, in the order of their tags.
    async fn outcomes(&mut self, count: usize) -> Vec<Outcome> {
        let mut outcomes = BTreeMap::new();
        while outcomes.len() < count {
            for answer in self.next().await.expect("it is open").expect("it has not ended").answers {
                assert_eq!(outcomes.insert(answer.tag, answer.outcome.expect("it has one")), None);
            }
        }
        outcomes.into_values().collect()
    }
}

fn read(key: &str) -> v1::ShardBatchRequest {
    shard_batch(None, [Op::Get(get(key))])
}

fn reason_of(outcome: &Outcome) -> Option<Reason> {
    if let Outcome::Error(error) = outcome { Some(error.reason()) } else { None }
}

async fn items(node: &Node, outcome: &str) -> f64 {
    let scrape = web::wait_for(node, "/metrics", 200, |_| true).await;
    web::sum(&scrape, &format!("distribkv_exchange_items_total {outcome}"))
}

#[tokio::test]
async fn an_item_is_a_shard_batch() {
    let cluster = Cluster::quick(1).await;
    let (node, large) = (cluster.node(1), vec![7; 100 << 10]);
    for key in ["large", "deleted"] {
        wait_until("a put", async || node.kv().put(put(key, &large)).await).await;
    }
    let appends = shard_batch(new_id(node).await, ["a", "b"].map(append));
    let delete = v1::DeleteRequest { key: "deleted".into(), return_previous: true, ..Default::default() };
    let crossing = shard_batch(None, [0, 1].map(|shard| Op::Get(get(&key_of(shard, "k")))));
    let mut stream = Stream::open(node).await;
    stream.send(0, [appends.clone(), read("large"), crossing, shard_batch(None, [Op::Delete(delete)])]);
    let outcomes = stream.outcomes(4).await;
    let [Outcome::Response(appended), Outcome::WithheldBytes(bytes), crossing, Outcome::Response(deleted)] =
        &outcomes[..]
    else {
        panic!("{outcomes:?}")
    };
    let repeated = node.kv().shard_batch(appends).await.expect("it has a stored answer").into_inner();
    assert_eq!(appended.outcomes, repeated.outcomes);
    assert!(*bytes >= large.len() as u64 && prost::Message::encoded_len(deleted) > large.len());
    assert_eq!(reason_of(crossing), Some(Reason::CrossShard));
    assert_eq!((items(node, "served").await, items(node, "withheld").await), (3.0, 1.0));

    // The end of the requests cancels no item.
    stream.send(0, [shard_batch(None, [append("c")])]);
    stream.requests = mpsc::unbounded_channel().0;
    assert!(matches!(stream.outcomes(1).await[..], [Outcome::Response(_)]));
    assert_eq!(stream.next().await.expect("its status is OK"), None);
}

#[tokio::test]
async fn items_that_wait_for_a_leader_are_limited_and_delay_no_other() {
    let mut cluster = Cluster::quick(3).await;
    wait_until("a get", async || cluster.node(1).kv().shard_batch(read("k")).await).await;
    cluster.kill(2);
    cluster.kill(3);
    let stale = v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get("k") };
    let mut stream = Stream::open(cluster.node(1)).await;
    stream.send(3_600_000, [read("k"), shard_batch(None, [Op::Get(stale)])]);
    assert!(matches!(stream.outcomes(1).await[..], [Outcome::Response(_)]));
    stream.send(2000, vec![read("k"); 1100]);
    let outcomes = stream.outcomes(1100).await;
    assert!(outcomes.iter().all(|it| reason_of(it).is_some()), "each ends at its own timeout");
    assert!(outcomes[1023..].iter().all(|it| reason_of(it) == Some(Reason::Overloaded)));
    assert_eq!(items(cluster.node(1), "refused").await, 77.0);
}

#[tokio::test]
async fn a_connection_at_its_limit_of_bytes_refuses_items_and_keeps_the_stream() {
    let mut cluster = Cluster::quick(3).await;
    wait_until("a get", async || cluster.node(1).kv().shard_batch(read("k")).await).await;
    cluster.kill(2);
    cluster.kill(3);
    let mut stream = Stream::open(cluster.node(1)).await;
    let long_reads = shard_batch(None, vec![Op::Get(get(&"k".repeat(4000))); 8]);
    for _ in 0..800 {
        stream.send(3_600_000, [long_reads.clone()]);
    }
    stream.send(0, vec![v1::ShardBatchRequest::default(); 2]);
    loop {
        let answers = stream.next().await.expect("it is open").expect("it has not ended").answers;
        if answers.iter().any(|it| it.tag == 1) {
            break;
        }
    }
    let scrape = web::wait_for(cluster.node(1), "/metrics", 200, |_| true).await;
    assert!(web::sum(&scrape, "grpc_server_handled_total ShardBatch ResourceExhausted") > 100.0);
}

#[tokio::test]
async fn a_stopping_node_announces_the_end_of_a_stream_and_does_not_wait_for_it() {
    let mut cluster = Cluster::quick(1).await;
    let mut stream = Stream::open(cluster.node(1)).await;
    cluster.node(1).process().signal("TERM");
    assert!(stream.next().await.expect("it is open").expect("it has not ended").closing);
    assert_eq!(stream.next().await.expect_err("the node ends it").code(), Code::Unavailable);
    cluster.exit_of(1).await.assert_prints(&[]);
}

/// Increments a counter until the node has served an item more. Returns the number of calls.
async fn count_on_a_stream(clerk: &Clerk, node: &Node) -> i64 {
    let (before, calls) = (items(node, "served").await, std::cell::Cell::new(0));
    wait_until("a call uses a stream", async || {
        for _ in 0..20 {
            clerk.increment("app/count", 1).await.expect("no call fails");
            calls.update(|calls| calls + 1);
        }
        (items(node, "served").await >= before + 10.0).then_some(()).ok_or("too few items")
    })
    .await;
    calls.get()
}

#[tokio::test]
async fn a_clerk_keeps_its_streams_through_logins_and_restarts() {
    let mut cluster = Cluster::quick(1).await;
    add_users(&cluster).await;
    let security = Security::default().with_credentials(Some(Credentials::new("app", "app-secret")));
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let clerk = Clerk::connect_secure(cluster.addresses(), options, security).expect("an endpoint");
    let mut calls = count_on_a_stream(&clerk, cluster.node(1)).await;
    clerk.put("app/large", vec![7; 100 << 10]).await.expect("it is unary");
    let large = clerk.get("app/large").await.expect("it is repeated").kv.expect("it exists");
    assert_eq!(large.value.len(), 100 << 10);
    as_root(&cluster, &["auth enable"]).await;
    calls += count_on_a_stream(&clerk, cluster.node(1)).await;
    let denied = clerk.put("other", "value").await.expect_err("the user lacks the key");
    assert_eq!(denied.kind(), distribkv::client::ErrorKind::PermissionDenied);
    cluster.terminate(1).await.assert_prints(&[]);
    cluster.start_ready(&[1]).await;
    calls += count_on_a_stream(&clerk, cluster.node(1)).await;
    assert_eq!(clerk.increment("app/count", 1).await.expect("it is served").value, calls + 1);
}
