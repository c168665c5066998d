//! Reads the values that the runs of a shard refer to.

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_log::{TableRef, table_name};
use distribkv_state::engine::table::ValueRef;
use distribkv_state::engine::values::ValueTable;

use super::files::Files;
use super::finding::Problem;
use super::table::TableReader;
use super::two_copy_file::join;

/// The value files of a shard that can be opened.
pub(super) struct Values<'a, F: Files> {
    files: &'a F,
    /// Each with its name, in the order of their ids.
    tables: Vec<(String, ValueTable)>,
}

impl<'a, F: Files> Values<'a, F> {
    pub(super) fn open(files: &'a F, dir: &str, shard: ShardId, named: &[TableRef]) -> Self {
        let open = |named: &TableRef| {
            let file = join(dir, &table_name(shard, named.generation));
            let table = TableReader::new(files, &file, named.bytes).values().ok()?;
            Some((file, table))
        };
        let mut tables: Vec<_> = named.iter().filter_map(open).collect();
        tables.sort_by_key(|(_, table)| table.ids().end);
        Self { files, tables }
    }

    /// Reads and verifies a value.
    pub(super) fn get(&self, reference: &ValueRef) -> Result<Bytes, Problem> {
        let id = reference.id;
        let found = self.tables.get(self.tables.partition_point(|(_, table)| table.ids().end <= id));
        let (file, table) = found.ok_or(Problem::ValueMissing { id })?;
        let handle = table.block_of(id).ok_or(Problem::ValueMissing { id })?;
        let block =
            TableReader::new(self.files, file, table.index().footer().file_length).block_at(handle)?;
        Ok(table.value(&block, reference.handle()).map_err(Problem::Table)?.value().clone())
    }
}
