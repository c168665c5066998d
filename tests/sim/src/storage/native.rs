//! The only client of the native shard, with a model of its keys.

use std::collections::BTreeMap;

use bytes::Bytes;
use distribkv_base::ids::{NodeId, Revision};
use distribkv_shard::route::call::{Body, Consistency, Request};
use distribkv_state::kv::{Answer, Command, KeyValue, Previous, Query, QueryAnswer, ScanKeys, Write};

use super::driver::{ATTEMPTS_MAX, Driver};
use super::{Checked, compare, draw_number, draw_value, key};
use crate::marks::Mark;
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
                let wanted = Body::Query(QueryAnswer::Get(self.keys.get(&key).cloned()));
                let body = self.read(driver, node, Query::Get { key: key.clone() })?;
                return body.map_or(Ok(()), |body| compare(&(node, key), &body, &wanted));
            }
        };
        self.write(driver, write)
    }

    pub(super) fn delete_all(&mut self, driver: &mut Driver) -> Checked {
        self.keys.clone().into_keys().try_for_each(|key| self.write(driver, delete(key)))
    }

    /// Checks one page. It may end early, if the replica applies a delete while the scan waits for its disk.
    /// Returns whether the node answered with a current state, and with all remaining keys.
    fn scan(&self, driver: &mut Driver, node: NodeId, start: Bytes, limit: u32) -> Checked<bool> {
        let keys = self.keys.range(start.clone()..).map(|(_, kv)| kv.clone());
        let query =
            Query::Scan { start, end: Bytes::new(), limit, bytes_max: 1 << 20, keys: ScanKeys::Whole };
        let Some(body) = self.read(driver, node, query.clone())? else { return Ok(false) };
        let more = if let Body::Query(QueryAnswer::Scan { more, .. }) = &body { more.clone() } else { None };
        let is_complete = more.is_none();
        let kvs: Vec<_> = keys.take_while(|kv| more.as_ref().is_none_or(|more| kv.key < more)).collect();
        if limit > 0 && kvs.len() > limit as usize {
            return Err(format!("the page of node {node} for {query:?} covers {} keys: {body:?}", kvs.len()));
        }
        driver.cluster().marks().set_if(Mark::ScanPageEndedEarly, !is_complete && kvs.len() < limit as usize);
        compare(&(node, query), &body, &Body::Query(QueryAnswer::Scan { kvs, more })).map(|()| is_complete)
    }

    /// The answer of a node, if it has a current state.
    fn read(&self, driver: &mut Driver, node: NodeId, query: Query) -> Checked<Option<Body>> {
        let request = Request::Query { query, consistency: Consistency::Stale };
        let answered = driver.call(node, SHARD, request)?.and_then(Result::ok);
        Ok(answered.filter(|it| it.revision >= self.revision).map(|it| it.body))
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
