//! Long-lived streams raise the announced limit of concurrent streams.

use distribkv_client::wire::health::HealthCheckRequest;
use distribkv_edge::EdgeLimits;

use crate::raw::*;
use crate::support::TestEdge;

fn health_watch(stream: u32) -> Vec<u8> {
    let head = frame(HEADERS, OPEN, stream, post("/grpc.health.v1.Health/Watch"));
    [head, frame(DATA, END_STREAM, stream, message(&HealthCheckRequest::default()))].concat()
}

#[test]
fn the_limit_follows_the_long_lived_streams() {
    let edge = TestEdge::start_with(EdgeLimits { streams_max: 2, ..EdgeLimits::DEFAULT });
    let mut conn = Conn::open(&edge);
    for count in 1..=10 {
        conn.send(health_watch(2 * count - 1));
        conn.until("a higher limit", |conn| conn.settings[&MAX_CONCURRENT_STREAMS] == 2 + count);
    }
    conn.send([get(21, "slow:x"), get(23, "slow:x"), get(25, "any")].concat());
    assert!(matches!(conn.outcome(25), Outcome::Reset(REFUSED_STREAM)), "short calls keep their limit");

    (1..=10).for_each(|count| conn.send(reset(2 * count - 1)));
    conn.until("a lower limit", |conn| conn.settings[&MAX_CONCURRENT_STREAMS] <= 3);
    // The lower limit applies only after the client has acknowledged it.
    conn.send(get(27, "slow:x"));
    conn.assert_serves(29);
    conn.send([frame(SETTINGS, ACK, 0, []).repeat(20), get(31, "any")].concat());
    assert!(matches!(conn.outcome(31), Outcome::Reset(REFUSED_STREAM)));
}
