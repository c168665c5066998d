//! The Batch calls of a [`SimClerk`](crate::clerk::SimClerk), as messages for the product's edge.

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision, ShardId, Term};
use distribkv_client::combiner::Outgoing;
use distribkv_client::status::{self, Verdict};
use distribkv_client::wire::v1;
use distribkv_client::{Answer, AttemptId, Event, Request};
use distribkv_shard::route::call::{Answered, Body};
use distribkv_state::kv::{self, Previous, Query, QueryAnswer, Write};
use prost::Message as _;

use crate::clerk::Payload;
use crate::edges::{self, BATCH};

/// The call for a group of attempts.
pub fn request(members: &[Outgoing<Payload>]) -> edges::Request {
    let operations = members.iter().map(|member| operation(member.request.clone())).collect();
    edges::Request::new("clerk", BATCH, &v1::BatchRequest { operations, unordered: true })
}

fn operation(request: Request<Payload>) -> v1::Operation {
    use v1::operation::Operation as Of;
    let Request::Call { payload, stamp } = request else { unreachable!("only calls are combined") };
    let id = stamp.map(|stamp| v1::RequestId {
        session: stamp.session.0,
        sequence: stamp.sequence.0,
        acknowledged: stamp.acknowledged.0,
    });
    let number = |revision: Option<Revision>| revision.map(|revision| revision.0);
    let operation = match payload {
        Payload::Query(Query::Get { key }) => Of::Get(v1::GetRequest { key, ..Default::default() }),
        Payload::Write(Write::Put { key, value, if_mod_revision, return_previous }) => {
            let (if_mod_revision, return_previous) =
                (number(if_mod_revision), return_previous == Previous::Return);
            Of::Put(v1::PutRequest { id, key, value, if_mod_revision, return_previous })
        }
        Payload::Write(Write::Append { key, value, if_mod_revision }) => {
            Of::Append(v1::AppendRequest { id, key, value, if_mod_revision: number(if_mod_revision) })
        }
        Payload::Write(Write::Delete { key, if_mod_revision, return_previous }) => {
            let (if_mod_revision, return_previous) =
                (number(if_mod_revision), return_previous == Previous::Return);
            Of::Delete(v1::DeleteRequest { id, key, if_mod_revision, return_previous })
        }
        other => unreachable!("the workload has no {other:?}"),
    };
    v1::Operation { operation: Some(operation) }
}

/// The end of each attempt. `None`: the call has ended without an answer.
pub fn events(attempts: &[AttemptId], answer: Option<Bytes>) -> Vec<Event<Answered>> {
    let Some(answer) = answer else {
        let lost = |attempt: &AttemptId| Event::Lost { attempt: *attempt, detail: "no answer".into() };
        return attempts.iter().map(lost).collect();
    };
    let outcomes = v1::BatchResponse::decode(answer).expect("the edge has encoded it").outcomes;
    assert_eq!(outcomes.len(), attempts.len(), "each operation has an outcome");
    attempts.iter().zip(outcomes).map(|(attempt, outcome)| event(*attempt, outcome)).collect()
}

fn event(attempt: AttemptId, outcome: v1::BatchOutcome) -> Event<Answered> {
    match outcome.outcome.expect("an outcome is never empty") {
        v1::batch_outcome::Outcome::Result(result) => {
            let answer = answered(result);
            Event::Answered { attempt, answer: Answer::Call { served_by: Some(answer.node), answer } }
        }
        v1::batch_outcome::Outcome::Error(error) => {
            match status::judge(error.code, "", Some(&error.encode_to_vec())) {
                Verdict::Refused(refusal) => Event::Refused { attempt, refusal },
                Verdict::Unknown { leader, detail } => Event::Unknown { attempt, leader, detail },
                Verdict::Lost { detail } => Event::Lost { attempt, detail },
            }
        }
    }
}

fn answered(result: v1::OperationResult) -> Answered {
    use v1::operation_result::Result as Of;
    let (header, body) = match result.result.expect("a result is never empty") {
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
        Of::Txn(_) => unreachable!("the workload has no Txn"),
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
