//! HTTP/2 frame by frame (RFC 9113): which frames a server must accept and which it must reject, and how.
//!
//! The server reports a connection error with a GOAWAY and then closes, or just closes. It may treat a stream
//! error as a connection error. Whatever one client does, the next one must be served.

use std::time::Duration;

use bytes::Bytes;
use distribkv_client::wire::{health, v1};
use distribkv_edge::EdgeLimits;

use crate::hpack;
use crate::raw::*;
use crate::support::{Order, TestEdge};

/// Name, invalid bytes on an established connection, and the error codes that the server may return.
type InvalidInput = (&'static str, Vec<u8>, &'static [u32]);

/// A request whose body follows later.
fn open_request(stream: u32) -> Vec<u8> {
    frame(HEADERS, OPEN, stream, post(GET_PATH))
}

/// A complete request that is answered only at its deadline.
fn waiting(stream: u32) -> Vec<u8> {
    get(stream, "slow:x")
}

/// Sends each invalid input on its own connection, and asserts that the connection ends with an allowed code.
fn end_connections(inputs: &[InvalidInput]) {
    let edge = TestEdge::start();
    let mut wrong = Vec::new();
    for (name, bytes, codes) in inputs {
        let mut conn = Conn::open(&edge);
        conn.send([bytes.as_slice(), &frame(PING, 0, 0, [0; 8])].concat());
        let end = conn.end();
        // GOAWAY must not name a stream that the client never opened.
        if !end.is_some_and(|code| is_allowed_code(code, codes))
            || conn.goaway.is_some_and(|(last, _)| last > 5)
        {
            wrong.push((name, end, conn.goaway));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_serves(&edge);
}

/// Sends each invalid input on stream 1 of its own connection, and asserts that the stream or the connection
/// ends with an allowed code. If only the stream ends, the connection must still serve.
fn end_streams(inputs: &[InvalidInput]) {
    let edge = TestEdge::start();
    let mut wrong = Vec::new();
    for (name, bytes, codes) in inputs {
        let mut conn = Conn::open(&edge);
        conn.send(bytes);
        let outcome = conn.outcome(1);
        let is_right = match outcome {
            Outcome::Reset(code) => is_allowed_code(Some(code), codes),
            Outcome::Closed(code) => is_allowed_code(code, codes),
            Outcome::Answered(_) => false,
        };
        if !is_right {
            wrong.push((name, outcome));
        } else if matches!(outcome, Outcome::Reset(_)) {
            conn.assert_serves(101);
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_serves(&edge);
}

#[test]
fn the_server_sends_its_settings_first() {
    let limits = EdgeLimits {
        streams_max: 77,
        header_list_bytes_max: 5000,
        stream_window_bytes: 100_000,
        connection_window_bytes: 300_000,
        frame_bytes_max: 20_000,
        ..EdgeLimits::DEFAULT
    };
    let edge = TestEdge::start_with(limits);
    let mut conn = Conn::open(&edge);
    conn.sync();
    assert_eq!(conn.settings.get(&MAX_CONCURRENT_STREAMS), Some(&77));
    assert_eq!(conn.settings.get(&MAX_HEADER_LIST_SIZE), Some(&5000));
    assert_eq!(conn.settings.get(&INITIAL_WINDOW_SIZE), Some(&100_000));
    assert_eq!(conn.settings.get(&MAX_FRAME_SIZE), Some(&20_000));
    assert_eq!(conn.settings.get(&ENABLE_PUSH).unwrap_or(&0), &0, "a server must not enable push");
    assert_eq!(conn.send_window(), 300_000, "the connection's window is announced by a WINDOW_UPDATE");
    conn.assert_serves(1);
}

#[test]
fn frames_of_the_announced_size_are_accepted() {
    let edge = TestEdge::start_with(EdgeLimits { frame_bytes_max: 40_000, ..EdgeLimits::DEFAULT });
    let mut conn = Conn::open(&edge);
    let put = put_message("large", vec![7; 39_900]);
    conn.send([frame(HEADERS, OPEN, 1, post(PUT_PATH)), frame(DATA, END_STREAM, 1, put)].concat());
    assert!(conn.answer(1).message::<v1::PutResponse>().succeeded);
    conn.send([open_request(3), frame(DATA, 0, 3, vec![0; 40_001])].concat());
    assert!(matches!(conn.outcome(3), Outcome::Closed(_) | Outcome::Reset(FRAME_SIZE_ERROR)));
}

#[test]
fn settings_are_acknowledged_in_order() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    for size in 1..=20 {
        conn.set(&[
            (INITIAL_WINDOW_SIZE, size),
            (0x0a0a, size),
            (0xffff, u32::MAX),
            (MAX_FRAME_SIZE, 16_384),
        ]);
    }
    conn.set(&[(INITIAL_WINDOW_SIZE, WINDOW_BYTES_MAX), (MAX_FRAME_SIZE, (1 << 24) - 1), (ENABLE_PUSH, 0)]);
    conn.until("all settings are acknowledged", |conn| conn.settings_acks == 22);
    conn.assert_serves(1);
}

#[test]
fn settings_out_of_bounds_end_the_connection() {
    let setting = |name, value| settings(&[(name, value)]);
    end_connections(&[
        ("a window too large", setting(INITIAL_WINDOW_SIZE, 1 << 31), &[FLOW_CONTROL_ERROR]),
        ("the largest window", setting(INITIAL_WINDOW_SIZE, u32::MAX), &[FLOW_CONTROL_ERROR]),
        ("frames too small", setting(MAX_FRAME_SIZE, 16_383), &[PROTOCOL_ERROR]),
        ("frames too large", setting(MAX_FRAME_SIZE, 1 << 24), &[PROTOCOL_ERROR]),
        ("push neither 0 nor 1", setting(ENABLE_PUSH, 2), &[PROTOCOL_ERROR]),
        ("a length of five bytes", frame(SETTINGS, 0, 0, [0; 5]), &[FRAME_SIZE_ERROR]),
        ("a length of seven bytes", frame(SETTINGS, 0, 0, [0, 3, 0, 0, 0, 1, 0]), &[FRAME_SIZE_ERROR]),
        ("an acknowledgement with a payload", frame(SETTINGS, ACK, 0, [0; 6]), &[FRAME_SIZE_ERROR]),
        ("settings on a stream", frame(SETTINGS, 0, 1, []), &[PROTOCOL_ERROR]),
    ]);
}

#[test]
fn an_invalid_preface_ends_the_connection() {
    let edge = TestEdge::start();
    let beginnings = [
        ("a wrong end", [&PREFACE[..18], b"XX\r\n\r\n", &settings(&[])].concat()),
        ("a repeated beginning", [&PREFACE[..16], PREFACE, &settings(&[])].concat()),
        ("invalid settings", [PREFACE, &frame(SETTINGS, 0, 0, [0; 5])].concat()),
        ("noise", [PREFACE, &[0xff; 100]].concat()),
    ];
    for (name, bytes) in beginnings {
        let mut conn = Conn::connect(&edge);
        conn.send(bytes);
        let end = conn.end();
        assert!(end.is_some_and(|code| is_allowed_code(code, &[FRAME_SIZE_ERROR])), "{name}: {end:?}");
    }
    assert_serves(&edge);
}

#[test]
fn pings_are_answered() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    conn.send(frame(PING, 0xfe, 0, *b"undefine"));
    conn.send(frame(PING, ACK, 0, *b"answered"));
    conn.send(frame(PING, 0, 0, *b"question"));
    conn.until("both pings are answered", |conn| conn.pongs.len() == 2);
    conn.sync();
    assert_eq!(conn.pongs[..2], [b"undefine", b"question"]);
    assert_eq!(conn.pongs.len(), 3, "a ping acknowledgement must not be answered");
}

#[test]
fn malformed_control_frames_end_the_connection() {
    let four = [0, 0, 0, 1];
    end_connections(&[
        ("a short ping", frame(PING, 0, 0, [0; 7]), &[FRAME_SIZE_ERROR]),
        ("a long ping", frame(PING, 0, 0, [0; 9]), &[FRAME_SIZE_ERROR]),
        ("a ping on a stream", frame(PING, 0, 1, [0; 8]), &[PROTOCOL_ERROR]),
        ("a reset of stream 0", frame(RST_STREAM, 0, 0, four), &[PROTOCOL_ERROR]),
        ("a reset of an idle stream", frame(RST_STREAM, 0, 1, four), &[PROTOCOL_ERROR]),
        ("a short reset", [open_request(1), frame(RST_STREAM, 0, 1, [0; 3])].concat(), &[FRAME_SIZE_ERROR]),
        ("a long reset", [open_request(1), frame(RST_STREAM, 0, 1, [0; 5])].concat(), &[FRAME_SIZE_ERROR]),
        ("a window update of 0", window_update(0, 0), &[PROTOCOL_ERROR]),
        ("a window overflows", window_update(0, WINDOW_BYTES_MAX), &[FLOW_CONTROL_ERROR]),
        ("a short update", frame(WINDOW_UPDATE, 0, 0, [1; 3]), &[FRAME_SIZE_ERROR]),
        ("a long update", frame(WINDOW_UPDATE, 0, 0, [1; 5]), &[FRAME_SIZE_ERROR]),
        ("an update of an idle stream", window_update(1, 1), &[PROTOCOL_ERROR]),
        ("a priority on stream 0", frame(PRIORITY, 0, 0, [0; 5]), &[PROTOCOL_ERROR]),
        ("a push promise on an idle stream", frame(PUSH_PROMISE, END_HEADERS, 1, four), &[PROTOCOL_ERROR]),
        (
            "a push promise on an open stream",
            [open_request(1), frame(PUSH_PROMISE, END_HEADERS, 1, four)].concat(),
            &[PROTOCOL_ERROR],
        ),
        ("a GOAWAY on a stream", frame(GOAWAY, 0, 1, [0; 8]), &[PROTOCOL_ERROR]),
        ("a short GOAWAY", frame(GOAWAY, 0, 0, [0; 7]), &[FRAME_SIZE_ERROR]),
    ]);
}

#[test]
fn data_outside_an_open_stream_ends_the_connection() {
    end_connections(&[
        ("on stream 0", frame(DATA, 0, 0, b"x"), &[PROTOCOL_ERROR]),
        ("on an idle stream", frame(DATA, 0, 1, b"x"), &[PROTOCOL_ERROR]),
        ("on a later stream", [open_request(1), frame(DATA, 0, 3, b"x")].concat(), &[PROTOCOL_ERROR]),
        ("on an even stream", frame(DATA, 0, 2, b"x"), &[PROTOCOL_ERROR]),
        (
            "padding as long as the frame",
            [open_request(1), frame(DATA, PADDED, 1, [1])].concat(),
            &[PROTOCOL_ERROR],
        ),
        (
            "padding longer than the frame",
            [open_request(1), frame(DATA, PADDED, 1, [9, 0, 0])].concat(),
            &[PROTOCOL_ERROR],
        ),
        (
            "padding without its length",
            [open_request(1), frame(DATA, PADDED, 1, [])].concat(),
            &[PROTOCOL_ERROR, FRAME_SIZE_ERROR],
        ),
    ]);
}

#[test]
fn invalid_stream_ids_end_the_connection() {
    end_connections(&[
        ("a request on stream 0", open_request(0), &[PROTOCOL_ERROR]),
        ("a request on an even stream", open_request(2), &[PROTOCOL_ERROR]),
        (
            "a decreasing stream id",
            [open_request(5), open_request(3)].concat(),
            &[PROTOCOL_ERROR, STREAM_CLOSED],
        ),
        ("an even stream in between", [open_request(5), open_request(6)].concat(), &[PROTOCOL_ERROR]),
    ]);
}

#[test]
fn an_interrupted_header_block_ends_the_connection() {
    let block = post(GET_PATH);
    let first = frame(HEADERS, 0, 1, &block[..9]);
    let rest = frame(CONTINUATION, END_HEADERS, 1, &block[9..]);
    let between = |bytes: Vec<u8>| [first.clone(), bytes, rest.clone()].concat();
    let other_rest = frame(CONTINUATION, END_HEADERS, 3, &block[9..]);
    let too_long = [5; FRAME_BYTES_MAX + 1];
    end_connections(&[
        ("a CONTINUATION without HEADERS", rest.clone(), &[PROTOCOL_ERROR]),
        (
            "a CONTINUATION after the end of the block",
            [open_request(1), rest.clone()].concat(),
            &[PROTOCOL_ERROR],
        ),
        ("a CONTINUATION on stream 0", between(frame(CONTINUATION, END_HEADERS, 0, b"")), &[PROTOCOL_ERROR]),
        (
            "a CONTINUATION on another stream",
            [open_request(3), first.clone(), other_rest].concat(),
            &[PROTOCOL_ERROR],
        ),
        ("a ping in between", between(frame(PING, 0, 0, [0; 8])), &[PROTOCOL_ERROR]),
        ("data in between", between(frame(DATA, 0, 1, b"x")), &[PROTOCOL_ERROR]),
        ("settings in between", between(settings(&[])), &[PROTOCOL_ERROR]),
        ("a reset in between", between(reset(1)), &[PROTOCOL_ERROR]),
        ("an unknown frame in between", between(frame(0xbb, 0, 1, b"x")), &[PROTOCOL_ERROR]),
        ("another request in between", between(open_request(3)), &[PROTOCOL_ERROR]),
        ("an oversized HEADERS", frame(HEADERS, OPEN, 1, too_long), &[FRAME_SIZE_ERROR]),
        (
            "an oversized CONTINUATION",
            [first.clone(), frame(CONTINUATION, END_HEADERS, 1, too_long)].concat(),
            &[FRAME_SIZE_ERROR],
        ),
        ("an oversized SETTINGS", frame(SETTINGS, 0, 0, [0; 16_386]), &[FRAME_SIZE_ERROR]),
        ("an oversized unknown frame", frame(0xbb, 0, 0, too_long), &[FRAME_SIZE_ERROR]),
        (
            "padding longer than the block",
            frame(HEADERS, OPEN | PADDED, 1, [&[200], &block[..]].concat()),
            &[PROTOCOL_ERROR],
        ),
        (
            "a truncated priority",
            frame(HEADERS, OPEN | WITH_PRIORITY, 1, [0; 4]),
            &[PROTOCOL_ERROR, FRAME_SIZE_ERROR],
        ),
    ]);
}

#[test]
fn a_stream_error_ends_the_stream() {
    let closed = &[STREAM_CLOSED];
    let trailers = |block: Vec<u8>, flags| [open_request(1), frame(HEADERS, flags, 1, block)].concat();
    let field = hpack::literal("x-checksum", "5");
    end_streams(&[
        ("data after the end", [waiting(1), frame(DATA, 0, 1, b"x")].concat(), closed),
        ("headers after the end", [waiting(1), open_request(1)].concat(), closed),
        ("a window update of 0", [open_request(1), window_update(1, 0)].concat(), &[PROTOCOL_ERROR]),
        (
            "a window overflows",
            [open_request(1), window_update(1, WINDOW_BYTES_MAX)].concat(),
            &[FLOW_CONTROL_ERROR],
        ),
        (
            "two updates overflow a window",
            [waiting(1), window_update(1, 1 << 30), window_update(1, 1 << 30)].concat(),
            &[FLOW_CONTROL_ERROR],
        ),
        (
            "oversized data",
            [open_request(1), frame(DATA, 0, 1, [0; FRAME_BYTES_MAX + 1])].concat(),
            &[FRAME_SIZE_ERROR],
        ),
        ("trailers without END_STREAM", trailers(field, END_HEADERS), &[PROTOCOL_ERROR]),
    ]);
}

/// Connection errors by the RFC that a server may tolerate: it must either serve on or close the connection.
#[test]
fn tolerated_errors_leave_the_connection_usable_or_close_it() {
    let edge = TestEdge::start();
    let ping = frame(PING, 0, 0, [0; 8]);
    let pseudo = hpack::literal(":path", "/again");
    let inputs = [
        ("a ping before the settings", [PREFACE, &ping, &settings(&[])].concat()),
        ("a request before the settings", [PREFACE, &get(1, "any"), &settings(&[])].concat()),
        (
            "data on a skipped stream",
            [PREFACE, &settings(&[]), &open_request(5), &frame(DATA, 0, 3, b"x"), &ping].concat(),
        ),
        (
            "trailers with a path",
            [PREFACE, &settings(&[]), &open_request(1), &frame(HEADERS, OPEN | END_STREAM, 1, pseudo), &ping]
                .concat(),
        ),
    ];
    for (name, bytes) in inputs {
        let mut conn = Conn::connect(&edge);
        conn.expect_acks(1);
        conn.send(bytes);
        match conn.end() {
            None => conn.assert_serves(101),
            Some(code) => {
                assert!(is_allowed_code(code, &[STREAM_CLOSED]), "{name}: {code:?}")
            }
        }
        assert_serves(&edge);
    }
}

#[test]
fn late_frames_of_ended_streams_are_ignored() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    conn.assert_serves(1);
    // The client cannot know yet that its stream has ended.
    conn.send([window_update(1, 5), reset(1), frame(PRIORITY, 0, 1, [0, 0, 0, 0, 9])].concat());
    conn.assert_serves(3);
    conn.send([open_request(5), reset(5), window_update(5, 5), reset(5)].concat());
    conn.assert_serves(7);
    // The server refuses the call before its body, which the client has already sent.
    conn.send(frame(HEADERS, OPEN, 9, post("/no.Service/Method")));
    assert!(conn.answer(9).is_trailers_only("12"));
    conn.send(frame(DATA, 0, 9, [0; 100]));
    conn.send(frame(DATA, END_STREAM, 9, [0; 100]));
    conn.assert_serves(11);
}

#[test]
fn unknown_frames_and_flags_are_ignored() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    let strange = [
        frame(0xbb, 0xff, 0, [1; 100]),
        frame(0x0a, 0, 1, []),
        frame(0xff, 0, 99, [1; 10]),
        frame(0x10, 0, 0, [0, 0, 0, 1, b'u']),
        frame(PRIORITY, 0, 1, [0, 0, 0, 3, 9]),
        frame(PRIORITY, 0, 2, [0x80, 0, 0, 0, 9]),
    ];
    conn.send(strange.concat());
    conn.assert_serves(1);
    // Undefined flags and the reserved bit of the stream id have no meaning.
    let reserved = 1 << 31;
    let head = frame(HEADERS, OPEN | 0x42, 3 | reserved, post(GET_PATH));
    let update = window_update(3 | reserved, 1 | reserved);
    let data = frame(DATA, END_STREAM | 0xf6, 3 | reserved, get_message("any"));
    conn.send([head, update, data].concat());
    conn.answer(3).message::<v1::GetResponse>();
    // A priority frame of a wrong length may be a stream error.
    conn.send([open_request(5), frame(PRIORITY, 0, 5, [0; 4])].concat());
    conn.send(frame(DATA, END_STREAM, 5, get_message("any")));
    assert!(matches!(
        conn.outcome(5),
        Outcome::Answered(200) | Outcome::Reset(FRAME_SIZE_ERROR) | Outcome::Closed(_)
    ));
    assert_serves(&edge);
}

#[test]
fn a_header_block_may_be_split_anywhere() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    let block = post("/grpc.health.v1.Health/Check");
    let body = message(&health::HealthCheckRequest { service: String::new() });
    for (at, size) in [25, 33, 50, 1000].into_iter().enumerate() {
        let stream = 2 * at as u32 + 1;
        let mut bytes = frame(HEADERS, 0, stream, []);
        for piece in block.chunks(size) {
            bytes.extend(frame(CONTINUATION, 0, stream, piece));
        }
        bytes.extend(frame(CONTINUATION, END_HEADERS, stream, []));
        bytes.extend(frame(DATA, END_STREAM, stream, &body));
        conn.send(bytes);
        let answer = conn.answer(stream).message::<health::HealthCheckResponse>();
        assert_eq!(answer.status, health::health_check_response::ServingStatus::Serving as i32);
    }
}

#[test]
fn padding_priority_and_trailers_are_accepted() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    let block = post(GET_PATH);
    let dependent = [&[0x80, 0, 0, 0, 200], &block[..]].concat();
    let flags = OPEN | PADDED | WITH_PRIORITY;
    let body = get_message("any");
    for (at, padding) in [0, 1, 7, 255].into_iter().enumerate() {
        let stream = 4 * at as u32 + 1;
        let data = frame(DATA, END_STREAM | PADDED, stream, padded(&body, padding));
        conn.send([frame(HEADERS, flags, stream, padded(&dependent, padding)), data].concat());
        conn.answer(stream).message::<v1::GetResponse>();
        // HEADERS is padded, CONTINUATION is not, and trailers follow the body.
        let stream = stream + 2;
        let pieces = [
            frame(HEADERS, PADDED, stream, padded(&block[..5], padding)),
            frame(CONTINUATION, END_HEADERS, stream, &block[5..]),
            frame(DATA, PADDED, stream, padded(&body, padding)),
            frame(DATA, PADDED, stream, padded([], padding)),
            frame(HEADERS, 0x25, stream, [&[0, 0, 0, 0, 1], &hpack::literal("x-checksum", "5")[..]].concat()),
        ];
        conn.send(pieces.concat());
        conn.answer(stream).message::<v1::GetResponse>();
    }
}

#[test]
fn interleaved_calls_are_served() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    let streams: Vec<u32> = (0..50).map(|at| 2 * at + 1).collect();
    for stream in &streams {
        conn.send(frame(HEADERS, OPEN, *stream, post(PUT_PATH)));
    }
    let body = |stream: u32| put_message("turns", stream.to_string().into_bytes());
    for at in 0..body(1).len() {
        for stream in &streams {
            conn.send(frame(DATA, 0, *stream, &body(*stream)[at..=at]));
        }
    }
    for stream in streams.iter().rev() {
        conn.send(frame(DATA, END_STREAM, *stream, &body(*stream)[body(1).len()..]));
        assert!(conn.answer(*stream).message::<v1::PutResponse>().succeeded);
    }
}

#[test]
fn waiting_calls_do_not_block_later_ones() {
    let limits = EdgeLimits { deadline_default: Duration::from_secs(1), ..EdgeLimits::DEFAULT };
    let edge = TestEdge::start_with(limits);
    let mut conn = Conn::open(&edge);
    // More calls than the connection's own task polls.
    let waiting: Vec<u32> = (0..400).map(|at| 4 * at + 1).collect();
    for stream in &waiting {
        conn.send([get(*stream, "slow:x"), get(stream + 2, "any")].concat());
        conn.answer(stream + 2).message::<v1::GetResponse>();
    }
    for stream in &waiting {
        let answer = conn.answer(*stream);
        assert!(answer.blocks.len() == 1 && answer.field("grpc-status") != Some("0"), "{answer:?}");
    }
}

#[test]
fn a_client_that_sends_goaway_still_gets_its_responses() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    conn.send([open_request(1), open_request(3)].concat());
    conn.send(frame(GOAWAY, 0xff, 0, *b"\0\0\0\0\0\0\0\0farewell"));
    for stream in [3, 1] {
        conn.send(frame(DATA, END_STREAM, stream, get_message("any")));
        conn.answer(stream).message::<v1::GetResponse>();
    }
    assert_eq!(conn.close_code(), None);
    assert_eq!(conn.goaway, Some((3, NO_ERROR)), "the server must name the last processed stream");
}

#[test]
fn a_goaway_names_the_last_served_stream() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    conn.send([open_request(1), open_request(3)].concat());
    conn.sync();
    edge.order(Order::Drain(Duration::from_secs(5)));
    conn.until("a GOAWAY", |conn| conn.goaway.is_some());
    let (last, code) = conn.goaway.expect("the GOAWAY has arrived");
    assert!(last >= 3 && code == NO_ERROR, "{last} {code}");
    for stream in [1, 3] {
        conn.send(frame(DATA, END_STREAM, stream, get_message("any")));
        conn.answer(stream).message::<v1::GetResponse>();
    }
    assert_eq!(conn.close_code(), None);
    assert!(conn.goaway.expect("the GOAWAY has arrived").0 >= 3);
    edge.join();
}

#[test]
fn a_get_returns_the_bytes_of_a_put() {
    let edge = TestEdge::start();
    let mut conn = Conn::open(&edge);
    let value: Vec<u8> = (0..=255).collect();
    conn.send(frame(HEADERS, OPEN, 1, post(PUT_PATH)));
    conn.send_data(1, &put_message("bytes", value.clone()));
    assert!(conn.answer(1).message::<v1::PutResponse>().succeeded);
    conn.send(get(3, "bytes"));
    let answer = conn.answer(3).message::<v1::GetResponse>();
    assert_eq!(answer.kv.expect("the key exists").value, Bytes::from(value));
}
