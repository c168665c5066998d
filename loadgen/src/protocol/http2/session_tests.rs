//! Tests a session with hand-written frames, for every rule that a server can follow or break.

use std::rc::Rc;

use crate::protocol::http2::{EventKind, Request, RequestHeaders, Session};
use distribkv_base::http2::error::ProtocolError;
use distribkv_base::http2::frame::{self, HEAD_BYTES, Head, Kind};

/// Events as plain data.
#[derive(Debug, PartialEq, Eq)]
enum Received {
    Fields(u32, Option<u16>, Option<u16>),
    Data(u32, Vec<u8>),
    End(u32),
    Reset(u32, u32),
    Lost(u32),
}

fn receive(session: &mut Session, bytes: &[u8]) -> Result<Vec<Received>, ProtocolError> {
    let mut received = Vec::new();
    let taken = session.receive(bytes, &mut |event| {
        let token = event.token;
        received.push(match event.kind {
            EventKind::Fields(fields) => Received::Fields(token, fields.http_status, fields.grpc_status),
            EventKind::Data(data) => Received::Data(token, data.to_vec()),
            EventKind::End => Received::End(token),
            EventKind::Reset(code) => Received::Reset(token, code),
            EventKind::Lost => Received::Lost(token),
        });
    })?;
    assert_eq!(taken, bytes.len(), "a test sends complete frames");
    Ok(received)
}

fn frame(kind: Kind, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    Head { len: payload.len(), kind, flags, stream }.write(&mut bytes);
    bytes.extend_from_slice(payload);
    bytes
}

fn settings(settings: &[(u16, u32)]) -> Vec<u8> {
    let mut bytes = Vec::new();
    frame::write_settings(settings, &mut bytes);
    bytes
}

/// A frame whose payload is one number.
fn number(kind: Kind, stream: u32, number: u32) -> Vec<u8> {
    frame(kind, 0, stream, &number.to_be_bytes())
}

/// Takes the frames that the session wants to send.
fn sent(session: &mut Session) -> Vec<(Head, Vec<u8>)> {
    session.fill();
    let mut frames = Vec::new();
    let mut rest = session.output();
    rest = rest.strip_prefix(frame::PREFACE).unwrap_or(rest);
    while let Some((head, after)) = rest.split_first_chunk::<HEAD_BYTES>() {
        let head = Head::read(head);
        frames.push((head, after[..head.len].to_vec()));
        rest = &after[head.len..];
    }
    session.output_written();
    frames
}

fn new() -> Session {
    let mut session = Session::new(Rc::new(RequestHeaders::new("h:1", "5S", &["/a/B", "/c/D"])));
    assert!(session.output().starts_with(frame::PREFACE));
    let kinds: Vec<Kind> = sent(&mut session).iter().map(|(head, _)| head.kind).collect();
    assert_eq!(kinds, [Kind::Settings, Kind::WindowUpdate]);
    session
}

/// A session that has received these settings from the server.
fn open(with: &[(u16, u32)]) -> Session {
    let mut session = new();
    assert!(!session.has_settings() && !session.has_room());
    assert_eq!(receive(&mut session, &settings(with)), Ok(vec![]));
    let (ack, _) = sent(&mut session)[0];
    assert_eq!((ack.kind, ack.flags), (Kind::Settings, frame::ACK));
    session
}

fn send(session: &mut Session, token: u32, body: &[u8]) -> u32 {
    session.send(Request { token, path: 0 }, body.len(), |out| out.extend_from_slice(body))
}

/// The total length of the DATA frames, and whether the last one ends its stream.
fn data(frames: &[(Head, Vec<u8>)]) -> (usize, bool) {
    let data = || frames.iter().filter(|(head, _)| head.kind == Kind::Data);
    let ends = data().next_back().is_some_and(|(head, _)| head.has(frame::END_STREAM));
    (data().map(|(_, payload)| payload.len()).sum(), ends)
}

#[test]
fn a_call_from_start_to_end() {
    let mut session = open(&[]);
    let stream = send(&mut session, 7, b"ask");
    let frames = sent(&mut session);
    assert_eq!(frames.len(), 2);
    assert_eq!((frames[0].0.kind, frames[0].0.flags, frames[0].0.stream), (Kind::Headers, 4, stream));
    assert_eq!((frames[1].0.kind, frames[1].0.flags, &frames[1].1[..]), (Kind::Data, 1, &b"ask"[..]));
    let answer = [
        frame(Kind::Headers, frame::END_HEADERS, stream, &[0x88]),
        frame(Kind::Data, frame::PADDED, stream, b"\x02answer\0\0"),
        frame(Kind::Headers, frame::END_HEADERS | frame::END_STREAM, stream, b"\x40\x0bgrpc-status\x010"),
    ]
    .concat();
    let want = vec![
        Received::Fields(7, Some(200), None),
        Received::Data(7, b"answer".to_vec()),
        Received::Fields(7, None, Some(0)),
        Received::End(7),
    ];
    assert_eq!(receive(&mut session, &answer), Ok(want));
    assert_eq!(sent(&mut session), []);
}

#[test]
fn incomplete_frames_are_not_processed() {
    let mut session = open(&[]);
    let stream = send(&mut session, 7, b"");
    let answer = frame(Kind::Data, frame::END_STREAM, stream, b"x");
    for len in 0..answer.len() {
        let taken = session.receive(&answer[..len], &mut |event| panic!("{event:?} of {len} bytes"));
        assert_eq!(taken, Ok(0));
    }
    assert_eq!(receive(&mut session, &answer), Ok(vec![Received::Data(7, b"x".to_vec()), Received::End(7)]));
}

#[test]
fn a_large_body_respects_the_windows() {
    let mut session = open(&[(frame::SETTING_WINDOW, 100_000)]);
    let stream = send(&mut session, 1, &vec![5; 150_000]);
    // The connection's window is smaller than the stream's at first.
    assert_eq!(data(&sent(&mut session)), (65_535, false));
    receive(&mut session, &number(Kind::WindowUpdate, 0, 1 << 20)).expect("a good window");
    let frames = sent(&mut session);
    assert_eq!(data(&frames), (100_000 - 65_535, false));
    assert!(frames.iter().all(|(head, _)| head.len <= frame::PAYLOAD_BYTES_MAX));
    receive(&mut session, &settings(&[(frame::SETTING_WINDOW, 120_000)])).expect("good settings");
    assert_eq!(data(&sent(&mut session)), (20_000, false));
    receive(&mut session, &number(Kind::WindowUpdate, stream, 50_000)).expect("a good window");
    assert_eq!(data(&sent(&mut session)), (30_000, true));
}

#[test]
fn a_blocked_body_does_not_block_other_streams() {
    let mut session = open(&[(frame::SETTING_WINDOW, 10)]);
    receive(&mut session, &number(Kind::WindowUpdate, 0, 1 << 20)).expect("a good window");
    let slow = send(&mut session, 1, &[1; 20]);
    let quick = send(&mut session, 2, &[2; 10]);
    let frames = sent(&mut session);
    let of =
        |stream| frames.iter().filter(move |(head, _)| head.stream == stream).cloned().collect::<Vec<_>>();
    assert_eq!((data(&of(slow)), data(&of(quick))), ((10, false), (10, true)));
    session.cancel(slow);
    let frames = sent(&mut session);
    assert_eq!(frames.len(), 1);
    assert_eq!((frames[0].0.kind, frames[0].0.stream), (Kind::Reset, slow));
    receive(&mut session, &number(Kind::WindowUpdate, slow, 50)).expect("the stream was open before");
    assert_eq!(sent(&mut session), []);
}

#[test]
fn writes_to_a_stream_share_a_frame() {
    let mut session = open(&[]);
    let stream = session.open_streaming(Request { token: 9, path: 1 });
    session.write(stream, |out| out.extend_from_slice(b"one"));
    session.write(stream, |out| out.extend_from_slice(b"two"));
    let frames = sent(&mut session);
    assert_eq!((frames.len(), data(&frames)), (2, (6, false)));
    let end = frame(Kind::Headers, frame::END_HEADERS | frame::END_STREAM, stream, &[0x88]);
    let want = vec![Received::Fields(9, Some(200), None), Received::End(9)];
    assert_eq!(receive(&mut session, &end), Ok(want));
    // This side had not ended the stream, so it resets it.
    assert_eq!(sent(&mut session)[0].0.kind, Kind::Reset);
}

#[test]
fn pending_writes_keep_their_order() {
    let mut session = open(&[(frame::SETTING_WINDOW, 10)]);
    receive(&mut session, &number(Kind::WindowUpdate, 0, 1 << 20)).expect("a good window");
    let stream = session.open_streaming(Request { token: 9, path: 1 });
    let mut came = Vec::new();
    for turn in 0..100u8 {
        session.write(stream, |out| out.extend_from_slice(&[turn; 10]));
        let frames = sent(&mut session).into_iter().filter(|(head, _)| head.kind == Kind::Data);
        came.extend(frames.flat_map(|(_, payload)| payload));
        receive(&mut session, &number(Kind::WindowUpdate, stream, 9)).expect("a good window");
    }
    let want: Vec<u8> = (0..100).flat_map(|turn| [turn; 10]).collect();
    assert_eq!(came, want[..10 + 99 * 9]);
    assert!(session.has_room());
}

#[test]
fn received_data_updates_the_windows() {
    let mut session = open(&[]);
    let stream = session.open_streaming(Request { token: 9, path: 1 });
    sent(&mut session);
    let part = frame(Kind::Data, 0, stream, &[0; 16_384]);
    let mut given: Vec<(u32, u32)> = Vec::new();
    for _ in 0..2048 {
        receive(&mut session, &part).expect("a good frame");
        given.extend(sent(&mut session).iter().map(|(head, payload)| {
            let bytes: [u8; 4] = payload[..].try_into().expect("four bytes");
            (head.stream, u32::from_be_bytes(bytes))
        }));
    }
    let of =
        |stream| given.iter().filter(|(of, _)| *of == stream).map(|(_, bytes)| *bytes).collect::<Vec<_>>();
    assert_eq!(of(0), [32 << 20]);
    assert_eq!(of(stream), [4 << 20; 8]);
}

#[test]
fn a_block_of_fields_in_several_frames() {
    let mut session = open(&[]);
    let stream = send(&mut session, 7, b"");
    let begin =
        frame(Kind::Headers, frame::END_STREAM | frame::PRIORITY, stream, b"\0\0\0\0\0\x88\x40\x0bgrpc");
    let rest = frame(Kind::Continuation, frame::END_HEADERS, stream, b"-status\x0214");
    let want = vec![Received::Fields(7, Some(200), Some(14)), Received::End(7)];
    assert_eq!(receive(&mut session, &[begin, rest].concat()), Ok(want));
}

#[test]
fn the_fields_of_a_cancelled_stream_enter_the_table() {
    let mut session = open(&[]);
    let (gone, kept) = (send(&mut session, 1, b""), send(&mut session, 2, b""));
    session.cancel(gone);
    let flags = frame::END_HEADERS | frame::END_STREAM;
    let literal = frame(Kind::Headers, flags, gone, b"\x88\x40\x0bgrpc-status\x0214");
    assert_eq!(receive(&mut session, &literal), Ok(vec![]));
    let indexed = frame(Kind::Headers, flags, kept, b"\x88\xbe");
    let want = vec![Received::Fields(2, Some(200), Some(14)), Received::End(2)];
    assert_eq!(receive(&mut session, &indexed), Ok(want));
}

#[test]
fn resets_pings_and_unknown_frames() {
    let mut session = open(&[]);
    let stream = send(&mut session, 7, b"");
    sent(&mut session);
    assert_eq!(receive(&mut session, &number(Kind::Reset, stream, 2)), Ok(vec![Received::Reset(7, 2)]));
    assert_eq!(receive(&mut session, &number(Kind::Reset, stream, 2)), Ok(vec![]));
    receive(&mut session, &frame(Kind::Ping, 0, 0, b"12345678")).expect("a good ping");
    let frames = sent(&mut session);
    assert_eq!((frames.len(), frames[0].0.flags, &frames[0].1[..]), (1, frame::ACK, &b"12345678"[..]));
    receive(&mut session, &frame(Kind::Ping, frame::ACK, 0, b"12345678")).expect("an answer to a ping");
    receive(&mut session, &[0, 0, 1, 0x77, 0, 0, 0, 0, 0, 9]).expect("unknown frames are ignored");
    receive(&mut session, &settings(&[(0x77, 5)])).expect("unknown settings are ignored");
    assert_eq!(sent(&mut session).len(), 1);
}

#[test]
fn the_server_limits_the_number_of_streams() {
    let mut session = open(&[(frame::SETTING_STREAMS_MAX, 2)]);
    let stream = send(&mut session, 1, b"");
    assert!(session.has_room());
    send(&mut session, 2, b"");
    assert!(!session.has_room());
    receive(&mut session, &number(Kind::Reset, stream, 0)).expect("a good reset");
    assert!(session.has_room());
}

#[test]
fn goaway_ends_only_later_streams() {
    let mut session = open(&[]);
    let (processed, ignored) = (send(&mut session, 1, b""), send(&mut session, 2, b""));
    assert_eq!((processed, ignored), (1, 3));
    let goaway = frame(Kind::GoAway, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0]);
    assert_eq!(receive(&mut session, &goaway), Ok(vec![Received::Lost(2)]));
    assert!(!session.is_open() && !session.has_room() && !session.is_finished());
    assert_eq!(receive(&mut session, &number(Kind::Reset, processed, 8)), Ok(vec![Received::Reset(1, 8)]));
    assert!(session.is_finished());
}

#[test]
fn a_lost_connection_ends_all_streams() {
    let mut session = open(&[]);
    for token in 0..3 {
        send(&mut session, token, b"");
    }
    let mut lost = Vec::new();
    session.lose(&mut |event| lost.push(event.token));
    assert_eq!(lost, [2, 1, 0]);
    assert!(session.is_finished());
}

#[test]
fn protocol_errors() {
    let error_of = |bytes: Vec<u8>| {
        let mut session = open(&[]);
        send(&mut session, 1, b"");
        receive(&mut session, &bytes).expect_err("a protocol error")
    };
    let fields = |stream, payload: &[u8]| frame(Kind::Headers, frame::END_HEADERS, stream, payload);
    assert_eq!(error_of(vec![0, 0x40, 1, 0, 0, 0, 0, 0, 1]), ProtocolError::LargeFrame);
    assert_eq!(error_of(frame(Kind::Data, 0, 3, b"")), ProtocolError::Stream);
    assert_eq!(error_of(fields(3, b"\x88")), ProtocolError::Stream);
    assert_eq!(error_of(fields(1, b"\xbe")), ProtocolError::Fields);
    assert_eq!(error_of(number(Kind::Reset, 3, 0)), ProtocolError::Stream);
    assert_eq!(error_of(number(Kind::WindowUpdate, 0, 0)), ProtocolError::Window);
    assert_eq!(error_of(number(Kind::WindowUpdate, 0, 0x7fff_ffff)), ProtocolError::Window);
    assert_eq!(error_of(number(Kind::WindowUpdate, 1, 0x7fff_ffff)), ProtocolError::Window);
    assert_eq!(error_of(number(Kind::WindowUpdate, 3, 1)), ProtocolError::Stream);
}

#[test]
fn other_protocols_are_recognized() {
    for bytes in [&b"HTTP/1.1 400 Bad Request\r\n"[..], &frame(Kind::Ping, 0, 0, b"12345678")] {
        assert_eq!(receive(&mut new(), bytes), Err(ProtocolError::NotHttp2));
    }
}
