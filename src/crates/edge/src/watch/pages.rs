//! The pages in memory: a window of the newest revisions, and a cache for watchers behind it.
//!
//! Invariant: the pages of the window have no gaps, and reach up to [`Pages::end`]. They hold all keys,
//! except that one with a large revision holds those that were watched then.

use std::collections::VecDeque;

use distribkv_base::ids::Revision;

use super::batch::Batch;
use super::limits::WatchLimits;
use super::page::{Cursor, Page};

/// The most pages in the cache, which is searched linearly.
const CACHED_PAGES_MAX: usize = 128;
/// The most pages that are searched for one response.
const SEARCHED_PAGES_MAX: usize = 1024;

/// Pages in order of arrival.
#[derive(Default)]
struct Queue {
    pages: VecDeque<Page>,
    bytes: usize,
    /// The pages that have arrived since the old ones were dropped.
    recent: usize,
}

impl Queue {
    /// Evicts the oldest pages while a condition holds, but not the last one.
    fn evict_while(&mut self, is_full: impl Fn(&Self) -> bool) {
        while self.pages.len() > 1
            && is_full(self)
            && let Some(oldest) = self.pages.pop_front()
        {
            self.bytes -= oldest.weight();
        }
    }

    /// Evicts the oldest pages until the new one fits or is alone.
    fn push(&mut self, page: Page, bytes_max: usize, pages_max: usize) {
        self.bytes += page.weight();
        self.recent += 1;
        self.pages.push_back(page);
        self.evict_while(|queue| queue.bytes > bytes_max || queue.pages.len() > pages_max);
    }
}

/// The work of [`Pages::read`].
#[derive(Default)]
pub(super) struct Search {
    pub(super) pages: usize,
    /// Whether events came from a page that is being fanned out.
    pub(super) is_fan_out: bool,
}

/// The window and the cache.
#[derive(Default)]
pub(super) struct Pages {
    window: Queue,
    cache: Queue,
    end: Revision,
}

impl Pages {
    /// No pages. The window continues at `end`.
    pub(super) fn starting_at(end: Revision) -> Self {
        Self { end, ..Self::default() }
    }

    /// The first revision of the window.
    pub(super) fn start(&self) -> Revision {
        self.window.pages.front().map_or(self.end, |page| page.revisions().start)
    }

    /// The first revision that the feed has not read.
    pub(super) fn end(&self) -> Revision {
        self.end
    }

    pub(super) fn extend_window(&mut self, page: Page, limits: &WatchLimits) {
        assert_eq!(page.revisions().start, self.end, "the window must not have a gap");
        self.end = page.revisions().end;
        self.window.push(page, limits.window_bytes_max, usize::MAX);
    }

    pub(super) fn cache(&mut self, page: Page, limits: &WatchLimits) {
        self.cache.push(page, limits.cache_bytes_max, CACHED_PAGES_MAX);
    }

    pub(super) fn bytes(&self) -> usize {
        self.window.bytes + self.cache.bytes
    }

    /// Evicts pages down to this size, first those of the cache.
    pub(super) fn shrink(&mut self, bytes_max: usize) {
        self.cache.evict_while(|cache| cache.bytes + self.window.bytes > bytes_max);
        self.window.evict_while(|window| window.bytes + self.cache.bytes > bytes_max);
    }

    /// Evicts the pages that arrived before the previous call.
    pub(super) fn drop_old(&mut self) {
        for queue in [&mut self.window, &mut self.cache] {
            if queue.recent == 0 {
                *queue = Queue::default();
            }
            queue.evict_while(|queue| queue.pages.len() > queue.recent);
            queue.recent = 0;
        }
    }

    /// Adds the next events of a cursor to the batch, as far as they are in memory.
    pub(super) fn read(&self, cursor: &mut Cursor, batch: &mut Batch<'_>, bytes_max: usize) -> Search {
        let mut search = Search::default();
        while search.pages < SEARCHED_PAGES_MAX
            && batch.bytes() < bytes_max
            && let Some(page) = self.find(cursor)
        {
            let before = batch.bytes();
            page.read(cursor, batch, bytes_max);
            search.pages += 1;
            search.is_fan_out |= batch.bytes() > before && page.is_resent();
        }
        search
    }

    fn find(&self, cursor: &Cursor) -> Option<&Page> {
        let index = self.window.pages.partition_point(|page| page.revisions().end <= cursor.next);
        let cached = self.cache.pages.iter().rev().take_while(|_| cursor.next < self.end);
        self.window.pages.get(index).into_iter().chain(cached).find(|page| page.serves(cursor))
    }
}
