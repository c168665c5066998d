//! Finds, during a scan at an older revision, the versions that later revisions have ended.
//!
//! If the [deletes](super::deletes) since then are known and few, only their keys are looked up, and the scan
//! looks up the keys that were replaced. Otherwise a cursor walks the history in the runs that are newer
//! than the revision. It steps through the first versions of each key, and seeks past a longer history.

use distribkv_base::ids::Revision;

use super::entries::{ended_at, historic_key, history_key, without_revision};
use super::reader::{Cursor, Found, Reader, Stop, VISIT_COST};
use super::request::KeyRange;

/// The versions of one key that are visited before a seek.
const STEPS_MAX: usize = if cfg!(test) { 2 } else { 8 };

/// The most deleted keys that are looked up. Each call sorts them.
const DELETED_MAX: usize = 512;

/// A client's key with history, and its version at the revision if the history has that.
pub(super) type Historic<'a> = (Vec<u8>, Option<Found<'a>>);

/// A position in the history, for one call.
pub(super) struct History<'a, 'k> {
    /// The deleted keys that remain, the lowest last.
    deleted: Vec<&'a [u8]>,
    /// `None` if `deleted` has all keys that were deleted after the revision.
    cursor: Option<Cursor<'a, 'k>>,
    /// The first entry of the next key, if the cursor has returned it.
    ahead: Option<Found<'a>>,
    end: &'k [u8],
    revision: Revision,
}

impl<'a, 'k> History<'a, 'k> {
    /// Starts at a client's key in a range. `end` is the internal key of its end.
    pub(super) fn new(
        reader: &mut Reader<'a>,
        keys: &KeyRange,
        start: &[u8],
        end: &'k [u8],
        revision: Revision,
    ) -> Self {
        if let Some(all) = reader.of.deletes.after(revision) {
            reader.spend(all.len() * VISIT_COST / 32);
            let within = all.filter(|key| *key >= start && keys.contains(key));
            let mut deleted: Vec<_> = within.take(DELETED_MAX).collect();
            if deleted.len() < DELETED_MAX {
                deleted.sort_unstable_by(|one, other| other.cmp(one));
                deleted.dedup();
                return Self { deleted, cursor: None, ahead: None, end, revision };
            }
        }
        let cursor = Some(reader.cursor(&history_key(start, Revision(0)), end, revision));
        Self { deleted: Vec::new(), cursor, ahead: None, end, revision }
    }

    /// The next key that may have been deleted after the revision.
    pub(super) fn next(&mut self, reader: &mut Reader<'a>) -> Result<Option<Historic<'a>>, Stop> {
        let Some(cursor) = &mut self.cursor else {
            let Some(key) = self.deleted.pop() else { return Ok(None) };
            return Ok(Some((key.to_vec(), reader.ended_version_at(key, self.revision)?)));
        };
        let first = self.ahead.take().map_or_else(|| cursor.next(reader), |first| Ok(Some(first)))?;
        let Some(first) = first else { return Ok(None) };
        let key = historic_key(first.key());
        let is_same = |other: &Found<'_>| without_revision(other.key()) == without_revision(first.key());
        let is_wanted =
            |found: &Found<'_>| ended_at(found.key()) > self.revision && found.exists_at(self.revision);
        let mut version = Some(first.clone()).filter(is_wanted);
        for _ in 0..STEPS_MAX {
            reader.spend(VISIT_COST / 4);
            self.ahead = cursor.next(reader)?;
            let Some(later) = self.ahead.take_if(|next| is_same(next)) else {
                return Ok(Some((key, version)));
            };
            version = version.or(Some(later).filter(is_wanted));
        }
        if version.is_none() {
            version = reader.ended_version_at(&key, self.revision)?;
        }
        *cursor = reader.cursor(&history_key(&key, Revision(u64::MAX)), self.end, self.revision);
        Ok(Some((key, version)))
    }
}
