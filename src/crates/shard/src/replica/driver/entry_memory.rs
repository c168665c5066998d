//! Bounds the entries that the replicas of a node with many groups hold together.
//!
//! Each group may have a window of entries in flight, and needs one entry to apply. With a few groups, these
//! limits suffice. With many, their sum would exceed the memory of a small node.

use distribkv_cluster::place::GroupKind;
use distribkv_env::Env;

use super::Replica;
use crate::runner_config::Config;
use crate::storage::group::Wait;
use crate::turn::Turn;

impl<E: Env> Replica<E> {
    /// Passes a large append to the lane at once, so that it counts when the next one of this turn arrives.
    pub(super) fn queue_large_append(&mut self, turn: &mut Turn<'_>) {
        if self.storage.has_many_groups() && self.raft.has_ready() {
            let ready = self.raft.ready();
            self.handle(ready, turn);
        }
    }

    /// Like [`Self::can_apply`], but reserves the memory of an entry that is larger than the shard's part.
    /// A shard that waits for memory drops its entries, and reads them from the log later.
    pub(super) fn admit_entry(&mut self, config: &Config) -> bool {
        if self.storage.has_many_groups() && self.service.kind() == GroupKind::Hashed {
            let bytes = self.applying.bytes_of(&self.raft, self.applied().next());
            if bytes > self.storage.memory.charge.copy_bytes_max() && self.can_apply(config) {
                self.storage.memory.charge.reserve_plain(bytes);
            }
            if self.storage.may_apply(self.service.state(), &config.snapshots) == Err(Wait::Flush) {
                self.applying.drop_fetched();
                self.raft.evict_unapplied();
            }
        }
        self.can_apply(config)
    }
}
