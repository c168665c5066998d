//! Converts the results of the keyspace to messages of the etcd API. Keys and values are not copied.

use distribkv_base::ids::Revision;
use distribkv_client::wire::authpb::{self, permission};
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_client::wire::etcdserverpb::response_op::Response;
use distribkv_state::auth::Permission;
use distribkv_state::mvcc::{KeyRange, OpResult};

pub(super) use crate::keyspace::key_messages::{key_value, signed};

pub(crate) fn permission_message(keys: &KeyRange, permission: Permission) -> authpb::Permission {
    let kind = match permission {
        Permission::Read => permission::Type::Read,
        Permission::Write => permission::Type::Write,
        Permission::ReadWrite => permission::Type::Readwrite,
    };
    authpb::Permission { perm_type: kind.into(), key: keys.key.clone(), range_end: keys.end.clone() }
}

/// The permission of a number in a message.
pub(crate) fn permission_of(kind: i32) -> Option<Permission> {
    Some(match permission::Type::try_from(kind).ok()? {
        permission::Type::Read => Permission::Read,
        permission::Type::Write => Permission::Write,
        permission::Type::Readwrite => Permission::ReadWrite,
    })
}

/// Converts a result. `outer` is the header of the call, or `None` inside a Txn. There a header has only the
/// revision, and that of a nested Txn is empty.
pub(super) fn response(result: OpResult, outer: Option<pb::ResponseHeader>) -> Response {
    let header = |revision: Revision| {
        outer.or(Some(pb::ResponseHeader { revision: signed(revision.0), ..Default::default() }))
    };
    match result {
        OpResult::Range(ranged) => Response::ResponseRange(pb::RangeResponse {
            header: header(ranged.revision),
            kvs: ranged.kvs.into_iter().map(key_value).collect(),
            more: ranged.has_more,
            count: signed(ranged.count),
        }),
        OpResult::Put { revision, previous } => Response::ResponsePut(pb::PutResponse {
            header: header(revision),
            prev_kv: previous.map(key_value),
        }),
        OpResult::DeleteRange { revision, deleted, previous } => {
            Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                header: header(revision),
                deleted: signed(deleted),
                prev_kvs: previous.into_iter().map(key_value).collect(),
            })
        }
        OpResult::Txn(txn) => {
            let inner = |result| pb::ResponseOp { response: Some(response(result, None)) };
            Response::ResponseTxn(pb::TxnResponse {
                header: header(Revision(0)),
                succeeded: txn.succeeded,
                responses: txn.results.into_iter().map(inner).collect(),
            })
        }
    }
}
