//! The part of a hashed shard in a merge: every key is kept, and the trailer has the sessions.

use std::rc::Rc;

use bytes::Bytes;

use super::codec::{put_session, put_sessions_header};
use super::sessions::FrozenSessions;
use crate::engine::counts::Counts;
use crate::engine::deadlines::Expiry;
use crate::engine::memtable::Memtable;
use crate::engine::run_merge::{Ending, Fate, Merger};
use crate::engine::table::{TableMeta, TableWriter, Tuple};
use crate::engine::{Frozen, FrozenContent, MergeError, digest};

/// A frozen state.
pub(super) struct Snapshot {
    pub(super) memtable: Rc<Memtable>,
    pub(super) sessions: StoredSessions,
    pub(super) expiry: Expiry,
    /// The merge skips damaged parts, so its run has the totals of the remaining keys.
    pub(super) is_salvage: bool,
}

/// The sessions of a frozen state.
pub(super) enum StoredSessions {
    Frozen(FrozenSessions),
    /// As the newest input has them.
    Encoded(Bytes),
}

impl FrozenContent for Snapshot {
    fn memtables(&self) -> &[Memtable] {
        std::slice::from_ref(&self.memtable)
    }

    fn memory_bytes(&self) -> usize {
        self.memtable.memory_bytes()
    }

    fn restored_at(&self, meta: &mut TableMeta, elapsed_ms: u64) -> Rc<dyn FrozenContent> {
        let mut expiry = self.expiry;
        // A clock above 0 changes the format of the run, which an unfinalized cluster must keep.
        if expiry.keys > 0 {
            expiry.clock_ms = expiry.clock_ms.saturating_add(elapsed_ms);
        }
        meta.digest = digest::of_state(meta.revision, meta.sums.digest, digest::of_clock(expiry.clock_ms));
        let sessions = StoredSessions::Frozen(Vec::new());
        Rc::new(Self { memtable: Rc::clone(&self.memtable), sessions, expiry, ..*self })
    }

    fn merger(self: Rc<Self>, frozen: &Frozen) -> Box<dyn Merger> {
        Box::new(KeepAll { snapshot: self, meta: frozen.meta().clone() })
    }
}

struct KeepAll {
    snapshot: Rc<Snapshot>,
    meta: TableMeta,
}

impl Merger for KeepAll {
    fn decide(&mut self, _: &Tuple<'_>, _: i8, _: bool) -> Fate {
        Fate::Live
    }

    fn expiry(&self) -> Expiry {
        self.snapshot.expiry
    }

    fn finish(&mut self, writer: &mut TableWriter, _: &Counts) -> Result<Ending, MergeError> {
        let mut meta = self.meta.clone();
        if self.snapshot.is_salvage {
            let lost = meta.sums.minus(writer.sums());
            (meta.sums, meta.digest) = (writer.sums(), meta.digest.wrapping_sub(lost.digest));
        }
        let snapshot = Rc::clone(&self.snapshot);
        Ok((meta, Box::new((0..).map_while(move |number| snapshot.sessions.piece(number)))))
    }
}

impl StoredSessions {
    /// The piece of the encoding with this number.
    fn piece(&self, number: usize) -> Option<Bytes> {
        let mut piece = Vec::new();
        match (self, number.checked_sub(1)) {
            (Self::Encoded(all), before) => return before.is_none().then(|| all.clone()),
            (Self::Frozen(sessions), None) => put_sessions_header(sessions.len(), &mut piece),
            (Self::Frozen(sessions), Some(at)) => {
                let (id, session) = sessions.get(at)?;
                put_session(&session.image(*id), &mut piece);
            }
        }
        Some(piece.into())
    }
}
