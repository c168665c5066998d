//! The calls on one key, and their conversion to and from the messages of the Clerk.

use bytes::Bytes;
use distribkv_client::tracker::{Operation, Reply};
use distribkv_client::wire::v1;
use distribkv_client::{Error, ErrorKind};

use crate::random::Random;

/// Most keys expire between two calls, but some outlive a restart or an election.
const TTLS_MS_MAX: [u64; 4] = [20, 400, 400, 1200];

/// A `Txn` reads the key and puts it. It takes the branch `then` if the key exists.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    Get,
    GetTtl,
    Put { value: Bytes, ttl_ms: Option<u64>, if_mod_revision: Option<u64> },
    Txn { value: Bytes, then_ttl_ms: Option<u64>, otherwise_ttl_ms: Option<u64> },
    Append { value: Bytes },
    Increment { amount: i64, ttl_ms: Option<u64> },
    SetTtl { ttl_ms: Option<u64>, if_mod_revision: Option<u64> },
    Delete,
}

/// The part of a reply that follows from the call and the state of its key.
#[derive(Debug, PartialEq)]
pub(crate) enum Answer {
    Get(Option<v1::KeyValue>),
    GetTtl { found: Option<v1::KeyValue>, expires: bool },
    Write { succeeded: bool, previous: Option<v1::KeyValue> },
    Append { length: u64, version: u64 },
    Increment { value: i64, version: u64 },
    SetTtl { succeeded: bool },
    Refused(ErrorKind),
}

#[derive(Debug)]
pub(crate) struct Answered {
    pub(crate) answer: Answer,
    /// That of the header, or 0.
    pub(crate) revision: u64,
    pub(crate) remaining_ms: Option<u64>,
}

impl Call {
    /// Draws a call for a key that was last seen with this mod revision.
    pub(crate) fn draw(random: &mut Random, mod_revision: u64) -> Self {
        let value = Bytes::from(random.below(1000).to_string());
        let ttl_ms = draw_ttl(random);
        let if_mod_revision = [None, None, Some(mod_revision), Some(0)][random.index(4)];
        match random.below(20) {
            0 => Self::Get,
            1..3 => Self::GetTtl,
            3..10 => Self::Put { value, ttl_ms, if_mod_revision },
            10..12 => Self::Txn { value, then_ttl_ms: ttl_ms, otherwise_ttl_ms: draw_ttl(random) },
            12 => Self::Append { value: ["0", "text"][random.index(2)].into() },
            13..16 => Self::Increment { amount: [1, 30, -500, i64::MAX][random.index(4)], ttl_ms },
            16..19 => Self::SetTtl { ttl_ms, if_mod_revision },
            _ => Self::Delete,
        }
    }

    pub(crate) fn operation(self, key: Bytes) -> Operation {
        match self {
            Self::Get => Operation::Get(v1::GetRequest { key, ..Default::default() }),
            Self::GetTtl => {
                Operation::GetTtl(v1::GetTtlRequest { key, with_value: true, ..Default::default() })
            }
            Self::Put { value, ttl_ms, if_mod_revision } => {
                let put = v1::PutRequest { id: None, key, value, if_mod_revision, return_previous: true };
                match ttl_ms {
                    Some(ttl_ms) => Operation::ExpiringPut(v1::ExpiringPutRequest { put: Some(put), ttl_ms }),
                    None => Operation::Put(put),
                }
            }
            Self::Txn { value, then_ttl_ms, otherwise_ttl_ms } => {
                let branch = [v1::Operation::get(key.clone()), v1::Operation::put(key.clone(), value)];
                let txn = v1::TxnRequest::when([v1::Condition::exists(key)]);
                Operation::ExpiringTxn(Box::new(v1::ExpiringTxnRequest {
                    txn: Some(txn.then(branch.clone()).otherwise(branch)),
                    then_ttl_ms: vec![0, then_ttl_ms.unwrap_or(0)],
                    otherwise_ttl_ms: vec![0, otherwise_ttl_ms.unwrap_or(0)],
                }))
            }
            Self::Append { value } => {
                Operation::Append(v1::AppendRequest { key, value, ..Default::default() })
            }
            Self::Increment { amount, ttl_ms } => {
                Operation::Increment(v1::IncrementRequest { key, amount, ttl_ms })
            }
            Self::SetTtl { ttl_ms, if_mod_revision } => {
                Operation::SetTtl(v1::SetTtlRequest { key, ttl_ms, if_mod_revision })
            }
            Self::Delete => {
                Operation::Delete(v1::DeleteRequest { key, return_previous: true, ..Default::default() })
            }
        }
    }
}

fn draw_ttl(random: &mut Random) -> Option<u64> {
    let ttl_ms_max = TTLS_MS_MAX.get(random.index(TTLS_MS_MAX.len() + 1))?;
    Some(random.between(1, *ttl_ms_max))
}

impl Answered {
    /// Converts the result of a call. The refusal of an Increment is an answer: it reveals the key's state.
    pub(crate) fn of(result: Result<Reply, Error>) -> Result<Self, Error> {
        let remaining_ms = if let Ok(Reply::GetTtl(reply)) = &result { reply.ttl_ms } else { None };
        let (header, answer) = match result {
            Ok(Reply::Get(it)) => (it.header, Answer::Get(it.kv)),
            Ok(Reply::GetTtl(it)) => {
                (it.header, Answer::GetTtl { found: it.kv, expires: it.ttl_ms.is_some() })
            }
            Ok(Reply::Put(it)) => {
                (it.header, Answer::Write { succeeded: it.succeeded, previous: it.previous })
            }
            Ok(Reply::Delete(it)) => {
                (it.header, Answer::Write { succeeded: it.existed, previous: it.previous })
            }
            Ok(Reply::Txn(it)) => (
                it.header,
                Answer::Write { succeeded: it.succeeded, previous: it.results[0].found().cloned() },
            ),
            Ok(Reply::Append(it)) => (it.header, Answer::Append { length: it.length, version: it.version }),
            Ok(Reply::Increment(it)) => {
                (it.header, Answer::Increment { value: it.value, version: it.version })
            }
            Ok(Reply::SetTtl(it)) => (it.header, Answer::SetTtl { succeeded: it.succeeded }),
            Ok(other) => unreachable!("the workload has no {other:?}"),
            Err(error) => match error.kind() {
                // No call is invalid, so the model rejects that refusal.
                kind @ (ErrorKind::NotAnInteger | ErrorKind::LimitExceeded | ErrorKind::InvalidRequest) => {
                    (None, Answer::Refused(kind))
                }
                _ => return Err(error),
            },
        };
        Ok(Self { answer, revision: header.map_or(0, |header| header.revision), remaining_ms })
    }
}
