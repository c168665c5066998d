//! The gRPC protocol of both APIs: methods, metadata, messages and statuses. It calls no service.
//!
//! | module | content |
//! |---|---|
//! | `method`, `etcd_method`, `metadata` | the tables of methods; headers and trailers |
//! | `ends` | the transport of a call: HTTP/2, or a pipe to the JSON gateway |
//! | `guard` | ends a wait at the deadline of a call, or when its client cancels it |
//! | `frame`, `gzip`, `message` | the framing, compression and decoding of messages |
//! | [`status`], `etcd_error`, `table_status` | the statuses of failed calls |

mod ends;
pub(crate) mod frame;
mod guard;
pub(crate) mod gzip;
pub(crate) mod message;
pub(crate) mod metadata;
pub(crate) mod method;
pub mod status;
pub(crate) mod table_status;
pub(crate) mod etcd_error;
mod etcd_method;

pub(crate) use ends::{Inlet, Outlet, Pipe};
pub(crate) use etcd_method::{
    AuthCall, ElectionCall, EtcdMethod, KvCall, LeaseCall, LockCall, MaintenanceCall, MemberCall,
};
pub(crate) use guard::{CallError, Guarded, guard};
pub(crate) use message::RawMessage;
pub(crate) use method::{Method, ShardCall, Unary};
pub(crate) use status::{Code, Status};
