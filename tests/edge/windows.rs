//! Flow control (RFC 9113, sections 5.2 and 6.9): the server sends as much as the client's windows allow, and
//! returns its own windows.
//!
//! [`raw`] counts along with the server and asserts that no frame exceeds a window.

use distribkv_client::wire::v1;
use distribkv_edge::EdgeLimits;

use crate::raw::*;
use crate::support::TestEdge;

/// Stores a value of this length under a key and returns it.
fn put(edge: &TestEdge, key: &str, length: usize) -> Vec<u8> {
    let value: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
    let mut conn = Conn::open(edge);
    conn.send(frame(HEADERS, OPEN, 1, post(PUT_PATH)));
    conn.send_data(1, &put_message(key, value.clone()));
    assert!(conn.answer(1).message::<v1::PutResponse>().succeeded);
    value
}

/// Asserts that exactly this many bytes of a response arrive: it waits for them and then for a ping.
fn assert_received(conn: &mut Conn, stream: u32, bytes: usize) {
    let received = |conn: &Conn| conn.answers.get(&stream).map_or(0, |answer| answer.data.len());
    conn.until(&format!("{bytes} bytes"), |conn| received(conn) >= bytes);
    conn.sync();
    assert_eq!(received(conn), bytes, "more bytes arrived than the window allows");
}

/// The value in the response to a Get.
fn value_of(answer: &Answer) -> Vec<u8> {
    answer.message::<v1::GetResponse>().kv.expect("the key exists").value.to_vec()
}

#[test]
fn a_response_is_limited_by_the_streams_window() {
    let edge = TestEdge::start();
    let value = put(&edge, "k", 1000);
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 1)]);
    conn.send(get(1, "k"));
    for bytes in 1..30 {
        assert_received(&mut conn, 1, bytes);
        conn.enlarge_window(1, 1);
    }
    conn.enlarge_window(1, 470);
    assert_received(&mut conn, 1, 500);
    conn.enlarge_window(1, 100_000);
    assert_eq!(value_of(&conn.answer(1)), value);
}

#[test]
fn an_empty_window_holds_back_only_data() {
    let edge = TestEdge::start();
    let value = put(&edge, "k", 1000);
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 0)]);
    conn.send([get(1, "k"), get(3, "fail:no_leader"), get(5, "k")].concat());
    assert!(conn.answer(3).is_trailers_only("14"));
    assert_received(&mut conn, 1, 0);
    conn.enlarge_window(5, 2000);
    assert_eq!(value_of(&conn.answer(5)), value);
    assert_received(&mut conn, 1, 0);
    conn.enlarge_window(1, 2000);
    assert_eq!(value_of(&conn.answer(1)), value);
}

#[test]
fn a_window_may_be_enlarged_before_the_response() {
    let edge = TestEdge::start();
    let value = put(&edge, "k", 1000);
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 0)]);
    conn.send(frame(HEADERS, OPEN, 1, post(GET_PATH)));
    conn.enlarge_window(1, 700);
    conn.enlarge_window(1, 700);
    conn.send(frame(DATA, END_STREAM, 1, get_message("k")));
    assert_eq!(value_of(&conn.answer(1)), value);
}

#[test]
fn streams_share_the_connections_window() {
    let edge = TestEdge::start();
    let value = put(&edge, "k", 100_000);
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 1 << 20)]);
    conn.send([get(1, "k"), get(3, "k")].concat());
    conn.until("the window is used up", |conn| conn.window == 0);
    conn.send([get(5, "fail:no_leader"), get(7, "any")].concat());
    assert!(conn.answer(5).is_trailers_only("14"), "headers are not subject to flow control");
    conn.sync();
    assert_eq!(conn.window, 0);
    // All responses complete, whichever stream gets the window first.
    for _ in 0..20 {
        conn.enlarge_window(0, 5000);
        conn.until("the window is used up", |conn| conn.window == 0);
    }
    conn.enlarge_window(0, 1 << 20);
    assert_eq!(value_of(&conn.answer(1)), value);
    assert_eq!(value_of(&conn.answer(3)), value);
    conn.answer(7).message::<v1::GetResponse>();
}

#[test]
fn a_blocked_stream_does_not_block_others() {
    let edge = TestEdge::start();
    let value = put(&edge, "k", 30_000);
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 100)]);
    conn.enlarge_window(0, 10_000_000);
    conn.send((0..50).map(|at| get(2 * at + 1, "k")).collect::<Vec<_>>().concat());
    for at in (0..50).rev() {
        conn.enlarge_window(2 * at + 1, 31_000);
        assert_eq!(value_of(&conn.answer(2 * at + 1)), value, "{at}");
    }
}

#[test]
fn reset_streams_do_not_use_the_connections_window() {
    let edge = TestEdge::start();
    let value = put(&edge, "k", 50_000);
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 1 << 20)]);
    conn.send([get(1, "k"), get(3, "k"), get(5, "k")].concat());
    conn.until("the window is used up", |conn| conn.window == 0);
    let unread: Vec<u32> = (1..6).step_by(2).filter(|at| !is_ended(&conn, *at)).collect();
    for stream in &unread {
        conn.send(reset(*stream));
    }
    conn.sync();
    conn.send(get(7, "k"));
    conn.enlarge_window(0, 60_000);
    assert_eq!(value_of(&conn.answer(7)), value, "the new window must not be used for reset streams");
}

fn is_ended(conn: &Conn, stream: u32) -> bool {
    conn.answers.get(&stream).is_some_and(|answer| answer.is_ended)
}

#[test]
fn settings_change_the_windows_of_open_streams() {
    let edge = TestEdge::start();
    let value = put(&edge, "k", 1000);
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 100)]);
    conn.send(get(1, "k"));
    assert_received(&mut conn, 1, 100);
    // The stream's window is now -50.
    conn.set(&[(INITIAL_WINDOW_SIZE, 50)]);
    conn.enlarge_window(1, 50);
    assert_received(&mut conn, 1, 100);
    conn.enlarge_window(1, 10);
    assert_received(&mut conn, 1, 110);
    conn.set(&[(INITIAL_WINDOW_SIZE, 200)]);
    assert_received(&mut conn, 1, 260);
    // Only the second of two successive settings takes effect on the data that is sent.
    conn.set(&[(INITIAL_WINDOW_SIZE, 0)]);
    conn.set(&[(INITIAL_WINDOW_SIZE, 210)]);
    assert_received(&mut conn, 1, 270);
    conn.send(get(3, "k"));
    assert_received(&mut conn, 3, 210);
    conn.set(&[(INITIAL_WINDOW_SIZE, 5000)]);
    assert_eq!(value_of(&conn.answer(1)), value);
    assert_eq!(value_of(&conn.answer(3)), value);
}

#[test]
fn settings_do_not_change_the_connections_window() {
    let edge = TestEdge::start();
    put(&edge, "k", 200_000);
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 1 << 20)]);
    conn.send(get(1, "k"));
    assert_received(&mut conn, 1, WINDOW_BYTES as usize);
    conn.set(&[(INITIAL_WINDOW_SIZE, 1 << 21)]);
    assert_received(&mut conn, 1, WINDOW_BYTES as usize);
    conn.enlarge_window(0, 1000);
    assert_received(&mut conn, 1, WINDOW_BYTES as usize + 1000);
}

#[test]
fn a_window_overflow_by_settings_ends_the_connection() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    conn.send(frame(HEADERS, OPEN, 1, post(GET_PATH)));
    conn.send(window_update(1, 1));
    conn.send([settings(&[(INITIAL_WINDOW_SIZE, WINDOW_BYTES_MAX)]), frame(PING, 0, 0, [0; 8])].concat());
    conn.expect_acks(1);
    let end = conn.end();
    assert!(end.is_some_and(|code| is_allowed_code(code, &[FLOW_CONTROL_ERROR])), "{end:?}");
    assert_serves(&edge);
}

/// Limits with windows that a few messages fill.
fn small_windows() -> EdgeLimits {
    EdgeLimits { stream_window_bytes: 70_000, connection_window_bytes: 140_000, ..EdgeLimits::DEFAULT }
}

#[test]
fn the_server_returns_its_windows() {
    let edge = TestEdge::start_with(small_windows());
    let mut conn = Conn::open(&edge);
    for at in 0..60 {
        let stream = 2 * at + 1;
        conn.send(frame(HEADERS, OPEN, stream, post(PUT_PATH)));
        conn.send_data(stream, &put_message("k", vec![at as u8; 64 << 10]));
        assert!(conn.answer(stream).message::<v1::PutResponse>().succeeded);
    }
    // A single message larger than both windows.
    conn.send(frame(HEADERS, OPEN, 201, post(PUT_PATH)));
    conn.send_data(201, &put_message("k", vec![7; 1 << 20]));
    assert!(conn.answer(201).message::<v1::PutResponse>().succeeded);
    conn.sync();
    assert!(
        conn.send_window() > 70_000,
        "at least half of the window must be returned: {}",
        conn.send_window()
    );
}

#[test]
fn the_window_used_by_padding_is_returned() {
    let edge = TestEdge::start_with(small_windows());
    let mut conn = Conn::open(&edge);
    let body = put_message("k", vec![5; 3000]);
    conn.send(frame(HEADERS, OPEN, 1, post(PUT_PATH)));
    for byte in body.chunks(1) {
        while conn.send_window() < 300 || conn.stream_send_window(1) < 300 {
            conn.step().expect("the server sends window updates");
        }
        conn.send_counted(1, PADDED, &padded(byte, 255));
    }
    conn.send_counted(1, END_STREAM, &[]);
    assert!(conn.answer(1).message::<v1::PutResponse>().succeeded);
}

#[test]
fn the_window_used_by_discarded_data_is_returned() {
    let edge = TestEdge::start_with(small_windows());
    let mut conn = Conn::open(&edge);
    let piece = vec![0; 10_000];
    for at in 0..100 {
        let stream = 4 * at + 1;
        while conn.send_window() < 20_000 {
            conn.step().expect("the server sends window updates");
        }
        // Data of a refused call, and of a call that the client cancels.
        conn.send(frame(HEADERS, OPEN, stream, post("/no.Service/Method")));
        conn.send_counted(stream, END_STREAM, &piece);
        conn.send(frame(HEADERS, OPEN, stream + 2, post(PUT_PATH)));
        conn.send_counted(stream + 2, 0, &piece);
        conn.send(reset(stream + 2));
        assert!(conn.answer(stream).is_trailers_only("12"));
    }
    conn.assert_serves(1001);
}

#[test]
fn the_window_used_by_data_on_ended_streams_is_returned() {
    let edge = TestEdge::start_with(small_windows());
    let mut conn = Conn::open(&edge);
    let piece = vec![0; 10_000];
    for at in 0..50 {
        let stream = 2 * at + 1;
        conn.send(frame(HEADERS, OPEN, stream, post("/no.Service/Method")));
        assert!(conn.answer(stream).is_trailers_only("12"));
        while conn.send_window() < 20_000 {
            conn.step().expect("the server sends window updates");
        }
        // By now the server has ended the stream and may have forgotten it.
        conn.send_counted(stream, 0, &piece);
        conn.send_counted(stream, END_STREAM, &piece);
    }
    conn.assert_serves(1001);
}

#[test]
fn data_beyond_a_window_is_an_error() {
    let limits =
        EdgeLimits { pipeline_operations_max: 1, connection_unread_bytes_max: 140_000, ..small_windows() };
    let edge = TestEdge::start_with(limits);
    for count in [1, 4] {
        let mut conn = Conn::open(&edge);
        // The server reads no further operation of a pipeline while one is waiting.
        let slow = v1::PipelineRequest { tag: 1, operation: Some(slow_operation()) };
        let streams: Vec<u32> = (0..count).map(|at| 2 * at + 1).collect();
        for stream in &streams {
            conn.send(frame(HEADERS, OPEN, *stream, post("/distribkv.v1.KV/Pipeline")));
            for _ in 0..4 {
                conn.send_counted(*stream, 0, &message(&slow));
            }
        }
        conn.sync();
        // One stream overruns its own window; several streams overrun the connection's window.
        let each = if count == 1 { 7 } else { 4 };
        for stream in &streams {
            for _ in 0..each {
                conn.send(frame(
                    DATA,
                    0,
                    *stream,
                    message(&slow).repeat(FRAME_BYTES_MAX / message(&slow).len()),
                ));
            }
        }
        let outcome = conn.outcome(*streams.last().expect("there is a stream"));
        let is_right = match outcome {
            Outcome::Reset(code) => count == 1 && code == FLOW_CONTROL_ERROR,
            Outcome::Closed(code) => is_allowed_code(code, &[FLOW_CONTROL_ERROR]),
            Outcome::Answered(_) => false,
        };
        assert!(is_right, "{streams:?}: {outcome:?}");
        assert_serves(&edge);
    }
}

#[test]
fn unread_streams_do_not_block_the_data_of_others() {
    let default = EdgeLimits::DEFAULT;
    let most_of_it = EdgeLimits { stream_window_bytes: 52_000, ..small_windows() };
    for limits in [most_of_it, small_windows(), default] {
        let (window, of_connection) = (limits.stream_window_bytes, limits.connection_window_bytes);
        let edge = TestEdge::start_with(EdgeLimits {
            pipeline_operations_max: 1,
            deadline_default: 3 * WAIT_MAX,
            ..limits
        });
        let mut conn = Conn::open(&edge);
        let streams: Vec<u32> = (0..of_connection / window).map(|at| 2 * at + 1).collect();
        for stream in &streams {
            conn.send(frame(HEADERS, OPEN, *stream, post("/distribkv.v1.KV/Pipeline")));
            for piece in half_a_window(window).chunks(FRAME_BYTES_MAX) {
                conn.send_counted(*stream, 0, piece);
            }
            conn.until("the stream's window is returned", |conn| {
                conn.stream_send_window(*stream) == i64::from(window)
            });
        }
        // The streams use up their windows with data that the server does not read.
        for stream in &streams {
            for piece in vec![0; window as usize].chunks(FRAME_BYTES_MAX) {
                conn.send_counted(*stream, 0, piece);
            }
        }
        conn.send(frame(HEADERS, OPEN, 101, post(PUT_PATH)));
        conn.send_data(101, &put_message("k", vec![7; 60_000]));
        assert!(conn.answer(101).message::<v1::PutResponse>().succeeded, "{window} of {of_connection}");
    }
}

/// Pipeline operations of half a window, the last of which waits. The server reads all of them, and therefore
/// returns the stream's window.
fn half_a_window(window: u32) -> Vec<u8> {
    let slow = message(&v1::PipelineRequest { tag: 2, operation: Some(slow_operation()) });
    let put = |length: usize| {
        let operation = v1::Operation::put("k", vec![7; length]);
        message(&v1::PipelineRequest { tag: 1, operation: Some(operation) })
    };
    let length = window as usize / 2 - slow.len();
    let around = put(length).len() - length;
    let half = [put(length - around), slow].concat();
    assert_eq!(half.len(), window as usize / 2);
    half
}

fn slow_operation() -> v1::Operation {
    v1::Operation::get("slow:x")
}

#[test]
fn responses_are_complete_with_any_window_size() {
    let edge = TestEdge::start();
    let value = put(&edge, "k", 40_000);
    for (initial, step) in [(0, 1000), (7, 777), (16_384, 16_384), (16_383, 8000), (65_535, 1)] {
        let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, initial)]);
        conn.send(get(1, "k"));
        let mut allowed = initial;
        while allowed < 40_000 {
            assert_received(&mut conn, 1, allowed as usize);
            conn.enlarge_window(1, step);
            allowed += step;
        }
        conn.enlarge_window(1, 1000);
        assert_eq!(value_of(&conn.answer(1)), value, "{initial}, then {step}");
    }
}
