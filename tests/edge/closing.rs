//! How the edge closes connections and which ones it keeps: the last response still arrives, any received
//! byte counts as activity, and a call that crosses a GOAWAY is served until its deadline.

use std::io::Write as _;
use std::time::{Duration, Instant};

use distribkv_client::wire::v1;
use distribkv_edge::EdgeLimits;

use crate::raw::*;
use crate::support::{Order, TestEdge};

/// Time for the edge to act. If it is slower, the test covers less but does not fail.
const PAUSE: Duration = Duration::from_millis(50);

/// More than the socket buffers deliver to a client that does not read, and less than the kernel accepts.
const VALUE_BYTES: usize = 1 << 20;

/// A connection with windows so large that the response to a Get is written at once, as far as the kernel
/// accepts it.
fn with_large_windows(edge: &TestEdge) -> Conn {
    let mut conn = Conn::open_with(edge, &[(INITIAL_WINDOW_SIZE, 8 << 20)]);
    conn.enlarge_window(0, 16 << 20);
    conn.send(frame(HEADERS, OPEN, 1, post(PUT_PATH)));
    conn.send_data(1, &put_message("k", vec![7; VALUE_BYTES]));
    assert!(conn.answer(1).message::<v1::PutResponse>().succeeded);
    conn
}

#[test]
fn the_final_goaway_arrives_although_the_client_keeps_sending() {
    let edge = TestEdge::start();
    let mut conn = with_large_windows(&edge);
    conn.send(get(3, "k"));
    std::thread::sleep(PAUSE);
    // An invalid frame, read while the response is being sent. The frames after it are discarded.
    conn.send(frame(PING, 0, 0, [0; 7]));
    conn.socket.set_nonblocking(true).expect("the mode can be set");
    for _ in 0..20 {
        conn.send(frame(0xbb, 0, 0, [0; 1000]));
        std::thread::sleep(PAUSE / 20);
    }
    conn.socket.set_nonblocking(false).expect("the mode can be set");
    assert_eq!(conn.close_code(), Some(FRAME_SIZE_ERROR), "{:?}", conn.answers.keys());
}

/// A connection that the server has ended, and on which it waits for the client to close.
fn lingering_connection(edge: &TestEdge) -> Conn {
    let mut conn = Conn::open(edge);
    conn.send(frame(PING, 0, 0, [0; 7]));
    assert_eq!(conn.close_code(), Some(FRAME_SIZE_ERROR));
    conn
}

fn long_close_timeout() -> EdgeLimits {
    EdgeLimits { close_timeout: Duration::from_hours(1), ..EdgeLimits::DEFAULT }
}

/// Whether the server closes the connection while the client sends up to `bytes_max` more bytes.
fn closes_while_sending(conn: &mut Conn, bytes_max: usize) -> bool {
    (0..bytes_max / 1000).any(|_| conn.socket.write_all(&[0; 1000]).is_err())
}

#[test]
fn a_lingering_connection_is_closed_after_a_byte_limit_or_a_timeout() {
    let edge = TestEdge::start_with(EdgeLimits { close_read_bytes_max: 100_000, ..long_close_timeout() });
    assert!(closes_while_sending(&mut lingering_connection(&edge), 64 << 20));
    let edge = TestEdge::start_with(EdgeLimits { close_timeout: PAUSE, ..EdgeLimits::DEFAULT });
    let mut conn = lingering_connection(&edge);
    std::thread::sleep(2 * PAUSE);
    assert!(closes_while_sending(&mut conn, EdgeLimits::DEFAULT.close_read_bytes_max));
}

#[test]
fn a_drain_does_not_wait_for_lingering_connections() {
    let edge = TestEdge::start_with(long_close_timeout());
    let _before = lingering_connection(&edge);
    let mut conn = Conn::open(&edge);
    conn.send(get(1, "slow:x"));
    conn.sync();
    edge.order(Order::Drain(PAUSE));
    // The client only reads; it does not close the connection.
    assert_eq!(conn.close_code(), None);
    edge.join();
}

#[test]
fn any_received_bytes_keep_a_connection_alive() {
    let edge = TestEdge::start_with(EdgeLimits {
        keepalive_interval: Duration::from_millis(50),
        keepalive_timeout: Duration::from_millis(500),
        ..EdgeLimits::DEFAULT
    });
    let mut conn = Conn::open(&edge);
    let started = Instant::now();
    // The client reads nothing and answers no ping.
    while started.elapsed() < Duration::from_millis(1200) {
        conn.send(window_update(0, 1));
        conn.window += 1;
        std::thread::sleep(PAUSE / 2);
    }
    conn.assert_serves(1);
}

/// Idle connections get a GOAWAY early, and calls have a longer deadline than the client then has to close.
fn short_idle_timeout() -> EdgeLimits {
    EdgeLimits {
        idle_timeout: Duration::from_millis(50),
        handshake_timeout: Duration::from_millis(300),
        deadline_default: Duration::from_millis(1000),
        ..EdgeLimits::DEFAULT
    }
}

#[test]
fn a_call_that_crosses_a_goaway_is_served_until_its_deadline() {
    let edge = TestEdge::start_with(short_idle_timeout());
    let mut conn = Conn::open(&edge);
    conn.until("a GOAWAY", |conn| conn.goaway.is_some());
    // The call was in flight before the client saw the GOAWAY. The client then stays silent.
    conn.send(get(1, "slow:x"));
    std::thread::sleep(8 * PAUSE);
    let answer = conn.answer(1);
    assert!(answer.is_trailers_only("2"), "{answer:?}");
    assert_eq!(conn.close_code(), None);
    assert_eq!(conn.goaway, Some((1, NO_ERROR)));
}
