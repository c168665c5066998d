//! The operations of the Clerk and their answers, as the policy carries them. Of keys and values, this module
//! reads only the keys that routing needs.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, ShardId};
use distribkv_base::slot::is_within_tag;
use prost::Message as _;

use crate::encoded::{Operations, Outcomes};
use crate::message::{Kind, Route, Stamp};
use crate::wire::v1;

/// The payload and the answer of a call in the policy. They pass many queues, so only pointers are moved.
pub type Payload = Arc<Operation>;
pub type BoxedReply = Box<Reply>;

/// The request of a caller.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub enum Operation {
    Get(v1::GetRequest),
    Put(v1::PutRequest),
    Append(v1::AppendRequest),
    Delete(v1::DeleteRequest),
    Txn(v1::TxnRequest),
    ExpiringPut(v1::ExpiringPutRequest),
    ExpiringTxn(Box<v1::ExpiringTxnRequest>),
    Increment(v1::IncrementRequest),
    SetTtl(v1::SetTtlRequest),
    GetTtl(v1::GetTtlRequest),
    /// Some of the operations above, with one shard and one kind.
    Batch(Operations),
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
#[doc(hidden)]
pub enum Reply {
    Get(v1::GetResponse),
    Put(v1::PutResponse),
    Append(v1::AppendResponse),
    Delete(v1::DeleteResponse),
    Txn(v1::TxnResponse),
    Increment(v1::IncrementResponse),
    SetTtl(v1::SetTtlResponse),
    GetTtl(v1::GetTtlResponse),
    Batch(Arc<Outcomes>),
    ScanPart { kvs: Vec<v1::KeyValue>, ended: StreamEnd },
    Shards(v1::ShardsResponse),
    Transfer(v1::TransferLeadershipResponse),
}

/// Why the client stopped reading a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEnd {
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
            Self::GetTtl(request) if stale(request.consistency) => Kind::ReadAnywhere,
            Self::GetTtl(_) | Self::Get(_) | Self::ScanPart { .. } | Self::Shards => Kind::Read,
            Self::Batch(_) => unreachable!("a batch has the kind of its batcher"),
            _ if self.txn().is_some_and(only_reads) => Kind::Read,
            Self::Put(_)
            | Self::Append(_)
            | Self::Delete(_)
            | Self::Txn(_)
            | Self::ExpiringPut(_)
            | Self::ExpiringTxn(_)
            | Self::Increment(_)
            | Self::SetTtl(_) => match writes {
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
            Self::ScanPart { request, .. }
                if is_within_tag(&request.start, &request.end)
                    && request.consistency() == v1::Consistency::Linearizable =>
            {
                Route::Key(request.start.clone())
            }
            Self::ScanPart { .. } | Self::Shards => Route::Anywhere,
            Self::Transfer(request) => Route::Shard(ShardId(request.shard)),
            // The shard of the empty key refuses a transaction without keys.
            _ => Route::Key(self.key().cloned().unwrap_or_default()),
        }
    }

    /// Its first key, if it may be part of a batch. The node refuses keys of several shards.
    pub(super) fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Get(request) => Some(&request.key),
            Self::Put(request) => Some(&request.key),
            Self::Append(request) => Some(&request.key),
            Self::Delete(request) => Some(&request.key),
            Self::Txn(_) | Self::ExpiringTxn(_) => keys_of_txn(self.txn()?).next(),
            Self::ExpiringPut(request) => Some(&request.put.as_ref()?.key),
            Self::Increment(request) => Some(&request.key),
            Self::SetTtl(request) => Some(&request.key),
            Self::GetTtl(request) => Some(&request.key),
            Self::Batch(members) => members.first_key.as_ref(),
            Self::ScanPart { .. } | Self::Shards | Self::Transfer(_) => None,
        }
    }

    /// All keys of one operation, some of them more than once.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.key().into_iter().chain(self.txn().into_iter().flat_map(keys_of_txn))
    }

    fn txn(&self) -> Option<&v1::TxnRequest> {
        match self {
            Self::Txn(request) => Some(request),
            Self::ExpiringTxn(request) => request.txn.as_ref(),
            _ => None,
        }
    }

    /// Makes a batch of an operation that has no method of its own.
    pub(super) fn into_sent(self) -> Self {
        match self {
            // A node refuses it in either form, and a batch must stay decodable.
            Self::ExpiringTxn(ref request) if self.is_nested() => {
                Self::Txn(request.txn.clone().unwrap_or_default())
            }
            Self::ExpiringPut(_)
            | Self::ExpiringTxn(_)
            | Self::Increment(_)
            | Self::SetTtl(_)
            | Self::GetTtl(_) => Self::Batch([self][..].into()),
            other => other,
        }
    }

    /// The operations of a batch, or else itself.
    pub(super) fn members(&self) -> Cow<'_, [Self]> {
        if let Self::Batch(members) = self {
            members.decode().into()
        } else {
            std::slice::from_ref(self).into()
        }
    }

    /// Whether it is a Txn within a Txn. A node refuses that, and it may be too deep to decode.
    pub(super) fn is_nested(&self) -> bool {
        let is_txn = |it: &v1::Operation| matches!(it.operation, Some(v1::operation::Operation::Txn(_)));
        self.txn().is_some_and(|txn| txn.then.iter().chain(&txn.otherwise).any(is_txn))
    }

    /// The bytes of its keys and values.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Put(it) => it.key.len() + it.value.len(),
            Self::Append(it) => it.key.len() + it.value.len(),
            Self::Txn(it) => it.encoded_len(),
            Self::ExpiringPut(it) => it.encoded_len(),
            Self::ExpiringTxn(it) => it.encoded_len(),
            Self::Increment(it) => it.encoded_len(),
            Self::SetTtl(it) => it.encoded_len(),
            Self::Batch(members) => members.bytes.len(),
            _ => self.key().map_or(0, Bytes::len),
        }
    }

    /// Sets the id of the request.
    pub(super) fn stamped(mut self, stamp: Option<Stamp>) -> Self {
        let id = stamp.map(request_id);
        match &mut self {
            Self::Put(request) => request.id = id,
            Self::Append(request) => request.id = id,
            Self::Delete(request) => request.id = id,
            Self::Txn(request) => request.id = id,
            Self::ExpiringPut(request) => request.put.get_or_insert_default().id = id,
            Self::ExpiringTxn(request) => request.txn.get_or_insert_default().id = id,
            _ => {}
        }
        self
    }
}

impl Reply {
    /// The bytes of the keys and values in it, unless it is a part of a scan.
    pub(super) fn value_bytes(&self) -> usize {
        let kv = match self {
            Self::Get(response) => &response.kv,
            Self::Put(response) => &response.previous,
            Self::Delete(response) => &response.previous,
            Self::Batch(outcomes) => return outcomes.bytes.len(),
            Self::Txn(response) => return response.encoded_len(),
            _ => &None,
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
            Self::Batch(outcomes) => outcomes.header.as_ref(),
            _ => None,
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

pub(super) fn keys_of_txn(request: &v1::TxnRequest) -> impl Iterator<Item = &Bytes> {
    let branches = request.then.iter().chain(&request.otherwise);
    let of_branches = branches.filter_map(|operation| match operation.operation.as_ref()? {
        v1::operation::Operation::Get(it) => Some(&it.key),
        v1::operation::Operation::Put(it) => Some(&it.key),
        v1::operation::Operation::Append(it) => Some(&it.key),
        v1::operation::Operation::Delete(it) => Some(&it.key),
        v1::operation::Operation::Txn(_) => None,
    });
    request.conditions.iter().map(|condition| &condition.key).chain(of_branches)
}

pub(super) fn request_id(stamp: Stamp) -> v1::RequestId {
    v1::RequestId { session: stamp.session.0, sequence: stamp.sequence.0, acknowledged: stamp.acknowledged.0 }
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
