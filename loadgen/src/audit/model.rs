//! A model of a correct server, for the tests of the checker.

use std::collections::HashMap;

use crate::audit::event::{KeyName, ObservedValue, Outcome, Piece, Position, Request, Tail};
use crate::audit::mark::Placed;

/// The clock of the expiry advances in such steps, so keys expire late.
const CLOCK_STEP_NS: u64 = 64;

#[derive(Clone, Default)]
pub struct Model {
    /// Like etcd, it has one shard, and its puts report no version.
    pub is_etcd: bool,
    pub has_counters: bool,
    pub ttl_ns: Option<u64>,
    pub keys: HashMap<KeyName, Stored>,
    pub revisions: [u64; 2],
}

/// A key's state. The sum of a counter is its version.
#[derive(Clone, Default)]
pub struct Stored {
    value: ObservedValue,
    pub marks: Vec<Placed>,
    written_ns: u64,
}

impl Model {
    pub fn execute(&mut self, key: &KeyName, request: Request, now_ns: u64) -> Outcome {
        let clock_ns = now_ns - now_ns % CLOCK_STEP_NS;
        if let Some(ttl_ns) = self.ttl_ns
            && self.keys.get(key).is_some_and(|stored| stored.written_ns + ttl_ns <= clock_ns)
        {
            self.keys.remove(key);
        }
        let value = self.keys.get(key).map(|stored| stored.value);
        let ObservedValue { mod_revision, version, .. } = value.unwrap_or_default();
        let is_write = match request {
            Request::Get => false,
            Request::Delete => value.is_some(),
            Request::Cas(_, expected) => mod_revision == expected,
            Request::Put(_) | Request::Append(_) | Request::Increment => true,
        };
        let shard = if self.is_etcd { 0 } else { usize::from(key[key.len() - 1] % 2) };
        self.revisions[shard] += u64::from(is_write);
        let at = Position { shard: shard as u32, revision: self.revisions[shard] };
        match (is_write, request) {
            (false, _) if self.has_counters => Outcome::Counted { at, sum: Some(version as i64) },
            (false, _) => Outcome::Observed { at, value },
            (true, Request::Delete) => {
                self.keys.remove(key);
                Outcome::Deleted { at }
            }
            (true, _) => self.write(key, request, at, now_ns),
        }
    }

    fn write(&mut self, key: &KeyName, request: Request, at: Position, now_ns: u64) -> Outcome {
        let Stored { value, marks, written_ns } = self.keys.entry(key.clone()).or_default();
        *written_ns = now_ns;
        value.version += 1;
        value.mod_revision = at.revision;
        if value.version == 1 {
            value.create_revision = at.revision;
        }
        let Some(&Piece { mark, size, crc }) = request.piece() else {
            return Outcome::Counted { at, sum: Some(value.version as i64) };
        };
        let is_append = matches!(request, Request::Append(_));
        if !is_append {
            marks.clear();
            value.length = 0;
        }
        // The mark 0 stands for a value of another run.
        value.last = (mark != 0).then_some(Tail { mark, offset: value.length, crc });
        marks.extend(value.last.map(|tail| Placed { mark, offset: tail.offset.into() }));
        value.length += size;
        let version = if self.is_etcd { 0 } else { value.version };
        Outcome::Wrote { at, version, length: if is_append { value.length.into() } else { 0 } }
    }
}
