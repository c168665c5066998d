//! Segment files that are kept open for reading.

use std::rc::Rc;

use distribkv_env::Env;

use crate::format::batch::SegmentId;

/// Maximum number of open files.
const OPEN_FILES_MAX: usize = 8;

/// The open files, oldest first.
pub(crate) struct OpenFiles<E: Env> {
    files: Vec<(SegmentId, Rc<E::File>)>,
}

impl<E: Env> OpenFiles<E> {
    pub(crate) fn new() -> Self {
        Self { files: Vec::new() }
    }

    /// The file of a segment, if it is open.
    pub(crate) fn get(&self, segment: SegmentId) -> Option<Rc<E::File>> {
        self.files.iter().find(|(open, _)| *open == segment).map(|(_, file)| Rc::clone(file))
    }

    /// Keeps a file open. If there are too many, the oldest one is closed.
    pub(crate) fn insert(&mut self, segment: SegmentId, file: Rc<E::File>) {
        if self.files.len() == OPEN_FILES_MAX {
            self.files.remove(0);
        }
        self.files.push((segment, file));
    }

    /// Closes the file of a released segment.
    pub(crate) fn close(&mut self, segment: SegmentId) {
        self.files.retain(|(open, _)| *open != segment);
    }
}
