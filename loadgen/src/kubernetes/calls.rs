//! The unary calls in flight, and the parsing of their responses.
//!
//! Invariant: every call ends exactly once, with a response, a lost stream or its deadline.

use crate::kubernetes::link::Link;
use crate::protocol::field_extractor::{ETCD_RANGE, ETCD_TXN, Extracted, FieldExtractor, FieldPaths, Piece};
use crate::protocol::http2::{Event, EventKind};
use crate::protocol::status::{self, ErrorKind};

/// A `RangeResponse`, with the fields of its header and of its rows.
const PAGE: FieldPaths = FieldPaths { nested: &[0x01, 0x02], new_revision: 0x0103, ..ETCD_RANGE };

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Create { object: u32 },
    Update { object: u32 },
    Get { object: u32 },
    Page,
    Compact { revision: u64 },
}

#[derive(Clone, Copy, Debug)]
pub struct Call {
    pub operation: Operation,
    /// The latency counts from this time. In an open loop it is the scheduled time.
    pub start_ns: u64,
}

/// Where and when a call was sent.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    pub link: usize,
    pub stream: u32,
    pub at_ns: u64,
}

pub struct Ended {
    pub call: Call,
    pub outcome: Result<Extracted, ErrorKind>,
}

struct Slot {
    call: Call,
    sent: Sent,
    status: Option<Result<(), ErrorKind>>,
    extractor: FieldExtractor,
}

/// The token of a call is the index of its slot.
#[derive(Default)]
pub struct Calls {
    slots: Vec<Option<Slot>>,
    free: Vec<u32>,
    ended: Vec<Ended>,
}

impl Calls {
    /// Adds a call. `send` gets its token.
    pub fn start(&mut self, call: Call, send: impl FnOnce(u32) -> Sent) {
        let token = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() as u32 - 1
        });
        let slot = Slot { call, sent: send(token), status: None, extractor: FieldExtractor::default() };
        self.slots[token as usize] = Some(slot);
    }

    /// Handles an event of a stream. `page_visitor` gets the fields of a page.
    pub fn take(&mut self, event: Event<'_>, page_visitor: &mut impl FnMut(Piece<'_>)) {
        let Some(slot) = &mut self.slots[event.token as usize] else { return };
        let outcome = match event.kind {
            EventKind::Fields(fields) => {
                let http_error = fields.http_status.filter(|code| *code != 200).map(ErrorKind::Http);
                let status = status::of_fields(fields).map(|status| status.map_err(|failure| failure.kind));
                slot.status = status.or(http_error.map(Err)).or(slot.status);
                return;
            }
            EventKind::Data(bytes) => {
                return match slot.call.operation {
                    Operation::Create { .. } | Operation::Update { .. } => {
                        slot.extractor.push(&ETCD_TXN, bytes)
                    }
                    Operation::Get { .. } | Operation::Compact { .. } => {
                        slot.extractor.push(&ETCD_RANGE, bytes)
                    }
                    Operation::Page => slot.extractor.visit(&PAGE, bytes, page_visitor),
                };
            }
            EventKind::End => {
                let found = slot.extractor.found().filter(|found| found.messages == 1);
                slot.status.unwrap_or(Err(ErrorKind::Malformed)).and(found.ok_or(ErrorKind::Malformed))
            }
            EventKind::Reset(code) => Err(ErrorKind::Reset(code)),
            EventKind::Lost => Err(ErrorKind::ConnectionLost),
        };
        self.end(event.token, outcome);
    }

    /// Cancels the calls that were sent before `before_ns`, and fails them with `kind`.
    pub fn expire(&mut self, before_ns: u64, kind: ErrorKind, links: &mut [Link]) {
        for token in 0..self.slots.len() {
            let sent = self.slots[token].as_ref().map(|slot| slot.sent);
            let Some(sent) = sent.filter(|sent| sent.at_ns < before_ns) else { continue };
            if let Some(session) = links[sent.link].session() {
                session.cancel(sent.stream);
            }
            self.end(token as u32, Err(kind));
        }
    }

    /// Removes one of the calls that have ended.
    pub fn pop_ended(&mut self) -> Option<Ended> {
        self.ended.pop()
    }

    fn end(&mut self, token: u32, outcome: Result<Extracted, ErrorKind>) {
        if let Some(Slot { call, .. }) = self.slots[token as usize].take() {
            self.free.push(token);
            self.ended.push(Ended { call, outcome });
        }
    }
}
