//! A limit of each created keyspace that all cores of a node share.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// Values by the ids of their keyspaces. A value exists only while it is in use.
#[derive(Default)]
pub(crate) struct PerKeyspace<T>(Mutex<BTreeMap<u64, Weak<T>>>);

impl<T: Default> PerKeyspace<T> {
    pub(crate) fn of(&self, keyspace: u64) -> Arc<T> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, value| value.strong_count() > 0);
        let value = all.get(&keyspace).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(keyspace, Arc::downgrade(&value));
        value
    }
}
