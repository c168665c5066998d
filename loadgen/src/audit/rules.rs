//! The properties of a run that decide which answers are correct, and the limits of the audit's memory.

use crate::args::{Settings, Workload};

#[derive(Clone, Copy, Debug, Default)]
pub struct Rules {
    /// Whether puts of `--preload` may still take effect during the run. They write values without a mark and
    /// delete nothing.
    pub has_strays: bool,
    /// The time to live of every put. A run with one has no other writes.
    pub ttl_ns: Option<u64>,
    /// Whether the load writes each key once, and never uses it again.
    pub only_inserts: bool,
    pub limits: Limits,
}

impl Rules {
    pub fn of(settings: &Settings, has_strays: bool) -> Self {
        Self {
            has_strays,
            ttl_ns: settings.ttl.map(|ttl| ttl.as_nanos() as u64),
            only_inserts: settings.workload == Workload::Insert,
            limits: Limits::default(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Keys in the sample.
    pub keys_max: usize,
    /// Operations whose check waits for the answer to an earlier call.
    pub pending_max: usize,
    /// Writes with an unknown outcome whose details are kept, over all keys.
    pub unknown_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { keys_max: 8192, pending_max: 1 << 17, unknown_max: 1 << 16 }
    }
}
