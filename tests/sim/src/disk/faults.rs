//! Fault injection: failing operations, incorrect writes, and stalls.

use super::EIO;
use super::damage::SilentFault;
use super::settings::Kind;
use crate::random::{Chance, Random};

/// The most faults that can be active at once.
const FAULTS_MAX: usize = 64;

/// A fault to inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// One operation fails: the one after `after` others of its kind, counted from the injection.
    Once {
        kind: Kind,
        /// The number of operations of the kind that still succeed.
        after: u64,
    },
    /// Every operation of the kind fails until [`super::Disk::heal`].
    Always { kind: Kind },
    /// Each operation of the kind fails with a probability.
    Sometimes {
        kind: Kind,
        /// The probability.
        chance: Chance,
    },
    /// One write is acknowledged but lost or misdirected: the one after `after` others.
    SilentWrite {
        fault: SilentFault,
        /// The number of writes that still succeed.
        after: u64,
    },
}

/// The operations that hang until the disk is released.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stall {
    /// None: the disk works normally.
    #[default]
    Nothing,
    /// All that write: data, lengths, names and syncs. Reads are served from the cache.
    Writes,
    /// All operations.
    Everything,
}

impl Stall {
    /// Whether operations of a kind hang.
    pub(super) fn holds(self, kind: Kind) -> bool {
        match (self, kind) {
            (Self::Nothing, _) => false,
            (Self::Everything, _) => true,
            (Self::Writes, Kind::Read | Kind::List | Kind::Close) => false,
            (Self::Writes, Kind::Write | Kind::Sync | Kind::Allocate) => true,
            (Self::Writes, Kind::Names | Kind::SyncDir | Kind::Open) => true,
        }
    }
}

/// The active faults.
#[derive(Default)]
pub(super) struct Faults {
    list: Vec<Fault>,
    pub(super) stall: Stall,
}

impl Faults {
    /// Adds a fault. Each fault counts operations separately.
    pub(super) fn add(&mut self, fault: Fault) {
        assert!(self.list.len() < FAULTS_MAX, "more than {FAULTS_MAX} faults at once");
        self.list.push(fault);
    }

    /// The error with which the operation being submitted will fail, if any.
    pub(super) fn error(&mut self, kind: Kind, random: &mut Random) -> Option<i32> {
        let mut failed = false;
        self.list.retain_mut(|fault| match fault {
            Fault::Once { kind: of, .. } if *of != kind => true,
            Fault::SilentWrite { .. } => true,
            Fault::Once { after: 0, .. } => {
                failed = true;
                false
            }
            Fault::Once { after, .. } => {
                *after -= 1;
                true
            }
            Fault::Always { kind: of } => {
                failed |= *of == kind;
                true
            }
            Fault::Sometimes { kind: of, chance } => {
                failed |= *of == kind && random.happens(*chance);
                true
            }
        });
        failed.then_some(EIO)
    }

    /// How the write being submitted will be performed incorrectly, if it will.
    pub(super) fn silent_fault(&mut self, kind: Kind) -> Option<SilentFault> {
        let mut hit = None;
        self.list.retain_mut(|fault| match fault {
            Fault::SilentWrite { fault: silent, after: 0 } if kind == Kind::Write => {
                hit = Some(*silent);
                false
            }
            Fault::SilentWrite { after, .. } if kind == Kind::Write => {
                *after -= 1;
                true
            }
            Fault::SilentWrite { .. }
            | Fault::Once { .. }
            | Fault::Always { .. }
            | Fault::Sometimes { .. } => true,
        });
        hit
    }
}
