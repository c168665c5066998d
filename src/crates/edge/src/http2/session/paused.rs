//! A session between two calls, in a form that another thread can continue.

use distribkv_base::http2::hpack::decoder::Decoder;
use distribkv_base::http2::reader::FrameReader;

use super::{Phase, Session, Shutdown};
use crate::http2::fields::{ParsedField, RequestFields};
use crate::http2::output::Output;
use crate::http2::resets::Resets;
use crate::http2::stream_limit::StreamLimit;
use crate::limits::EdgeLimits;
use crate::limits::budget::Budget;

/// The fields of a [`Session`] that differ from a new one while it [can pause](Session::can_pause).
pub(crate) struct PausedSession {
    limits: EdgeLimits,
    is_c_client: bool,
    reader: FrameReader,
    decoder: Decoder<RequestFields, ParsedField<Box<str>>>,
    stream_limit: StreamLimit,
    last_stream: u32,
    output: Output,
    stream_send_window: i64,
    initial_window: u32,
    regular_initial_window: u32,
    available_window: u32,
    resets: Resets,
}

impl Session {
    /// Whether it could pause after its short streams have ended.
    pub(crate) fn can_pause_soon(&self) -> bool {
        let is_open = self.phase == Phase::Open && self.shutdown == Shutdown::No && !self.client_sent_go_away;
        is_open && self.is_acknowledged && self.streams.long_lived() == 0 && self.parked.is_empty()
    }

    /// Whether it has no stream, no unread byte and no output.
    pub(crate) fn can_pause(&self) -> bool {
        let is_at_rest = self.streams.is_empty() && self.receive_window.is_at_rest();
        self.can_pause_soon() && is_at_rest && self.output().is_empty()
    }

    pub(crate) fn pause(self) -> PausedSession {
        assert!(self.can_pause(), "a session with {} streams cannot pause", self.streams.open());
        // Every field is named, so that a new one cannot be forgotten.
        let Self {
            limits,
            is_c_client,
            reader,
            decoder,
            stream_limit,
            last_stream,
            output,
            stream_send_window,
            initial_window,
            regular_initial_window,
            receive_window,
            resets,
            phase: _,
            shutdown: _,
            client_sent_go_away: _,
            streams: _,
            parked: _,
            refused: _,
            is_acknowledged: _,
            window_changes: _,
        } = self;
        PausedSession {
            limits,
            is_c_client,
            reader,
            decoder: decoder.map(ParsedField::with_texts),
            stream_limit,
            last_stream,
            output,
            stream_send_window,
            initial_window,
            regular_initial_window,
            available_window: receive_window.available(),
            resets,
        }
    }
}

impl PausedSession {
    /// Continues with the budget of this thread.
    pub(crate) fn resume(self, budget: Budget) -> Session {
        let mut new = Session::new(self.limits, budget);
        new.receive_window.resume(self.available_window);
        Session {
            phase: Phase::Open,
            is_acknowledged: true,
            is_c_client: self.is_c_client,
            reader: self.reader,
            decoder: self.decoder.map(ParsedField::with_texts),
            stream_limit: self.stream_limit,
            last_stream: self.last_stream,
            output: self.output,
            stream_send_window: self.stream_send_window,
            initial_window: self.initial_window,
            regular_initial_window: self.regular_initial_window,
            resets: self.resets,
            ..new
        }
    }
}
