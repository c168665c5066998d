//! Paged lists of all objects. All pages of a list are read at the revision of its first page.
//!
//! Invariant: only a complete page advances the list, so a failed page can be requested again.

use bytes::Bytes;
use distribkv_client::wire::etcdserverpb::RangeRequest;

use crate::kubernetes::objects::{Objects, PREFIX, PREFIX_END};
use crate::protocol::field_extractor::{Extracted, Piece};
use crate::protocol::status::ErrorKind;

const PAGE_ATTEMPTS_MAX: u32 = 3;
/// Paths in a `RangeResponse`.
const KEY: u32 = 0x0201;
const MOD_REVISION: u32 = 0x0203;
const MORE: u32 = 0x03;
const COUNT: u32 = 0x04;

/// One or more lists, one after the other.
pub struct Lists {
    page_size: u32,
    keys_only: bool,
    remaining: u32,
    is_in_flight: bool,
    progress: Progress,
    page: Page,
}

/// The position in the current list.
#[derive(Default)]
struct Progress {
    /// The first key of the next page; empty before the first page.
    from: Bytes,
    revision: Option<u64>,
    /// The number of keys that the first page announced.
    count: u64,
    rows: u64,
    failed_attempts: u32,
}

/// The fields of the page in flight.
#[derive(Default)]
struct Page {
    last_key: Vec<u8>,
    has_more: bool,
    count: u64,
}

impl Lists {
    pub fn new(page_size: u32, keys_only: bool, lists: u32) -> Self {
        let (progress, page) = (Progress::default(), Page::default());
        Self { page_size, keys_only, remaining: lists, is_in_flight: false, progress, page }
    }

    pub fn is_done(&self) -> bool {
        self.remaining == 0
    }

    /// The revision of the current list, after its first page.
    pub fn revision(&self) -> Option<u64> {
        self.progress.revision
    }

    /// The request for the next page, unless one is in flight.
    pub fn next_request(&mut self) -> Option<RangeRequest> {
        if self.is_in_flight || self.is_done() {
            return None;
        }
        (self.is_in_flight, self.page) = (true, Page::default());
        Some(RangeRequest {
            key: if self.progress.from.is_empty() { PREFIX.into() } else { self.progress.from.clone() },
            range_end: PREFIX_END.into(),
            limit: i64::from(self.page_size),
            revision: self.progress.revision.unwrap_or(0) as i64,
            keys_only: self.keys_only,
            ..Default::default()
        })
    }

    /// Takes a part of the page in flight. `learner` gets the revision of each key.
    pub fn visit(&mut self, piece: Piece<'_>, learner: Option<&mut Objects>) {
        match (piece, learner) {
            (Piece::Field(KEY, _), _) => self.page.last_key.clear(),
            (Piece::Content(KEY, bytes), _) => self.page.last_key.extend_from_slice(bytes),
            (Piece::Field(MOD_REVISION, revision), Some(objects)) => {
                objects.learn(&self.page.last_key, revision)
            }
            (Piece::Field(MORE, more), _) => self.page.has_more = more != 0,
            (Piece::Field(COUNT, count), _) => self.page.count = count,
            _ => {}
        }
    }

    /// Ends the page in flight. Fails if the list cannot be completed, or has fewer than `rows_min` keys.
    pub fn end_page(&mut self, outcome: Result<Extracted, ErrorKind>, rows_min: u64) -> Result<(), String> {
        self.is_in_flight = false;
        let progress = &mut self.progress;
        let found = match outcome {
            Ok(found) => found,
            Err(kind) => {
                progress.failed_attempts += 1;
                let may_retry = progress.failed_attempts < PAGE_ATTEMPTS_MAX;
                return if may_retry { Ok(()) } else { Err(format!("a page failed repeatedly: {kind}")) };
            }
        };
        if progress.revision.is_none() {
            (progress.revision, progress.count) = (Some(found.new_revision), self.page.count);
        }
        progress.rows += u64::from(found.rows);
        progress.failed_attempts = 0;
        if self.page.has_more && found.rows > 0 && progress.rows < progress.count {
            progress.from = [&self.page.last_key[..], &[0]].concat().into();
            return Ok(());
        }
        let Progress { rows, count, .. } = std::mem::take(progress);
        self.remaining -= 1;
        if rows != count {
            return Err(format!("a list returned {rows} keys, but its first page counted {count}"));
        }
        if rows < rows_min {
            return Err(format!("the server has {rows} of {rows_min} objects: run the phase create first"));
        }
        Ok(())
    }
}
