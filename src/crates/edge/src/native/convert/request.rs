//! Validates the messages of clients, and converts them to requests to one shard.
//!
//! Invariants:
//! - A converted request is within the limits that the state machine checks again, and belongs to a single
//!   shard.
//! - Keys and values are not copied: they remain slices of the message.

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision, Sequence, SessionId, ShardId};
use distribkv_base::slot;
use distribkv_client::wire::v1;
use distribkv_shard::route::call::{Consistency, Request};
use distribkv_state::kv::{
    Change, Command, Comparison, Condition, Limits, Operation, Previous, Query, Reads, Refusal, RequestId,
    Target, Txn, Write, Writes, session_shard,
};

use crate::grpc::{Code, Status};

/// The most bytes of a key in a status message.
const SHOWN_KEY_BYTES_MAX: usize = 64;

/// The limits for requests.
pub(crate) struct Bounds<'a> {
    /// The limits of keys, values and Txns.
    pub(crate) limits: &'a Limits,
    pub(crate) shards: u32,
}

impl Bounds<'_> {
    pub(super) fn shard_of(&self, key: &[u8]) -> ShardId {
        slot::shard_of_key(key, self.shards)
    }

    pub(super) fn checked_query(
        &self,
        shard: ShardId,
        query: Query,
        consistency: Consistency,
    ) -> Result<ShardRequest, Status> {
        query.check(self.limits).map_err(|refusal| Status::of_refusal(&refusal))?;
        Ok(ShardRequest { shard, request: Request::Query { query, consistency } })
    }

    fn checked_command(&self, shard: ShardId, command: Command) -> Result<ShardRequest, Status> {
        command.check(self.limits).map_err(|refusal| Status::of_refusal(&refusal))?;
        Ok(ShardRequest { shard, request: Request::Command(command) })
    }

    /// Returns a command for the session's shard. If that shard does not exist, the session was never
    /// opened.
    fn session_command(&self, session: SessionId, command: Command) -> Result<ShardRequest, Status> {
        let shard = session_shard(session);
        if shard.0 >= self.shards {
            return Err(Status::of_refusal(&Refusal::SessionExpired));
        }
        self.checked_command(shard, command)
    }
}

#[derive(Clone)]
pub(crate) struct ShardRequest {
    pub(crate) shard: ShardId,
    pub(crate) request: Request,
}

pub(crate) fn get(message: v1::GetRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let consistency = consistency(message.consistency)?;
    let shard = bounds.shard_of(&message.key);
    bounds.checked_query(shard, Query::Get { key: message.key }, consistency)
}

pub(crate) fn put(message: v1::PutRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let shard = bounds.shard_of(&message.key);
    let write = Write::Put {
        key: message.key,
        value: message.value,
        if_mod_revision: message.if_mod_revision.map(Revision),
        return_previous: previous(message.return_previous),
    };
    bounds.checked_command(shard, Command::Write { id: message.id.map(request_id), write })
}

pub(crate) fn append(message: v1::AppendRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let shard = bounds.shard_of(&message.key);
    let write = Write::Append {
        key: message.key,
        value: message.value,
        if_mod_revision: message.if_mod_revision.map(Revision),
    };
    bounds.checked_command(shard, Command::Write { id: message.id.map(request_id), write })
}

pub(crate) fn delete(message: v1::DeleteRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let shard = bounds.shard_of(&message.key);
    let write = Write::Delete {
        key: message.key,
        if_mod_revision: message.if_mod_revision.map(Revision),
        return_previous: previous(message.return_previous),
    };
    bounds.checked_command(shard, Command::Write { id: message.id.map(request_id), write })
}

/// Converts a Txn. One that only reads and has no RequestId becomes a query, which is not written to the
/// log.
pub(crate) fn txn(message: v1::TxnRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let limit = bounds.limits.txn_operations_max;
    let operations = message.then.len().max(message.otherwise.len());
    if operations > limit {
        return Err(Status::limit("a branch", format_args!("{operations} operations"), limit));
    }
    let conditions = message.conditions.into_iter().map(condition).collect::<Result<Vec<_>, _>>()?;
    let then = branch(message.then)?;
    let otherwise = branch(message.otherwise)?;
    let txn = Txn { conditions, then, otherwise };
    let shard = shard_of_txn(&txn, bounds)?;
    if message.id.is_some() {
        let command = Command::Write { id: message.id.map(request_id), write: Write::Txn(txn) };
        return bounds.checked_command(shard, command);
    }
    match txn.into_read() {
        Ok(read) => bounds.checked_query(shard, Query::Txn(read), Consistency::Linearizable),
        Err(txn) => bounds.checked_command(shard, Command::Write { id: None, write: Write::Txn(txn) }),
    }
}

/// Converts an operation of a Pipeline or a Batch.
pub(crate) fn operation(message: Option<v1::Operation>, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    use v1::operation::Operation as Kind;
    match message.and_then(|message| message.operation) {
        Some(Kind::Get(message)) => get(message, bounds),
        Some(Kind::Put(message)) => put(message, bounds),
        Some(Kind::Append(message)) => append(message, bounds),
        Some(Kind::Delete(message)) => delete(message, bounds),
        Some(Kind::Txn(message)) => txn(message, bounds),
        None => Err(Status::invalid("an empty operation in a Pipeline or a Batch")),
    }
}

pub(crate) fn open(message: v1::OpenSessionRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    // The key only selects the shard, but an invalid key is still a mistake.
    let key_check = Query::Get { key: message.key.clone() }.check(bounds.limits);
    key_check.map_err(|refusal| Status::of_refusal(&refusal))?;
    let shard = bounds.shard_of(&message.key);
    bounds.checked_command(shard, Command::OpenSession { ttl_ms: message.ttl_ms })
}

pub(crate) fn keep_alive(message: v1::KeepAliveRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let session = SessionId(message.session);
    let acknowledged = Sequence(message.acknowledged);
    bounds.session_command(session, Command::KeepAlive { session, acknowledged })
}

pub(crate) fn close(message: v1::CloseSessionRequest, bounds: &Bounds<'_>) -> Result<ShardRequest, Status> {
    let session = SessionId(message.session);
    bounds.session_command(session, Command::CloseSession { session })
}

pub(crate) fn transfer(
    message: v1::TransferLeadershipRequest,
    bounds: &Bounds<'_>,
) -> Result<ShardRequest, Status> {
    if message.shard >= bounds.shards {
        let text = format!("there is no shard {}: the last one is {}", message.shard, bounds.shards - 1);
        return Err(Status::invalid(text));
    }
    let to = (message.to != 0).then_some(NodeId(message.to));
    Ok(ShardRequest { shard: ShardId(message.shard), request: Request::Transfer { to } })
}

/// Joins the requests of one shard to a batch.
pub(crate) fn joined(
    requests: impl ExactSizeIterator<Item = Result<Request, Status>>,
    id: Option<RequestId>,
) -> Result<Request, Status> {
    let count = requests.len();
    let (mut writes, mut reads, mut common) = (Vec::new(), Vec::new(), None);
    for request in requests {
        match request? {
            Request::Command(Command::Write { id: None, write }) if reads.is_empty() => {
                writes.reserve(count - writes.len());
                writes.push(Change::Write(write));
            }
            Request::Command(Command::Batch { id: None, writes: own }) if reads.is_empty() => {
                writes.extend_from_slice(&own.0)
            }
            Request::Query { query, consistency } if writes.is_empty() && id.is_none() => {
                if *common.get_or_insert(consistency) != consistency {
                    return Err(Status::invalid("the reads of a ShardBatch must have one consistency"));
                }
                reads.reserve(count - reads.len());
                reads.push(query);
            }
            Request::Command(Command::Write { id: Some(_), .. } | Command::Batch { id: Some(_), .. }) => {
                return Err(Status::invalid("an operation in a ShardBatch must not set id"));
            }
            _ => return Err(Status::invalid("a ShardBatch has either writes, or reads and no id")),
        }
    }
    Ok(match common {
        Some(consistency) => Request::Query { query: Query::Batch(Reads(reads.into())), consistency },
        None => Request::Command(Command::Batch { id, writes: Writes(writes.into()) }),
    })
}

/// Converts the consistency of a read.
pub(crate) fn consistency(number: i32) -> Result<Consistency, Status> {
    match v1::Consistency::try_from(number) {
        Ok(v1::Consistency::Linearizable) => Ok(Consistency::Linearizable),
        Ok(v1::Consistency::Stale) => Ok(Consistency::Stale),
        Err(_) => Err(Status::invalid(format!("unknown consistency {number}"))),
    }
}

pub(crate) fn request_id(message: v1::RequestId) -> RequestId {
    RequestId {
        session: SessionId(message.session),
        sequence: Sequence(message.sequence),
        acknowledged: Sequence(message.acknowledged),
    }
}

fn previous(is_wanted: bool) -> Previous {
    if is_wanted { Previous::Return } else { Previous::Omit }
}

fn condition(message: v1::Condition) -> Result<Condition, Status> {
    use v1::condition::{Comparison as Kind, Target as Of};
    let comparison = match Kind::try_from(message.comparison) {
        Ok(Kind::Equal) => Comparison::Equal,
        Ok(Kind::NotEqual) => Comparison::NotEqual,
        Ok(Kind::Less) => Comparison::Less,
        Ok(Kind::Greater) => Comparison::Greater,
        Err(_) => return Err(Status::invalid(format!("unknown comparison {}", message.comparison))),
    };
    let target = match message.target {
        Some(Of::Version(version)) => Target::Version(version),
        Some(Of::CreateRevision(revision)) => Target::CreateRevision(Revision(revision)),
        Some(Of::ModRevision(revision)) => Target::ModRevision(Revision(revision)),
        Some(Of::Value(value)) => Target::Value(value),
        None => return Err(Status::invalid("a condition without a target")),
    };
    Ok(Condition { key: message.key, comparison, target })
}

fn branch(messages: Vec<v1::Operation>) -> Result<Vec<Operation>, Status> {
    messages.into_iter().map(txn_operation).collect()
}

fn txn_operation(message: v1::Operation) -> Result<Operation, Status> {
    use v1::operation::Operation as Kind;
    match message.operation {
        Some(Kind::Get(get)) if get.consistency == 0 => Ok(Operation::Get { key: get.key }),
        Some(Kind::Put(put)) if put.id.is_none() && put.if_mod_revision.is_none() => {
            let return_previous = previous(put.return_previous);
            Ok(Operation::Put { key: put.key, value: put.value, return_previous })
        }
        Some(Kind::Append(append)) if append.id.is_none() && append.if_mod_revision.is_none() => {
            Ok(Operation::Append { key: append.key, value: append.value })
        }
        Some(Kind::Delete(delete)) if delete.id.is_none() && delete.if_mod_revision.is_none() => {
            Ok(Operation::Delete { key: delete.key, return_previous: previous(delete.return_previous) })
        }
        Some(Kind::Txn(_)) => Err(Status::invalid("a Txn within a Txn")),
        Some(Kind::Get(_) | Kind::Put(_) | Kind::Append(_) | Kind::Delete(_)) => {
            Err(Status::invalid("an operation in a Txn must not set id, consistency or if_mod_revision"))
        }
        None => Err(Status::invalid("an empty operation in a Txn")),
    }
}

/// Returns the shard of a Txn. All its keys have to belong to it.
fn shard_of_txn(txn: &Txn, bounds: &Bounds<'_>) -> Result<ShardId, Status> {
    let of_conditions = txn.conditions.iter().map(|condition| &condition.key);
    let of_operations = txn.then.iter().chain(&txn.otherwise).map(Operation::key);
    let mut keys = of_conditions.chain(of_operations);
    let Some(first) = keys.next() else {
        return Err(Status::invalid("a Txn must have at least one key"));
    };
    let shard = bounds.shard_of(first);
    match keys.find(|key| bounds.shard_of(key) != shard) {
        None => Ok(shard),
        Some(other) => Err(cross_shard(first, shard, other, bounds.shard_of(other))),
    }
}

fn cross_shard(first: &Bytes, first_shard: ShardId, other: &Bytes, other_shard: ShardId) -> Status {
    let text = format!(
        "the keys of a Txn must belong to one shard, but key \"{}\" is in shard {first_shard} and key \
         \"{}\" in shard {other_shard}; use the same {{tag}} in both keys, as in \"{{user1}}:name\"",
        shown(first),
        shown(other),
    );
    Status::new(Code::InvalidArgument, v1::Reason::CrossShard, text)
}

fn shown(key: &Bytes) -> String {
    let part = &key[..key.len().min(SHOWN_KEY_BYTES_MAX)];
    let dots = if part.len() < key.len() { "…" } else { "" };
    format!("{}{dots}", part.escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;
    use v1::condition::{Comparison as Kind, Target as Of};
    use v1::operation::Operation as Op;

    const BOUNDS: Bounds<'static> = Bounds { limits: &Limits::DEFAULT, shards: 8 };

    fn get() -> v1::GetRequest {
        v1::GetRequest { key: "k".into(), ..Default::default() }
    }

    fn put() -> v1::PutRequest {
        v1::PutRequest { key: "k".into(), value: "v".into(), return_previous: true, ..Default::default() }
    }

    fn operations(operations: &[Op]) -> Vec<v1::Operation> {
        operations.iter().map(|one| v1::Operation { operation: Some(one.clone()) }).collect()
    }

    fn convert_txn(message: v1::TxnRequest) -> Result<Request, String> {
        txn(message, &BOUNDS).map(|converted| converted.request).map_err(|status| status.to_string())
    }

    #[test]
    fn conditions_are_converted() {
        let comparisons = [
            (Kind::Equal, Comparison::Equal),
            (Kind::NotEqual, Comparison::NotEqual),
            (Kind::Less, Comparison::Less),
            (Kind::Greater, Comparison::Greater),
        ];
        let targets = [
            (Of::Version(3), Target::Version(3)),
            (Of::CreateRevision(4), Target::CreateRevision(Revision(4))),
            (Of::ModRevision(5), Target::ModRevision(Revision(5))),
            (Of::Value("v".into()), Target::Value("v".into())),
        ];
        let key = Bytes::from_static(b"k");
        for (sent, comparison) in comparisons {
            for (of, target) in targets.clone() {
                let message = v1::Condition { key: key.clone(), comparison: sent.into(), target: Some(of) };
                let expected = Condition { key: key.clone(), comparison, target };
                assert!(matches!(condition(message), Ok(made) if made == expected), "{expected:?}");
            }
        }
        let unknown = v1::Condition { comparison: 9, target: Some(Of::Version(0)), ..Default::default() };
        let bare = v1::Condition { key, ..Default::default() };
        for (message, expected) in [(unknown, "comparison 9"), (bare, "without a target")] {
            let refused = condition(message).err().map(|status| status.to_string()).unwrap_or_default();
            assert!(refused.contains(expected), "{refused}");
        }
    }

    #[test]
    fn a_txn_with_an_id_or_a_write_is_a_command() {
        let (id, then) = (Some(v1::RequestId { session: 5, sequence: 2, acknowledged: 1 }), Op::Get(get()));
        let read = v1::TxnRequest { then: operations(&[then]), ..Default::default() };
        assert!(matches!(convert_txn(read.clone()), Ok(Request::Query { .. })));
        let Ok(Request::Command(Command::Write { id: txn_id, .. })) =
            convert_txn(v1::TxnRequest { id, ..read })
        else {
            panic!("a Txn with an id must be a command")
        };
        let (session, sequence, acknowledged) = (SessionId(5), Sequence(2), Sequence(1));
        assert_eq!(txn_id, Some(RequestId { session, sequence, acknowledged }));
        let write = v1::TxnRequest { otherwise: operations(&[Op::Put(put())]), ..Default::default() };
        let Ok(Request::Command(Command::Write { id: None, write: Write::Txn(made) })) = convert_txn(write)
        else {
            panic!("a Txn with a write must be a command")
        };
        let (key, value, return_previous) = ("k".into(), "v".into(), Previous::Return);
        assert_eq!(made.otherwise, [Operation::Put { key, value, return_previous }]);
    }

    #[test]
    fn operations_in_a_txn_have_no_id_or_condition() {
        let id = || Some(v1::RequestId { session: 5, sequence: 2, acknowledged: 1 });
        let (key, if_mod_revision) = (Bytes::from_static(b"k"), Some(1));
        let append = v1::AppendRequest { key: key.clone(), ..Default::default() };
        let delete = v1::DeleteRequest { key, ..Default::default() };
        let bad = [
            Op::Get(v1::GetRequest { consistency: v1::Consistency::Stale.into(), ..get() }),
            Op::Put(v1::PutRequest { id: id(), ..put() }),
            Op::Put(v1::PutRequest { if_mod_revision, ..put() }),
            Op::Append(v1::AppendRequest { id: id(), ..append.clone() }),
            Op::Append(v1::AppendRequest { if_mod_revision, ..append }),
            Op::Delete(v1::DeleteRequest { id: id(), ..delete.clone() }),
            Op::Delete(v1::DeleteRequest { if_mod_revision, ..delete }),
            Op::Txn(v1::TxnRequest::default()),
        ];
        for one in bad {
            let then = operations(&[Op::Get(get()), one.clone()]);
            let refused = convert_txn(v1::TxnRequest { then, ..Default::default() });
            assert!(refused.as_ref().is_err_and(|message| message.contains("Txn")), "{one:?}: {refused:?}");
        }
        let nameless = vec![v1::Operation { operation: None }];
        assert!(convert_txn(v1::TxnRequest { then: nameless, ..Default::default() }).is_err());
        assert!(convert_txn(v1::TxnRequest::default()).is_err(), "a Txn without keys has no shard");
    }
}
