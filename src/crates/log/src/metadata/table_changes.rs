//! Changes of tables that the next manifest write makes durable.

use distribkv_base::ids::ShardId;
use distribkv_env::signal::{AnswerReceiver, AnswerSender, answer};

use super::manifest::{Manifest, TableRef, table_name};

/// New tables, and tables that are not trusted.
#[derive(Default)]
pub(crate) struct TableChanges {
    switches: Vec<Switch>,
    doubts: Vec<ShardId>,
}

struct Switch {
    shard: ShardId,
    table: TableRef,
    /// The table keeps the shard's full table as its base.
    is_recent: bool,
    sender: AnswerSender<()>,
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
    pub(crate) fn switch(&mut self, shard: ShardId, table: TableRef, is_recent: bool) -> AnswerReceiver<()> {
        let (sender, receiver) = answer();
        // A pending mark refers to the table that this one replaces.
        self.doubts.retain(|doubted| *doubted != shard);
        self.switches.push(Switch { shard, table, is_recent, sender });
        receiver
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
    pub(crate) fn enter(&mut self, manifest: &mut Manifest) -> Vec<Entered> {
        let entered = self.switches.drain(..).map(|Switch { shard, table, is_recent, sender }| {
            let switch = if is_recent { Manifest::switch_recent_table } else { Manifest::switch_table };
            let before = switch(manifest, shard, table).into_iter();
            let replaced = before.map(|before| table_name(shard, before.generation)).collect();
            Entered { sender, replaced }
        });
        let entered = entered.collect();
        self.doubts.drain(..).for_each(|shard| manifest.doubt_table(shard));
        entered
    }
}
