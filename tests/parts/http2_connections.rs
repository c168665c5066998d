//! The edge's side of HTTP/2 connections, driven by random frames.

use distribkv_base::http2::frame::{self, Head, Kind, PREFACE};
use distribkv_edge::EdgeLimits;

use crate::targets::connection::{replay_answered, replay_unanswered};

/// Small limits.
const LIMITS: EdgeLimits = EdgeLimits {
    streams_max: 8,
    pending_reset_streams_max: 4,
    reset_streams_max: 8,
    error_resets_max: 50,
    connection_send_bytes_max: 300,
    stream_window_bytes: 1000,
    header_table_bytes_max: 200,
    ..EdgeLimits::DEFAULT
};

/// Small limits, and windows that a few frames fill.
const SMALL_WINDOWS: EdgeLimits =
    EdgeLimits { connection_window_bytes: 1000, connection_unread_bytes_max: 2000, ..LIMITS };

const REQUEST: &[u8] = b"\x83\x86\x44\x02/a";

/// A pseudorandom number generator (xorshift).
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % limit
    }

    /// Appends a random frame, which is usually valid. `last` is the latest stream.
    fn frame(&mut self, last: &mut u32, out: &mut Vec<u8>) {
        let any = last.saturating_sub(2 * self.below(8) as u32).max(1);
        let number = |number: u64| (number as u32).to_be_bytes().to_vec();
        let ends = self.below(2) as u8;
        let (kind, flags, stream, payload) = match self.below(15) {
            0..=3 => {
                *last += 2;
                (Kind::Headers, frame::END_HEADERS, *last, REQUEST.to_vec())
            }
            4..=8 => (Kind::Data, ends, any, vec![7; self.below(400) as usize]),
            9 => (Kind::Reset, 0, any, number(8)),
            10 => (Kind::WindowUpdate, 0, any, number(1 + self.below(500))),
            11 => (Kind::WindowUpdate, 0, 0, number(1 + self.below(500))),
            12 => {
                let (name, value) = [(4, 5000), (4, 10), (1, 0), (4, 0)][self.below(4) as usize];
                frame::write_settings(&[(name, value)], out);
                return;
            }
            13 => (Kind::Ping, 0, 0, vec![7; 8]),
            _ if self.below(8) > 0 => return,
            _ => (Kind::Priority, 0xff, any, number(self.below(1 << 32)).into_iter().chain([1]).collect()),
        };
        Head { len: payload.len(), kind, flags, stream }.write(out);
        out.extend(payload);
    }
}

#[test]
fn random_frames() {
    let (opened, ended) = run_random_frames(LIMITS);
    assert!(opened > 20_000 && ended > 20, "{opened} streams were opened, {ended} connections ended");
}

#[test]
fn random_frames_with_small_windows() {
    // Random frames ignore flow control, so they soon exceed a window.
    let (opened, ended) = run_random_frames(SMALL_WINDOWS);
    assert!(opened > 20_000 && ended > 100, "{opened} streams were opened, {ended} connections ended");
}

#[test]
fn padding_longer_than_its_frame_closes_the_connection() {
    let mut bytes = PREFACE.to_vec();
    frame::write_settings(&[], &mut bytes);
    let flags = frame::END_HEADERS;
    Head { len: REQUEST.len(), kind: Kind::Headers, flags, stream: 1 }.write(&mut bytes);
    bytes.extend(REQUEST);
    Head { len: 1, kind: Kind::Data, flags: frame::PADDED, stream: 1 }.write(&mut bytes);
    bytes.push(5);
    let replayed = replay_answered([&bytes[..]], LIMITS);
    assert!(replayed.is_finished && replayed.opened == [1], "{replayed:?}");
}

/// Returns the number of opened streams and of ended connections.
fn run_random_frames(limits: EdgeLimits) -> (usize, usize) {
    let mut random = Random(0x9e37_79b9_7f4a_7c15);
    let (mut opened, mut ended) = (0, 0);
    for round in 0..2000 {
        let mut bytes = PREFACE.to_vec();
        frame::write_settings(&[(frame::SETTING_WINDOW, 5000)], &mut bytes);
        Head { len: 0, kind: Kind::Settings, flags: frame::ACK, stream: 0 }.write(&mut bytes);
        let (mut last, flags) = (1, frame::END_HEADERS);
        Head { len: REQUEST.len(), kind: Kind::Headers, flags, stream: last }.write(&mut bytes);
        bytes.extend(REQUEST);
        for _ in 0..random.below(200) {
            random.frame(&mut last, &mut bytes);
        }
        if round % 4 == 0 {
            let at = random.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << random.below(8);
        }
        let size = 1 + random.below(300) as usize;
        let whole = replay_unanswered([&bytes[..]], limits);
        assert_eq!(replay_unanswered(bytes.chunks(size), limits), whole, "round {round}, cut to {size}");
        let answered = replay_answered(bytes.chunks(size), limits);
        opened += answered.opened.len();
        ended += usize::from(answered.is_finished);
    }
    (opened, ended)
}
