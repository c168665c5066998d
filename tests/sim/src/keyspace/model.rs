//! A naive keyspace, for the requests that the clients make: one map for each revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_state::mvcc::{
    Compare, Event, EventKind, KeyRange, KeyValue, LeaseId, Op, OpResult, Operand, Put, Range, Ranged,
    Relation, TxnResult,
};

/// The live keys at one revision.
pub(super) type Keys = BTreeMap<Bytes, KeyValue>;

/// The keys at each revision, from the first one on.
#[derive(Clone, Copy)]
pub(super) struct History<'a> {
    pub(super) first: Revision,
    pub(super) keys: &'a [Keys],
}

impl History<'_> {
    pub(super) fn next_revision(self) -> Revision {
        Revision(self.first.0 + self.keys.len() as u64)
    }

    /// The part that ends with a revision.
    pub(super) fn until(self, last: Revision) -> Option<Self> {
        Some(Self { keys: self.keys.get(..=last.0.checked_sub(self.first.0)? as usize)?, ..self })
    }
}

/// The execution of one request.
pub(super) struct Execution<'a> {
    /// It ends with the revision before the request.
    history: History<'a>,
    pub(super) keys: Keys,
    pub(super) events: Vec<Event>,
}

impl<'a> Execution<'a> {
    pub(super) fn after(history: History<'a>) -> Self {
        Self { history, keys: history.keys.last().cloned().unwrap_or_default(), events: Vec::new() }
    }

    pub(super) fn run(&mut self, op: &Op) -> OpResult {
        match op {
            Op::Range(range) => OpResult::Range(self.range(range)),
            Op::Put(put) => self.put(put),
            Op::DeleteRange(delete) => {
                let previous = self.delete(|kv| delete.keys.contains(&kv.key));
                OpResult::DeleteRange { revision: self.revision(), deleted: previous.len() as u64, previous }
            }
            Op::Txn(txn) => {
                let succeeded = txn.compares.iter().all(|compare| self.holds(compare));
                let branch = if succeeded { &txn.then } else { &txn.otherwise };
                OpResult::Txn(TxnResult {
                    succeeded,
                    results: branch.iter().map(|op| self.run(op)).collect(),
                })
            }
        }
    }

    /// Deletes the matching keys, and returns them.
    pub(super) fn delete(&mut self, matches: impl Fn(&KeyValue) -> bool) -> Vec<KeyValue> {
        let deleted: Vec<_> = self.keys.values().filter(|kv| matches(kv)).cloned().collect();
        for KeyValue { key, .. } in &deleted {
            let kv = KeyValue { key: key.clone(), mod_revision: self.next_revision(), ..KeyValue::default() };
            let previous = self.keys.remove(key);
            self.push(EventKind::Delete, kv, previous);
        }
        deleted
    }

    fn next_revision(&self) -> Revision {
        self.history.next_revision()
    }

    fn revision(&self) -> Revision {
        Revision(self.next_revision().0 - u64::from(self.events.is_empty()))
    }

    fn push(&mut self, kind: EventKind, kv: KeyValue, previous: Option<KeyValue>) {
        let sub = u32::try_from(self.events.len()).expect("few keys");
        self.events.push(Event { kind, sub, kv, previous });
    }

    fn put(&mut self, put: &Put) -> OpResult {
        let (revision, previous) = (self.next_revision(), self.keys.get(&put.key).cloned());
        let kv = KeyValue {
            key: put.key.clone(),
            value: put.value.clone().unwrap_or_default(),
            create_revision: previous.as_ref().map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: previous.as_ref().map_or(1, |kv| kv.version + 1),
            lease: put.lease.unwrap_or(LeaseId::NONE),
        };
        self.keys.insert(put.key.clone(), kv.clone());
        self.push(EventKind::Put, kv, previous.clone());
        OpResult::Put { revision, previous }
    }

    fn range(&self, range: &Range) -> Ranged {
        let keys = range
            .revision
            .map_or(&self.keys, |at| &self.history.keys[(at.0 - self.history.first.0) as usize]);
        let mut kvs: Vec<_> = within(keys, &range.keys).cloned().collect();
        if range.sort.is_descending {
            kvs.reverse();
        }
        let count = kvs.len() as u64;
        let has_more = range.limit > 0 && count > range.limit;
        if has_more {
            kvs.truncate(range.limit as usize);
        }
        Ranged { revision: self.revision(), kvs, has_more, count }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let Compare { keys, relation: Relation::Less, operand: Operand::Mod(bound @ 1..) } = compare else {
            panic!("the model does not know {compare:?}");
        };
        within(&self.keys, keys).all(|kv| kv.mod_revision.0.cast_signed() < *bound)
    }
}

fn within<'a>(keys: &'a Keys, range: &'a KeyRange) -> impl Iterator<Item = &'a KeyValue> {
    keys.values().filter(|kv| range.contains(&kv.key))
}
