//! Tests of one connection at the level of frames, for cases that tests over a socket cannot observe or
//! would take too long to reach.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use bytes::Bytes;
use distribkv_base::http2::frame::{self, Code, Head, Kind, PREFACE};

use super::answers::{Field, FieldWriter};
use super::session::{NewStream, Session};
use super::streams::Gone;
use crate::limits::EdgeLimits;
use crate::limits::budget::CoreBudget;

/// `:method POST`, `:scheme http`, `:path /a`.
const REQUEST: &[u8] = b"\x83\x86\x04\x02/a";

fn frame_bytes(kind: Kind, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    Head { len: payload.len(), kind, flags, stream }.write(&mut out);
    out.extend_from_slice(payload);
    out
}

fn request(stream: u32, flags: u8) -> Vec<u8> {
    frame_bytes(Kind::Headers, frame::END_HEADERS | flags, stream, REQUEST)
}

fn data(stream: u32, flags: u8, len: usize) -> Vec<u8> {
    frame_bytes(Kind::Data, flags, stream, &vec![7; len])
}

fn context() -> Context<'static> {
    Context::from_waker(Waker::noop())
}

/// A connection after the handshake, with an empty `out`.
fn session(limits: EdgeLimits, settings: &[(u16, u32)]) -> Session {
    let budget = CoreBudget::new(limits.core_bytes_max).connection(limits.connection_bytes_max);
    let mut session = Session::new(limits, budget);
    let mut hello = PREFACE.to_vec();
    frame::write_settings(settings, &mut hello);
    hello.extend(frame_bytes(Kind::Settings, frame::ACK, 0, &[]));
    assert_eq!(session.receive(&hello, &mut Vec::new()), hello.len());
    assert!(session.has_client_settings() && !session.is_finished());
    session.output_written();
    session
}

/// Passes frames to the session, and returns the ids of new streams.
fn receive(session: &mut Session, frames: &[Vec<u8>]) -> Vec<u32> {
    let mut opened = Vec::new();
    let bytes = frames.concat();
    session.receive(&bytes, &mut opened);
    opened.into_iter().map(|NewStream { id, .. }| id).collect()
}

/// Returns the output since the last call: kind, stream and payload of each frame.
fn output(session: &mut Session) -> Vec<(Kind, u32, Vec<u8>)> {
    let (mut frames, mut rest) = (Vec::new(), session.output());
    while let Some((head, after)) = rest.split_first_chunk() {
        let head = Head::read(head);
        frames.push((head.kind, head.stream, after[..head.len].to_vec()));
        rest = &after[head.len..];
    }
    assert!(rest.is_empty(), "the output ends with an incomplete frame");
    session.output_written();
    frames
}

fn reset(stream: u32, code: Code) -> (Kind, u32, Vec<u8>) {
    (Kind::Reset, stream, (code as u32).to_be_bytes().to_vec())
}

fn body(session: &mut Session, id: u32) -> Poll<Option<Result<Bytes, Gone>>> {
    session.poll_body(id, &mut context())
}

#[test]
fn a_call_is_answered() {
    let mut session = session(EdgeLimits::DEFAULT, &[]);
    assert_eq!(receive(&mut session, &[request(1, 0)]), [1]);
    assert_eq!(body(&mut session, 1), Poll::Pending);
    receive(&mut session, &[data(1, frame::END_STREAM, 5)]);
    assert_eq!(body(&mut session, 1), Poll::Ready(Some(Ok(Bytes::from_static(&[7; 5])))));
    assert_eq!(body(&mut session, 1), Poll::Ready(None));
    session.send_head(1).expect("the stream is open");
    session.send_data(1, b"answer").expect("the stream is open");
    session.send_end(1, FieldWriter::ok);
    session.close(1);
    let kinds: Vec<Kind> = output(&mut session).into_iter().map(|(kind, ..)| kind).collect();
    assert_eq!(kinds, [Kind::Headers, Kind::Data, Kind::Headers]);
    assert_eq!(body(&mut session, 1), Poll::Ready(Some(Err(Gone))), "the stream is closed");
}

#[test]
fn unfinished_requests_are_reset_when_their_stream_closes() {
    let mut session = session(EdgeLimits::DEFAULT, &[]);
    receive(&mut session, &[request(1, 0), request(3, 0)]);
    session.send_end(1, |fields, out| fields.failure(&[], out));
    session.close(1);
    session.close(3);
    let output = output(&mut session);
    assert_eq!(output[0].0, Kind::Headers);
    assert_eq!(output[1..], [reset(1, Code::NoError), reset(3, Code::Cancel)]);
    // Frames that were already under way are ignored, but count for the connection's window.
    receive(&mut session, &[data(1, 0, 9), data(3, frame::END_STREAM, 9), request(3, frame::END_STREAM)]);
    assert!(!session.is_finished());
}

#[test]
fn windows_are_updated_when_half_of_them_was_read() {
    let limits =
        EdgeLimits { stream_window_bytes: 100_000, connection_window_bytes: 150_000, ..EdgeLimits::DEFAULT };
    let mut session = session(limits, &[]);
    receive(&mut session, &[request(1, 0), request(3, 0)]);
    for _ in 0..4 {
        receive(&mut session, &[data(1, 0, 16_000)]);
    }
    assert_eq!(output(&mut session), [], "nothing was read yet");
    assert!(matches!(body(&mut session, 1), Poll::Ready(Some(Ok(body))) if body.len() == 64_000));
    assert_eq!(output(&mut session), [(Kind::WindowUpdate, 1, 64_000_u32.to_be_bytes().to_vec())]);
    receive(&mut session, &[data(3, 0, 11_000)]);
    session.close(3);
    let window = (Kind::WindowUpdate, 0, 75_000_u32.to_be_bytes().to_vec());
    assert_eq!(output(&mut session), [window, reset(3, Code::Cancel)], "unread bytes are released as well");
}

#[test]
fn padding_counts_for_window_updates() {
    let mut session = session(EdgeLimits { stream_window_bytes: 1000, ..EdgeLimits::DEFAULT }, &[]);
    receive(&mut session, &[request(1, 0)]);
    let padded = frame_bytes(Kind::Data, frame::PADDED, 1, &[&[255][..], &[0; 255]].concat());
    receive(&mut session, std::slice::from_ref(&padded));
    assert_eq!(output(&mut session), []);
    receive(&mut session, &[padded]);
    assert_eq!(output(&mut session), [(Kind::WindowUpdate, 1, 512_u32.to_be_bytes().to_vec())]);
}

#[test]
fn exceeding_a_window_is_an_error() {
    let limits = EdgeLimits {
        stream_window_bytes: 70_000,
        connection_window_bytes: 80_000,
        connection_unread_bytes_max: 80_000,
        ..EdgeLimits::DEFAULT
    };
    let mut session = session(limits, &[]);
    receive(&mut session, &[request(1, 0), request(3, 0)]);
    let parts: Vec<Vec<u8>> = (0..5).map(|_| data(1, 0, 15_000)).collect();
    receive(&mut session, &parts);
    let back = (Kind::WindowUpdate, 0, 15_000_u32.to_be_bytes().to_vec());
    assert_eq!(output(&mut session), [back, reset(1, Code::FlowControl)], "the excess data is discarded");
    assert!(!session.is_finished());
    receive(&mut session, &[data(3, 0, 15_000), data(3, 0, 5_000)]);
    assert!(!session.is_finished());
    receive(&mut session, &[data(3, 0, 1)]);
    assert!(session.is_finished());
    assert_eq!(body(&mut session, 3), Poll::Ready(Some(Err(Gone))));
}

#[test]
fn sending_respects_the_clients_windows() {
    let mut session = session(EdgeLimits::DEFAULT, &[(frame::SETTING_WINDOW, 10)]);
    receive(&mut session, &[request(1, frame::END_STREAM)]);
    assert_eq!(session.poll_capacity(1, 5000, &mut context()), Poll::Ready(Ok(10)));
    session.send_head(1).expect("the stream is open");
    session.send_data(1, &[1; 10]).expect("the stream is open");
    assert_eq!(session.poll_capacity(1, 5000, &mut context()), Poll::Pending);
    let mut smaller = Vec::new();
    frame::write_settings(&[(frame::SETTING_WINDOW, 4)], &mut smaller);
    let more = |bytes: u32| frame_bytes(Kind::WindowUpdate, 0, 1, &bytes.to_be_bytes());
    receive(&mut session, &[smaller, more(6)]);
    assert_eq!(session.poll_capacity(1, 5000, &mut context()), Poll::Pending, "the window is still negative");
    receive(&mut session, &[more(3)]);
    assert_eq!(session.poll_capacity(1, 5000, &mut context()), Poll::Ready(Ok(3)));
    receive(&mut session, &[more(0x7fff_ffff)]);
    assert_eq!(
        session.poll_capacity(1, 5000, &mut context()),
        Poll::Ready(Err(Gone)),
        "the window exceeds the protocol's limit"
    );
    assert_eq!(output(&mut session).last(), Some(&reset(1, Code::FlowControl)));
}

/// Whether a stream's task was woken.
#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Streams that wait to send data, while the connection's send window is empty.
struct Queue {
    session: Session,
    wake_flags: BTreeMap<u32, Arc<WakeFlag>>,
}

impl Queue {
    fn of(streams: u32) -> Self {
        let mut session = session(EdgeLimits::DEFAULT, &[(frame::SETTING_WINDOW, 1 << 20)]);
        receive(&mut session, &[request(1, frame::END_STREAM)]);
        session.send_data(1, &[0; 65_535]).expect("the stream is open");
        session.close(1);
        session.output_written();
        let ids = (1..=streams).map(|at| 2 * at + 1);
        let wake_flags = ids.map(|id| (id, Arc::default())).collect();
        let mut queue = Self { session, wake_flags };
        for id in queue.wake_flags.keys().copied().collect::<Vec<_>>() {
            receive(&mut queue.session, &[request(id, frame::END_STREAM)]);
            assert_eq!(queue.capacity(id, 1000), Poll::Pending);
        }
        queue
    }

    fn capacity(&mut self, id: u32, requested: usize) -> Poll<Result<usize, Gone>> {
        let waker = Waker::from(Arc::clone(&self.wake_flags[&id]));
        self.session.poll_capacity(id, requested, &mut Context::from_waker(&waker))
    }

    fn update_window(&mut self, bytes: u32) {
        receive(&mut self.session, &[frame_bytes(Kind::WindowUpdate, 0, 0, &bytes.to_be_bytes())]);
    }

    /// The streams that were woken since the last call.
    fn woken(&self) -> Vec<u32> {
        let woken =
            self.wake_flags.iter().filter(|(_, wake_flag)| wake_flag.0.swap(false, Ordering::Relaxed));
        woken.map(|(id, _)| *id).collect()
    }
}

#[test]
fn only_as_many_streams_are_woken_as_the_window_can_serve() {
    let mut queue = Queue::of(100);
    assert_eq!(queue.woken(), [0; 0]);
    queue.update_window(1);
    assert_eq!(queue.woken(), [3]);
    queue.update_window(2000);
    assert_eq!(queue.woken(), [5, 7], "one byte stays assigned to stream 3");
    // New streams, and streams that request more, get no assigned capacity.
    queue.wake_flags.insert(999, Arc::default());
    receive(&mut queue.session, &[request(999, frame::END_STREAM)]);
    assert_eq!(queue.capacity(999, 10), Poll::Pending);
    assert_eq!(queue.capacity(5, 5000), Poll::Ready(Ok(1000)));
    queue.session.send_data(5, &[0; 1000]).expect("the stream is open");
    assert_eq!(queue.capacity(5, 4000), Poll::Pending, "the other streams have to be served first");
    assert_eq!(queue.capacity(3, 1000), Poll::Ready(Ok(1)));
    queue.session.send_data(3, &[0]).expect("the stream is open");
    assert_eq!(queue.woken(), [0; 0]);
    queue.update_window(97_010);
    let rest = (4..=100).map(|at| 2 * at + 1).chain([999]);
    assert_eq!(queue.woken(), rest.collect::<Vec<_>>());
}

#[test]
fn the_capacity_of_a_closed_stream_goes_to_the_next() {
    let mut queue = Queue::of(5);
    queue.update_window(1500);
    assert_eq!(queue.woken(), [3, 5]);
    // The client cancels a stream after it was woken.
    receive(&mut queue.session, &[frame_bytes(Kind::Reset, 0, 3, &(Code::Cancel as u32).to_be_bytes())]);
    assert_eq!(queue.capacity(3, 1000), Poll::Ready(Err(Gone)));
    queue.session.close(3);
    assert_eq!(queue.woken(), [7]);
    // A waiting stream is closed, and the windows of the next ones become empty after they were woken.
    queue.session.close(9);
    let mut settings = Vec::new();
    frame::write_settings(&[(frame::SETTING_WINDOW, 0)], &mut settings);
    receive(&mut queue.session, &[settings.clone()]);
    assert_eq!((queue.capacity(5, 1000), queue.capacity(7, 1000)), (Poll::Pending, Poll::Pending));
    assert_eq!(queue.woken(), [0; 0], "no stream may send");
    settings.clear();
    frame::write_settings(&[(frame::SETTING_WINDOW, 700)], &mut settings);
    receive(&mut queue.session, &[settings]);
    assert_eq!(queue.woken(), [5, 7, 11]);
    assert_eq!(queue.capacity(11, 1000), Poll::Ready(Ok(700)));
    assert_eq!(queue.capacity(7, 1000), Poll::Ready(Ok(700)));
    queue.session.send_data(11, &[0; 700]).expect("the stream is open");
    queue.session.send_data(7, &[0; 700]).expect("the stream is open");
    assert_eq!(queue.capacity(5, 1000), Poll::Ready(Ok(100)));
}

#[test]
fn the_assigned_capacity_is_limited() {
    let mut queue = Queue::of(20);
    for id in 1..=20 {
        assert_eq!(queue.capacity(2 * id + 1, 1 << 20), Poll::Pending);
    }
    queue.update_window(1 << 20);
    let mut woken = queue.woken();
    assert_eq!(
        woken,
        [3, 5, 7, 9, 11, 13, 15, 17],
        "two frames for each stream, as far as the output buffer allows"
    );
    // Frame headers were counted: all but the last stream get their full capacity.
    let (last, frames) = (woken.pop().expect("a stream was woken"), 2 * 16_384);
    for id in woken {
        assert_eq!(queue.capacity(id, 1 << 20), Poll::Ready(Ok(frames)), "{id}");
        queue.session.send_data(id, &vec![0; frames]).expect("the stream is open");
        assert_eq!(queue.capacity(id, (1 << 20) - frames), Poll::Pending);
    }
    assert_eq!(queue.capacity(last, 1 << 20), Poll::Ready(Ok(frames - 16 * 9)));
    queue.session.send_data(last, &vec![0; frames - 16 * 9]).expect("the stream is open");
    assert_eq!(queue.session.output().len(), EdgeLimits::DEFAULT.connection_send_bytes_max);
    queue.session.output_written();
    assert_eq!(queue.woken(), [19, 21, 23, 25, 27, 29, 31, 33], "the next streams");
}

#[test]
fn a_stream_with_less_capacity_than_assigned_keeps_its_place() {
    let mut queue = Queue::of(20);
    for id in 1..=20 {
        assert_eq!(queue.capacity(2 * id + 1, 30_000), Poll::Pending);
    }
    queue.update_window(1 << 20);
    let woken = queue.woken();
    assert_eq!(woken, [3, 5, 7, 9, 11, 13, 15, 17, 19]);
    // Frames of the connection itself use some of the assigned room in the output buffer.
    queue.session.send_keepalive_ping();
    assert_eq!(queue.capacity(3, 30_000), Poll::Ready(Ok(30_000 - 17)));
    queue.session.send_data(3, &[0; 30_000 - 17]).expect("the stream is open");
    assert_eq!(queue.capacity(3, 17), Poll::Pending);
    for id in &woken[1..] {
        let Poll::Ready(Ok(capacity)) = queue.capacity(*id, 30_000) else {
            panic!("stream {id} must have capacity")
        };
        queue.session.send_data(*id, &vec![0; capacity.min(30_000)]).expect("the stream is open");
    }
    queue.session.output_written();
    assert!(queue.woken().contains(&3), "stream 3 must be served before the streams that still wait");
}

#[test]
fn unused_capacity_goes_to_the_next_stream() {
    let mut queue = Queue::of(3);
    queue.update_window(1000);
    assert_eq!(queue.woken(), [3]);
    // Frames of the connection itself use room in the output buffer, but not the window.
    queue.session.send_keepalive_ping();
    assert_eq!(queue.capacity(3, 10), Poll::Ready(Ok(1000)));
    queue.session.send_data(3, &[0; 10]).expect("the stream is open");
    queue.session.send_end(3, FieldWriter::ok);
    assert_eq!(queue.woken(), [5]);
    assert_eq!(queue.capacity(5, 1000), Poll::Ready(Ok(990)));
}

#[test]
fn bodies_must_match_their_content_length() {
    let sized = [REQUEST, b"\x0f\x0d\x013"].concat();
    let headers = |stream, flags| frame_bytes(Kind::Headers, frame::END_HEADERS | flags, stream, &sized);
    let mut session = session(EdgeLimits::DEFAULT, &[]);
    let end = frame::END_STREAM;
    assert_eq!(receive(&mut session, &[headers(1, 0), data(1, end, 3)]), [1]);
    assert_eq!(output(&mut session), []);
    receive(&mut session, &[headers(3, 0), data(3, end, 2), headers(5, 0), data(5, 0, 4), headers(7, end)]);
    let want = [3, 5, 7].map(|stream| reset(stream, Code::Protocol));
    assert_eq!(output(&mut session), want);
}

#[test]
fn a_shutdown_serves_new_streams_until_the_client_confirms_it() {
    let mut session = session(EdgeLimits::DEFAULT, &[]);
    receive(&mut session, &[request(1, frame::END_STREAM)]);
    session.start_shutdown();
    let go_away = output(&mut session);
    assert_eq!(go_away[0].2[..4], 0x7fff_ffff_u32.to_be_bytes());
    assert_eq!(
        receive(&mut session, &[request(3, frame::END_STREAM)]),
        [3],
        "the client has not confirmed the GOAWAY yet"
    );
    receive(&mut session, &[frame_bytes(Kind::Ping, frame::ACK, 0, &go_away[1].2)]);
    assert_eq!(output(&mut session), [(Kind::GoAway, 0, [0, 0, 0, 3, 0, 0, 0, 0].to_vec())]);
    assert_eq!(receive(&mut session, &[request(5, frame::END_STREAM)]), [0; 0]);
    session.close(1);
    assert!(!session.is_finished());
    session.close(3);
    assert!(session.is_finished());
}

#[test]
fn a_clients_go_away_is_answered_with_the_last_processed_stream() {
    let send_go_away = |session: &mut Session| {
        receive(session, &[frame_bytes(Kind::GoAway, 0, 0, &[0; 8]), request(5, frame::END_STREAM)])
    };
    let go_away = |last: u8| [(Kind::GoAway, 0, [0, 0, 0, last, 0, 0, 0, 0].to_vec())];
    let mut idle = session(EdgeLimits::DEFAULT, &[]);
    assert_eq!(receive(&mut idle, &[request(3, frame::END_STREAM)]), [3]);
    idle.send_end(3, FieldWriter::ok);
    idle.close(3);
    idle.output_written();
    assert_eq!(send_go_away(&mut idle), [0; 0], "the shutdown comes before the new stream");
    assert_eq!(output(&mut idle), go_away(3));
    assert!(idle.is_finished());
    let mut busy = session(EdgeLimits::DEFAULT, &[]);
    receive(&mut busy, &[request(3, frame::END_STREAM)]);
    assert_eq!(send_go_away(&mut busy), [5]);
    assert_eq!(output(&mut busy), []);
    for id in [3, 5] {
        assert!(!busy.is_finished());
        busy.send_end(id, FieldWriter::ok);
        busy.output_written();
        busy.close(id);
    }
    assert_eq!(output(&mut busy), go_away(5));
    assert!(busy.is_finished());
}

#[test]
fn a_shutdown_without_confirmation_serves_the_open_streams() {
    let mut session = session(EdgeLimits::DEFAULT, &[]);
    session.start_shutdown();
    assert_eq!(
        receive(&mut session, &[request(1, frame::END_STREAM)]),
        [1],
        "the request crossed the GOAWAY"
    );
    output(&mut session);
    session.finish_shutdown();
    assert_eq!(output(&mut session), [(Kind::GoAway, 0, [0, 0, 0, 1, 0, 0, 0, 0].to_vec())]);
    assert_eq!(receive(&mut session, &[request(3, frame::END_STREAM)]), [0; 0]);
    assert!(!session.is_finished());
    session.close(1);
    assert!(session.is_finished());
}

#[test]
fn streams_after_a_confirmed_shutdown_are_ignored() {
    let mut session = session(EdgeLimits::DEFAULT, &[]);
    receive(&mut session, &[request(1, frame::END_STREAM)]);
    session.start_shutdown();
    let go_away = output(&mut session);
    receive(&mut session, &[frame_bytes(Kind::Ping, frame::ACK, 0, &go_away[1].2), request(3, 0)]);
    session.output_written();
    for _ in 0..300 {
        receive(&mut session, &[data(3, 0, 10)]);
    }
    receive(&mut session, &[request(3, frame::END_STREAM)]);
    assert_eq!(output(&mut session), []);
    session.terminate(Code::NoError);
    assert_eq!(output(&mut session), [(Kind::GoAway, 0, [0, 0, 0, 1, 0, 0, 0, 0].to_vec())]);
}

#[test]
fn long_headers_continue_in_further_frames() {
    let mut session = session(EdgeLimits::DEFAULT, &[]);
    receive(&mut session, &[request(1, frame::END_STREAM)]);
    let long = Field { name: "grpc-message", value: "x".repeat(40_000) };
    session.send_end(1, |fields, out| fields.failure(&[long], out));
    let output = output(&mut session);
    let kinds: Vec<Kind> = output.iter().map(|(kind, ..)| *kind).collect();
    assert_eq!(kinds, [Kind::Headers, Kind::Continuation, Kind::Continuation]);
    assert!(output.iter().map(|(.., payload)| payload.len()).sum::<usize>() > 40_000);
}

#[test]
fn window_changes_are_limited_per_turn() {
    let mut session = session(EdgeLimits::DEFAULT, &[]);
    receive(&mut session, &[request(1, 0)]);
    let change = |window: u32| {
        let mut out = Vec::new();
        frame::write_settings(&[(frame::SETTING_WINDOW, 5), (frame::SETTING_WINDOW, window)], &mut out);
        out
    };
    let flood: Vec<u8> = (0..100).flat_map(|at| change(100 + at)).collect();
    let taken = session.receive(&flood, &mut Vec::new());
    assert_eq!(taken, 64 * (9 + 12), "the rest is left for the next turn");
    session.begin_turn();
    assert_eq!(session.receive(&flood[taken..], &mut Vec::new()), 36 * (9 + 12));
    assert_eq!(session.poll_capacity(1, 5000, &mut context()), Poll::Ready(Ok(199)));
}

#[test]
fn streams_reset_before_their_task_runs_are_limited() {
    let limits = EdgeLimits { pending_reset_streams_max: 3, ..EdgeLimits::DEFAULT };
    let mut session = session(limits, &[]);
    let cancel = |stream| frame_bytes(Kind::Reset, 0, stream, &(Code::Cancel as u32).to_be_bytes());
    for stream in [1, 3, 5, 7] {
        receive(&mut session, &[request(stream, 0)]);
        assert_eq!(body(&mut session, stream), Poll::Pending);
        receive(&mut session, &[cancel(stream)]);
    }
    assert!(!session.is_finished(), "every task has run before the reset");
    let flood: Vec<Vec<u8>> =
        [9, 11, 13, 15].into_iter().flat_map(|id| [request(id, 0), cancel(id)]).collect();
    assert_eq!(receive(&mut session, &flood), [9, 11, 13], "the limit stops further input");
    assert!(!session.is_readable());
    assert_eq!(body(&mut session, 9), Poll::Ready(Some(Err(Gone))));
    session.close(9);
    assert!(session.is_readable() && !session.is_finished());
    assert_eq!(receive(&mut session, &flood[6..]), [15]);
    assert!(!session.is_readable());
}

#[test]
fn streams_and_errors_have_limits() {
    let limits = EdgeLimits { streams_max: 2, error_resets_max: 3, ..EdgeLimits::DEFAULT };
    let mut session = session(limits, &[]);
    assert_eq!(receive(&mut session, &[request(1, 0), request(3, 0), request(5, 0)]), [1, 3]);
    assert_eq!(output(&mut session), [reset(5, Code::Refused)]);
    session.close(1);
    session.output_written();
    assert_eq!(receive(&mut session, &[request(7, 0)]), [7]);
    receive(&mut session, &[request(9, 0), request(11, 0)]);
    assert!(!session.is_finished());
    receive(&mut session, &[request(13, 0)]);
    assert!(session.is_finished(), "too many errors close the connection");
}

#[test]
fn input_pauses_while_the_output_buffer_is_full() {
    let limits = EdgeLimits { connection_send_bytes_max: 100, ..EdgeLimits::DEFAULT };
    let mut session = session(limits, &[]);
    let pings = frame_bytes(Kind::Ping, 0, 0, &[1; 8]).repeat(100);
    let taken = session.receive(&pings, &mut Vec::new());
    assert_eq!(taken, 12 * 17, "the limit is 200 bytes of output");
    assert!(!session.is_readable());
    session.output_written();
    assert_eq!(session.receive(&pings[taken..], &mut Vec::new()), 12 * 17);
}
