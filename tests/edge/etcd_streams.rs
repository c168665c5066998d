//! Streams of the etcd API last longer than the edge's timeouts.

use std::time::Duration;

use distribkv_client::wire::etcdserverpb::lease_client::LeaseClient;
use distribkv_edge::EdgeLimits;
use futures_lite::stream;

use crate::support::TestEdge;

#[tokio::test]
async fn a_silent_keep_alive_stream_stays_open() {
    let short = Duration::from_millis(200);
    let edge = TestEdge::start_with(EdgeLimits {
        deadline_default: short,
        deadline_max: short,
        stall_timeout: short,
        keepalive_interval: short,
        idle_timeout: 3 * short,
        ..EdgeLimits::DEFAULT
    });
    let mut request = tonic::Request::new(stream::pending());
    request.set_timeout(Duration::from_secs(86_400));
    let endpoint = tonic::transport::Endpoint::from_shared(edge.url()).expect("a valid URL");
    let mut client = LeaseClient::new(endpoint.connect_lazy());
    let mut answers = client.lease_keep_alive(request).await.expect("the stream opens").into_inner();
    tokio::time::timeout(6 * short, answers.message()).await.expect_err("the stream must not end");
}
