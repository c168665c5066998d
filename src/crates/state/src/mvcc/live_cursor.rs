//! A cursor over current entries or attachments that records and skips [gaps](super::gaps).

use distribkv_base::ids::Revision;

use super::gaps::Gaps;
use super::reader::{Cursor, Found, Reader, Stop};

/// The consecutive tombstones that make a gap. They cost about as much as the seek that skips them.
const TOMBSTONES_MIN: usize = if cfg!(test) { 2 } else { 16 };

/// An iterator for one call.
pub(super) struct LiveCursor<'a, 'k> {
    cursor: Cursor<'a, 'k>,
    gaps: Option<&'a Gaps>,
    end: &'k [u8],
    /// The start of the cursor, until it returns a live entry. A gap from there joins that of the last call.
    start: Option<&'k [u8]>,
    passed: Option<Tombstones<'a>>,
}

/// The tombstones since the last live entry.
struct Tombstones<'a> {
    first: Found<'a>,
    last: Found<'a>,
    count: usize,
}

impl<'a, 'k> LiveCursor<'a, 'k> {
    pub(super) fn new(reader: &mut Reader<'a>, start: &'k [u8], end: &'k [u8]) -> Self {
        let gap = reader.of.gaps.and_then(|gaps| gaps.around(start));
        let cursor = reader.cursor(gap.as_ref().map_or(start, |(_, end)| end), end, Revision(0));
        Self { cursor, gaps: reader.of.gaps, end, start: Some(start), passed: None }
    }

    /// The next live entry, or a tombstone before it, so that the caller can record its progress.
    pub(super) fn next(&mut self, reader: &mut Reader<'a>) -> Result<Option<Found<'a>>, Stop> {
        let found = self.cursor.next(reader)?;
        let Some(gaps) = self.gaps else { return Ok(found) };
        let Some(last) = found.as_ref().filter(|found| found.is_tombstone()).cloned() else {
            self.record();
            return Ok(found);
        };
        let before = self.passed.take();
        let (first, mut count) = before.map_or_else(|| (last.clone(), 1), |it| (it.first, it.count + 1));
        if (count == 1 || count.is_multiple_of(TOMBSTONES_MIN))
            && let Some((_, end)) = gaps.around(last.key())
        {
            self.cursor = reader.cursor(&end, self.end, Revision(0));
            count = TOMBSTONES_MIN;
        }
        self.passed = Some(Tombstones { first, last, count });
        Ok(found)
    }

    /// Records the tombstones that it has passed, if they are enough for a gap.
    fn record(&mut self) {
        let start = self.start.take();
        if let Some((passed, gaps)) = self.passed.take().zip(self.gaps)
            && passed.count >= TOMBSTONES_MIN
        {
            gaps.insert(start.unwrap_or(passed.first.key()), passed.last.key());
        }
    }
}

/// A call may end within a gap.
impl Drop for LiveCursor<'_, '_> {
    fn drop(&mut self) {
        self.record();
    }
}
