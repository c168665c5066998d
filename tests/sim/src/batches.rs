//! Converts between the workload's calls and the messages of a client with concurrent calls.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision, SessionId, ShardId, Term};
use distribkv_client::status;
use distribkv_client::tracker::{Operation, Outgoing, Reply};
use distribkv_client::wire::v1;
use distribkv_client::{Answer, AttemptId, Event, Request};
use distribkv_shard::route::call::{Answered, Body};
use distribkv_state::kv::{self, Previous, Query, QueryAnswer, Write};
use prost::Message as _;

use crate::clerk::Payload;
use crate::edges::{self, BATCH, CLOSE, KEEP_ALIVE, OPEN};

pub fn operation(payload: Payload) -> Operation {
    let (id, number) = (None, |revision: Option<Revision>| revision.map(|revision| revision.0));
    match payload {
        Payload::Query(Query::Get { key }) => Operation::Get(v1::GetRequest { key, ..Default::default() }),
        Payload::Write(Write::Put { key, value, if_mod_revision, return_previous }) => {
            let (if_mod_revision, return_previous) =
                (number(if_mod_revision), return_previous == Previous::Return);
            Operation::Put(v1::PutRequest { id, key, value, if_mod_revision, return_previous })
        }
        Payload::Write(Write::Append { key, value, if_mod_revision }) => {
            Operation::Append(v1::AppendRequest { id, key, value, if_mod_revision: number(if_mod_revision) })
        }
        Payload::Write(Write::Delete { key, if_mod_revision, return_previous }) => {
            let (if_mod_revision, return_previous) =
                (number(if_mod_revision), return_previous == Previous::Return);
            Operation::Delete(v1::DeleteRequest { id, key, if_mod_revision, return_previous })
        }
        other => unreachable!("the workload has no {other:?}"),
    }
}

/// The Batch for a group of attempts.
pub fn request(members: &[Outgoing]) -> edges::Request {
    let operations = members.iter().map(|member| stamped(&member.request)).collect();
    edges::Request::new("clerk", BATCH, &v1::BatchRequest { operations, unordered: true })
}

/// The call for a request that opens, renews or closes a session.
pub fn session_request(request: &Request<Payload>) -> Option<edges::Request> {
    Some(match request.clone() {
        Request::Open { key, ttl } => edges::Request::new(
            "clerk",
            OPEN,
            &v1::OpenSessionRequest { key, ttl_ms: ttl.as_millis() as u64 },
        ),
        Request::KeepAlive { session, acknowledged } => {
            let message = v1::KeepAliveRequest { session: session.0, acknowledged: acknowledged.0 };
            edges::Request::new("clerk", KEEP_ALIVE, &message)
        }
        Request::Close { session } => {
            edges::Request::new("clerk", CLOSE, &v1::CloseSessionRequest { session: session.0 })
        }
        Request::Call { .. } | Request::Shards => return None,
    })
}

/// Decodes the answer to such a call.
pub fn session_answer(path: &str, answer: Bytes) -> Answer<Box<Reply>> {
    match path {
        OPEN => {
            let opened = v1::OpenSessionResponse::decode(answer).expect("the edge has encoded it");
            let ttl = Duration::from_millis(opened.ttl_ms);
            Answer::Opened { session: SessionId(opened.session), ttl, shard: ShardId(opened.shard) }
        }
        KEEP_ALIVE => {
            let kept = v1::KeepAliveResponse::decode(answer).expect("the edge has encoded it");
            Answer::KeptAlive { ttl: Duration::from_millis(kept.ttl_ms) }
        }
        _ => Answer::Closed,
    }
}

fn stamped(request: &Request<Arc<Operation>>) -> v1::Operation {
    use v1::operation::Operation as Of;
    let Request::Call { payload, stamp } = request else { unreachable!("only calls are combined") };
    let id = stamp.map(|stamp| v1::RequestId {
        session: stamp.session.0,
        sequence: stamp.sequence.0,
        acknowledged: stamp.acknowledged.0,
    });
    let operation = match Operation::clone(payload) {
        Operation::Get(it) => Of::Get(it),
        Operation::Put(it) => Of::Put(v1::PutRequest { id, ..it }),
        Operation::Append(it) => Of::Append(v1::AppendRequest { id, ..it }),
        Operation::Delete(it) => Of::Delete(v1::DeleteRequest { id, ..it }),
        other => unreachable!("the workload has no {other:?}"),
    };
    v1::Operation { operation: Some(operation) }
}

/// The end of each attempt of a Batch. `None`: the call has ended without an answer.
pub fn events(attempts: &[AttemptId], answer: Option<Bytes>) -> Vec<Event<Box<Reply>>> {
    let Some(answer) = answer else {
        return attempts.iter().map(|attempt| failure(*attempt, 0, None)).collect();
    };
    let outcomes = v1::BatchResponse::decode(answer).expect("the edge has encoded it").outcomes;
    assert_eq!(outcomes.len(), attempts.len(), "each operation has an outcome");
    attempts.iter().zip(outcomes).map(|(attempt, outcome)| event(*attempt, outcome)).collect()
}

fn event(attempt: AttemptId, outcome: v1::BatchOutcome) -> Event<Box<Reply>> {
    use v1::operation_result::Result as Of;
    let reply = match outcome.outcome.expect("an outcome is never empty") {
        v1::batch_outcome::Outcome::Error(error) => {
            return failure(attempt, error.code, Some(&error.encode_to_vec()));
        }
        v1::batch_outcome::Outcome::Result(result) => match result.result.expect("a result is never empty") {
            Of::Get(it) => Reply::Get(it),
            Of::Put(it) => Reply::Put(it),
            Of::Append(it) => Reply::Append(it),
            Of::Delete(it) => Reply::Delete(it),
            Of::Txn(it) => Reply::Txn(it),
        },
    };
    let served_by = Some(answered(reply.clone()).node);
    Event::Answered { attempt, answer: Answer::Call { served_by, answer: Box::new(reply) } }
}

/// The end of an attempt with this status. Without the trailer it is lost.
pub fn failure(attempt: AttemptId, code: i32, trailer: Option<&[u8]>) -> Event<Box<Reply>> {
    status::judge(code, "no answer", trailer).event(attempt)
}

pub fn answered(reply: Reply) -> Answered {
    use Reply as Of;
    let (header, body) = match reply {
        Of::Get(v1::GetResponse { header, kv }) => (header, Body::Query(QueryAnswer::Get(kv.map(key_value)))),
        Of::Put(v1::PutResponse { header, succeeded, previous, version }) => {
            (header, Body::Command(kv::Answer::Put { succeeded, previous: previous.map(key_value), version }))
        }
        Of::Append(v1::AppendResponse { header, succeeded, length, version }) => {
            (header, Body::Command(kv::Answer::Append { succeeded, length, version }))
        }
        Of::Delete(v1::DeleteResponse { header, succeeded, existed, previous }) => (
            header,
            Body::Command(kv::Answer::Delete { succeeded, existed, previous: previous.map(key_value) }),
        ),
        other => unreachable!("the workload has no {other:?}"),
    };
    let header = header.expect("a result has a header");
    let (node, shard) = (NodeId(header.node_id), ShardId(header.shard));
    Answered { node, shard, term: Term(header.term), revision: Revision(header.revision), body }
}

fn key_value(kv: v1::KeyValue) -> kv::KeyValue {
    kv::KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: Revision(kv.create_revision),
        mod_revision: Revision(kv.mod_revision),
        version: kv.version,
    }
}
