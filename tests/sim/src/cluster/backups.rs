//! A backup whose reader may pause, and the check of its contents.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use distribkv_archive::source::BackupFile;
use distribkv_archive::source::backup::Backup;
use distribkv_base::ids::{ClusterId, Index, Revision, ShardId};
use distribkv_env::Env;
use distribkv_shard::BackupFacts;

use super::{Cluster, EdgeCore};
use crate::executor::Process;

const PAUSE_POLL: Duration = Duration::from_millis(20);

pub(crate) struct InMemory(pub(crate) Vec<u8>);

impl BackupFile for InMemory {
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let rest = self.0.get(offset as usize..).unwrap_or_default();
        Ok(rest[..length.min(rest.len())].to_vec())
    }
}

/// A backup that a node makes. Dropping it cancels the backup.
pub struct RunningBackup {
    cluster: Cluster,
    process: Process,
    /// The highest revision that a replica of each group had applied before.
    revisions: BTreeMap<ShardId, Revision>,
    reader: Rc<Reader>,
}

#[derive(Default)]
struct Reader {
    file: RefCell<Vec<u8>>,
    bytes_max: Cell<usize>,
    end: RefCell<Option<Result<(), String>>>,
}

impl Cluster {
    /// Starts a backup that pauses after `bytes_max`. `None`: the node is down.
    #[must_use]
    pub fn start_backup(&self, at: EdgeCore, bytes_max: usize) -> Option<RunningBackup> {
        let (runner, env, process) = self.runner_at(at.node, at.core)?;
        let mut revisions = BTreeMap::new();
        for replica in self.nodes().into_iter().flat_map(|node| self.replicas(node)) {
            let highest = revisions.entry(replica.shard).or_default();
            *highest = replica.revision.max(*highest);
        }
        let reader = Rc::new(Reader { bytes_max: bytes_max.into(), ..Reader::default() });
        let weak = Rc::downgrade(&reader);
        self.inner.world.spawn(process, async move {
            let mut backup = runner.backup(BackupFacts { cluster: ClusterId(1), made_ms: 1 });
            while let Some(reader) = weak.upgrade() {
                if reader.file.borrow().len() >= reader.bytes_max.get() {
                    env.sleep(PAUSE_POLL).await;
                    continue;
                }
                match backup.next().await {
                    Ok(Some(piece)) => reader.file.borrow_mut().extend_from_slice(&piece),
                    end => return drop(reader.end.replace(Some(end.map(drop).map_err(|it| it.to_string())))),
                }
            }
        });
        Some(RunningBackup { cluster: self.clone(), process, revisions, reader })
    }

    /// Checks that each part has the state that the replicas had at its index.
    pub(crate) fn check_parts(&self, backup: &Backup, file: &dyn BackupFile) -> Result<(), String> {
        let refused = |fault| format!("a restore refuses a backup: {fault}");
        for (part, _) in backup.summary.parts.iter().filter(|(part, _)| !backup.omits(part.shard)) {
            let mut open = backup.open(file, part.shard).map_err(refused)?;
            let digest = open.take_runs()[0].index().meta().digest;
            let observed = self.observer().state_at(part.shard, part.index);
            if observed.is_some_and(|state| state != (digest, part.revision)) {
                return Err(format!(
                    "a backup has {part:?} with digest {digest}, a replica had {observed:?}"
                ));
            }
        }
        Ok(())
    }

    /// The highest index of a shard that a replica has applied, also one that has stopped since.
    pub(crate) fn highest_applied(&self, shard: ShardId) -> Index {
        let replicas = self.machines().into_iter().flat_map(|node| self.replicas(node));
        let running = replicas.filter(|it| it.shard == shard).map(|it| it.applied_index).max();
        running.max(self.observer().highest_applied(shard)).unwrap_or_default()
    }

    /// Lets the nodes keep entries for archivers. It needs a spare. Call it before the first node starts.
    pub fn expect_archivers(&self) {
        self.inner.expects_archivers.set(true);
    }
}

impl RunningBackup {
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.reader.file.borrow().len() >= self.reader.bytes_max.get()
    }

    pub fn resume(&self) {
        self.reader.bytes_max.set(usize::MAX);
    }

    /// `None` while it runs.
    #[must_use]
    pub fn end(&self) -> Option<Result<(), String>> {
        let has_stopped = !self.cluster.inner.world.is_alive(self.process);
        self.reader.end.borrow().clone().or_else(|| has_stopped.then(|| Err("its node has stopped".into())))
    }

    /// Checks a backup that has succeeded, and returns the number of its native keys.
    ///
    /// # Errors
    /// A restore would refuse it, or a group is outdated, or differs from its replicas at that index.
    pub fn check(&self) -> Result<u64, String> {
        let file = InMemory(self.reader.file.take());
        let refused = |fault| format!("a restore refuses a backup: {fault}");
        let backup = Backup::verify(&file, &mut |_| {}).map_err(refused)?;
        for (part, _) in backup.summary.parts.iter().filter(|(part, _)| !backup.omits(part.shard)) {
            if let Some(applied) = self.revisions.get(&part.shard).filter(|it| **it > part.revision) {
                return Err(format!("a backup has {part:?}, but revision {applied} was applied before"));
            }
        }
        self.cluster.check_parts(&backup, &file).map(|()| backup.native_keys())
    }
}
