//! Finds the operations of a Batch whose order matters, and arranges them in few rounds.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_client::wire::v1;
use distribkv_client::wire::v1::operation::Operation;
use distribkv_shard::route::call::Request;
use distribkv_state::kv::{Command, Query, Write};

/// An operation's use of a key.
struct Use<'a> {
    key: &'a [u8],
    number: usize,
    is_write: bool,
}

/// For each operation, whether it shares a key with another one, and any of them writes that key.
pub(super) fn conflicts(batch: &v1::BatchRequest) -> Vec<bool> {
    let mut conflicts = vec![false; batch.operations.len()];
    if batch.unordered {
        return conflicts;
    }
    let mut uses = Vec::with_capacity(conflicts.len());
    for (number, operation) in batch.operations.iter().enumerate() {
        let Some(Operation::Txn(txn)) = &operation.operation else {
            uses.extend(use_of(number, operation));
            continue;
        };
        uses.extend(txn.conditions.iter().map(|it| Use { key: &it.key, number, is_write: false }));
        uses.extend(txn.then.iter().chain(&txn.otherwise).filter_map(|it| use_of(number, it)));
    }
    uses.sort_unstable_by_key(|it| it.key);
    for of_key in uses.chunk_by(|a, b| a.key == b.key) {
        let is_shared = of_key.iter().any(|it| it.number != of_key[0].number);
        if is_shared && of_key.iter().any(|it| it.is_write) {
            for it in of_key {
                conflicts[it.number] = true;
            }
        }
    }
    conflicts
}

/// The latest round of each key. A stream waits at each change between reads and writes, so the operations
/// are sorted into rounds: even ones read, and odd ones write.
#[derive(Default)]
pub(super) struct Rounds(BTreeMap<Bytes, usize>);

impl Rounds {
    /// The first round that keeps the next operation behind the earlier ones of its keys.
    pub(super) fn next(&mut self, request: &Request) -> usize {
        let keys = keys_of(request);
        let latest = keys.iter().filter_map(|key| self.0.get(*key).copied()).max().unwrap_or(0);
        let round = latest + usize::from(latest % 2 != usize::from(request.is_change()));
        self.0.extend(keys.into_iter().map(|key| (key.clone(), round)));
        round
    }
}

fn keys_of(request: &Request) -> Vec<&Bytes> {
    match request {
        Request::Query { query: Query::Txn(txn), .. } => {
            txn.conditions.iter().map(|it| &it.key).chain(&txn.then).chain(&txn.otherwise).collect()
        }
        Request::Query { query, .. } => query.key().into_iter().collect(),
        Request::Command(Command::Write { write, .. }) => match write {
            Write::Put { key, .. } | Write::Append { key, .. } | Write::Delete { key, .. } => vec![key],
            Write::Txn(txn) => {
                let of_branches = txn.then.iter().chain(&txn.otherwise).map(|it| it.key());
                txn.conditions.iter().map(|it| &it.key).chain(of_branches).collect()
            }
        },
        _ => Vec::new(),
    }
}

fn use_of(number: usize, operation: &v1::Operation) -> Option<Use<'_>> {
    let (key, is_write) = match operation.operation.as_ref()? {
        Operation::Get(get) => (&get.key, false),
        Operation::Put(put) => (&put.key, true),
        Operation::Append(append) => (&append.key, true),
        Operation::Delete(delete) => (&delete.key, true),
        Operation::Txn(_) => return None,
    };
    Some(Use { key, number, is_write })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(key: &'static str) -> v1::Operation {
        let get = v1::GetRequest { key: key.into(), ..Default::default() };
        v1::Operation { operation: Some(Operation::Get(get)) }
    }

    fn put(key: &'static str) -> v1::Operation {
        let put = v1::PutRequest { key: key.into(), ..Default::default() };
        v1::Operation { operation: Some(Operation::Put(put)) }
    }

    fn txn(compared: &'static str, otherwise: Vec<v1::Operation>) -> v1::Operation {
        let conditions = vec![v1::Condition { key: compared.into(), ..Default::default() }];
        let txn = v1::TxnRequest { conditions, otherwise, ..Default::default() };
        v1::Operation { operation: Some(Operation::Txn(txn)) }
    }

    fn of(operations: Vec<v1::Operation>) -> Vec<bool> {
        conflicts(&v1::BatchRequest { operations, unordered: false })
    }

    #[test]
    fn only_a_shared_key_with_a_write_needs_an_order() {
        let operations = vec![get("a"), put("b"), get("a"), put("c"), get("b"), v1::Operation::default()];
        assert_eq!(of(operations.clone()), [false, true, false, false, true, false]);
        assert_eq!(conflicts(&v1::BatchRequest { operations, unordered: true }), [false; 6]);
    }

    #[test]
    fn a_txn_uses_all_its_keys_and_does_not_conflict_with_itself() {
        assert_eq!(of(vec![txn("a", vec![put("a")]), get("b")]), [false, false]);
        assert_eq!(of(vec![txn("a", vec![put("b")]), get("a"), get("b")]), [true, false, true]);
        assert_eq!(of(vec![put("a"), txn("a", Vec::new())]), [true, true]);
    }
}
