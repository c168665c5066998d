//! What a node needs besides the [format of etcd's snapshots](distribkv_state::etcd_snapshot).
//!
//! | module | content |
//! |---|---|
//! | `record`, `sorter` | the keys of an export, in the order of their revisions |
//! | `restored_log` | the log beside a database that etcdutl has restored |

mod restored_log;
pub(crate) mod record;
pub(crate) mod sorter;

pub use distribkv_state::etcd_snapshot::{
    Contents, HashCheck, MAGIC_END, ReadAt, SnapshotError, Step, is_snapshot,
};
pub(crate) use distribkv_state::etcd_snapshot::{Plan, SnapshotWriter};
pub use restored_log::{LOG_START_BYTES, RestoredLog};
