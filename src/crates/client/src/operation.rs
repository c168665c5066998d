//! The operations of the Clerk and their answers, as the policy carries them. Of keys and values, this module
//! reads only the keys that routing needs.

use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use prost::Message as _;

use crate::message::{Kind, Route, Stamp};
use crate::wire::v1;

/// The payload and the answer of a call in the policy. They pass many queues, so only pointers are moved.
pub(super) type Payload = Arc<Operation>;
pub(super) type BoxedReply = Box<Reply>;

/// The request of a caller.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    Get(v1::GetRequest),
    Put(v1::PutRequest),
    Append(v1::AppendRequest),
    Delete(v1::DeleteRequest),
    Txn(v1::TxnRequest),
    /// One part of a scan: whole pages until `bytes_max` is reached.
    ScanPart {
        request: v1::ScanRequest,
        bytes_max: usize,
    },
    Shards,
    Transfer(v1::TransferLeadershipRequest),
}

/// The answer to an [`Operation`].
#[derive(Clone, Debug)]
pub(super) enum Reply {
    Get(v1::GetResponse),
    Put(v1::PutResponse),
    Append(v1::AppendResponse),
    Delete(v1::DeleteResponse),
    Txn(v1::TxnResponse),
    ScanPart { kvs: Vec<v1::KeyValue>, ended: StreamEnd },
    Shards(v1::ShardsResponse),
    Transfer(v1::TransferLeadershipResponse),
}

/// Why the client stopped reading a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamEnd {
    /// The node sent all keys.
    Exhausted,
    /// The client has read enough for one part.
    Cut,
}

/// Whether writes are exactly-once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Writes {
    /// Writes use a session: each happens exactly once, however often it is retried.
    #[default]
    ExactlyOnce,
    /// Writes use no session. The first write is faster, but a lost attempt leaves the outcome unknown.
    Unstamped,
}

impl Operation {
    /// How to handle lost attempts.
    pub(super) fn kind(&self, writes: Writes) -> Kind {
        let stale = |consistency: i32| consistency == i32::from(v1::Consistency::Stale);
        match self {
            Self::Get(request) if stale(request.consistency) => Kind::ReadAnywhere,
            Self::Get(_) | Self::ScanPart { .. } | Self::Shards => Kind::Read,
            Self::Txn(request) if only_reads(request) => Kind::Read,
            Self::Put(_) | Self::Append(_) | Self::Delete(_) | Self::Txn(_) => match writes {
                Writes::ExactlyOnce => Kind::Write,
                Writes::Unstamped => Kind::WriteOnce,
            },
            // Not idempotent: a second transfer to "the best follower" would move the leader again.
            Self::Transfer(_) => Kind::WriteOnce,
        }
    }

    /// Which nodes can serve the operation.
    pub(super) fn route(&self) -> Route {
        match self {
            Self::Get(request) => Route::Key(request.key.clone()),
            Self::Put(request) => Route::Key(request.key.clone()),
            Self::Append(request) => Route::Key(request.key.clone()),
            Self::Delete(request) => Route::Key(request.key.clone()),
            Self::Txn(request) => Route::Key(key_of_txn(request)),
            Self::ScanPart { .. } | Self::Shards => Route::Anywhere,
            Self::Transfer(request) => Route::Shard(ShardId(request.shard)),
        }
    }

    /// The size of the request, if it may go into a Batch. An unstamped write with a long result may not: it
    /// could not be repeated if that result does not fit in the answer.
    pub(super) fn combinable_bytes(&self, kind: Kind) -> Option<usize> {
        let (bytes, may_return_values) = match self {
            Self::Get(it) => (it.key.len(), true),
            Self::Put(it) => {
                (it.key.len() + it.value.len(), it.return_previous || it.if_mod_revision.is_some())
            }
            Self::Append(it) => (it.key.len() + it.value.len(), false),
            Self::Delete(it) => (it.key.len(), it.return_previous || it.if_mod_revision.is_some()),
            Self::Txn(it) => (it.encoded_len(), true),
            Self::ScanPart { .. } | Self::Shards | Self::Transfer(_) => return None,
        };
        (kind != Kind::WriteOnce || !may_return_values).then_some(bytes)
    }

    /// Sets the id of the request.
    pub(super) fn stamped(mut self, stamp: Option<Stamp>) -> Self {
        let id = stamp.map(|stamp| v1::RequestId {
            session: stamp.session.0,
            sequence: stamp.sequence.0,
            acknowledged: stamp.acknowledged.0,
        });
        match &mut self {
            Self::Put(request) => request.id = id,
            Self::Append(request) => request.id = id,
            Self::Delete(request) => request.id = id,
            Self::Txn(request) => request.id = id,
            Self::Get(_) | Self::ScanPart { .. } | Self::Shards | Self::Transfer(_) => {}
        }
        self
    }
}

impl Reply {
    /// The bytes of the keys and values in the result of a combinable operation.
    pub(super) fn value_bytes(&self) -> usize {
        let kv = match self {
            Self::Get(response) => &response.kv,
            Self::Put(response) => &response.previous,
            Self::Delete(response) => &response.previous,
            Self::Txn(response) => return response.encoded_len(),
            Self::Append(_) | Self::ScanPart { .. } | Self::Shards(_) | Self::Transfer(_) => &None,
        };
        kv.as_ref().map_or(0, |kv| kv.key.len() + kv.value.len())
    }

    /// The node that served the request, if the answer names it.
    pub(super) fn served_by(&self) -> Option<NodeId> {
        let header = match self {
            Self::Get(response) => response.header.as_ref(),
            Self::Put(response) => response.header.as_ref(),
            Self::Append(response) => response.header.as_ref(),
            Self::Delete(response) => response.header.as_ref(),
            Self::Txn(response) => response.header.as_ref(),
            Self::ScanPart { .. } | Self::Shards(_) | Self::Transfer(_) => None,
        };
        header.map(|header| NodeId(header.node_id)).filter(|node| node.0 != 0)
    }
}

/// Whether both branches are read-only.
fn only_reads(request: &v1::TxnRequest) -> bool {
    let is_get =
        |operation: &v1::Operation| matches!(operation.operation, Some(v1::operation::Operation::Get(_)));
    request.then.iter().chain(&request.otherwise).all(is_get)
}

/// The first key of a transaction. The node refuses a transaction whose keys belong to several shards.
/// Without any key, this is the empty key, whose shard refuses the transaction as well.
fn key_of_txn(request: &v1::TxnRequest) -> Bytes {
    let of_operation = |operation: &v1::Operation| match operation.operation.as_ref()? {
        v1::operation::Operation::Get(get) => Some(get.key.clone()),
        v1::operation::Operation::Put(put) => Some(put.key.clone()),
        v1::operation::Operation::Append(append) => Some(append.key.clone()),
        v1::operation::Operation::Delete(delete) => Some(delete.key.clone()),
        v1::operation::Operation::Txn(_) => None,
    };
    let of_condition = request.conditions.first().map(|condition| condition.key.clone());
    let branches = || request.then.iter().chain(&request.otherwise);
    of_condition.or_else(|| branches().find_map(of_operation)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{Sequence, SessionId};

    use super::*;

    fn get(key: &'static str) -> v1::Operation {
        let get = v1::GetRequest { key: key.into(), ..v1::GetRequest::default() };
        v1::Operation { operation: Some(v1::operation::Operation::Get(get)) }
    }

    fn delete(key: &'static str) -> v1::Operation {
        let delete = v1::DeleteRequest { key: key.into(), ..v1::DeleteRequest::default() };
        v1::Operation { operation: Some(v1::operation::Operation::Delete(delete)) }
    }

    #[test]
    fn a_txn_is_routed_by_its_first_key_and_reads_need_no_session() {
        let reads = v1::TxnRequest { then: vec![get("a")], otherwise: vec![get("b")], ..Default::default() };
        assert_eq!(Operation::Txn(reads.clone()).kind(Writes::ExactlyOnce), Kind::Read);
        assert_eq!(Operation::Txn(reads).route(), Route::Key("a".into()));
        let writes = v1::TxnRequest { otherwise: vec![get("c"), delete("d")], ..Default::default() };
        assert_eq!(Operation::Txn(writes.clone()).kind(Writes::ExactlyOnce), Kind::Write);
        assert_eq!(Operation::Txn(writes.clone()).kind(Writes::Unstamped), Kind::WriteOnce);
        assert_eq!(Operation::Txn(writes).route(), Route::Key("c".into()));
    }

    #[test]
    fn a_stamp_replaces_the_id_of_the_caller() {
        let request = v1::PutRequest { id: Some(v1::RequestId::default()), ..Default::default() };
        let Operation::Put(unstamped) = Operation::Put(request).stamped(None) else { panic!("a put") };
        assert_eq!(unstamped.id, None);
        let stamp = Stamp { session: SessionId(5), sequence: Sequence(2), acknowledged: Sequence(1) };
        let Operation::Put(stamped) = Operation::Put(unstamped).stamped(Some(stamp)) else { panic!("a put") };
        assert_eq!(stamped.id, Some(v1::RequestId { session: 5, sequence: 2, acknowledged: 1 }));
    }

    #[test]
    fn any_node_serves_stale_reads() {
        let mut request = v1::GetRequest::default();
        assert_eq!(Operation::Get(request.clone()).kind(Writes::ExactlyOnce), Kind::Read);
        request.set_consistency(v1::Consistency::Stale);
        assert_eq!(Operation::Get(request).kind(Writes::ExactlyOnce), Kind::ReadAnywhere);
    }
}
