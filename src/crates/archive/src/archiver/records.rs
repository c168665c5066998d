//! The records of a session that wait for their upload.

use std::collections::VecDeque;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use crate::cluster_objects::RecordName;
use crate::fault::Fault;
use crate::record::Record;
use crate::time::Time;

/// A further record is refused if this many wait, or if they have this size.
const WAITING_MAX: usize = 64;
const WAITING_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub struct Records {
    /// The last version that was offered, and the hash of its other fields.
    known: Option<(u64, u128)>,
    waiting: VecDeque<(RecordName, Bytes)>,
    stored: Time,
    /// The last stored record, unless it was found missing.
    current: Option<RecordName>,
}

impl Records {
    pub fn knows(&self, version: u64) -> bool {
        self.known.is_some_and(|(known, _)| known == version)
    }

    /// Queues a record, unless only its version is new.
    pub fn offer(&mut self, mut record: Record, time: Time, has_all_keyspaces: bool) -> Result<(), Fault> {
        let previous = self.waiting.back().map_or(self.stored, |(name, _)| name.time);
        let name = RecordName { time, version: record.version, previous, has_all_keyspaces };
        record.version = 0;
        let hash = xxh3_128(&record.encode());
        record.version = name.version;
        if self.known.is_none_or(|(_, known)| known != hash) {
            let bytes: usize = self.waiting.iter().map(|(_, object)| object.len()).sum();
            if self.waiting.len() >= WAITING_MAX || bytes >= WAITING_BYTES_MAX {
                return Err(Fault::RecordsWaiting);
            }
            self.waiting.push_back((name, record.encode().into()));
        }
        self.known = Some((name.version, hash));
        Ok(())
    }

    /// Stores the next offer even without a change, which replaces a lost object.
    pub fn renew(&mut self) {
        self.known = None;
    }

    pub fn next(&self) -> Option<(RecordName, Bytes)> {
        self.waiting.front().cloned()
    }

    pub fn note_stored(&mut self) {
        if let Some((name, _)) = self.waiting.pop_front() {
            self.stored = name.time;
            self.current = Some(name);
        }
    }

    pub fn current(&self) -> Option<RecordName> {
        self.current
    }

    /// Renews a missing record. Returns false if it is no longer the current one.
    pub fn note_missing(&mut self, name: RecordName) -> bool {
        let was_current = self.current.take_if(|it| *it == name).is_some();
        if was_current {
            self.renew();
        }
        was_current
    }

    /// The time of the last stored record.
    pub fn stored(&self) -> Time {
        self.stored
    }
}
