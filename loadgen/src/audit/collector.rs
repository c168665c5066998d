//! State shared by the recorders and the checker: the salt, the limit of the sample, and the channels.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::audit::event::Handover;
use crate::audit::sample::sampling_hash;
use crate::workload::random::mix;

/// Shared by the recorders of a run.
#[derive(Debug)]
pub struct Collector {
    /// Start of every mark of this run; also seeds the choice of the sampled keys.
    pub salt: u64,
    hash_max: AtomicU64,
    /// The longest total time that one engine has waited for the checker.
    delayed_ns: AtomicU64,
    receivers: Mutex<Vec<Receiver<Handover>>>,
}

impl Default for Collector {
    fn default() -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let moment = u64::try_from(since.as_nanos()).unwrap_or(u64::MAX);
        let salt = mix(moment ^ u64::from(std::process::id()).rotate_left(40));
        Self { salt, hash_max: u64::MAX.into(), delayed_ns: 0.into(), receivers: Mutex::default() }
    }
}

impl Collector {
    pub fn is_sampled(&self, key: &[u8]) -> bool {
        sampling_hash(self.salt, key) <= self.hash_max.load(Ordering::Relaxed)
    }

    /// Stops the recording of keys with a higher hash. The checker must already ignore them.
    pub fn thin(&self, hash_max: u64) {
        self.hash_max.fetch_min(hash_max, Ordering::Relaxed);
    }

    /// Opens the channel of a recorder, before the run starts.
    pub fn register(&self) -> SyncSender<Handover> {
        let (sender, receiver) = sync_channel(1);
        self.receivers.lock().unwrap_or_else(PoisonError::into_inner).push(receiver);
        sender
    }

    pub fn take_receivers(&self) -> Vec<Receiver<Handover>> {
        std::mem::take(&mut self.receivers.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub fn note_delay(&self, delayed_ns: u64) {
        self.delayed_ns.fetch_max(delayed_ns, Ordering::Relaxed);
    }

    pub fn delayed_ns(&self) -> u64 {
        self.delayed_ns.load(Ordering::Relaxed)
    }
}
