//! A shard that refuses new sessions says so.

use distribkv::wire::v1;
use tokio::task::JoinSet;
use tonic::Code;

use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, web};

const CLIENTS: usize = 256;
const SESSIONS_MAX: usize = 16_384;
const PROBLEM: &str = "1 replicas at the limit of sessions";

fn open() -> v1::OpenSessionRequest {
    v1::OpenSessionRequest { ttl_ms: 3_600_000, key: "k".into() }
}

#[tokio::test]
async fn the_status_and_the_metrics_show_a_shard_at_the_limit_of_sessions() {
    let cluster = Cluster::quick(1).await;
    let (node, mut clients) = (cluster.node(1), JoinSet::new());
    let mut sessions = node.sessions();
    for _ in 0..CLIENTS {
        let mut sessions = sessions.clone();
        clients.spawn(async move {
            let mut last = 0;
            for _ in 0..SESSIONS_MAX / CLIENTS {
                last = sessions.open(open()).await.expect("the shard has room").into_inner().session;
            }
            last
        });
    }
    let session = clients.join_all().await[0];
    assert_eq!(sessions.open(open()).await.expect_err("it is full").code(), Code::ResourceExhausted);
    wait_until(PROBLEM, async || observe(cluster.kvctl("status").await, |it| it.output.contains(PROBLEM)))
        .await
        .assert_prints(&[]);
    let scrape = web::wait_for(node, "/metrics", 200, |_| true).await;
    for metric in ["distribkv_sessions", "distribkv_shard_sessions_max"] {
        assert_eq!(web::sum(&scrape, metric) as usize, SESSIONS_MAX, "{metric}");
    }
    for probe in ["/readyz", "/health"] {
        web::wait_for(node, probe, 200, |_| true).await;
    }

    sessions.close(v1::CloseSessionRequest { session }).await.expect("it is open");
    wait_until("ok", async || observe(cluster.kvctl("status").await, |it| it.output.ends_with(" ok"))).await;
}
