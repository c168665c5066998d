//! What a request needs from a replica, whatever its API.

use bytes::{Bytes, BytesMut};
use distribkv_base::ids::{Index, NodeId};
use distribkv_cluster::place::GroupKind;
use distribkv_state::mvcc;

use crate::route::call::{Consistency, FailureKind, Request, Witnessed};
use crate::route::etcd::{self, After, PLAIN_ENTRY_BYTES_MAX};
use crate::route::log::{LogRange, LogRequest};
use crate::storage::group::Load;

pub(crate) enum Demand {
    /// An entry in the log.
    Entry(Load),
    /// The intact state of the leader. This failure makes the caller try again.
    Leader(FailureKind),
    /// The local state, as soon as it includes this committed entry.
    StateAt(Index),
    /// The local state as it is.
    AnyState,
    Transfer(Option<NodeId>),
    Members,
    /// A follower that can confirm a read.
    Witness,
    /// Applied entries of the log.
    Log(LogRange),
}

impl Demand {
    /// `None`: the request is for the other API. No valid peer sends that.
    pub(crate) fn of(request: &Request, kind: GroupKind) -> Option<Self> {
        Some(match (request, kind) {
            (Request::Transfer { to }, _) => Self::Transfer(*to),
            (Request::Members, _) => Self::Members,
            (Request::Log(LogRequest::Entries(_, range)), GroupKind::Hashed) => Self::Log(*range),
            (Request::Log(LogRequest::Position), GroupKind::Hashed) => Self::Leader(FailureKind::NotProposed),
            (Request::Ordered(request), GroupKind::Etcd) => Self::of_etcd(request),
            (Request::Ordered(_) | Request::Log(_), _) | (_, GroupKind::Etcd) => return None,
            // Users and roles are small, and a permission must be revocable on a full disk.
            (Request::Command(command), _) => Self::Entry(Load {
                grows: command.grows() && kind != GroupKind::System,
                renews: command.renews(),
            }),
            (Request::Query { consistency: Consistency::Stale, .. }, _) => Self::AnyState,
            (Request::Witnessed(Witnessed::Term), _) => Self::Witness,
            (Request::Query { .. } | Request::Witnessed(_), _) => Self::Leader(FailureKind::NotProposed),
        })
    }

    fn of_etcd(request: &etcd::Request) -> Self {
        match request {
            // The end of a full log is reserved for entries of the usual size.
            etcd::Request::Change(command) => {
                let grows = command.grows() || command.encoded_len() > PLAIN_ENTRY_BYTES_MAX;
                Self::Entry(Load { grows, renews: false })
            }
            etcd::Request::Leader(_) => Self::Leader(FailureKind::NotProposed),
            etcd::Request::Read { after, .. } => match *after {
                After::ConfirmedWithin(_) => Self::Leader(FailureKind::NoLeader),
                After::Applied(index) | After::AppliedWithin(index, _) => Self::StateAt(index),
                After::AppliedOrTimeout(_) | After::RevisionOrTimeout(_) => Self::AnyState,
            },
        }
    }
}

/// Whether a request needs more than the local state, and so a group that is awake.
pub(crate) fn needs_leader(request: &Request) -> bool {
    match request {
        Request::Query { consistency, .. } => *consistency != Consistency::Stale,
        Request::Ordered(request) => match **request {
            etcd::Request::Read { after, .. } => matches!(after, After::ConfirmedWithin(_)),
            etcd::Request::Change(_) | etcd::Request::Leader(_) => true,
        },
        Request::Log(request) => *request == LogRequest::Position,
        Request::Command(_) | Request::Transfer { .. } | Request::Members | Request::Witnessed(_) => true,
    }
}

/// The entry of a change, by which its sender recognizes it. Native ones lie next to each other in `buffer`.
pub(crate) fn entry_of(request: &Request, buffer: &mut BytesMut) -> Option<Bytes> {
    if let Request::Command(command) = request {
        return Some(command.encode_in(buffer));
    }
    let command = etcd_command(request)?;
    let mut data = Vec::with_capacity(command.encoded_len());
    command.encode(&mut data);
    Some(data.into())
}

/// The size of a change that may be delayed.
pub(crate) fn throttled_bytes(request: &Request) -> Option<usize> {
    match request {
        _ if request.is_renewal() => None,
        Request::Command(command) => Some(command.encoded_len()),
        other => etcd_command(other).map(mvcc::Command::encoded_len),
    }
}

pub(super) fn etcd_command(request: &Request) -> Option<&mvcc::Command> {
    let Request::Ordered(request) = request else { return None };
    if let etcd::Request::Change(command) = &**request { Some(command) } else { None }
}
