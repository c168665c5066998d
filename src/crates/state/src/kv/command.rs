//! Commands, which go through the log and change a shard, and the identities that make retries safe.
//!
//! Invariants:
//! - A command is plain data. Its result depends only on the command, the state and the limits that all
//!   replicas share, never on a clock or randomness.
//! - `Bytes` in a decoded command are slices of the input buffer. The state copies the bytes that it keeps.
//!
//! Commands do not know which shard a key belongs to: they are created after routing.

use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, Sequence, SessionId, ShardId};

/// The low bits of a [`SessionId`], which contain the log index of its Open entry. The high bits are the
/// shard.
pub const SESSION_INDEX_BITS: u32 = 48;

/// The number of shards that a [`SessionId`] can name: 65536, four times the number of slots.
pub const SESSION_SHARDS_MAX: u32 = 1 << (u64::BITS - SESSION_INDEX_BITS);

/// The id of the session opened by the entry at `index` of `shard`'s log.
///
/// ```text
///  63            48 47                                             0
/// ┌────────────────┬────────────────────────────────────────────────┐
/// │ shard          │ log index of the Open entry, from 1            │
/// └────────────────┴────────────────────────────────────────────────┘
/// ```
///
/// The id is unique, because a log has one entry at each index. It is never 0, because indexes start at 1. At
/// a million entries a second, 48 bits last for nine years.
#[must_use]
pub fn session_id(shard: ShardId, index: Index) -> SessionId {
    assert!(shard.0 < SESSION_SHARDS_MAX, "shard {shard} does not fit into a session id");
    assert!(
        index.0 > 0 && index.0 >> SESSION_INDEX_BITS == 0,
        "index {index} does not fit into a session id"
    );
    SessionId(u64::from(shard.0) << SESSION_INDEX_BITS | index.0)
}

/// The shard that a session belongs to. The id may come from a client, so the shard may not exist.
#[must_use]
pub fn session_shard(session: SessionId) -> ShardId {
    let shard = u32::try_from(session.0 >> SESSION_INDEX_BITS).expect("the shift leaves 16 bits");
    ShardId(shard)
}

/// The identity of an exactly-once request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId {
    /// The session. It must belong to the shard of the written keys.
    pub session: SessionId,
    /// The number of the request within the session, starting at 1.
    pub sequence: Sequence,
    /// The client has received the answers of all sequences up to this one. It is below `sequence`.
    pub acknowledged: Sequence,
}

/// A command for a shard's log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Command {
    /// A change of keys.
    Write {
        /// With an id, the write is applied at most once, even if the log contains it several times.
        id: Option<RequestId>,
        /// The change.
        write: Write,
    },
    /// Opens a session. Its id is derived from the index of this entry.
    OpenSession {
        /// The time after which an idle session ends, in milliseconds; 0 for the default.
        ttl_ms: u64,
    },
    /// Keeps a session alive without a request.
    KeepAlive {
        session: SessionId,
        /// As in [`RequestId::acknowledged`].
        acknowledged: Sequence,
    },
    /// Closes a session at the request of its client.
    CloseSession { session: SessionId },
    /// Ends a session that was idle for its ttl by the clock of the proposing leader. It has no effect if an
    /// entry after `last_active_index` used the session.
    Expire {
        session: SessionId,
        /// The last entry that used the session when the leader proposed this.
        last_active_index: Index,
    },
    /// Independent changes with one identity and one stored answer. Each takes its own revision.
    #[doc(hidden)]
    Batch { id: Option<RequestId>, writes: Writes },
    /// Moves the shard's clock by at most [`STEP_MS_MAX`](super::STEP_MS_MAX).
    #[doc(hidden)]
    Advance { ms: u64 },
    /// Deletes those of the keys that are expired.
    #[doc(hidden)]
    Free { keys: Vec<Bytes> },
    /// Ends all sessions, unless the shard has already entered this epoch or a later one.
    #[doc(hidden)]
    EnterEpoch(SessionEpoch),
}

/// The time between two switches of access control, in which the session ids of clients keep their meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SessionEpoch {
    /// Differs from the id of every other epoch.
    pub id: u64,
    /// Any revision of the policy within the epoch. It orders the epochs.
    pub revision: u64,
}

impl Command {
    /// Whether it makes the data grow.
    #[must_use]
    pub fn grows(&self) -> bool {
        match self {
            Self::Write { write, .. } => write.grows(),
            Self::Batch { writes, .. } => writes.0.iter().any(Change::grows),
            _ => false,
        }
    }

    /// Whether it sets the time to live of an existing key.
    #[doc(hidden)]
    #[must_use]
    pub fn renews(&self) -> bool {
        let Self::Batch { writes, .. } = self else { return false };
        writes.0.iter().any(|change| matches!(change, Change::SetTtl { .. }))
    }

    /// Passes the keys that a client's command may write, and the others of its Txns.
    #[doc(hidden)]
    pub fn visit_keys(&self, mut visit: impl FnMut(&Bytes)) {
        match self {
            Self::Write { write, .. } => write.visit_keys(&mut visit),
            Self::Batch { writes, .. } => {
                for change in writes.0.iter() {
                    match change {
                        Change::Write(write) | Change::Expiring { write, .. } => write.visit_keys(&mut visit),
                        Change::Increment { key, .. } | Change::SetTtl { key, .. } => visit(key),
                    }
                }
            }
            Self::OpenSession { .. } | Self::KeepAlive { .. } | Self::CloseSession { .. } => {}
            Self::Expire { .. } | Self::Advance { .. } | Self::Free { .. } | Self::EnterEpoch(_) => {}
        }
    }

    /// The session that the command names, if any.
    #[must_use]
    pub fn session(&self) -> Option<SessionId> {
        match self {
            Self::Write { id, .. } | Self::Batch { id, .. } => id.map(|id| id.session),
            Self::OpenSession { .. } | Self::Advance { .. } | Self::Free { .. } | Self::EnterEpoch(_) => None,
            Self::KeepAlive { session, .. }
            | Self::CloseSession { session }
            | Self::Expire { session, .. } => Some(*session),
        }
    }
}

/// An atomic change of keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Write {
    /// Sets a value.
    Put {
        key: Bytes,
        /// The new value.
        value: Bytes,
        /// Only change the key if its mod revision equals this; 0 if the key must not exist.
        if_mod_revision: Option<Revision>,
        /// Whether the answer contains the previous entry.
        return_previous: Previous,
    },
    /// Appends to a value; a missing key counts as empty.
    Append {
        key: Bytes,
        /// The bytes to append.
        value: Bytes,
        /// As in [`Write::Put`].
        if_mod_revision: Option<Revision>,
    },
    /// Removes a key.
    Delete {
        key: Bytes,
        /// As in [`Write::Put`].
        if_mod_revision: Option<Revision>,
        /// Whether the answer contains the previous entry.
        return_previous: Previous,
    },
    /// Several operations that depend on conditions.
    Txn(Txn),
}

impl Write {
    fn visit_keys(&self, visit: &mut impl FnMut(&Bytes)) {
        match self {
            Self::Put { key, .. } | Self::Append { key, .. } | Self::Delete { key, .. } => visit(key),
            Self::Txn(txn) => txn.then.iter().chain(&txn.otherwise).map(Operation::key).for_each(visit),
        }
    }

    fn grows(&self) -> bool {
        let is_growth =
            |operation: &Operation| matches!(operation, Operation::Put { .. } | Operation::Append { .. });
        match self {
            Self::Put { .. } | Self::Append { .. } => true,
            Self::Txn(txn) => txn.then.iter().chain(&txn.otherwise).any(is_growth),
            Self::Delete { .. } => false,
        }
    }
}

/// Whether an answer contains the previous entry of a changed key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Previous {
    /// The answer omits it.
    Omit,
    /// The answer contains it.
    Return,
}

/// An atomic transaction: executes `then` if all conditions hold, otherwise `otherwise`. A refused
/// transaction changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Txn {
    /// Evaluated on the state before the transaction.
    pub conditions: Vec<Condition>,
    /// Executed in order. Each operation sees the effects of the earlier ones.
    pub then: Vec<Operation>,
    /// Like `then`, if a condition does not hold.
    pub otherwise: Vec<Operation>,
}

/// One operation of a [`Txn`]. A branch may write each key at most once.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Operation {
    /// Reads a key.
    Get { key: Bytes },
    /// As [`Write::Put`].
    Put {
        key: Bytes,
        /// The new value.
        value: Bytes,
        /// Whether the answer contains the previous entry.
        return_previous: Previous,
    },
    /// As [`Write::Append`].
    Append {
        key: Bytes,
        /// The bytes to append.
        value: Bytes,
    },
    /// As [`Write::Delete`].
    Delete {
        key: Bytes,
        /// Whether the answer contains the previous entry.
        return_previous: Previous,
    },
}

impl Operation {
    /// Whether it needs the stored value of its key.
    pub(super) fn uses_value(&self) -> bool {
        match self {
            Self::Get { .. } | Self::Append { .. } => true,
            Self::Put { return_previous, .. } | Self::Delete { return_previous, .. } => {
                *return_previous == Previous::Return
            }
        }
    }

    /// The key that is read or written.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Get { key }
            | Self::Put { key, .. }
            | Self::Append { key, .. }
            | Self::Delete { key, .. } => key,
        }
    }
}

/// A condition on one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Condition {
    pub key: Bytes,
    /// The required relation of the key's attribute to the target: `Less` holds if the attribute is lower.
    pub comparison: Comparison,
    /// The compared attribute and its operand.
    pub target: Target,
}

/// How a [`Condition`] compares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Comparison {
    /// The attribute equals the target.
    Equal,
    /// The attribute differs from the target.
    NotEqual,
    /// The attribute is below the target.
    Less,
    /// The attribute is above the target.
    Greater,
}

/// The attribute of a key that a [`Condition`] compares, and the operand. The numbers of a missing key are 0.
/// A condition on the value of a missing key never holds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    /// The number of changes since the key's creation, starting at 1.
    Version(u64),
    /// The revision that created the key.
    CreateRevision(Revision),
    /// The revision that last changed the key.
    ModRevision(Revision),
    /// The value, compared byte by byte.
    Value(Bytes),
}

/// The writes of a batch. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Writes(pub Arc<[Change]>);

impl FromIterator<Write> for Writes {
    fn from_iter<I: IntoIterator<Item = Write>>(writes: I) -> Self {
        Self(writes.into_iter().map(Change::Write).collect())
    }
}

/// A write of a batch. Times to live are in milliseconds, and 0 stands for none.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Change {
    Write(Write),
    /// A Put with one time to live, or a Txn with one for each operation of `then` and then of `otherwise`.
    Expiring {
        write: Write,
        ttl_ms: Vec<u64>,
    },
    /// Adds to a decimal value. Only a key that it creates gets the time to live.
    Increment {
        key: Bytes,
        amount: i64,
        ttl_ms: u64,
    },
    /// Replaces the time to live of an existing key, and keeps its revisions and its version.
    SetTtl {
        key: Bytes,
        ttl_ms: u64,
        if_mod_revision: Option<Revision>,
    },
}

impl Change {
    fn grows(&self) -> bool {
        match self {
            Self::Write(write) | Self::Expiring { write, .. } => write.grows(),
            Self::Increment { .. } => true,
            // The clock runs on a full disk too, so a refused renewal would lose the key.
            Self::SetTtl { .. } => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_puts_and_appends_grow_the_data() {
        let key = || Bytes::from_static(b"k");
        let (value, return_previous) = (key(), Previous::Omit);
        let put = Operation::Put { key: key(), value: value.clone(), return_previous };
        let append = Operation::Append { key: key(), value: value.clone() };
        let delete = Operation::Delete { key: key(), return_previous };
        let get = Operation::Get { key: key() };
        let txn = |then: &[Operation], otherwise: &[Operation]| {
            Write::Txn(Txn { then: then.to_vec(), otherwise: otherwise.to_vec(), ..Txn::default() })
        };
        let writes = [
            (Write::Put { key: key(), value: value.clone(), if_mod_revision: None, return_previous }, true),
            (Write::Append { key: key(), value, if_mod_revision: None }, true),
            (Write::Delete { key: key(), if_mod_revision: None, return_previous }, false),
            (txn(&[get.clone(), put], &[]), true),
            (txn(std::slice::from_ref(&delete), &[append]), true),
            (txn(&[delete.clone(), get], &[delete]), false),
        ];
        for (write, is_growth) in writes {
            assert_eq!(Command::Write { id: None, write: write.clone() }.grows(), is_growth, "{write:?}");
        }
        let session = SessionId(1);
        for command in [
            Command::OpenSession { ttl_ms: 0 },
            Command::CloseSession { session },
            Command::Expire { session, last_active_index: Index(1) },
        ] {
            assert!(!command.grows(), "{command:?}");
        }
    }
}
