//! The pinned readers of a random run. A reader may lose its pin only if its node restarts, installs a
//! snapshot, or may have reached its limit of views.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_base::ids::{NodeId, Revision};
use distribkv_env::metrics::Metric;

use super::Checked;
use super::driver::Driver;
use super::etcd::EtcdClient;
use super::pinned_reader::{PinnedReader, ReaderKind, ReaderStep};
use crate::executor::{Process, World};
use crate::marks::Mark;
use crate::random::Random;

const READERS_MAX: usize = 3;
/// The engine's limit for one replica.
const VIEWS_MAX: usize = 4;
/// The longest time from the installation of a snapshot until the metric counts it.
const METRIC_DELAY_MAX: Duration = Duration::from_millis(500);

/// Changes when a node replaces its state.
#[derive(Clone, Copy, PartialEq)]
struct Origin {
    process: Option<Process>,
    fetches: u64,
}

impl Origin {
    fn of(driver: &Driver, node: NodeId) -> Self {
        let process = driver.cluster().runner_at(node, 0).map(|(.., process)| process);
        Self { process, fetches: driver.metric(node, Metric::TableFetches) }
    }
}

pub(super) struct SlowReaders {
    random: Random,
    readers: Vec<(PinnedReader, Origin)>,
    compacted: Revision,
    /// For each node, the compactions that have overtaken a reader. Each adds at most one view.
    views: BTreeMap<NodeId, usize>,
}

impl SlowReaders {
    pub(super) fn new(world: &World) -> Self {
        let (readers, compacted, views) = Default::default();
        Self { random: world.random(0x7069_6e73), readers, compacted, views }
    }

    /// Sometimes starts, continues or drops a reader. It must follow each step of the client.
    pub(super) fn step(&mut self, etcd: &EtcdClient, driver: &mut Driver) -> Checked {
        self.count_views(etcd, driver);
        let at = self.random.index(READERS_MAX);
        match self.random.below(50) {
            0..10 if at >= self.readers.len() => self.begin(etcd, driver)?,
            0..15 if at < self.readers.len() => _ = self.advance(at, etcd, driver)?,
            15 if at < self.readers.len() => _ = self.readers.remove(at),
            _ => {}
        }
        Ok(())
    }

    /// Completes and drops all readers.
    pub(super) fn finish(mut self, etcd: &EtcdClient, driver: &mut Driver) -> Checked {
        for at in (0..self.readers.len()).rev() {
            while self.advance(at, etcd, driver)? == ReaderStep::HasMore {}
        }
        Ok(())
    }

    fn count_views(&mut self, etcd: &EtcdClient, driver: &Driver) {
        let dropped = std::mem::replace(&mut self.compacted, etcd.compacted())..etcd.compacted();
        if dropped.is_empty() {
            return;
        }
        let is_overtaken = |it: &PinnedReader| it.kind == ReaderKind::Feed || dropped.contains(&it.oldest());
        for node in driver.cluster().nodes() {
            if self.readers.iter().any(|(reader, _)| reader.node == node && is_overtaken(reader)) {
                *self.views.entry(node).or_default() += 1;
            }
        }
    }

    fn begin(&mut self, etcd: &EtcdClient, driver: &mut Driver) -> Checked {
        let nodes = driver.cluster().nodes();
        let node = nodes[self.random.index(nodes.len())];
        let kind = ReaderKind::ALL[self.random.index(ReaderKind::ALL.len())];
        let origin = Origin::of(driver, node);
        if let Some(reader) = PinnedReader::begin(kind, node, etcd, driver)? {
            self.readers.push((reader, origin));
        }
        Ok(())
    }

    /// Makes one call of a reader, and drops the reader if it has lost its pin.
    fn advance(&mut self, at: usize, etcd: &EtcdClient, driver: &mut Driver) -> Checked<ReaderStep> {
        let (reader, origin) = &mut self.readers[at];
        let (kind, node, oldest) = (reader.kind, reader.node, reader.oldest());
        let step = reader.step(etcd, driver)?;
        match step {
            ReaderStep::Unanswered => {}
            ReaderStep::HasMore | ReaderStep::Complete => {
                driver.cluster().marks().set_if(Mark::PinnedReadBelowCompaction, oldest < etcd.compacted());
            }
            ReaderStep::Compacted => {
                if self.views.get(&node).is_none_or(|views| *views <= VIEWS_MAX) {
                    driver
                        .wait("a new state", METRIC_DELAY_MAX, |driver| Origin::of(driver, node) != *origin)
                        .map_err(|how| {
                            format!("a {kind:?} on node {node} has lost its pin at {oldest}: {how}")
                        })?;
                }
                self.readers.remove(at);
            }
        }
        Ok(step)
    }
}
