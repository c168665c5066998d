//! The encoding of the commands, the record and the status of a mirror.
//!
//! ```text
//! command  source: u64 │ epoch: u64 │ token: u64 │ step
//! step     0 begin: base: u64 │ address: blob │ complete: u64   1 load: list of version   2 follow: address
//!          3 replay: list of version │ leases │ written: u64   4 leases   5 compact: revision: u64
//!          6 report: revision: u64 │ complete: u64   7 users: revision: u64 │ list of blob   8 fence
//!          9 seal: revision: u64 │ digest: u64   10 promote: skipped: u64   11 close: address   12 reopen
//! leases   list of (lease: i64 │ ttl: u64)
//! record   stage: u8 │ epoch, token, source, base, loads, source's revision, written, complete, users: u64 │
//!          address: blob │ operators: list of blob
//! status   format: u8 │ record │ revision, compacted, keys, number of leases: u64 │ leases
//! ```

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader, Sink};

use super::parts::FORMAT;
use crate::body::{Body, decode, enum_body, struct_body};
use crate::mvcc::mirror::{Mirror, MirrorCommand, MirrorStatus, Stage, Step};

struct_body!(MirrorCommand { source, epoch, token, step });

enum_body!(Step, "step of a mirror", {
    0 => Begin { base, address, complete_ms },
    1 => Load(keys),
    2 => Follow { address },
    3 => Replay { changes, leases, written_ms },
    4 => Leases(leases),
    5 => Compact(revision),
    6 => Report { source_revision, complete_ms },
    7 => Users { revision, operators },
    8 => Fence,
    9 => Seal { revision, lease_digest },
    10 => Promote { skipped },
    11 => Close { address },
    12 => Reopen,
});

struct_body!(Mirror {
    stage,
    epoch,
    token,
    source,
    base,
    loads,
    source_revision,
    written_ms,
    complete_ms,
    users_revision,
    address,
    operators
});

enum_body!(Stage, "stage of a mirror", {
    0 => Serving,
    1 => Loading,
    2 => Following,
    3 => Fencing,
    4 => Sealed,
    5 => Fenced,
});

struct_body!(MirrorStatus { mirror, revision, compacted, keys, lease_count, leases });

impl MirrorStatus {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        self.put(&mut out);
        out
    }

    /// Decodes a status, which must fill `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        decode(bytes, FORMAT, Self::take)
    }
}
