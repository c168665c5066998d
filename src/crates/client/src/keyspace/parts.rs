//! Reads a range as one stream, which a compaction does not interrupt.

use tonic::{Code, Response, Streaming};

use crate::error::Error;
use crate::keyspace::caller::{Access, Answered, Caller, kv_client};
use crate::keyspace::pages::Pages;
use crate::wire::etcdserverpb::{RangeRequest, RangeStreamResponse};
use crate::wire::mvccpb::KeyValue;

/// The keys of a range at one revision, as one node sends them.
pub struct Parts(Source);

enum Source {
    Stream(Box<Stream>),
    /// The server lacks RangeStream, as etcd before 3.7 does.
    Pages(Box<Pages>),
}

struct Stream {
    caller: Caller,
    /// The part that arrived while the stream was opened.
    first: Option<RangeStreamResponse>,
    rest: Answered<Streaming<RangeStreamResponse>>,
    /// Only the last part has it.
    revision: Option<i64>,
}

impl Parts {
    pub(super) async fn start(caller: Caller, request: RangeRequest) -> Result<Self, Error> {
        let send = |channel, request| async move {
            let mut rest = match kv_client(channel).range_stream(request).await {
                Err(status) if status.code() == Code::Unimplemented => return Ok(Response::new(None)),
                response => response?.into_inner(),
            };
            // A refusal arrives in place of the first part.
            Ok(Response::new(Some((rest.message().await?, rest))))
        };
        let Answered { address, identity, response } =
            caller.call_with_address(Access::Read, request.clone(), send).await?;
        let Some((first, response)) = response else {
            return Ok(Self(Source::Pages(Box::new(Pages::new(caller, request)))));
        };
        let rest = Answered { address, identity, response };
        Ok(Self(Source::Stream(Box::new(Stream { caller, first, rest, revision: None }))))
    }

    /// The revision of the keys. It is known at the latest after the last part.
    #[must_use]
    pub fn revision(&self) -> Option<i64> {
        match &self.0 {
            Source::Stream(stream) => stream.revision,
            Source::Pages(pages) => Some(pages.revision()).filter(|revision| *revision > 0),
        }
    }

    /// Returns the next keys in order, which may be none, and `None` after the last part.
    ///
    /// # Errors
    /// The node failed, sent nothing within the Clerk's timeout, or released the revision. Start a new read.
    pub async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        match &mut self.0 {
            Source::Stream(stream) => stream.next().await,
            Source::Pages(pages) => pages.next().await,
        }
    }
}

impl Stream {
    async fn next(&mut self) -> Result<Option<Vec<KeyValue>>, Error> {
        if self.revision.is_some() {
            return Ok(None);
        }
        let message = match self.first.take() {
            Some(first) => first,
            None => self.caller.receive(&mut self.rest).await?,
        };
        let part = message.range_response.unwrap_or_default();
        self.revision = part.header.map(|header| header.revision);
        Ok(Some(part.kvs))
    }
}
