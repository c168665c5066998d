//! Writes value files: the large values of a merge move there as it passes them.

use std::ops::Range;

use bytes::Bytes;
use distribkv_base::codec::Sink;
use distribkv_base::ids::Revision;
use xxhash_rust::xxh64::xxh64;

use super::FORMAT;
use crate::engine::table::{EntryRef, TableId, TableMeta, TableWriter, TupleValue, ValueRef};

/// The chunks that are written at once.
const CHUNKS: usize = 4;

/// Which values a merge moves to value files.
#[derive(Clone, Debug)]
pub struct Separation {
    /// Shorter values stay inline.
    pub value_bytes_min: usize,
    /// The size from which a file gets no more values.
    pub file_bytes_max: u64,
    /// Unused ids, one for each of the merge's [entries](crate::engine::Frozen::entries).
    pub ids: Range<u64>,
}

/// Writes one value file.
pub(super) struct ValueWriter {
    pub(super) table: TableWriter,
    raw_bytes: u64,
}

impl ValueWriter {
    pub(super) fn new(id: TableId) -> Self {
        let mut table = TableWriter::packed(id);
        table.scale_chunks(CHUNKS);
        Self { table, raw_bytes: 0 }
    }

    pub(super) fn push(&mut self, record: &EntryRef<'_>) {
        self.table.push(record);
        self.raw_bytes = self.raw_bytes.saturating_add(record.version);
    }

    /// Ends a file that covers these ids. Its footer gets the position of `meta`.
    pub(super) fn finish(&mut self, ids: Range<u64>, meta: &TableMeta) {
        let mut trailer = vec![FORMAT];
        for number in [ids.start, ids.end, self.raw_bytes] {
            trailer.u64(number);
        }
        self.table.push_session(&trailer);
        self.table.finish(TableMeta {
            sums: self.table.sums(),
            digest: 0,
            membership: Bytes::new(),
            ..*meta
        });
    }
}

/// Writes the value files of one merge.
pub(crate) struct Separator {
    settings: Separation,
    /// The merge's run. The salts of the files follow from its salt.
    run: TableId,
    meta: TableMeta,
    /// The current file and its first id.
    open: Option<(ValueWriter, u64)>,
    /// A complete file whose output is not all taken.
    finished: Option<TableWriter>,
    compressed: Vec<u8>,
}

impl Separator {
    pub(crate) fn new(settings: Separation, run: TableId, meta: TableMeta) -> Self {
        Self { settings, run, meta, open: None, finished: None, compressed: Vec::new() }
    }

    /// Whether a value belongs into a value file.
    pub(in crate::engine) fn takes(&self, value: &[u8]) -> bool {
        value.len() >= self.settings.value_bytes_min.max(1) && !self.settings.ids.is_empty()
    }

    /// Writes a value with this hash. All [output](Self::output) must have been taken.
    pub(in crate::engine) fn push(&mut self, value: &[u8], hash: u64) -> ValueRef {
        let mut buffer = std::mem::take(&mut self.compressed);
        buffer.resize(lz4_flex::block::get_maximum_output_size(value.len()).max(buffer.len()), 0);
        let compressed = lz4_flex::block::compress_into(value, &mut buffer).ok();
        let stored = compressed.filter(|length| *length < value.len()).map_or(value, |end| &buffer[..end]);
        let length = u32::try_from(value.len()).expect("`ENTRY_BYTES_MAX` limits the length of a value");
        let id = self.push_stored(stored, length, hash);
        self.compressed = buffer;
        ValueRef { id, length, hash, prefix: TupleValue::Inline(value).prefix() }
    }

    /// Like [`Self::push`], for a value of this length as a value file stores it. Returns its id.
    pub(crate) fn push_stored(&mut self, stored: &[u8], length: u32, hash: u64) -> u64 {
        let id = self.settings.ids.next().expect("a merge has an id for each entry");
        let (writer, _) = self.open.get_or_insert_with(|| {
            let salt = xxh64(&id.to_le_bytes(), self.run.salt).max(1);
            (ValueWriter::new(TableId { salt, ..self.run }), id)
        });
        writer.push(&EntryRef {
            key: &id.to_be_bytes(),
            value: stored,
            create_revision: Revision(0),
            mod_revision: Revision(0),
            version: length.into(),
            digest: hash,
        });
        if writer.table.end() >= self.settings.file_bytes_max {
            self.finish_file();
        }
        id
    }

    /// Ends the current file, if there is one. All output must have been taken.
    pub(crate) fn finish_file(&mut self) {
        if let Some((mut writer, first)) = self.open.take() {
            assert!(!self.has_finished_output(), "value file {first} ends before the last one is written");
            writer.finish(first..self.settings.ids.start, &self.meta);
            self.finished = Some(writer.table);
        }
    }

    fn has_finished_output(&self) -> bool {
        self.finished.as_ref().is_some_and(|table| table.footer().is_none())
    }

    pub(in crate::engine) fn has_output(&self) -> bool {
        self.has_finished_output() || self.open.as_ref().is_some_and(|(writer, _)| writer.table.has_output())
    }

    /// The file that has output, if any.
    pub(crate) fn output(&mut self) -> Option<&mut TableWriter> {
        if self.has_finished_output() {
            return self.finished.as_mut();
        }
        self.open.as_mut().map(|(writer, _)| &mut writer.table).filter(|table| table.has_output())
    }
}
