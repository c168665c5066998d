//! The history of a run: the operations of all clients with their outcomes, in real-time order.
//!
//! A client invokes an operation and learns its outcome later, or never. Both events take the next number of
//! one counter. All clients run in one thread, so this order is exactly the real-time order in the definition
//! of linearizability.
//!
//! Invariants:
//! - An operation ends at most once, after its invocation. One that never ends has an unknown outcome.
//! - [`Outcome::NotExecuted`] is a guarantee of the system: the operation never takes effect.
//!
//! Out of scope: transactions over several keys, and reads that are not linearizable.

use std::collections::BTreeMap;
use std::fmt;

/// The most operations that a history can hold.
const OPERATIONS_MAX: usize = 1 << 22;

/// The request of an operation.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Call {
    /// Reads the key.
    Get,
    /// Sets the value if the condition holds.
    Put { value: Vec<u8>, condition: Condition },
    /// Appends to the value if the condition holds. A missing key counts as empty.
    Append {
        /// The appended bytes.
        value: Vec<u8>,
        condition: Condition,
    },
    /// Deletes the key if the condition holds.
    Delete { condition: Condition },
}

/// The condition of a change.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// Always.
    #[default]
    Always,
    /// The last change of the key has this revision. 0: the key does not exist.
    ModRevision(u64),
    /// The key has this version. 0: the key does not exist.
    Version(u64),
    /// The key has this value.
    Value(Vec<u8>),
}

/// The state of a key in an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observed {
    pub value: Vec<u8>,
    /// The version: 1 after the creation, incremented by each change.
    pub version: u64,
    /// The revision of the last change.
    pub mod_revision: u64,
}

/// The state of the key before a change, as far as the answer contains it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Previous {
    /// The answer does not contain it.
    #[default]
    NotReturned,
    /// The key did not exist.
    Missing,
    /// The key existed.
    Present(Observed),
}

/// The answer to an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// To a Get: the key, `None` if it does not exist.
    Got(Option<Observed>),
    /// To a Put or an Append that was applied.
    Changed {
        /// The revision of this change.
        revision: u64,
        /// The new version of the key.
        version: u64,
        /// The new length of the value, if the answer contains it.
        length: Option<u64>,
        /// The previous state of the key.
        previous: Previous,
    },
    /// To a Delete that was applied.
    Deleted {
        /// The revision of this change, or the shard's revision if the key did not exist.
        revision: u64,
        /// Whether the key existed.
        existed: bool,
        /// The previous state of the key.
        previous: Previous,
    },
    /// To a change whose condition did not hold.
    Refused {
        /// The previous state of the key.
        previous: Previous,
    },
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It took effect between its invocation and its end, with this answer.
    Answered(Answer),
    /// It never takes effect.
    NotExecuted,
    /// It took effect at some time after its invocation, or will, or never does.
    Unknown,
}

/// The number of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Client(pub u32);

/// The index of an operation in its history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationId(pub usize);

/// One operation of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The index in the history.
    pub id: OperationId,
    pub client: Client,
    pub key: Vec<u8>,
    /// The request.
    pub call: Call,
    /// The outcome; [`Outcome::Unknown`] while it is running.
    pub outcome: Outcome,
    /// The event number of its invocation.
    pub invoked: u64,
    /// The event number of its end, `None` if it never ended.
    pub ended: Option<u64>,
    /// Simulated time of both events in microseconds, for reports.
    pub at_us: (u64, Option<u64>),
}

/// All operations of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    operations: Vec<Operation>,
    events: u64,
}

impl History {
    /// Records the invocation of an operation at a simulated time in microseconds.
    pub fn invoke(&mut self, client: Client, key: &[u8], call: Call, at_us: u64) -> OperationId {
        assert!(self.operations.len() < OPERATIONS_MAX, "a history of more than {OPERATIONS_MAX} operations");
        let id = OperationId(self.operations.len());
        self.events += 1;
        self.operations.push(Operation {
            id,
            client,
            key: key.to_vec(),
            call,
            outcome: Outcome::Unknown,
            invoked: self.events,
            ended: None,
            at_us: (at_us, None),
        });
        id
    }

    /// Records the outcome of an operation at a simulated time in microseconds.
    pub fn end(&mut self, id: OperationId, outcome: Outcome, at_us: u64) {
        self.events += 1;
        let operation = &mut self.operations[id.0];
        assert!(operation.ended.is_none(), "{operation} ends again");
        operation.ended = Some(self.events);
        operation.outcome = outcome;
        operation.at_us.1 = Some(at_us);
    }

    /// All operations, in order of invocation.
    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// The operations of each key, in order of invocation.
    #[must_use]
    pub fn by_key(&self) -> BTreeMap<&[u8], Vec<&Operation>> {
        let mut by_key: BTreeMap<&[u8], Vec<&Operation>> = BTreeMap::new();
        for operation in &self.operations {
            by_key.entry(&operation.key).or_default().push(operation);
        }
        by_key
    }
}

/// A unique value to append. Its last byte is its only `;`, so that a concatenation can be split into tokens.
#[must_use]
pub fn token(client: Client, number: u64) -> Vec<u8> {
    format!("{}.{number};", client.0).into_bytes()
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "#{} client {} [{}", self.id.0, self.client.0, self.at_us.0)?;
        match self.at_us.1 {
            Some(ended) => write!(f, "..{ended} us] ")?,
            None => write!(f, ".. us] ")?,
        }
        write!(f, "{} {} -> {}", self.call, Text(&self.key), self.outcome)
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Get => write!(f, "get"),
            Self::Put { value, condition } => write!(f, "put {}{condition}", Text(value)),
            Self::Append { value, condition } => write!(f, "append {}{condition}", Text(value)),
            Self::Delete { condition } => write!(f, "delete{condition}"),
        }
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Always => Ok(()),
            Self::ModRevision(revision) => write!(f, " if mod revision {revision}"),
            Self::Version(version) => write!(f, " if version {version}"),
            Self::Value(value) => write!(f, " if value {}", Text(value)),
        }
    }
}

impl fmt::Display for Observed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (version {}, revision {})", Text(&self.value), self.version, self.mod_revision)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Answered(answer) => answer.fmt(f),
            Self::NotExecuted => write!(f, "not executed"),
            Self::Unknown => write!(f, "unknown"),
        }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Got(None) => write!(f, "no such key"),
            Self::Got(Some(observed)) => observed.fmt(f),
            Self::Changed { revision, version, length, previous } => {
                write!(f, "version {version}, revision {revision}")?;
                if let Some(length) = length {
                    write!(f, ", {length} bytes")?;
                }
                previous.fmt(f)
            }
            Self::Deleted { revision, existed: true, previous } => {
                write!(f, "deleted, revision {revision}{previous}")
            }
            Self::Deleted { existed: false, .. } => write!(f, "nothing to delete"),
            Self::Refused { previous } => write!(f, "refused{previous}"),
        }
    }
}

impl fmt::Display for Previous {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotReturned => Ok(()),
            Self::Missing => write!(f, ", before: no such key"),
            Self::Present(observed) => write!(f, ", before: {observed}"),
        }
    }
}

/// Displays bytes as escaped text, with the middle of long values left out.
struct Text<'a>(&'a [u8]);

impl fmt::Display for Text<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const BYTES_SHOWN_MAX: usize = 80;
        if self.0.len() <= BYTES_SHOWN_MAX {
            return write!(f, "\"{}\"", self.0.escape_ascii());
        }
        let (head, tail) = (&self.0[..BYTES_SHOWN_MAX / 2], &self.0[self.0.len() - BYTES_SHOWN_MAX / 2..]);
        write!(f, "\"{}...{}\" ({} bytes)", head.escape_ascii(), tail.escape_ascii(), self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operation_is_displayed_in_words() {
        let mut history = History::default();
        let condition = Condition::Version(2);
        let id = history.invoke(Client(3), b"k", Call::Put { value: b"v\0".to_vec(), condition }, 10);
        assert_eq!(
            history.operations()[0].to_string(),
            "#0 client 3 [10.. us] put \"v\\x00\" if version 2 \"k\" -> unknown"
        );
        let observed = Observed { value: vec![b'a'; 100], version: 1, mod_revision: 7 };
        let refused = Answer::Refused { previous: Previous::Present(observed) };
        history.end(id, Outcome::Answered(refused), 20);
        let text = history.operations()[0].to_string();
        assert!(text.contains("[10..20 us]") && text.contains("(100 bytes)"), "{text}");
    }

    #[test]
    #[should_panic(expected = "ends again")]
    fn an_operation_cannot_end_twice() {
        let mut history = History::default();
        let id = history.invoke(Client(1), b"k", Call::Get, 0);
        history.end(id, Outcome::NotExecuted, 1);
        history.end(id, Outcome::Unknown, 2);
    }
}
