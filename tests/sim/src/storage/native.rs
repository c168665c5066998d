//! The only client of the native shard, with a model of its keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision};
use distribkv_shard::route::call::{Answered, Body, Consistency, Request};
use distribkv_state::kv::{Answer, Command, KeyValue, Previous, Query, QueryAnswer, ScanKeys, Write};

use super::driver::{ATTEMPTS_MAX, Driver};
use super::{Checked, compare, draw_number, draw_value, key};
use crate::random::Random;
use crate::scenario::SHARD;

/// Makes calls, and fails if an answer differs from the model.
pub struct NativeClient {
    keys: BTreeMap<Bytes, KeyValue>,
    revision: Revision,
}

impl Default for NativeClient {
    fn default() -> Self {
        Self { keys: BTreeMap::new(), revision: Revision(1) }
    }
}

impl NativeClient {
    /// Sets a key.
    pub fn put(&mut self, driver: &mut Driver, key: Bytes, value: Bytes) -> Checked {
        self.write(driver, Write::Put { key, value, if_mod_revision: None, return_previous: Previous::Omit })
    }

    /// Reads all keys from a node's own replica. Returns whether the node answered with a current state.
    pub fn read_all(&self, driver: &mut Driver, node: NodeId) -> Checked<bool> {
        self.scan(driver, node, Bytes::new(), 0)
    }

    /// Makes one random call.
    pub(super) fn step(&mut self, driver: &mut Driver, random: &mut Random, keys: u64) -> Checked {
        let (key, node) = (key(draw_number(random, keys)), driver.any_node());
        let current = self.keys.get(&key).map_or(Revision(0), |kv| kv.mod_revision);
        let if_mod_revision = [None, None, None, Some(current), Some(current.next())][random.index(5)];
        let return_previous = [Previous::Omit, Previous::Return][random.index(2)];
        let write = match random.below(20) {
            0..11 => Write::Put { key, value: draw_value(random), if_mod_revision, return_previous },
            11..13 => Write::Append { key, value: super::value(random, 12), if_mod_revision },
            13..16 => Write::Delete { key, if_mod_revision, return_previous },
            16..18 => return self.scan(driver, node, key, random.between(1, 30) as u32).map(drop),
            _ => {
                let wanted = QueryAnswer::Get(self.keys.get(&key).cloned());
                return self.read(driver, node, Query::Get { key }, wanted).map(drop);
            }
        };
        self.write(driver, write)
    }

    pub(super) fn delete_all(&mut self, driver: &mut Driver) -> Checked {
        self.keys.clone().into_keys().try_for_each(|key| self.write(driver, delete(key)))
    }

    fn scan(&self, driver: &mut Driver, node: NodeId, start: Bytes, limit: u32) -> Checked<bool> {
        let kvs = self.keys.range(start.clone()..).map(|(_, kv)| kv.clone());
        let kvs = kvs.take(if limit == 0 { usize::MAX } else { limit as usize }).collect();
        let query =
            Query::Scan { start, end: Bytes::new(), limit, bytes_max: 1 << 20, keys: ScanKeys::Whole };
        self.read(driver, node, query, QueryAnswer::Scan { kvs, more: None })
    }

    /// Returns whether the node answered with a current state. The continuation of a scan is not compared.
    fn read(&self, driver: &mut Driver, node: NodeId, query: Query, wanted: QueryAnswer) -> Checked<bool> {
        let request = Request::Query { query, consistency: Consistency::Stale };
        let answered = driver.call(node, SHARD, request.clone())?.and_then(Result::ok);
        let Some(Answered { mut body, .. }) = answered.filter(|it| it.revision >= self.revision) else {
            return Ok(false);
        };
        if let Body::Query(QueryAnswer::Scan { more, .. }) = &mut body {
            *more = None;
        }
        compare(&(node, request), &body, &Body::Query(wanted)).map(|()| true)
    }

    /// Executes a write exactly once.
    fn write(&mut self, driver: &mut Driver, write: Write) -> Checked {
        let (key, after, wanted) = self.predict(&write);
        let is_change = self.keys.get(&key) != after.as_ref();
        let request = Request::Command(Command::Write { id: None, write });
        for _ in 0..ATTEMPTS_MAX {
            if let Some(answered) = driver.submit(SHARD, &request)? {
                compare(&request, &answered.body, &Body::Command(wanted))?;
            } else if !self.has_advanced(driver)? {
                continue;
            }
            self.revision = if is_change { self.revision.next() } else { self.revision };
            self.keys.remove(&key);
            self.keys.extend(after.map(|kv| (key, kv)));
            return Ok(());
        }
        Err(format!("no answer to {request:?}"))
    }

    /// Whether a write without an answer has changed a key. It cannot do so after a later write.
    fn has_advanced(&self, driver: &mut Driver) -> Checked<bool> {
        let barrier = Request::Command(Command::Write { id: None, write: delete("absent".into()) });
        Ok(driver.insist(SHARD, &barrier)?.revision > self.revision)
    }

    /// The key of a write, its entry afterwards, and the answer.
    fn predict(&self, write: &Write) -> (Bytes, Option<KeyValue>, Answer) {
        let (Write::Put { key, if_mod_revision, .. }
        | Write::Append { key, if_mod_revision, .. }
        | Write::Delete { key, if_mod_revision, .. }) = write
        else {
            unreachable!("the client sends no transactions")
        };
        let (before, next) = (self.keys.get(key), self.revision.next());
        let succeeded =
            if_mod_revision.is_none_or(|it| it == before.map_or(Revision(0), |kv| kv.mod_revision));
        let with_value = |value| KeyValue {
            key: key.clone(),
            value,
            create_revision: before.map_or(next, |kv| kv.create_revision),
            mod_revision: next,
            version: before.map_or(1, |kv| kv.version + 1),
        };
        let after = match write {
            _ if !succeeded => before.cloned(),
            Write::Put { value, .. } => Some(with_value(value.clone())),
            Write::Append { value, .. } => {
                Some(with_value([before.map_or(&[][..], |kv| &kv.value), value].concat().into()))
            }
            _ => None,
        };
        let (version, length) = after.as_ref().map_or((0, 0), |kv| (kv.version, kv.value.len() as u64));
        let previous =
            |wanted: &Previous| before.filter(|_| !succeeded || *wanted == Previous::Return).cloned();
        let answer = match write {
            Write::Put { return_previous, .. } => {
                Answer::Put { succeeded, previous: previous(return_previous), version }
            }
            Write::Delete { return_previous, .. } => {
                Answer::Delete { succeeded, existed: before.is_some(), previous: previous(return_previous) }
            }
            _ => Answer::Append { succeeded, length, version },
        };
        (key.clone(), after, answer)
    }
}

fn delete(key: Bytes) -> Write {
    Write::Delete { key, if_mod_revision: None, return_previous: Previous::Omit }
}
