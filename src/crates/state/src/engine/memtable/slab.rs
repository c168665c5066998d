//! A slab: it stores values under ids that stay valid until the value is removed.
//!
//! It grows by chunks of 512 cells, 48 KiB, so that no growth moves many cells. The first chunk starts
//! small, because a node may have thousands of memtables with a few keys.

/// The cells in a chunk.
const CHUNK_CELLS: usize = 512;

/// A slab of cells, some of which may be free.
pub(super) struct Slab<T> {
    /// All chunks except the last are full.
    chunks: Vec<Vec<T>>,
    /// Free cells, reused first.
    free: Vec<CellId>,
}

/// The index of a cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CellId(u32);

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { chunks: Vec::new(), free: Vec::new() }
    }
}

impl<T> Slab<T> {
    /// Stores a value in a free or a new cell.
    pub(super) fn insert(&mut self, cell: T) -> CellId {
        if let Some(id) = self.free.pop() {
            *self.get_mut(id) = cell;
            return id;
        }
        if self.chunks.last().is_none_or(|last| last.len() == CHUNK_CELLS) {
            self.chunks.push(Vec::with_capacity(if self.chunks.is_empty() { 0 } else { CHUNK_CELLS }));
        }
        let before = (self.chunks.len() - 1) * CHUNK_CELLS;
        let last = self.chunks.last_mut().expect("a chunk was added if there was none");
        last.push(cell);
        let at = before + last.len() - 1;
        CellId(u32::try_from(at).expect("fewer than 2^32 keys fit into memory"))
    }

    /// Frees a cell and returns its value. `empty` takes its place.
    pub(super) fn take(&mut self, id: CellId, empty: T) -> T {
        self.free.push(id);
        std::mem::replace(self.get_mut(id), empty)
    }

    pub(super) fn get(&self, id: CellId) -> &T {
        let at = id.0 as usize;
        &self.chunks[at / CHUNK_CELLS][at % CHUNK_CELLS]
    }

    pub(super) fn get_mut(&mut self, id: CellId) -> &mut T {
        let at = id.0 as usize;
        &mut self.chunks[at / CHUNK_CELLS][at % CHUNK_CELLS]
    }

    /// The number of cells, including free ones.
    pub(super) fn len(&self) -> usize {
        self.chunks.last().map_or(0, |last| (self.chunks.len() - 1) * CHUNK_CELLS + last.len())
    }

    pub(super) fn last(&self) -> Option<&T> {
        self.chunks.last()?.last()
    }

    /// All cells, including free ones.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    /// The cells that follow those below a bound. The cells must be sorted, and none may be free.
    pub(super) fn iter_from(&self, is_below: &dyn Fn(&T) -> bool) -> impl Iterator<Item = &T> + use<'_, T> {
        let chunks = &self.chunks[self.chunks.partition_point(|chunk| chunk.last().is_some_and(is_below))..];
        let below = chunks.first().map_or(0, |chunk| chunk.partition_point(is_below));
        chunks.iter().flatten().skip(below)
    }

    /// Drops up to `count` cells from the end. Returns whether any are left.
    pub(super) fn drop_some(&mut self, count: usize) -> bool {
        for _ in 0..count {
            let Some(last) = self.chunks.last_mut() else { return false };
            last.pop();
            if last.is_empty() {
                self.chunks.pop();
            }
        }
        !self.chunks.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_stay_valid_until_the_cell_is_freed() {
        let mut cells = Slab::default();
        let ids: Vec<CellId> = (0..2 * CHUNK_CELLS + 1).map(|number| cells.insert(number)).collect();
        assert!(ids.iter().enumerate().all(|(number, id)| *cells.get(*id) == number));
        for (number, id) in ids.iter().enumerate().filter(|(number, _)| number % 3 == 0) {
            assert_eq!(cells.take(*id, usize::MAX), number);
        }
        let again: Vec<CellId> = (0..10).map(|number| cells.insert(10_000 + number)).collect();
        assert!(again.iter().all(|id| ids.contains(id)), "free cells are reused");
        assert!(again.iter().enumerate().all(|(number, id)| *cells.get(*id) == 10_000 + number));
        let kept = ids.iter().enumerate().filter(|(number, _)| number % 3 != 0);
        assert!(kept.into_iter().all(|(number, id)| *cells.get(*id) == number));
    }

    #[test]
    fn drop_some_drops_every_cell() {
        let mut cells = Slab::default();
        (0..CHUNK_CELLS + 7).for_each(|number| assert_eq!(cells.insert(number), CellId(number as u32)));
        assert!(cells.drop_some(7), "a full chunk is left");
        assert!(cells.drop_some(CHUNK_CELLS - 1), "one cell is left");
        assert!(!cells.drop_some(1));
        assert!(!cells.drop_some(5), "the slab was empty");
    }
}
