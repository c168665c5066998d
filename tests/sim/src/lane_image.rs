//! A copy of a lane's files, in which the simulator locates batches to aim its damage and to judge it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};

use distribkv_base::ids::{Index, ShardId, Term};
use distribkv_env::BLOCK_BYTES;
use distribkv_log::ShardMarks;
use distribkv_log::format::batch::{Batch, BatchSequence};
use distribkv_log::format::record::{Record, RecordError};
use distribkv_log::format::segment::segment_name;
use distribkv_log::metadata::manifest::{Manifest, SegmentMeta};
use distribkv_log::metadata::reach::{REACH_NAMES, Reach};
use distribkv_log::metadata::two_copy_file::{self, TwoCopyKind};
use distribkv_log::read::index::Notes;

use crate::disk::Disk;

/// Identifies an entry on all nodes.
pub type EntryId = (ShardId, Index, Term);

/// A valid batch of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchImage {
    /// The name of its segment.
    pub file: String,
    /// Its bytes in that file, without the padding.
    pub bytes: Range<usize>,
    pub sequence: BatchSequence,
    /// Whether it has no appends.
    pub is_seal: bool,
    pub entries: Vec<EntryId>,
    /// The groups of all its records.
    pub groups: BTreeSet<ShardId>,
}

/// The files of a lane.
#[derive(Clone)]
pub struct LaneImage {
    dir: PathBuf,
    manifest: Manifest,
    pub marks: ShardMarks,
    /// The contents of the files, by name.
    pub files: BTreeMap<String, Vec<u8>>,
}

/// The newest manifest of a lane, cached writes included.
pub(crate) fn stored_manifest(disk: &Disk, dir: &Path) -> Option<(Manifest, ShardMarks)> {
    let kind = TwoCopyKind::Manifest;
    let files = kind.names().map(|name| disk.contents(&dir.join(name)));
    let copies = files.iter().flatten().filter_map(|bytes| two_copy_file::decode(bytes, kind));
    Manifest::decode_with_marks(copies.max_by_key(|copy| copy.generation)?.payload)
}

impl LaneImage {
    /// Copies a lane; `None` if it has no manifest.
    #[must_use]
    pub fn read(disk: &Disk, dir: &Path) -> Option<Self> {
        let (manifest, marks) = stored_manifest(disk, dir)?;
        Some(Self { dir: dir.to_path_buf(), manifest, marks, files: disk.files(dir).into_iter().collect() })
    }

    /// Writes the changed bytes back to a disk whose power was cut.
    pub fn write(&self, disk: &Disk) {
        self.files.iter().for_each(|(name, bytes)| disk.overwrite(&self.dir.join(name), bytes));
    }

    /// The contents of a file. Panics if it does not exist.
    pub fn file(&mut self, name: &str) -> &mut [u8] {
        self.files.get_mut(name).expect("the lane has this file")
    }

    /// The names of the selected segments, oldest first.
    pub fn segments(&self, is_wanted: impl Fn(&SegmentMeta) -> bool) -> Vec<String> {
        self.manifest
            .segments
            .iter()
            .filter(|meta| is_wanted(meta))
            .map(|meta| segment_name(meta.id))
            .collect()
    }

    /// The valid batches in order.
    #[must_use]
    pub fn batches(&self) -> Vec<BatchImage> {
        let mut batches = Vec::new();
        for meta in &self.manifest.segments {
            let file = segment_name(meta.id);
            let Some(bytes) = self.files.get(&file) else { continue };
            for at in (BLOCK_BYTES..bytes.len()).step_by(BLOCK_BYTES) {
                if let Ok(batch) = Batch::decode(&bytes[at..], &self.manifest.place(meta))
                    && meta.end.is_none_or(|end| batch.header.sequence <= end.sequence)
                {
                    batches.push(describe(&batch, &file, at));
                }
            }
        }
        batches
    }

    /// The last batch that a reach mark or a recorded end covers.
    #[must_use]
    pub fn covered(&self) -> BatchSequence {
        let marks = REACH_NAMES.into_iter().filter_map(|name| Reach::decode(self.files.get(name)?));
        let marks = marks.filter(|mark| mark.applies_to(&self.manifest)).map(|mark| mark.sequence);
        let ends = self.manifest.segments.iter().filter_map(|meta| Some(meta.end?.sequence));
        marks.chain(ends).max().unwrap_or_default()
    }
}

fn describe(batch: &Batch<'_>, file: &str, at: usize) -> BatchImage {
    let (mut notes, mut entries, mut groups) = (Notes::default(), Vec::new(), BTreeSet::new());
    let read = batch.each_record(|record| {
        notes.add(&record);
        groups.insert(record.shard());
        if let Record::Entry { shard, index, term, .. } = record {
            entries.push((shard, index, term));
        }
        Ok::<(), RecordError>(())
    });
    read.expect("a node writes valid records");
    let (bytes, sequence) = (at..at + batch.used_bytes(), batch.header.sequence);
    BatchImage { file: file.to_owned(), bytes, sequence, is_seal: notes.is_seal(), entries, groups }
}
