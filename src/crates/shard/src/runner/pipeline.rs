//! A stream of ordered calls, for a client that pipelines them; see
//! [`outgoing_streams`](crate::calls::outgoing_streams).

use std::task::{Context, Poll};

use distribkv_base::ids::ShardId;
use distribkv_env::signal::Answers;
use distribkv_env::{Env, Instant};

use crate::calls::{NewCall, Outcome, known};
use crate::route::call::{Answered, Failure, Request};
use crate::runner::Runner;

/// A stream of calls that take effect on each shard in the order of their submission.
pub struct Pipeline<E: Env> {
    runner: Runner<E>,
    stream: u64,
    answers: Answers<Outcome>,
}

impl<E: Env> Pipeline<E> {
    pub(super) fn new(runner: Runner<E>) -> Self {
        let stream = runner.core.borrow_mut().routes.calls_mut().open_stream();
        Self { runner, stream, answers: Answers::default() }
    }

    /// Sends a call. Its answer has this number.
    pub fn submit(&self, number: u64, shard: ShardId, request: Request, deadline: Instant) {
        let sender = self.answers.sender(number);
        self.runner.start(NewCall { shard, request, deadline, stream: Some(self.stream), sender });
    }

    /// Sends a call outside of the order. Its answer arrives among those of the stream.
    #[doc(hidden)]
    pub fn submit_unordered(&self, number: u64, shard: ShardId, request: Request, deadline: Instant) {
        let sender = self.answers.sender(number);
        self.runner.start(NewCall { shard, request, deadline, stream: None, sender });
    }

    /// Polls for the next answer, in order of arrival.
    pub fn poll_answer(&self, context: &mut Context<'_>) -> Poll<(u64, Result<Answered, Failure>)> {
        self.answers.poll_next(context).map(|(number, outcome)| (number, known(outcome)))
    }
}

impl<E: Env> Drop for Pipeline<E> {
    fn drop(&mut self) {
        self.runner.core.borrow_mut().routes.calls_mut().end_stream(self.stream);
    }
}
