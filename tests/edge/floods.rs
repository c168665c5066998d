//! Malicious or broken clients: exceeded limits, floods of cheap frames, interrupted conversations and random
//! bytes. The edge may close such a connection. It must not exceed its memory limits or fail other clients.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::Shutdown;
use std::time::Duration;

use distribkv_client::wire::v1;
use distribkv_edge::EdgeLimits;

use crate::hpack::{DYNAMIC, index, literal, with_indexing};
use crate::raw::*;
use crate::support::TestEdge;
use crate::wait::{OFTEN, observe};

/// The most that the socket buffers and the edge accept from a client that does not read its responses.
const UNREAD_BYTES_MAX: usize = 64 << 20;
/// A write that blocks this long means that the server has stopped reading.
const STALL: Duration = Duration::from_millis(300);
const SEED: u64 = 0x9e37_79b9_7f4a_7c15;

fn few_streams() -> EdgeLimits {
    EdgeLimits { streams_max: 2, ..EdgeLimits::DEFAULT }
}

#[test]
fn streams_over_the_limit_are_refused() {
    let edge = TestEdge::start_with(few_streams());
    let mut conn = Conn::open(&edge);
    conn.send([get(1, "slow:x"), get(3, "slow:x"), get(5, "any")].concat());
    assert!(matches!(conn.outcome(5), Outcome::Reset(REFUSED_STREAM | PROTOCOL_ERROR) | Outcome::Closed(_)));
    if conn.goaway.is_none() {
        // Each reset must make room for another stream.
        for at in 0..20 {
            conn.send(reset(4 * at + 3));
            conn.assert_serves(4 * at + 101);
            conn.send(get(4 * at + 103, "slow:x"));
            conn.send(reset(4 * at + 103));
            conn.sync();
        }
    }
    assert_serves(&edge);
}

#[test]
fn a_stream_counts_towards_the_limit_until_both_sides_have_ended_it() {
    let edge = TestEdge::start_with(few_streams());
    let mut conn = Conn::open(&edge);
    // Sequential calls, far more than the limit.
    for at in 0..100 {
        conn.assert_serves(2 * at + 1);
    }
    // A stream whose response is blocked by flow control counts as well.
    conn.set(&[(INITIAL_WINDOW_SIZE, 0)]);
    conn.sync();
    conn.send([get(301, "any"), get(303, "any"), get(305, "any")].concat());
    assert!(matches!(conn.outcome(305), Outcome::Reset(REFUSED_STREAM) | Outcome::Closed(_)));
    if conn.goaway.is_none() {
        for stream in [303, 301] {
            conn.enlarge_window(stream, 1000);
            conn.answer(stream).message::<v1::GetResponse>();
        }
        conn.set(&[(INITIAL_WINDOW_SIZE, 1000)]);
        conn.assert_serves(307);
    }
    assert_serves(&edge);
}

#[test]
fn header_lists_over_the_limit_are_refused() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    let many: Vec<u8> = (0..12).flat_map(|at| literal(format!("x-{at}"), vec![b'v'; 1000])).collect();
    let head = frame(HEADERS, OPEN, 1, [post(GET_PATH), many].concat());
    conn.send([head, frame(DATA, END_STREAM, 1, get_message("any"))].concat());
    conn.answer(1).message::<v1::GetResponse>();

    let filler = with_indexing("x-filler", vec![b'f'; 4000]);
    let lists = [
        ("one long field", literal("x-long", vec![b'v'; 20_000])),
        ("many fields", literal("x-many", vec![b'v'; 1000]).repeat(20)),
        ("many empty fields", literal("a", "").repeat(3000)),
        ("a small block that expands to many bytes", [filler, index(DYNAMIC).repeat(4000)].concat()),
        ("fields of the static table", index(15).repeat(12_000)),
    ];
    for (name, fields) in lists {
        let mut conn = Conn::open(&edge);
        let block = [post(GET_PATH), fields].concat();
        let (first, rest) = block.split_at(block.len().min(FRAME_BYTES_MAX));
        conn.send(frame(HEADERS, if rest.is_empty() { OPEN } else { 0 }, 1, first));
        if !rest.is_empty() {
            conn.send(frame(CONTINUATION, END_HEADERS, 1, rest));
        }
        conn.send(frame(DATA, END_STREAM, 1, get_message("any")));
        if !matches!(conn.outcome(1), Outcome::Closed(_)) {
            assert!(conn.answer(1).is_trailers_only("3"), "{name}");
            conn.assert_serves(3);
        }
        assert_serves(&edge);
    }
}

/// Writes a piece repeatedly until the server closes the connection or has accepted `bytes_max` bytes, and
/// reads its responses meanwhile. Returns the number of accepted bytes and whether the server closed.
fn flood(conn: &mut Conn, mut piece: impl FnMut(usize) -> Vec<u8>, bytes_max: usize) -> (usize, bool) {
    conn.socket.set_read_timeout(Some(Duration::from_millis(1))).expect("the timeout is not zero");
    let (mut taken, mut at) = (0, 0);
    while taken < bytes_max {
        let bytes = piece(at);
        if let Err(error) = conn.socket.write_all(&bytes) {
            assert_ne!(error.kind(), ErrorKind::WouldBlock, "the server neither reads nor closes");
            return (taken, true);
        }
        taken += bytes.len();
        if at % 64 == 0 && !drain(conn) {
            return (taken, true);
        }
        at += 1;
    }
    (taken, false)
}

/// Reads the available bytes. Returns false if the server has closed the connection.
fn drain(conn: &mut Conn) -> bool {
    let mut bytes = [0; 1 << 16];
    loop {
        match conn.socket.read(&mut bytes) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == ErrorKind::WouldBlock,
        }
    }
}

#[test]
fn endless_header_blocks_are_cut_off() {
    let edge = TestEdge::start();
    let large = literal("x-more", vec![b'v'; 16_000]);
    let small = literal("x", "y");
    let pieces =
        [("large", large), ("small", small), ("nothing", Vec::new()), ("half a field", vec![0x7f; 5])];
    for (name, piece) in pieces {
        let mut conn = Conn::open(&edge);
        conn.send(frame(HEADERS, 0, 1, post(GET_PATH)));
        let (taken, is_closed) =
            flood(&mut conn, |_| frame(CONTINUATION, 0, 1, &piece), UNREAD_BYTES_MAX / 4);
        assert!(is_closed, "{name}: {taken} bytes were accepted");
        assert_serves(&edge);
    }
}

/// Asserts that the server survives a flood whose responses are read. It may close that connection.
fn assert_survives(edge: &TestEdge, name: &str, piece: impl FnMut(usize) -> Vec<u8>) {
    let mut conn = Conn::open(edge);
    let (taken, _) = flood(&mut conn, piece, 1 << 20);
    assert!(taken > 0, "{name}: no byte was accepted");
    assert_serves(edge);
}

#[test]
fn floods_of_reset_streams_do_not_affect_other_clients() {
    let edge = TestEdge::start();
    let stream = |at: usize| 2 * at as u32 + 1;
    let head = |at| frame(HEADERS, OPEN, stream(at), post(GET_PATH));
    assert_survives(&edge, "opened", |at| [head(at), reset(stream(at))].concat());
    assert_survives(&edge, "asked", |at| [get(stream(at), "any"), reset(stream(at))].concat());
    assert_survives(&edge, "waiting", |at| [get(stream(at), "slow:x"), reset(stream(at))].concat());
    // The following frames make the server reset the streams.
    assert_survives(&edge, "windows", |at| [head(at), window_update(stream(at), 0)].concat());
    let overflow = |at| window_update(stream(at), WINDOW_BYTES_MAX);
    assert_survives(&edge, "overflows", |at| [get(stream(at), "slow:x"), overflow(at)].concat());
    let malformed = [post(GET_PATH), literal("Upper", "case")].concat();
    assert_survives(&edge, "malformed", |at| frame(HEADERS, OPEN, stream(at), &malformed));
    let self_dependent = |at| frame(PRIORITY, 0, stream(at), &stream(at).to_be_bytes().repeat(2)[..5]);
    assert_survives(&edge, "dependent", |at| [head(at), self_dependent(at)].concat());
}

#[test]
fn a_reset_stream_no_longer_counts_towards_the_limit() {
    let edge = TestEdge::start_with(EdgeLimits { streams_max: 10, ..EdgeLimits::DEFAULT });
    let mut conn = Conn::open(&edge);
    for at in 0..200 {
        let stream = 4 * at + 1;
        conn.send([get(stream, "slow:x"), get(stream + 2, "any")].concat());
        conn.answer(stream + 2).message::<v1::GetResponse>();
        conn.send(reset(stream));
    }
    assert_serves(&edge);
}

#[test]
fn floods_of_frames_without_effect_do_not_affect_other_clients() {
    let edge = TestEdge::start();
    let head = |at: usize| if at == 0 { frame(HEADERS, OPEN, 1, post(GET_PATH)) } else { Vec::new() };
    assert_survives(&edge, "data", |at| [head(at), frame(DATA, 0, 1, []).repeat(1000)].concat());
    assert_survives(&edge, "padding", |at| [head(at), frame(DATA, PADDED, 1, [0]).repeat(60)].concat());
    assert_survives(&edge, "priorities", |_| frame(PRIORITY, 0, 1, [0, 0, 0, 0, 1]).repeat(100));
    assert_survives(&edge, "updates", |_| window_update(0, 1).repeat(100));
    assert_survives(&edge, "unknown frames", |_| frame(0xbb, 0, 0, [0; 16_000]));
    assert_survives(&edge, "goaways", |_| frame(GOAWAY, 0, 0, [0; 8]).repeat(100));
    assert_survives(&edge, "settings", |at| settings(&[(INITIAL_WINDOW_SIZE, at as u32 % 7)]).repeat(100));
}

/// Returns the bytes of a flood's next step.
type Piece<'a> = &'a dyn Fn(usize) -> Vec<u8>;

#[test]
fn the_server_stops_reading_from_a_client_that_reads_no_responses() {
    let edge = TestEdge::start();
    let ask = |at: usize| get(2 * at as u32 + 1, "fail:no_leader");
    let refused =
        |at: usize| frame(HEADERS, OPEN | END_STREAM, 2 * at as u32 + 1, post("/no.Service/Method"));
    let floods: [(&str, Piece); 5] = [
        ("pings", &|_| frame(PING, 0, 0, [7; 8]).repeat(100)),
        ("settings", &|_| settings(&[(INITIAL_WINDOW_SIZE, 1)]).repeat(100)),
        ("empty settings", &|_| settings(&[]).repeat(100)),
        ("calls", &ask),
        ("refusals", &refused),
    ];
    for (name, piece) in floods {
        let conn = Conn::open(&edge);
        conn.socket.set_write_timeout(Some(STALL)).expect("the timeout is not zero");
        let mut taken = 0;
        for at in 0.. {
            let bytes = piece(at);
            if taken > UNREAD_BYTES_MAX || (&conn.socket).write_all(&bytes).is_err() {
                break;
            }
            taken += bytes.len();
        }
        assert!(taken <= UNREAD_BYTES_MAX, "{name}: the server keeps reading and buffers the responses");
        assert_serves(&edge);
    }
}

/// A valid conversation with every kind of frame.
fn conversation() -> Vec<u8> {
    let block = post(PUT_PATH);
    let put = put_message("k", vec![1; 30]);
    [
        PREFACE.to_vec(),
        settings(&[(INITIAL_WINDOW_SIZE, 100), (HEADER_TABLE_SIZE, 0)]),
        window_update(0, 1000),
        frame(HEADERS, PADDED, 1, padded(&block[..7], 3)),
        frame(CONTINUATION, END_HEADERS, 1, &block[7..]),
        frame(PRIORITY, 0, 3, [0, 0, 0, 1, 7]),
        frame(DATA, PADDED, 1, padded(&put[..9], 2)),
        window_update(1, 1000),
        get(3, "slow:x"),
        frame(DATA, 0, 1, &put[9..]),
        frame(PING, 0, 0, [3; 8]),
        reset(3),
        frame(HEADERS, OPEN | END_STREAM, 1, with_indexing("x-end", "1")),
        frame(0xbb, 0, 0, [1; 5]),
        get(5, "k"),
    ]
    .concat()
}

#[test]
fn a_conversation_may_arrive_byte_by_byte() {
    let edge = TestEdge::start();
    let mut conn = Conn::connect(&edge);
    conn.expect_acks(1);
    for byte in conversation() {
        conn.send([byte]);
    }
    assert!(conn.answer(1).message::<v1::PutResponse>().succeeded);
    // If the frames of both calls arrive together, the calls run concurrently and may complete in either
    // order.
    assert!(conn.answer(5).message::<v1::GetResponse>().kv.is_none_or(|kv| kv.value.len() == 30));
    conn.sync();
}

/// An edge with a low connection limit, so that a leaked connection is noticed soon.
fn with_few_connections() -> TestEdge {
    TestEdge::start_with(EdgeLimits { connections_max: 32, ..EdgeLimits::DEFAULT })
}

/// Waits until the edge has released its closed connections, and asserts that it serves.
fn wait_until_serving(edge: &TestEdge) {
    let mut conn = OFTEN.block_until("closed connections are released", || {
        let mut conn = Conn::connect(edge);
        conn.send([PREFACE, &settings(&[])].concat());
        conn.expect_acks(1);
        // A refused connection gets the server's settings too, but no acknowledgement.
        while conn.settings_acks == 0 && conn.step().is_some() {}
        observe(conn.settings_acks, |acks| *acks == 1).map(|_| conn)
    });
    conn.assert_serves(1);
}

#[test]
fn a_conversation_may_break_off_at_any_byte() {
    let edge = with_few_connections();
    let conversation = conversation();
    for length in 0..conversation.len() {
        let mut conn = Conn::connect(&edge);
        conn.send(&conversation[..length]);
        // Half of the clients shut down their writing side and wait; the others close the connection.
        if length % 2 == 0 {
            conn.socket.shutdown(Shutdown::Write).ok();
            let mut rest = Vec::new();
            match conn.socket.read_to_end(&mut rest) {
                Ok(_) => {}
                Err(error) => assert_ne!(
                    error.kind(),
                    ErrorKind::WouldBlock,
                    "the connection is not closed after {length} bytes"
                ),
            }
        }
    }
    wait_until_serving(&edge);
}

#[test]
fn a_corrupt_byte_in_a_conversation_does_not_affect_other_clients() {
    let edge = with_few_connections();
    let conversation = conversation();
    for at in PREFACE.len()..conversation.len() {
        for flip in [0x01, 0x80, 0xff] {
            let mut wrong = conversation.clone();
            wrong[at] ^= flip;
            let mut conn = Conn::connect(&edge);
            conn.send(wrong);
        }
        if at % 16 == 0 {
            wait_until_serving(&edge);
        }
    }
    wait_until_serving(&edge);
}

/// A pseudorandom number generator (xorshift).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn below(&mut self, limit: u64) -> u64 {
        (self.next() >> 11) % limit
    }

    fn bytes(&mut self, length: u64) -> Vec<u8> {
        (0..length).map(|_| self.next() as u8).collect()
    }

    /// A frame whose header is plausible more often than not.
    fn frame(&mut self) -> Vec<u8> {
        let kind = self.below(11) as u8;
        let stream = self.below(8) as u32;
        let flags = self.next() as u8;
        let length = match self.below(3) {
            0 => 0,
            1 => [5, 4, 6, 8][self.below(4) as usize],
            _ => self.below(80),
        };
        let payload = if kind == HEADERS && self.below(2) == 0 { post(GET_PATH) } else { self.bytes(length) };
        frame(kind, flags, stream, payload)
    }
}

#[test]
fn random_frames_do_not_affect_other_clients() {
    let edge = with_few_connections();
    let mut random = Random(SEED);
    for round in 0..300 {
        let mut conn = Conn::connect(&edge);
        conn.send([PREFACE, &settings(&[])].concat());
        if round % 3 == 0 {
            let length = random.below(2000);
            conn.send(random.bytes(length));
        } else {
            let frames: Vec<u8> = (0..40).flat_map(|_| random.frame()).collect();
            conn.send(frames);
        }
        if round % 16 == 0 {
            wait_until_serving(&edge);
        }
    }
    wait_until_serving(&edge);
}

#[test]
fn random_header_blocks_do_not_affect_other_clients() {
    let edge = TestEdge::start();
    let mut random = Random(SEED ^ 1);
    for round in 0..300 {
        let mut conn = Conn::open(&edge);
        for at in 0..5 {
            let length = random.below(60);
            let block = [post(GET_PATH), random.bytes(length)].concat();
            conn.send(frame(HEADERS, OPEN | END_STREAM, 2 * at + 1, block));
        }
        // An invalid header block is a connection error. Without one, every stream gets some outcome.
        if matches!(conn.outcome(1), Outcome::Closed(_)) {
            assert!(conn.goaway.is_none_or(|(_, code)| code != NO_ERROR), "{round}");
        }
    }
    wait_until_serving(&edge);
}
