//! Finds the operations of a Batch whose order matters.

use distribkv_client::wire::v1;
use distribkv_client::wire::v1::operation::Operation;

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
