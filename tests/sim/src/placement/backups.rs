//! Backups through any node. A fault may fail one, but each that succeeds must be whole and fresh, and one
//! must succeed after the faults.

use std::time::Duration;

use distribkv_cluster::members::Catalog;

use crate::cluster::{Cluster, EdgeCore, RunningBackup};
use crate::executor::{WorldHandle, WorldTime};
use crate::marks::Mark;
use crate::random::Random;

/// The longest time between two backups, and the longest pause of a reader.
const PAUSE_MS_MAX: u64 = 1000;
/// A reader pauses within this many bytes.
const PAUSE_OFFSET_MAX: usize = 100_000;

pub(super) struct Backups {
    world: WorldHandle,
    cluster: Cluster,
    random: Random,
    running: Option<Attempt>,
    /// When the next backup begins, or the running one resumes.
    due_at: WorldTime,
    last_failure: Option<String>,
    is_done: bool,
}

struct Attempt {
    backup: RunningBackup,
    is_in_move: bool,
    is_after_faults: bool,
}

impl Backups {
    pub(super) fn new(world: &WorldHandle, cluster: &Cluster) -> Self {
        let mut random = world.random(0x6261_636b_7570);
        // A backup flushes every shard, so most runs have none, and keep their long logs.
        let is_done = random.index(3) != 0;
        let (world, cluster, due_at) = (world.clone(), cluster.clone(), world.time());
        Self { world, cluster, random, running: None, due_at, last_failure: None, is_done }
    }

    pub(super) fn step(&mut self, catalog: &Catalog, is_finishing: bool) -> Result<(), String> {
        let is_due = is_finishing || self.world.time() >= self.due_at;
        let Some(attempt) = &self.running else {
            if is_due && !self.is_done {
                self.running = self.start(catalog, is_finishing);
            }
            return Ok(());
        };
        if is_due {
            attempt.backup.resume();
        }
        match attempt.backup.end() {
            None => return Ok(()),
            Some(Err(failure)) => self.last_failure = Some(failure),
            Some(Ok(())) => {
                attempt.backup.check()?;
                self.is_done = attempt.is_after_faults;
                if attempt.is_in_move {
                    self.cluster.marks().set(Mark::BackupDuringMove);
                }
            }
        }
        self.running = None;
        self.draw_pause();
        Ok(())
    }

    fn start(&mut self, catalog: &Catalog, is_after_faults: bool) -> Option<Attempt> {
        let members: Vec<_> = catalog.full_members().collect();
        let node = *self.random.pick(&members)?;
        let core = self.random.index(self.cluster.config().cores as usize);
        let backup =
            self.cluster.start_backup(EdgeCore { node, core }, self.random.index(PAUSE_OFFSET_MAX))?;
        self.draw_pause();
        let moving = catalog.placement().filter(|placement| placement.is_moving());
        let is_in_move = moving.is_some_and(|it| it.shards().any(|(_, row)| !row.wants(node)));
        Some(Attempt { backup, is_in_move, is_after_faults })
    }

    fn draw_pause(&mut self) {
        self.due_at = self.world.time() + Duration::from_millis(self.random.below(PAUSE_MS_MAX));
    }

    pub(super) fn unfinished(&self) -> Option<String> {
        (!self.is_done).then(|| format!("no backup succeeds; the last failure: {:?}", self.last_failure))
    }
}
