//! A watch that survives the failure of its node.
//!
//! Invariant: every event before `request.start_revision` has been returned, and no other. A response holds
//! whole revisions, so a new stream from that revision neither loses nor repeats an event. All events
//! belong to one [`History`].

use std::time::Duration;

use futures_lite::stream::{self, StreamExt as _};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Status, Streaming};

use crate::error::Error;
use crate::keyspace::caller::{Access, Answered, Caller};
use crate::keyspace::history::{History, other_history};
use crate::wire::etcdserverpb as pb;
use crate::wire::mvccpb::Event;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;

/// An idle watcher asks for the current revision this often. Otherwise it would resume at the revision of its
/// last event, which may long be compacted.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a stream has ended.
const RESUME_DELAY: Duration = Duration::from_millis(50);

/// Why a watcher returned no events.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The next events have been compacted. Scan the keys again, and watch from the revision after the
    /// scan's.
    #[error("the history before revision {revision} is compacted")]
    Compacted {
        /// The oldest revision from which a watch can start.
        revision: i64,
    },
    /// No node accepted the watch within the Clerk's timeout. Nothing is lost: the next call tries again.
    /// With [`Error::ChangeRequest`] the watch was refused, or the endpoints have another history now.
    #[error("{0}")]
    Failed(Error),
}

/// The changes of a key or a range, in order and each once. Dropping it ends the watch.
pub struct Watcher {
    caller: Caller,
    request: pb::WatchCreateRequest,
    stream: Option<Answered<WatchStream>>,
    /// When the next progress request is due; without a stream, the next attempt to open one.
    due: Instant,
    history: History,
    /// The history is known to have reached this revision.
    reached: i64,
    /// Set for good when the revision of the cluster has gone back.
    is_rolled_back: bool,
}

struct WatchStream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    created: pb::ResponseHeader,
    /// Whether it has another history. It then only serves to find out whether the revision is compacted.
    is_foreign: bool,
}

impl Watcher {
    pub(super) async fn start(caller: Caller, request: pb::WatchCreateRequest) -> Result<Self, Error> {
        let mut request = pb::WatchCreateRequest { watch_id: 0, progress_notify: false, ..request };
        let mut history = History::default();
        if request.start_revision <= 0 {
            let now = read_revision(&caller, &request).await?;
            history.accepts(now.identity, now.response.header);
            request.start_revision = now.response.header.unwrap_or_default().revision.saturating_add(1);
        }
        let mut watcher = Self {
            caller,
            request,
            stream: None,
            due: Instant::now(),
            history,
            reached: 0,
            is_rolled_back: false,
        };
        watcher.resume().await?;
        watcher.caller.discover_members().await;
        watcher.due = Instant::now() + PROGRESS_INTERVAL;
        Ok(watcher)
    }

    /// Opens a stream, and checks that it continues the history.
    async fn resume(&mut self) -> Result<(), Error> {
        let mut stream = open(&self.caller, &self.request).await?;
        let created = stream.response.created;
        let is_same = self.history.accepts(stream.identity, Some(created));
        // A header without an id comes from a proxy, and need not have the current revision.
        let revision = if created.cluster_id == 0 { 0 } else { created.revision };
        if is_same && revision < self.reached {
            // Either the node is behind, or the cluster has lost revisions and kept its ids, as etcd does.
            let now = read_revision(&self.caller, &self.request).await?.response;
            self.is_rolled_back |= now.header.unwrap_or_default().revision < self.reached;
        }
        stream.response.is_foreign = !is_same || self.is_rolled_back;
        if !stream.response.is_foreign {
            self.reached = self.reached.max(revision);
        } else if revision < self.request.start_revision {
            return Err(other_history(&stream.address));
        }
        self.stream = Some(stream);
        Ok(())
    }

    /// The revision at which a new watch continues this one.
    #[must_use]
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Waits for the events of one or more whole revisions. It is safe to cancel, as in `select!`.
    pub async fn next(&mut self) -> Result<Vec<Event>, WatchError> {
        loop {
            let Some(response) = self.receive().await.map_err(WatchError::Failed)? else { continue };
            if response.compact_revision > 0 {
                self.stream = None;
                return Err(WatchError::Compacted { revision: response.compact_revision });
            }
            if let Some(stream) = self.stream.take_if(|stream| stream.response.is_foreign) {
                return Err(WatchError::Failed(other_history(&stream.address)));
            }
            let complete_until = match response.events.last() {
                Some(event) => event.kv.as_ref().map_or(0, |kv| kv.mod_revision),
                None => response.header.unwrap_or_default().revision,
            };
            self.reached = self.reached.max(complete_until);
            self.request.start_revision = self.next_revision().max(complete_until.saturating_add(1));
            if !response.events.is_empty() {
                return Ok(response.events);
            }
        }
    }

    /// Waits for a response of the current stream, and returns `None` when that ends. It is for callers that
    /// check the history before they resume, and must not be mixed with [`Self::next`].
    #[doc(hidden)]
    pub async fn next_of_stream(&mut self) -> Option<pb::WatchResponse> {
        while self.stream.is_some() {
            if let Ok(Some(response)) = self.receive().await {
                return Some(response);
            }
        }
        None
    }

    /// Ends the watch, and sends later calls to another node.
    #[doc(hidden)]
    pub fn abandon(self) {
        if let Some(stream) = &self.stream {
            self.caller.avoid(&stream.address);
        }
    }

    /// Takes one step: opens a stream, asks for progress, abandons a broken stream, or returns a response.
    async fn receive(&mut self) -> Result<Option<pb::WatchResponse>, Error> {
        let Some(Answered { address, response: stream, .. }) = &mut self.stream else {
            sleep_until(self.due).await;
            self.resume().await?;
            return Ok(None);
        };
        let received = timeout_at(self.due, stream.responses.message()).await;
        self.due = Instant::now() + PROGRESS_INTERVAL;
        self.caller.follow_members(address);
        match received {
            Ok(Ok(Some(response))) if !response.canceled || response.compact_revision > 0 => {
                stream.is_foreign |= !self.history.accepts(None, response.header);
                return Ok(Some(response));
            }
            // If the cause is permanent, such as a revoked permission, the next stream is refused with it.
            Ok(_) => {
                self.caller.avoid(address);
                self.stream = None;
                self.due = Instant::now() + RESUME_DELAY;
            }
            Err(_) => {
                let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
                // A full queue holds a progress request already.
                let _ = stream.requests.try_send(pb::WatchRequest { request_union });
            }
        }
        Ok(None)
    }
}

/// A linearizable read defines the current revision, because a node's own revision may be behind.
async fn read_revision(
    caller: &Caller,
    watch: &pb::WatchCreateRequest,
) -> Result<Answered<pb::RangeResponse>, Error> {
    let key = watch.key.clone().max("\0".into());
    caller.range(pb::RangeRequest { key, count_only: true, ..Default::default() }).await
}

/// Opens a stream on any node, and waits until the node has created the watcher.
async fn open(caller: &Caller, create: &pb::WatchCreateRequest) -> Result<Answered<WatchStream>, Error> {
    let send = |channel, request: Request<pb::WatchRequest>| async move {
        let (requests, mut queue) = mpsc::channel(1);
        let later = stream::poll_fn(move |context| queue.poll_recv(context));
        let request = request.map(|first| stream::once(first).chain(later));
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut response = client.watch(request).await?;
        match response.get_mut().message().await? {
            Some(first) if first.canceled => Err(Status::invalid_argument(first.cancel_reason)),
            Some(first) => {
                let created = first.header.unwrap_or_default();
                Ok(response.map(|responses| WatchStream { requests, responses, created, is_foreign: false }))
            }
            None => Err(Status::unavailable("the stream ended")),
        }
    };
    let request_union = Some(RequestUnion::CreateRequest(create.clone()));
    caller.call_with_address(Access::Read, pb::WatchRequest { request_union }, send).await
}
