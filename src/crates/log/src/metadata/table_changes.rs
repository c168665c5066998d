//! Changes of tables that the next manifest write makes durable.

use distribkv_base::ids::ShardId;
use distribkv_env::signal::{AnswerReceiver, AnswerSender, answer};

use super::manifest::{Manifest, TableRef, TableSet, table_name};
use super::shard_marks::{ShardMark, ShardMarks};

/// New tables, and tables that are not trusted.
#[derive(Default)]
pub(crate) struct TableChanges {
    switches: Vec<Switch>,
    doubts: Vec<ShardId>,
}

struct Switch {
    shard: ShardId,
    change: Change,
    sender: AnswerSender<()>,
}

/// A change of the files of one shard.
pub(crate) enum Change {
    /// See [`Manifest::switch_snapshot`].
    Replace(TableSet),
    /// See [`Manifest::switch_recent_table`].
    Recent(TableRef),
    /// See [`Manifest::edit_snapshot`].
    Edit { removed: Vec<u64>, added: TableSet },
    /// See [`Manifest::remove_shard`].
    Remove(Option<ShardMark>),
}

/// A table in the manifest that is not written yet.
pub(crate) struct Entered {
    /// The caller that waits until the table is installed.
    pub sender: AnswerSender<()>,
    /// The file names of the tables that it replaces.
    pub replaced: Vec<String>,
}

impl TableChanges {
    /// Installs a table with the next manifest write, which sends the answer.
    pub(crate) fn switch(&mut self, shard: ShardId, change: Change) -> AnswerReceiver<()> {
        let (sender, receiver) = answer();
        self.push(shard, change, sender);
        receiver
    }

    /// Like [`Self::switch`], for a caller that waits already.
    pub(crate) fn push(&mut self, shard: ShardId, change: Change, sender: AnswerSender<()>) {
        // A pending mark refers to the table that this one replaces.
        self.doubts.retain(|doubted| *doubted != shard || matches!(change, Change::Edit { .. }));
        self.switches.push(Switch { shard, change, sender });
    }

    /// Marks a shard's table as not trusted.
    pub(crate) fn doubt(&mut self, shard: ShardId) {
        self.doubts.push(shard);
    }

    /// Whether there is no change.
    pub(crate) fn is_empty(&self) -> bool {
        self.switches.is_empty() && self.doubts.is_empty()
    }

    /// Moves all changes to the manifest.
    pub(crate) fn enter(&mut self, manifest: &mut Manifest, marks: &mut ShardMarks) -> Vec<Entered> {
        let entered = self.switches.drain(..).map(|Switch { shard, change, sender }| {
            let dropped = match change {
                Change::Replace(files) => manifest.switch_snapshot(shard, files),
                Change::Remove(mark) => {
                    if let Some(mark) = mark {
                        marks.set(shard, mark);
                    }
                    manifest.remove_shard(shard)
                }
                Change::Recent(table) => manifest.switch_recent_table(shard, table),
                Change::Edit { removed, added } => manifest.edit_snapshot(shard, &removed, added),
            };
            let replaced = dropped.iter().map(|file| table_name(shard, file.generation)).collect();
            Entered { sender, replaced }
        });
        let entered = entered.collect();
        for shard in self.doubts.drain(..) {
            manifest.doubt_table(shard);
        }
        entered
    }
}
