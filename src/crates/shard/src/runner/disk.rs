//! The periodic check of a core's disk space; see [`space`](crate::storage::space).

use distribkv_base::ids::CoreId;
use distribkv_env::{Env, Instant};

use super::Inner;
use super::jobs::Garbage;
use super::{LOG_TARGET, Runner};
use crate::event::MeshItem;
use crate::storage::space::{DiskCheck, Level};

impl<E: Env> Runner<E> {
    /// The free space below which the node refuses writes.
    #[doc(hidden)]
    #[must_use]
    pub fn disk_watermark(&self) -> u64 {
        self.inner.borrow().watermark()
    }

    /// Checks the disk in a separate task if a check is due.
    pub(super) fn check_disk(&self, now: Instant) {
        let mut inner = self.inner.borrow_mut();
        let Some(dir) = inner.shards.lanes().next().map(|lane| lane.dir().to_path_buf()) else { return };
        if !inner.gauge.begin_check(now) {
            return;
        }
        drop(inner);
        let runner = self.clone();
        self.env.spawn(async move {
            let free = runner.env.free_bytes(&dir).await.inspect_err(|source| {
                tracing::debug!(
                    target: LOG_TARGET, dir = %dir.display(), %source, "cannot read the free disk space"
                );
            });
            runner.inner.borrow_mut().disk_checked(free.ok(), runner.env.now());
            runner.outgoing.raise();
            runner.release_views();
        });
    }

    /// Releases the history that readers no longer pin, or pin beyond the limits of time and space.
    fn release_views(&self) {
        let mut inner = self.inner.borrow_mut();
        let (bytes_max, reason) = match inner.gauge.space().level {
            Level::Enough => (inner.memory.view_bytes_max(), "the limit of time or memory is reached"),
            _ => (0, "the disk is short of space"),
        };
        for (shard, replica) in inner.shards.iter_mut() {
            for (retired, is_pinned) in replica.tables().machine.release_views(bytes_max, self.env.now()) {
                if is_pinned {
                    tracing::warn!(
                        target: LOG_TARGET, reason, "dropping compacted history that a slow reader needs"
                    );
                }
                let (runner, garbage) = (self.clone(), Garbage { retired, runs: Vec::new(), marks: None });
                self.env.spawn(async move { runner.free(shard, garbage).await });
            }
        }
    }
}

impl<E: Env> Inner<E> {
    fn watermark(&self) -> u64 {
        // A core without lanes has no reserve, and never reports one.
        self.gauge.watermark(self.config.layout.cores_with_lanes(), self.config.disk_reserve_bytes)
    }

    fn disk_checked(&mut self, free: Option<u64>, now: Instant) {
        let (own, cores) = (self.shards.reserve().bytes(), self.config.layout.cores);
        if self.gauge.set_own(own) {
            let from = self.config.core();
            for core in (0..cores).map(CoreId).filter(|core| *core != from) {
                self.routes.push_mesh(core, MeshItem::Reserve { from, bytes: own });
            }
        }
        let (watermark, lanes) = (self.watermark(), self.shards.level_of_lanes());
        let before = self.gauge.note(DiskCheck { free, watermark, lanes }, now);
        let space = self.gauge.space();
        self.shards.note_space(space);
        if let Some(lane) = self.shards.lanes().next().filter(|_| before.is_some()) {
            space.log(self.config.core(), lane.dir());
        }
    }
}
