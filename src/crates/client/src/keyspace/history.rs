//! Keeps a watch or a scan in one history. Its revisions mean nothing in a cluster that the Clerk adopts.

use crate::error::{Cause, Error, Reason};
use crate::identity::Identity;
use crate::nodes::error_of;
use crate::wire::etcdserverpb::ResponseHeader;

/// The source of the responses so far.
#[derive(Default)]
pub(super) struct History {
    identity: Option<Identity>,
    /// Behind a proxy, only the headers show a change of the cluster.
    cluster_id: Option<u64>,
}

impl History {
    /// Whether a response has the same source as the first one.
    pub(super) fn accepts(&mut self, server: Option<Identity>, header: Option<ResponseHeader>) -> bool {
        // etcd's proxy sends some headers without an id.
        let id = header.map(|header| header.cluster_id).filter(|id| *id != 0);
        id.is_none_or(|id| *self.cluster_id.get_or_insert(id) == id)
            && server.is_none_or(|server| self.identity.get_or_insert(server).merge(server))
    }
}

pub(super) fn other_history(address: &str) -> Error {
    let detail = "it has another history, because the cluster or the keyspace was replaced or restored; \
                  read the keys again";
    error_of(address, Cause::Refused(Reason::Invalid), detail)
}
