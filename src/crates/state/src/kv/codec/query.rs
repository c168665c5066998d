//! The encoding of queries and their answers for mesh and links.
//!
//! ```text
//! query   1 │ key: blob                                                                    get
//!         2 │ keys: u8 (1 keys only, 2 whole) │ limit: u32 │ bytes_max: u32
//!           │ start: blob │ end: blob                                                      scan
//!         3 │ conditions: list │ then: list of blobs │ otherwise: list of blobs            txn
//!         4 │ reads                                                                        batch
//!         5 │ key: blob │ keys: u8                                                         ttl
//!
//! answer  1 │ kv: option                                                                   get
//!         2 │ kvs: list │ more: option blob                                                scan
//!         3 │ succeeded: flag │ results: list of option kv                                 txn
//!         4 │ read outcomes                                                                batch
//!         5 │ kv: option │ ttl_ms: option u64                                              ttl
//! ```
//!
//! Conditions are documented in the codec of commands, a kv in the codec of answers. The invariants of the
//! [parent module](super) apply.

use distribkv_base::codec::{DecodeError, Reader, Sink};

use crate::body::{Body, enum_body, struct_body};
use crate::kv::query::{Query, QueryAnswer, ReadTxn, ScanKeys};

enum_body!(Query, "query", {
    1 => Get { key },
    2 => Scan { keys, limit, bytes_max, start, end },
    3 => Txn(txn),
    4 => Batch(reads),
    5 => Ttl { key, part },
});

struct_body!(ReadTxn { conditions, then, otherwise });

enum_body!(ScanKeys, "part of a key to scan", {
    1 => KeysOnly,
    2 => Whole,
});

enum_body!(QueryAnswer, "answer to a query", {
    1 => Get(kv),
    2 => Scan { kvs, more },
    3 => Txn { succeeded, results },
    4 => Batch(outcomes),
    5 => Ttl { kv, ttl_ms },
});
