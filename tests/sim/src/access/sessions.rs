//! Clients that use one session each, through all methods and nodes, until a node reports its end.
//!
//! Checks:
//! - After that report, the shard refuses a write of the session that a node has accepted earlier. Such a
//!   *held* write has the shard's own id of the session, so the client sends it past the edge.
//! - Only a switch of access control ends a session. Another user cannot use it or end it.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Sequence, SessionId};
use distribkv_base::level::Level;
use distribkv_client::shard_batch;
use distribkv_client::wire::v1;
use distribkv_edge::Store as _;
use distribkv_shard::route::call::{self, FailureKind};
use distribkv_state::auth::{ROOT, SessionKey};
use distribkv_state::kv::{Command, Previous, Refusal, RequestId, Write, session_shard};
use prost::Message as _;

use super::{Context, PIPELINE, USER};
use crate::edges::{BATCH, CLOSE, KEEP_ALIVE, OPEN, Request};
use crate::marks::Mark;

pub(super) const CLIENTS: u32 = 3;
/// No run lasts this long.
const TTL_MS: u64 = 3_600_000;
const HELD_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

struct Session<'a> {
    context: &'a Context,
    key: Bytes,
    id: u64,
    /// The number of switches before its Open. `None`: a change was in progress.
    switches: Option<u64>,
}

enum Reply {
    Served(Bytes),
    Ended,
    Failed,
}

pub(super) async fn run(context: Rc<Context>, number: u32) {
    while !context.is_stopping.get() {
        context.pause(100).await;
        let key = Bytes::from(format!("session/{number}/{}", context.draw(8)));
        let switches = context.settled.get().map(|_| context.switches.get());
        let open = v1::OpenSessionRequest { key: key.clone(), ttl_ms: TTL_MS };
        let Reply::Served(answer) = send(&context, Request::new(ROOT, OPEN, &open)).await else { continue };
        let id = v1::OpenSessionResponse::decode(answer).expect("the edge has encoded it").session;
        if let Err(text) = (Session { context: &context, key, id, switches }).use_until_ended().await {
            context.violation.borrow_mut().get_or_insert(format!("session {id:x} {text}"));
        }
    }
}

impl Session<'_> {
    async fn use_until_ended(&self) -> Result<(), String> {
        let context = self.context;
        let mut sequence = 0;
        while !context.is_stopping.get() {
            // A long pause may span several switches.
            context.pause([100, 100, 300, 2000][context.draw(4)]).await;
            sequence += 1;
            let is_enabled = context.settled.get().is_some_and(|policy| policy.is_enabled);
            let is_foreign = is_enabled && self.is_current() && context.draw(3) == 0;
            let request = self.draw_request(if is_foreign { USER } else { ROOT }, sequence);
            let path = request.path;
            match send(context, request).await {
                Reply::Served(_) if is_foreign && self.is_current() => {
                    return Err(format!("has served {path} for another user"));
                }
                Reply::Ended if is_foreign => context.cluster.marks().set(Mark::ForeignSessionRefused),
                Reply::Ended if self.is_current() => return Err("has ended without a switch".into()),
                Reply::Ended => return self.deliver_held_write(sequence + 1, path).await,
                Reply::Served(_) | Reply::Failed => {}
            }
        }
        Ok(())
    }

    /// Whether no switch has begun since its Open.
    fn is_current(&self) -> bool {
        self.switches == Some(self.context.switches.get())
    }

    fn draw_request(&self, user: &'static str, sequence: u64) -> Request {
        let (session, acknowledged) = (self.id, sequence - 1);
        let id = Some(v1::RequestId { session, sequence, acknowledged });
        let put = v1::PutRequest { id, key: self.key.clone(), ..Default::default() };
        let operation = v1::Operation { operation: Some(v1::operation::Operation::Put(put.clone())) };
        match self.context.draw(6) {
            0 => Request::new(user, "/distribkv.v1.KV/Put", &put),
            1 => Request::new(user, PIPELINE, &v1::PipelineRequest { tag: 1, operation: Some(operation) }),
            2 => {
                Request::new(user, BATCH, &v1::BatchRequest { operations: vec![operation], unordered: true })
            }
            3 => {
                let put = v1::shard_operation::Operation::Put(v1::PutRequest { id: None, ..put });
                let operations = vec![v1::ShardOperation { operation: Some(put) }];
                Request::new(user, shard_batch::PATH, &v1::ShardBatchRequest { id, operations })
            }
            4 if user == USER || !self.is_current() => {
                Request::new(user, CLOSE, &v1::CloseSessionRequest { session })
            }
            _ => Request::new(user, KEEP_ALIVE, &v1::KeepAliveRequest { session, acknowledged }),
        }
    }

    async fn deliver_held_write(&self, sequence: u64, path: &str) -> Result<(), String> {
        let (context, given) = (self.context, SessionId(self.id));
        // The shard's id has a small log index. A wrong key results in a random one of 48 bits.
        let decrypted = context.edges.secrets().map(|secret| SessionKey::of(&secret, ROOT).decrypt(given));
        let session = decrypted.fold(given, Ord::min);
        let id = Some(RequestId { session, sequence: Sequence(sequence), acknowledged: Sequence(0) });
        let write =
            Write::Delete { key: self.key.clone(), if_mod_revision: None, return_previous: Previous::Omit };
        let held = call::Request::Command(Command::Write { id, write });
        match context.cluster.call(context.any_core(), session_shard(session), held, HELD_WRITE_TIMEOUT).await
        {
            Some(Ok(_)) => return Err(format!("has applied a write after {path} had reported its end")),
            Some(Err(failure)) if failure.kind == FailureKind::Refused(Refusal::SessionExpired) => {
                context.cluster.marks().set(Mark::HeldWriteRefused);
                context.checked.update(|count| count + 1);
            }
            Some(Err(_)) | None => {}
        }
        Ok(())
    }
}

/// Calls any node that reports the feature.
async fn send(context: &Context, request: Request) -> Reply {
    let (at, path, trailer) = (context.any_core(), request.path, Rc::clone(&request.error));
    if context.cluster.store(at).is_none_or(|(_, store)| store.level() < Level::ORDERED_SESSION_ENDS) {
        return Reply::Failed;
    }
    let error = match context.call(at, request).await {
        Ok(answer) => match error_within(path, answer.clone()) {
            None => return Reply::Served(answer),
            error => error,
        },
        Err(_) => trailer.take().and_then(|trailer| v1::Error::decode(trailer).ok()),
    };
    if error.is_some_and(|it| it.reason() == v1::Reason::SessionExpired) {
        Reply::Ended
    } else {
        Reply::Failed
    }
}

/// The failure of the only operation of a Pipeline or a Batch.
fn error_within(path: &str, answer: Bytes) -> Option<v1::Error> {
    match path {
        PIPELINE => match v1::PipelineResponse::decode(answer).ok()?.outcome? {
            v1::pipeline_response::Outcome::Error(error) => Some(error),
            v1::pipeline_response::Outcome::Result(_) => None,
        },
        BATCH => match v1::BatchResponse::decode(answer).ok()?.outcomes.pop()?.outcome? {
            v1::batch_outcome::Outcome::Error(error) => Some(error),
            v1::batch_outcome::Outcome::Result(_) => None,
        },
        _ => None,
    }
}
