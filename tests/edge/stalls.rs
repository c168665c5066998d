//! Responses that the client does not read. Such a call ends at its deadline, or after a stall timeout
//! without any progress, and its memory is released. A call whose response makes progress, or has no data to
//! send, continues.

use std::time::Duration;

use bytes::Bytes;
use distribkv_client::wire::{health, v1};
use distribkv_edge::EdgeLimits;
use distribkv_edge::store::Serving;
use distribkv_env::Env as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::hpack;
use crate::raw::*;
use crate::support::{Order, TestEdge, backup_pieces, with_pipe};
use crate::wait::{OFTEN, observe};

const BACKUP_PATH: &str = "/distribkv.v1.Maintenance/Backup";
const SCAN_PATH: &str = "/distribkv.v1.KV/Scan";
const WATCH_PATH: &str = "/grpc.health.v1.Health/Watch";
const PIPELINE_PATH: &str = "/distribkv.v1.KV/Pipeline";

const STALL: Duration = Duration::from_millis(1500);

/// The interval between the steps of a slow client; several steps are shorter than a stall.
const STEP: Duration = Duration::from_millis(100);

fn short_stall_timeout() -> EdgeLimits {
    EdgeLimits { backups_max: 2, stall_timeout: STALL, ..EdgeLimits::DEFAULT }
}

/// The frames of a call with a single message.
fn call(stream: u32, fields: impl AsRef<[u8]>, body: &[u8]) -> Vec<u8> {
    [frame(HEADERS, OPEN, stream, fields), frame(DATA, END_STREAM, stream, body)].concat()
}

fn backup(stream: u32) -> Vec<u8> {
    call(stream, post(BACKUP_PATH), &message(&v1::BackupRequest {}))
}

fn scan(stream: u32) -> Vec<u8> {
    call(stream, post(SCAN_PATH), &message(&v1::ScanRequest::default()))
}

/// Stores a value of 100 kB, which every scan returns, and returns the connection.
fn store_large_value(edge: &TestEdge) -> Conn {
    let mut conn = Conn::open_with(edge, &[(INITIAL_WINDOW_SIZE, 1 << 20)]);
    conn.send(frame(HEADERS, OPEN, 1, post(PUT_PATH)));
    conn.send_data(1, &put_message("k", vec![7; 100_000]));
    assert!(conn.answer(1).message::<v1::PutResponse>().succeeded);
    conn
}

fn post_with_timeout(path: &str, timeout: &str) -> Vec<u8> {
    [post(path), hpack::literal("grpc-timeout", timeout)].concat()
}

/// Waits for the end of a stream and returns its gRPC status.
fn status(conn: &mut Conn, stream: u32) -> String {
    conn.answer(stream).field("grpc-status").expect("the response has a status").to_owned()
}

#[test]
fn a_call_with_an_unread_response_ends_at_its_deadline() {
    let edge = TestEdge::start_with(EdgeLimits { backups_max: 2, ..EdgeLimits::DEFAULT });
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 0)]);
    let operation = v1::Operation::get("k");
    let pipelined = message(&v1::PipelineRequest { tag: 1, operation: Some(operation) });
    let watched = message(&health::HealthCheckRequest::default());
    let asked = message(&v1::BackupRequest {});
    conn.send(
        [
            call(1, post_with_timeout(BACKUP_PATH, "300m"), &asked),
            call(3, post_with_timeout(BACKUP_PATH, "300m"), &asked),
            call(5, post(BACKUP_PATH), &asked),
            call(7, post_with_timeout(PIPELINE_PATH, "300m"), &pipelined),
            call(9, post_with_timeout(WATCH_PATH, "300m"), &watched),
        ]
        .concat(),
    );
    assert!(conn.answer(5).is_trailers_only("8"), "a third backup must be refused");
    for stream in [1, 3, 7, 9] {
        assert_eq!(status(&mut conn, stream), "4", "{stream}");
    }
    let mut other = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 64 << 20)]);
    other.enlarge_window(0, 64 << 20);
    other.send(backup(1));
    assert_eq!(status(&mut other, 1), "0", "another backup must be accepted");
}

#[test]
fn unread_large_responses_are_dropped_at_their_deadline() {
    let limits = EdgeLimits {
        connection_bytes_max: 4 << 20,
        deadline_default: Duration::from_secs(1),
        ..EdgeLimits::DEFAULT
    };
    let edge = TestEdge::start_with(limits);
    drop(store_large_value(&edge));
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 0)]);
    // About 40 of these responses fit into 4 MiB.
    (0..100).for_each(|call| conn.send(get(1 + 2 * call, "k")));
    let has_ended = |answer: &Answer| answer.is_ended || answer.reset.is_some();
    conn.until("all calls have ended", |conn| {
        conn.answers.len() == 100 && conn.answers.values().all(has_ended)
    });
    let mut other = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 1 << 20)]);
    other.enlarge_window(0, 1 << 20);
    other.send(get(1, "k"));
    assert_eq!(status(&mut other, 1), "0", "other clients must be served");
}

#[test]
fn a_stalled_call_without_a_deadline_ends_at_the_stall_timeout() {
    let edge = TestEdge::start_with(short_stall_timeout());
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 0)]);
    conn.send([backup(1), backup(3), backup(5)].concat());
    assert!(conn.answer(5).is_trailers_only("8"), "a third backup must be refused");
    for stream in [1, 3] {
        assert_eq!(status(&mut conn, stream), "4");
    }
    conn.enlarge_window(0, 64 << 20);
    conn.set(&[(INITIAL_WINDOW_SIZE, 64 << 20)]);
    conn.send(backup(7));
    assert_eq!(status(&mut conn, 7), "0", "another backup must be accepted");
}

#[test]
fn an_answer_outlasts_its_deadline_while_the_client_accepts_it() {
    let edge = TestEdge::start_with(EdgeLimits { deadline_default: STALL, ..EdgeLimits::DEFAULT });
    drop(store_large_value(&edge));
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 1000)]);
    let fields = post_with_timeout(SCAN_PATH, &format!("{}m", STALL.as_millis()));
    conn.send([get(1, "k"), call(3, fields, &message(&v1::ScanRequest::default()))].concat());
    conn.send(get(5, "k"));
    for _ in 0..25 {
        std::thread::sleep(STEP);
        conn.enlarge_window(1, 100);
        conn.enlarge_window(3, 100);
    }
    conn.until("the unread answer is dropped", |conn| {
        conn.answers.get(&5).is_some_and(|it| it.is_ended || it.reset.is_some())
    });
    conn.enlarge_window(0, 1 << 20);
    conn.set(&[(INITIAL_WINDOW_SIZE, 1 << 20)]);
    assert_eq!([status(&mut conn, 1), status(&mut conn, 3)], ["0", "0"]);
}

#[test]
fn a_slow_reader_is_not_cut_off() {
    let edge = TestEdge::start_with(short_stall_timeout());
    let mut conn = Conn::open_with(&edge, &[(INITIAL_WINDOW_SIZE, 0)]);
    conn.send(backup(1));
    for _ in 0..30 {
        conn.enlarge_window(1, 1);
        std::thread::sleep(STEP);
    }
    conn.enlarge_window(0, 64 << 20);
    conn.enlarge_window(1, 64 << 20);
    let answer = conn.answer(1);
    assert_eq!(answer.field("grpc-status"), Some("0"));
    assert!(answer.data.len() > backup_pieces().iter().map(Bytes::len).sum());
}

#[test]
fn a_stream_waiting_for_the_connection_window_is_not_cut_off() {
    let edge = TestEdge::start_with(short_stall_timeout());
    let mut conn = store_large_value(&edge);
    let streams: Vec<u32> = (1..=40).map(|at| 2 * at + 1).collect();
    conn.send(streams.iter().flat_map(|stream| scan(*stream)).collect::<Vec<_>>());
    conn.until("the window is used up", |conn| conn.window == 0);
    // The window grows by one byte at a time, so that a round over all streams takes longer than a stall.
    for _ in 0..35 {
        conn.enlarge_window(0, 1);
        std::thread::sleep(STEP);
    }
    conn.enlarge_window(0, 64 << 20);
    for stream in streams {
        assert_eq!(status(&mut conn, stream), "0", "{stream}");
    }
}

#[test]
fn a_client_that_answers_pings_but_reads_no_response_is_cut_off() {
    let edge = TestEdge::start_with(short_stall_timeout());
    let mut conn = store_large_value(&edge);
    conn.send(scan(3));
    conn.until("the window is used up", |conn| conn.window == 0);
    // Acknowledgements of pings are written to the client, but they are no progress of the scan.
    let started = std::time::Instant::now();
    while started.elapsed() < 3 * STALL {
        conn.sync();
        std::thread::sleep(STEP);
    }
    assert_eq!(conn.answers.get(&3).and_then(|answer| answer.field("grpc-status")), Some("4"));
}

/// Limits with which a connection is soon checked by a ping.
fn short_keepalive() -> EdgeLimits {
    EdgeLimits {
        keepalive_interval: Duration::from_millis(50),
        keepalive_timeout: Duration::from_millis(100),
        ..EdgeLimits::DEFAULT
    }
}

/// The bytes of a client that requests a backup with sufficient windows and then sends nothing.
fn backup_with_large_windows() -> Vec<u8> {
    let settings = settings(&[(INITIAL_WINDOW_SIZE, 64 << 20)]);
    [PREFACE, &settings, &frame(SETTINGS, ACK, 0, []), &window_update(0, 64 << 20), &backup(1)].concat()
}

/// The server's ping is queued behind all the data that the client has not read yet.
#[test]
fn a_client_that_reads_slowly_is_not_taken_for_dead() {
    with_pipe(short_keepalive(), 1000, async |env, _, mut ours| {
        ours.write_all(&backup_with_large_windows()).await.expect("the pipe is open");
        let mut taken = 0;
        while taken < 1 << 20 {
            let read = ours.read(&mut [0; 1000]).await.expect("the pipe is open");
            assert!(read > 0, "closed after {taken} bytes");
            taken += read;
            env.sleep(Duration::from_millis(1)).await;
        }
    });
}

#[test]
fn a_client_that_neither_reads_nor_sends_is_disconnected() {
    with_pipe(short_keepalive(), 1000, async |env, edge, mut ours| {
        ours.write_all(&backup_with_large_windows()).await.expect("the pipe is open");
        // The first bytes show that the connection is being served.
        ours.read_exact(&mut [0; 1000]).await.expect("the pipe is open");
        assert_eq!(edge.connections(), 1);
        let open = async || observe(edge.connections(), |open| *open == 0);
        OFTEN.try_until(|pause| env.sleep(pause), open).await.expect("the connection is closed");
    });
}

#[test]
fn a_watch_without_changes_is_not_cut_off() {
    let edge = TestEdge::start_with(short_stall_timeout());
    let mut conn = Conn::open(&edge);
    let request = health::HealthCheckRequest { service: "shard/0".to_owned() };
    conn.send(call(1, post(WATCH_PATH), &message(&request)));
    let received = |conn: &Conn| conn.answers.get(&1).map_or(0, |answer| answer.data.len());
    conn.until("the first status", |conn| received(conn) > 0);
    let first = received(&conn);
    std::thread::sleep(2 * STALL);
    edge.order(Order::Serve("shard/0", Serving::No));
    conn.until("the next status", |conn| received(conn) > first);
}
