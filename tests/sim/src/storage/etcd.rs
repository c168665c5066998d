//! The only client of the etcd keyspace, with a model of its keys and its history.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Revision};
use distribkv_shard::route::call::{self, Answered};
use distribkv_shard::route::etcd::{After, Body, Request};
use distribkv_state::mvcc::{
    Answer, Command, Compare, DeleteRange, Event, EventKind, EventsQuery, KeyRange, KeyValue, LeaseId, Op,
    OpResult, Operand, Position, Put, Query, Range, Ranged, Refusal, Relation, Txn, TxnResult,
};

use super::driver::{ATTEMPTS_MAX, Driver};
use super::{Checked, ETCD, compare, draw_number, draw_value, key};
use crate::random::Random;

/// Leases outlast every run, so only a revocation deletes their keys.
const LEASE_TTL: u64 = 100_000;
const ANSWER_BYTES_MAX: usize = 1 << 20;

type Outcome = Result<Answer, Refusal>;

/// Makes calls, and fails if an answer differs from the model.
pub struct EtcdClient {
    keys: BTreeMap<Bytes, KeyValue>,
    /// All events since the start, also the compacted ones.
    events: Vec<Event>,
    lease: LeaseId,
    revision: Revision,
    compacted: Revision,
    /// The entry of the last acknowledged change.
    index: Index,
}

impl Default for EtcdClient {
    fn default() -> Self {
        let (keys, events, lease, compacted, index) = Default::default();
        Self { keys, events, lease, revision: Revision(1), compacted, index }
    }
}

impl EtcdClient {
    /// Sets a key.
    pub fn put(&mut self, driver: &mut Driver, key: Bytes, value: Bytes) -> Checked {
        let put = Put { key, value: Some(value), lease: Some(LeaseId::NONE), wants_previous: false };
        self.change(driver, Command::Put(put))
    }

    /// Drops the history before the current revision.
    pub fn compact(&mut self, driver: &mut Driver) -> Checked {
        self.compact_to(driver, self.revision)
    }

    /// Reads all keys and the last event from a node's own replica. Returns whether the node answered.
    pub fn read_all(&self, driver: &mut Driver, node: NodeId) -> Checked<bool> {
        Ok(self.range(driver, node, Range { keys: KeyRange::all(), ..Range::default() })?
            && self.read_events(driver, node, self.revision, true)?)
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn compacted(&self) -> Revision {
        self.compacted
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &KeyValue> {
        self.keys.values()
    }

    pub(super) fn events(&self) -> &[Event] {
        &self.events
    }

    /// Makes one random call.
    pub(super) fn step(&mut self, driver: &mut Driver, random: &mut Random, keys: u64) -> Checked {
        let (number, node, wants_previous) =
            (draw_number(random, keys), driver.any_node(), random.below(3) == 0);
        let mut range =
            |keys_max| KeyRange { key: key(number), end: key(number + random.between(1, keys_max)) };
        let (few, many) = (range(6), range(40));
        let past = Revision(self.revision.0.saturating_sub(random.below(40)).max(1));
        let command = match random.below(40) {
            0..18 => Command::Put(self.draw_put(random, key(number))),
            18..23 => Command::Txn(self.draw_txn(random, key(number))),
            23..26 => {
                Command::DeleteRange(DeleteRange { keys: KeyRange::single(key(number)), wants_previous })
            }
            26 => Command::DeleteRange(DeleteRange { keys: few, wants_previous }),
            27 if self.lease == LeaseId::NONE => {
                Command::Grant { lease: LeaseId(self.index.0.cast_signed() + 1), ttl: LEASE_TTL }
            }
            27 => Command::Revoke { lease: self.lease },
            28 => return self.compact(driver),
            29 => return self.compact_to(driver, past),
            30..34 => return self.read_events(driver, node, past, random.below(3) > 0).map(drop),
            choice => {
                let (revision, limit) = ((choice < 37).then_some(past), random.below(12));
                return self
                    .range(driver, node, Range { keys: many, revision, limit, ..Range::default() })
                    .map(drop);
            }
        };
        self.change(driver, command)
    }

    /// Deletes all keys and their history. Only the event window keeps the previous value of the last event.
    pub fn delete_all(&mut self, driver: &mut Driver) -> Checked {
        let last = self.keys.values().max_by_key(|kv| kv.value.len()).map(|kv| kv.key.clone());
        let before = last.iter().map(|last| KeyRange { end: last.clone(), ..KeyRange::all() });
        let after =
            last.iter().map(|last| KeyRange { key: [last, &[0][..]].concat().into(), ..KeyRange::all() });
        for keys in before.chain(after).chain([KeyRange::all()]) {
            self.change(driver, Command::DeleteRange(DeleteRange { keys, wants_previous: false }))?;
        }
        self.compact(driver)
    }

    fn draw_put(&self, random: &mut Random, key: Bytes) -> Put {
        let keeps_value = self.keys.contains_key(&key) && random.below(10) == 0;
        let lease = Some(if random.below(4) == 0 { self.lease } else { LeaseId::NONE });
        Put {
            key,
            value: (!keeps_value).then(|| draw_value(random)),
            lease,
            wants_previous: random.below(3) == 0,
        }
    }

    /// A put if the key has its current mod revision or value, or if it does not; otherwise a read.
    fn draw_txn(&self, random: &mut Random, key: Bytes) -> Txn {
        let operand = match self.keys.get(&key) {
            Some(kv) if random.below(2) == 0 => Operand::Value(kv.value.clone()),
            found => Operand::Mod(found.map_or(0, |kv| kv.mod_revision.0.cast_signed())),
        };
        let relation = if random.below(4) == 0 { Relation::NotEqual } else { Relation::Equal };
        let keys = KeyRange::single(key.clone());
        Txn {
            compares: vec![Compare { keys: keys.clone(), relation, operand }],
            then: vec![Op::Put(self.draw_put(random, key))],
            otherwise: vec![Op::Range(Range { keys, ..Range::default() })],
        }
    }

    fn compact_to(&mut self, driver: &mut Driver, revision: Revision) -> Checked {
        if revision <= self.compacted { Ok(()) } else { self.change(driver, Command::Compact { revision }) }
    }

    /// Executes a command exactly once.
    fn change(&mut self, driver: &mut Driver, command: Command) -> Checked {
        let (events, wanted) = self.predict(&command);
        let request = ordered(Request::Change(command.clone()));
        for attempt in 0..ATTEMPTS_MAX {
            if let Some(answered) = driver.submit(ETCD, &request)? {
                let outcome = self.acknowledge(answered);
                // A command without events is repeated even if its first attempt took effect.
                let is_repeated = matches!(
                    outcome,
                    Err(Refusal::LeaseExists | Refusal::LeaseNotFound | Refusal::Compacted { .. })
                );
                if !(attempt > 0 && events.is_empty() && is_repeated) {
                    compare(&command, &outcome, &Ok(wanted))?;
                }
            } else if !self.has_advanced(driver)? {
                continue;
            }
            self.apply(&command, events);
            return Ok(());
        }
        Err(format!("no answer to {command:?}"))
    }

    /// Whether a command without an answer has changed a key. It cannot do so after a later command.
    fn has_advanced(&mut self, driver: &mut Driver) -> Checked<bool> {
        let delete = DeleteRange { keys: KeyRange::single("absent".into()), wants_previous: false };
        let answered = driver.insist(ETCD, &ordered(Request::Change(Command::DeleteRange(delete))))?;
        let revision = answered.revision;
        self.acknowledge(answered).map_err(|refusal| format!("a delete is refused: {refusal:?}"))?;
        Ok(revision > self.revision)
    }

    fn acknowledge(&mut self, answered: Answered) -> Outcome {
        let Body::Changed { index, outcome } = body_of(answered) else {
            panic!("not the answer to a change")
        };
        self.index = index;
        outcome
    }

    fn apply(&mut self, command: &Command, events: Vec<Event>) {
        match *command {
            Command::Grant { lease, .. } => self.lease = lease,
            Command::Revoke { .. } => self.lease = LeaseId::NONE,
            Command::Compact { revision } => self.compacted = revision,
            _ => {}
        }
        for event in events {
            self.revision = event.kv.mod_revision;
            replay(&mut self.keys, &event);
            self.events.push(event);
        }
    }

    /// The events of a command, and its answer.
    fn predict(&self, command: &Command) -> (Vec<Event>, Answer) {
        let (events, result) = match command {
            Command::Put(put) => self.predict_put(put),
            Command::DeleteRange(DeleteRange { keys, wants_previous }) => {
                let events = self.deletions(|kv| keys.contains(&kv.key));
                let revision = events.first().map_or(self.revision, |event| event.kv.mod_revision);
                let previous = events.iter().filter_map(|it| it.previous.clone()).filter(|_| *wants_previous);
                let (deleted, previous) = (events.len() as u64, previous.collect());
                (events, OpResult::DeleteRange { revision, deleted, previous })
            }
            Command::Txn(txn) => {
                let succeeded = txn.compares[0].relation == Relation::Equal;
                let (events, result) = match if succeeded { &txn.then[0] } else { &txn.otherwise[0] } {
                    Op::Put(put) => self.predict_put(put),
                    Op::Range(range) => (Vec::new(), self.predict_range(range)),
                    other => unreachable!("the client does not send {other:?}"),
                };
                (events, OpResult::Txn(TxnResult { succeeded, results: vec![result] }))
            }
            Command::Revoke { lease } => return (self.deletions(|kv| kv.lease == *lease), Answer::Done),
            _ => return (Vec::new(), Answer::Done),
        };
        (events, Answer::Op(result))
    }

    fn predict_put(&self, put: &Put) -> (Vec<Event>, OpResult) {
        let (before, revision) = (self.keys.get(&put.key), self.revision.next());
        let kv = KeyValue {
            key: put.key.clone(),
            value: put.value.clone().or(before.map(|kv| kv.value.clone())).unwrap_or_default(),
            create_revision: before.map_or(revision, |kv| kv.create_revision),
            mod_revision: revision,
            version: before.map_or(1, |kv| kv.version + 1),
            lease: put.lease.unwrap_or_default(),
        };
        let event = Event { kind: EventKind::Put, sub: 0, kv, previous: before.cloned() };
        (vec![event], OpResult::Put { revision, previous: before.filter(|_| put.wants_previous).cloned() })
    }

    fn deletions(&self, is_deleted: impl Fn(&KeyValue) -> bool) -> Vec<Event> {
        let event = |(sub, before): (u32, &KeyValue)| Event {
            kind: EventKind::Delete,
            sub,
            kv: KeyValue {
                key: before.key.clone(),
                mod_revision: self.revision.next(),
                ..KeyValue::default()
            },
            previous: Some(before.clone()),
        };
        (0..).zip(self.keys.values().filter(|kv| is_deleted(kv))).map(event).collect()
    }

    fn predict_range(&self, range: &Range) -> OpResult {
        let (revision, mut keys) = (range.revision.unwrap_or(self.revision), BTreeMap::new());
        let events = self.events.iter().take_while(|event| event.kv.mod_revision <= revision);
        events.filter(|event| range.keys.contains(&event.kv.key)).for_each(|event| replay(&mut keys, event));
        let count = keys.len() as u64;
        let limit = if range.limit == 0 { count } else { range.limit };
        let kvs = keys.into_values().take(limit as usize).collect();
        OpResult::Range(Ranged { revision: self.revision, kvs, has_more: count > limit, count })
    }

    fn range(&self, driver: &mut Driver, node: NodeId, range: Range) -> Checked<bool> {
        let wanted = match range.revision {
            Some(revision) if revision < self.compacted => {
                Err(Refusal::Compacted { compacted: self.compacted })
            }
            _ => Ok(Answer::Op(self.predict_range(&range))),
        };
        let query = Query::Range { range, bytes_max: ANSWER_BYTES_MAX };
        let Some(got) = self.read(driver, node, query.clone())? else { return Ok(false) };
        compare(&(node, query), &got, &wanted).map(|()| true)
    }

    /// Reads events with their previous values. A live read also gets compacted ones from the event window.
    fn read_events(&self, driver: &mut Driver, node: NodeId, from: Revision, is_live: bool) -> Checked<bool> {
        let query = Query::Events(EventsQuery {
            from: Position { revision: from, sub: 0 },
            keys: KeyRange::all(),
            wants_previous: true,
            is_live,
            bytes_max: ANSWER_BYTES_MAX,
        });
        let got = match self.read(driver, node, query.clone())? {
            None => return Ok(false),
            Some(Ok(Answer::Events(page))) if is_live || from >= self.compacted => page.events,
            Some(Err(Refusal::Compacted { .. })) if from < self.compacted => return Ok(true),
            Some(other) => return Err(format!("node {node} answers {query:?} with {other:?}")),
        };
        let mut wanted = self.events[self.events.partition_point(|it| it.kv.mod_revision < from)..].to_vec();
        // The history has no previous values at the compacted revision.
        for (wanted, got) in wanted.iter_mut().zip(&got).filter(|_| from == self.compacted) {
            wanted.previous.take_if(|_| got.kv.mod_revision == from && got.previous.is_none());
        }
        compare(&(node, query), &got, &wanted).map(|()| true)
    }

    /// Reads a node's replica at the revision of the model. `None`: the node does not answer.
    pub(super) fn read(&self, driver: &mut Driver, node: NodeId, query: Query) -> Checked<Option<Outcome>> {
        // A replica that is far behind would only let the call time out.
        if driver.replica(node, ETCD).is_none_or(|replica| replica.applied_index.0 + 3 < self.index.0) {
            return Ok(None);
        }
        let request = ordered(Request::Read { query, after: After::Applied(self.index) });
        let Some(Ok(answered)) = driver.call(node, ETCD, request)? else { return Ok(None) };
        let Body::Read(outcome) = body_of(answered) else { panic!("not the answer to a read") };
        Ok(Some(outcome))
    }
}

fn replay(keys: &mut BTreeMap<Bytes, KeyValue>, event: &Event) {
    match event.kind {
        EventKind::Put => keys.insert(event.kv.key.clone(), event.kv.clone()),
        EventKind::Delete => keys.remove(&event.kv.key),
    };
}

fn ordered(request: Request) -> call::Request {
    call::Request::Ordered(Box::new(request))
}

fn body_of(answered: Answered) -> Body {
    let call::Body::Ordered(body) = answered.body else { panic!("not of the etcd group: {answered:?}") };
    *body
}
