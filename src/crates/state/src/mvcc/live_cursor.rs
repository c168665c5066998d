//! A cursor over current entries or attachments that records and skips [gaps](super::gaps).

use distribkv_base::ids::Revision;

use super::reader::{Cursor, Found, Reader, Stop};

/// The consecutive tombstones that make a gap. They cost about as much as the seek that skips them.
const TOMBSTONES_MIN: usize = if cfg!(test) { 2 } else { 16 };

/// An iterator for one call.
pub(super) struct LiveCursor<'a, 'k> {
    cursor: Cursor<'a, 'k>,
    end: &'k [u8],
    passed: Option<Tombstones<'a>>,
}

/// The tombstones since the last live entry.
struct Tombstones<'a> {
    first: Found<'a>,
    last: Found<'a>,
    count: usize,
}

impl<'a, 'k> LiveCursor<'a, 'k> {
    pub(super) fn new(reader: &mut Reader<'a>, start: &[u8], end: &'k [u8]) -> Self {
        Self { cursor: reader.cursor(start, end, Revision(0)), end, passed: None }
    }

    /// The next live entry, or a tombstone before it, so that the caller can record its progress.
    pub(super) fn next(&mut self, reader: &mut Reader<'a>) -> Result<Option<Found<'a>>, Stop> {
        let found = self.cursor.next(reader)?;
        let Some(gaps) = reader.of.gaps else { return Ok(found) };
        let Some(last) = found.as_ref().filter(|found| found.is_tombstone()).cloned() else {
            if let Some(passed) = self.passed.take().filter(|passed| passed.count >= TOMBSTONES_MIN) {
                gaps.insert(passed.first.key(), passed.last.key());
            }
            return Ok(found);
        };
        let before = self.passed.take();
        let (first, mut count) = before.map_or_else(|| (last.clone(), 1), |it| (it.first, it.count + 1));
        if count == 1 || count.is_multiple_of(TOMBSTONES_MIN) {
            if let Some((_, end)) = gaps.around(last.key()) {
                self.cursor = reader.cursor(&end, self.end, Revision(0));
                count = TOMBSTONES_MIN;
            }
            // The call may end before the next live entry.
            if first.key() < last.key() {
                gaps.insert(first.key(), last.key());
            }
        }
        self.passed = Some(Tombstones { first, last, count });
        Ok(found)
    }
}
