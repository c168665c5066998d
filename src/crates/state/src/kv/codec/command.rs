//! The encoding of commands, which are the payload of log entries.
//!
//! ```text
//! command    1 │ write                                                          a write without identity
//!            2 │ session: u64 │ sequence: u64 │ acknowledged: u64 │ write        a write with one
//!            3 │ ttl_ms: u64                                                    open session
//!            4 │ session: u64 │ acknowledged: u64                               keep alive
//!            5 │ session: u64                                                   close session
//!            6 │ session: u64 │ last_active_index: u64                          expire
//!            7 │ writes │ identity as in 2: option                              batch
//!            8 │ ms: u64                                                        advance
//!            9 │ keys: list of blobs                                            free
//!           10 │ id: u64 │ revision: u64                                        enter epoch
//!
//! write      1 │ return_previous: flag │ if_mod_revision: option u64 │ key: blob │ value: blob     put
//!            2 │ if_mod_revision: option u64 │ key: blob │ value: blob                             append
//!            3 │ return_previous: flag │ if_mod_revision: option u64 │ key: blob                   delete
//!            4 │ conditions: list │ then: list of operations │ otherwise: list of operations       txn
//!
//! operation  1 │ key: blob                                                      get
//!            2 │ return_previous: flag │ key: blob │ value: blob                put
//!            3 │ key: blob │ value: blob                                        append
//!            4 │ return_previous: flag │ key: blob                              delete
//!
//! condition  comparison: u8 (1 =, 2 ≠, 3 <, 4 >) │ target │ key: blob
//! target     1 │ version: u64
//!            2 │ create_revision: u64
//!            3 │ mod_revision: u64
//!            4 │ value: blob
//! ```
//!
//! The invariants of the [parent module](super) apply. The body of a write excludes the identity, because
//! resends are recognized by its hash.

use distribkv_base::codec::{DecodeError, Reader, Sink};
use distribkv_base::ids::{Index, Sequence, SessionId};

use super::batch::{BATCH, FREE};
use crate::body::{Body, enum_body, put_tagged, struct_body};
use crate::kv::command::{
    Command, Comparison, Condition, Operation, Previous, RequestId, SessionEpoch, Target, Txn, Write,
};

impl Body for Command {
    fn put<S: Sink>(&self, sink: &mut S) {
        match self {
            Self::Write { id: None, write } => put_tagged(sink, 1, write),
            Self::Write { id: Some(id), write } => {
                put_tagged(sink, 2, id);
                write.put(sink);
            }
            Self::Batch { id, writes } => {
                put_tagged(sink, BATCH, writes);
                id.put(sink);
            }
            Self::Advance { ms } => put_tagged(sink, 8, ms),
            Self::Free { keys } => put_tagged(sink, FREE, keys),
            Self::EnterEpoch(epoch) => put_tagged(sink, 10, epoch),
            Self::OpenSession { ttl_ms } => put_tagged(sink, 3, ttl_ms),
            Self::KeepAlive { session, acknowledged } => put_tagged(sink, 4, &(session.0, acknowledged.0)),
            Self::CloseSession { session } => put_tagged(sink, 5, session),
            Self::Expire { session, last_active_index } => {
                put_tagged(sink, 6, &(session.0, last_active_index.0))
            }
        }
    }

    fn take(reader: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            1 => Self::Write { id: None, write: Write::take(reader)? },
            2 => {
                let id = Some(RequestId::take(reader)?);
                Self::Write { id, write: Write::take(reader)? }
            }
            3 => Self::OpenSession { ttl_ms: reader.u64()? },
            4 => {
                let session = SessionId(reader.u64()?);
                Self::KeepAlive { session, acknowledged: Sequence(reader.u64()?) }
            }
            5 => Self::CloseSession { session: SessionId(reader.u64()?) },
            6 => {
                let session = SessionId(reader.u64()?);
                Self::Expire { session, last_active_index: Index(reader.u64()?) }
            }
            BATCH => Self::Batch { writes: Body::take(reader)?, id: Body::take(reader)? },
            8 => Self::Advance { ms: reader.u64()? },
            FREE => Self::Free { keys: Body::take(reader)? },
            10 => Self::EnterEpoch(Body::take(reader)?),
            tag => return Err(DecodeError::Unknown { what: "command", tag }),
        })
    }
}

struct_body!(RequestId { session, sequence, acknowledged });

struct_body!(SessionEpoch { id, revision });

enum_body!(Write, "write", {
    1 => Put { return_previous, if_mod_revision, key, value },
    2 => Append { if_mod_revision, key, value },
    3 => Delete { return_previous, if_mod_revision, key },
    4 => Txn(txn),
});

struct_body!(Txn { conditions, then, otherwise });

enum_body!(Operation, "operation", {
    1 => Get { key },
    2 => Put { return_previous, key, value },
    3 => Append { key, value },
    4 => Delete { return_previous, key },
});

struct_body!(Condition { comparison, target, key });

enum_body!(Comparison, "comparison", {
    1 => Equal,
    2 => NotEqual,
    3 => Less,
    4 => Greater,
});

enum_body!(Target, "target of a condition", {
    1 => Version(version),
    2 => CreateRevision(revision),
    3 => ModRevision(revision),
    4 => Value(value),
});

enum_body!(Previous, "flag", {
    0 => Omit,
    1 => Return,
});
