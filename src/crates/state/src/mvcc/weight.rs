//! The sizes of answers, for limits and memory budgets. A weight is at least the encoded length.

use super::answer::{Answer, Event, KeyValue, OpResult};
use super::limits::ITEM_BYTES;

impl Answer {
    /// The approximate size in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        let content = match self {
            Self::Op(result) => return result.weight(),
            Self::Events(page) => page.events.iter().map(Event::weight).sum(),
            Self::Stored(keys) => keys.iter().map(|(kv, _)| kv.weight()).sum(),
            Self::LeaseKeys(keys) | Self::Values(keys) => keys.iter().map(|key| ITEM_BYTES + key.len()).sum(),
            Self::Leases(leases) => size_of_val(&leases[..]),
            Self::Grants(leases) => size_of_val(&leases[..]),
            Self::Mirror(status) => size_of_val(&status.leases[..]),
            Self::Summary { alarms, .. } => size_of_val(&alarms[..]),
            Self::Done | Self::Alarm(_) | Self::Hash { .. } => 0,
        };
        ITEM_BYTES + content
    }
}

impl OpResult {
    /// The approximate size in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        let content: usize = match self {
            Self::Range(ranged) => ranged.kvs.iter().map(KeyValue::weight).sum(),
            Self::Put { previous, .. } => previous.iter().map(KeyValue::weight).sum(),
            Self::DeleteRange { previous, .. } => previous.iter().map(KeyValue::weight).sum(),
            Self::Txn(txn) => txn.results.iter().map(Self::weight).sum(),
        };
        ITEM_BYTES + content
    }
}

impl Event {
    /// The approximate size in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        self.kv.weight() + self.previous.as_ref().map_or(0, KeyValue::weight)
    }
}

impl KeyValue {
    /// The approximate size in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        ITEM_BYTES + self.key.len() + self.value.len()
    }
}
