//! The reads that a replica has in progress, by what they wait for.
//!
//! ```text
//! first commit of the term ─► read index confirmed by a quorum ─► index applied ─► blocks loaded ─► answer
//!   early                       unconfirmed                        unapplied        loading
//! ```

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::BuildHasherDefault;

use distribkv_base::ids::{IdHasher, Index};
use distribkv_raft::{Raft, ReadError, ReadState};
use distribkv_state::kv::{Query, ScanRun};

use crate::route::call::FailureKind;
use crate::service::caller::Caller;
use crate::storage::files::cache::Pinned;

/// The reads in progress.
pub(crate) struct Reads {
    pending_max: usize,
    /// Reads that wait for the first commit of the term.
    early: VecDeque<Read>,
    unconfirmed: HashMap<u64, Read, BuildHasherDefault<IdHasher>>,
    unapplied: BTreeMap<(Index, u64), Read>,
    loading: BTreeMap<u64, Reading>,
    last_token: u64,
    last_loading: u64,
}

pub(crate) struct Read {
    pub(crate) caller: Caller,
    pub(crate) query: Query,
}

/// A read whose index is applied, with its result so far.
pub(crate) struct Reading {
    pub(crate) read: Read,
    pub(crate) run: ScanRun,
    pub(crate) pinned: Pinned,
}

impl From<Read> for Reading {
    fn from(read: Read) -> Self {
        Self { read, run: ScanRun::default(), pinned: Pinned::default() }
    }
}

impl Reads {
    pub(crate) fn new(pending_max: usize) -> Self {
        Self {
            pending_max,
            early: VecDeque::new(),
            unconfirmed: HashMap::default(),
            unapplied: BTreeMap::new(),
            loading: BTreeMap::new(),
            last_token: 0,
            last_loading: 0,
        }
    }

    /// Requests the read index of a linearizable read.
    ///
    /// # Errors
    /// The read cannot be served here, for this reason.
    pub(crate) fn begin(&mut self, read: Read, raft: &mut Raft) -> Result<(), (Caller, FailureKind)> {
        self.last_token += 1;
        let token = self.last_token;
        match raft.read(token) {
            Ok(()) => {
                let before = self.unconfirmed.insert(token, read);
                assert!(before.is_none(), "duplicate read token {token}");
                Ok(())
            }
            Err(ReadError::NotYet) if self.early.len() < self.pending_max => {
                self.early.push_back(read);
                Ok(())
            }
            Err(ReadError::NotYet | ReadError::Full) => Err((read.caller, FailureKind::Overloaded)),
            Err(ReadError::NotLeader { .. }) => Err((read.caller, FailureKind::NotProposed)),
        }
    }

    /// The reads that wait for the first commit of the term.
    pub(crate) fn take_early(&mut self) -> VecDeque<Read> {
        std::mem::take(&mut self.early)
    }

    /// The keys of reads that are still unconfirmed.
    pub(crate) fn keys_of<'a>(&'a self, reads: &'a [ReadState]) -> impl Iterator<Item = &'a [u8]> + Clone {
        reads.iter().filter_map(|read| Some(&self.unconfirmed.get(&read.token)?.query.key()?[..]))
    }

    /// Handles a confirmed read index. Returns the read if the index `is_applied`.
    pub(crate) fn confirmed(&mut self, state: &ReadState, is_applied: bool) -> Option<Read> {
        let read = self.unconfirmed.remove(&state.token)?;
        if is_applied {
            return Some(read);
        }
        let before = self.unapplied.insert((state.index, state.token), read);
        assert!(before.is_none(), "duplicate read token {}", state.token);
        None
    }

    /// The read whose index will not be confirmed, because leadership was lost.
    pub(crate) fn lost(&mut self, token: u64) -> Option<Read> {
        self.unconfirmed.remove(&token)
    }

    /// The keys of the reads whose index is applied.
    pub(crate) fn applied_keys(&self, applied: Index) -> impl Iterator<Item = &[u8]> + Clone {
        let applied = self.unapplied.range(..=(applied, u64::MAX));
        applied.filter_map(|(_, read)| Some(&read.query.key()?[..]))
    }

    /// The next read whose index is applied.
    pub(crate) fn next_applied(&mut self, applied: Index) -> Option<Read> {
        let first = self.unapplied.first_entry()?;
        (first.key().0 <= applied).then(|| first.remove())
    }

    /// Lets a read wait for blocks of the table, and returns its number.
    ///
    /// # Errors
    /// Too many reads wait.
    pub(crate) fn load(&mut self, reading: Reading) -> Result<u64, Caller> {
        if self.loading.len() >= self.pending_max {
            return Err(reading.read.caller);
        }
        self.last_loading += 1;
        // The scan's progress holds the entries of its loaded blocks, so that the blocks can be released.
        let is_scan = matches!(reading.read.query, Query::Scan { .. });
        let reading = if is_scan { Reading { pinned: Pinned::default(), ..reading } } else { reading };
        self.loading.insert(self.last_loading, reading);
        Ok(self.last_loading)
    }

    /// The read whose blocks are loaded.
    pub(crate) fn loaded(&mut self, number: u64) -> Option<Reading> {
        self.loading.remove(&number)
    }

    /// Whether the read that waits for a load is a scan.
    pub(crate) fn is_scan(&self, number: u64) -> bool {
        self.loading.get(&number).is_some_and(|reading| matches!(reading.read.query, Query::Scan { .. }))
    }

    /// The callers of all reads that need the state of this replica, or its leadership in this term.
    pub(crate) fn take_all(&mut self) -> Vec<Caller> {
        let loading = std::mem::take(&mut self.loading).into_values().map(|reading| reading.read);
        let unapplied = std::mem::take(&mut self.unapplied).into_values();
        let unconfirmed = std::mem::take(&mut self.unconfirmed).into_values();
        loading.chain(unapplied).chain(unconfirmed).map(|read| read.caller).collect()
    }
}
