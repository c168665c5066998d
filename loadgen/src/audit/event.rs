//! Recorded operations, and the history that they form.

/// A recorded operation on a sampled key.
#[derive(Clone, Debug)]
pub struct Event {
    /// Index of the key in [`History::keys`].
    pub key: u32,
    pub request: Request,
    /// Time just before the request was sent.
    pub sent_ns: u64,
    /// Time at which the answer was received, or [`NEVER_NS`] if there was none.
    pub ended_ns: u64,
    pub outcome: Outcome,
}

impl Event {
    /// Whether it returned the state of the key without changing it.
    pub fn is_read(&self) -> bool {
        matches!(
            (&self.outcome, self.request),
            (Outcome::Observed { .. }, _) | (Outcome::Counted { .. }, Request::Get)
        )
    }
}

/// `ended_ns` of an operation without an answer.
pub const NEVER_NS: u64 = u64::MAX;

/// The request of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Request {
    /// Reads the value.
    Get,
    /// Sets the value.
    Put(Piece),
    /// Appends to the value.
    Append(Piece),
    /// Deletes the key.
    Delete,
    /// Compare-and-swap: sets the value if the key has this revision; 0: if the key does not exist.
    Cas(Piece, u64),
    /// Adds 1 to a counter.
    Increment,
}

/// The bytes that one write sets or appends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Piece {
    pub mark: u64,
    /// Length in bytes.
    pub size: u32,
    /// CRC-32 of the bytes, mark included.
    pub crc: u32,
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Unknown: it may have been executed, may be executed later, or never.
    Unknown,
    /// It was not executed and never will be.
    NotExecuted,
    /// It wrote a value.
    Wrote {
        /// The revision that it created.
        at: Position,
        /// The key's new version; 0: not reported.
        version: u64,
        /// Length of the new value; 0: not reported.
        length: u64,
    },
    /// It deleted the key.
    Deleted {
        /// The revision that it created.
        at: Position,
    },
    /// It changed nothing and returned the state of the key: a read, a delete of a missing key, or a
    /// compare-and-swap whose condition failed.
    Observed {
        /// The revision at which it was served.
        at: Position,
        /// The value; `None`: the key did not exist.
        value: Option<ObservedValue>,
    },
    /// It incremented or read a counter.
    Counted {
        /// The revision that it created, or at which it was served.
        at: Position,
        /// A missing key counts as 0; `None`: the value is not an integer.
        sum: Option<i64>,
    },
}

/// A revision of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// The shard; etcd counts as one shard.
    pub shard: u32,
    pub revision: u64,
}

/// A value that an operation returned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ObservedValue {
    /// The revision of the write that produced it.
    pub mod_revision: u64,
    /// The revision at which the key was created.
    pub create_revision: u64,
    /// The key's version.
    pub version: u64,
    /// Length in bytes.
    pub length: u32,
    /// CRC-32 of the value.
    pub crc: u32,
    /// The last piece that starts with a mark of this run.
    pub last: Option<Tail>,
}

/// The last marked piece of a value, to the end of the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tail {
    pub mark: u64,
    /// Offset of the mark in the value.
    pub offset: u32,
    /// CRC-32 of the bytes from `offset` to the end.
    pub crc: u32,
}

impl Request {
    /// The written piece, if the request writes one.
    pub fn piece(&self) -> Option<&Piece> {
        match self {
            Self::Put(piece) | Self::Append(piece) | Self::Cas(piece, _) => Some(piece),
            Self::Get | Self::Delete | Self::Increment => None,
        }
    }

    /// The name of the operation in reports.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put(_) => "put",
            Self::Append(_) => "append",
            Self::Delete => "delete",
            Self::Cas(..) => "cas",
            Self::Increment => "increment",
        }
    }
}

/// The recorded operations on the sampled keys.
#[derive(Clone, Debug, Default)]
pub struct History {
    pub keys: Vec<Box<[u8]>>,
    /// The operations, in no particular order.
    pub events: Vec<Event>,
    /// The final read of each key, if it succeeded.
    pub final_reads: Vec<FinalRead>,
    /// End of the recorded time, if recording stopped before the run ended.
    pub recorded_until_ns: Option<u64>,
    /// Whether puts of `--preload` may still take effect during the run. They write values without a mark and
    /// delete nothing.
    pub has_strays: bool,
    /// The time to live of every put. A history with one has no other writes.
    pub ttl_ns: Option<u64>,
    /// Whether the keys are counters, with increments as their only writes.
    pub has_counters: bool,
}

/// A read of a key's final value, after the run.
#[derive(Clone, Debug)]
pub struct FinalRead {
    /// Index of the key in [`History::keys`].
    pub key: u32,
    /// Index of the read in [`History::events`].
    pub event: usize,
    /// All marks in the value, in order.
    pub marks: Vec<u64>,
}
