//! Keys of an answer whose values may still be in value files. An operation selects its entries first, and
//! then loads their values in batches.

use std::collections::VecDeque;

use bytes::Bytes;

use super::answer::KeyValue;
use super::entries::{Version, client_value, lease_of, value_length};
use super::reader::{Reader, Stop};
use crate::engine::table::{Tuple, ValueRef};

/// A key of an answer or of an event.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) kv: KeyValue,
    /// The value, if `kv` does not have it yet.
    pub(super) pending: Option<ValueRef>,
}

impl Version {
    pub(super) fn into_item(self, key: Bytes) -> Item {
        let (kv, pending) = self.into_key_value(key);
        Item { kv, pending }
    }
}

impl Item {
    /// The key of a current or history entry with an empty value.
    pub(super) fn without_value(key: Bytes, tuple: &Tuple<'_>) -> Self {
        let (Tuple { create_revision, mod_revision, version, .. }, lease) = (*tuple, lease_of(tuple.value));
        Self {
            kv: KeyValue { key, value: Bytes::new(), create_revision, mod_revision, version, lease },
            pending: None,
        }
    }

    /// The length of the client's value.
    pub(super) fn value_bytes(&self) -> usize {
        self.pending.as_ref().map_or(self.kv.value.len(), value_length)
    }

    /// The weight that it has with its value.
    pub(super) fn weight(&self) -> usize {
        self.kv.weight() - self.kv.value.len() + self.value_bytes()
    }

    /// Loads the value, even if no caller waits for the answer.
    pub(super) fn load(&mut self, reader: &mut Reader<'_>) -> Result<(), Stop> {
        if let Some(pending) = &self.pending {
            (self.kv.value, self.pending) = (client_value(reader.value(pending)?), None);
        }
        Ok(())
    }

    /// The key for an answer.
    pub(super) fn into_answer(mut self, reader: &mut Reader<'_>) -> Result<KeyValue, Stop> {
        if reader.has_caller {
            self.load(reader)?;
        }
        Ok(self.kv)
    }
}

/// The keys of a result, in order.
#[derive(Default)]
pub(super) struct Items {
    kvs: Vec<KeyValue>,
    /// The values to load, each with its place in `kvs`.
    pending: VecDeque<(usize, ValueRef)>,
}

impl Items {
    pub(super) fn len(&self) -> usize {
        self.kvs.len()
    }

    pub(super) fn push(&mut self, item: Item) {
        self.pending.extend(item.pending.map(|pending| (self.kvs.len(), pending)));
        self.kvs.push(item.kv);
    }

    /// Continues to load the values. Returns the keys once they are complete.
    pub(super) fn finish(&mut self, reader: &mut Reader<'_>) -> Result<Vec<KeyValue>, Stop> {
        while let Some((at, pending)) = self.pending.front()
            && reader.has_caller
        {
            let value = reader.value(pending);
            if value.is_err() {
                self.request_more(reader);
            }
            self.kvs[*at].value = client_value(value?);
            self.pending.pop_front();
            reader.advanced(0)?;
        }
        Ok(std::mem::take(self).kvs)
    }

    /// Requests the values after a missing one.
    fn request_more(&self, reader: &mut Reader<'_>) {
        /// Each is looked up in the cache again with the next request.
        const VISITS_MAX: usize = 512;
        for (_, pending) in self.pending.iter().skip(1).take(VISITS_MAX) {
            if !reader.can_request() {
                return;
            }
            drop(reader.value(pending));
        }
    }
}
