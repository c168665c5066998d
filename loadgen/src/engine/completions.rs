//! Receives the responses: the connections update the calls of an engine here and collect those that ended.
//!
//! Invariant: a call completes once, at the time when the socket read that brought its last bytes returned.
//! Work on other bytes of the same read does not count towards its latency.

use std::ops::Range;

use crate::engine::call::{Call, Route};
use crate::engine::shared::Shared;
use crate::protocol::http2::Event;
use crate::protocol::response::Reply;
use crate::protocol::status::{ErrorKind, Failure};

/// A call that has ended.
#[derive(Debug)]
pub struct Completed {
    /// Index of its entry.
    pub index: u32,
    /// The reply or the failure.
    pub outcome: Result<Reply, Failure>,
    /// When it ended.
    pub at_ns: u64,
}

/// The calls of an engine, and those of them that have ended.
#[derive(Debug)]
pub struct Completions<'a> {
    /// The entries of all calls.
    pub calls: &'a mut [Call],
    /// The entries of the client that is polled. A [`Route`] is unique only among them.
    pub entries: Range<u32>,
    /// The completed calls, in order.
    pub ended: &'a mut Vec<Completed>,
    /// Provides the clock.
    pub shared: &'a Shared,
    /// When the current bytes were read.
    pub now_ns: u64,
}

impl Completions<'_> {
    /// Notes the time of a socket read.
    pub fn bytes_arrived(&mut self) {
        self.now_ns = self.shared.now_ns();
    }

    /// Handles an event on the stream of a unary call, whose index is the token.
    pub fn take(&mut self, event: Event<'_>) {
        if let Some(outcome) = self.calls[event.token as usize].take(event.kind) {
            self.ended.push(Completed { index: event.token, outcome, at_ns: self.now_ns });
        }
    }

    /// Handles the result or the error of an operation of a Pipeline or a Batch. Responses to calls that were
    /// given up are ignored.
    pub fn complete_tagged(&mut self, tag: u64, response: Result<&[u8], Failure>) {
        let index = Call::index_of(tag);
        let Some(call) = self.calls.get_mut(index as usize) else { return };
        if call.tag() == tag && call.route().is_some() {
            let outcome = response.and_then(|result| call.outcome_of_result(result));
            self.end(index, outcome);
        }
    }

    /// Fails all operations of a Pipeline whose stream has ended.
    pub fn fail_pipelined(&mut self, route: Route, failure: Failure) {
        for index in self.entries.clone() {
            if self.calls[index as usize].route() == Some(route) {
                self.end(index, Err(failure));
            }
        }
    }

    /// Frees a call right away, so that a duplicate response to it is ignored.
    pub fn end(&mut self, index: u32, outcome: Result<Reply, Failure>) {
        self.calls[index as usize].end();
        self.ended.push(Completed { index, outcome, at_ns: self.now_ns });
    }
}

/// The failure of the operations on a Pipeline that ended with this status.
pub fn pipeline_failure(status: Option<Result<(), Failure>>) -> Failure {
    match status {
        Some(Err(failure)) => failure,
        Some(Ok(())) | None => Failure::of(ErrorKind::ConnectionLost),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::routing::Routing;

    #[test]
    fn a_failed_pipeline_ends_no_call_of_another_client() {
        let route = Route { link: 0, stream: 1 };
        let mut calls = [0, 1, 2].map(Call::new);
        for call in &mut calls {
            call.begin(call.op, 0, 0, 0);
            call.sent(route, 0);
        }
        let (shared, ended) = (&Shared::new(Routing::any_of(&[])), &mut Vec::new());
        let mut completions = Completions { calls: &mut calls, entries: 1..2, ended, shared, now_ns: 0 };
        completions.fail_pipelined(route, pipeline_failure(None));
        assert_eq!(calls.map(|call| call.is_idle()), [false, true, false]);
    }
}
