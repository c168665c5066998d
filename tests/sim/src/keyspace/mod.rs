//! The workload and the checks of the etcd keyspace.
//!
//! Revisions state the order of all changes, so linearizability needs no search. One client copies every
//! event to an archive, and others compact only what it holds. After the run:
//! - `check` explains each revision of the archive by one request or one lease, using the naive `model`. It
//!   then compares every answer with the model at its revision, and the revisions with real time.
//! - `watchers` compares the events of each watcher, over all its reconnections, with the archive.
//!
//! Each group of a created keyspace has its own clients and archive. If it is deleted, the answers above its
//! archive stay unchecked. A keyspace and its mirror share their clients and one archive: see `mirrors`.

mod check;
mod clients;
mod context;
mod mirrors;
mod model;
mod pair;
mod record;
mod watchers;

use std::rc::Rc;
use std::time::Duration;

use distribkv_base::ids::Revision;
use distribkv_state::mvcc::KeyValue;

use crate::cluster::Cluster;
use crate::executor::WorldHandle;
pub(crate) use clients::TTL;
pub(crate) use context::Tenant;
use context::{Client, Context};
use record::Stage;

/// How long the clients of a deleted group still try to use it.
const STRAGGLE_TIME: Duration = Duration::from_secs(1);

/// The running clients of the keyspace.
pub struct KeyspaceWorkload {
    context: Rc<Context>,
}

impl KeyspaceWorkload {
    /// Starts the clients.
    #[must_use]
    pub fn start(world: &WorldHandle, cluster: &Cluster) -> Self {
        let context = Rc::new(Context::new(world, cluster, None));
        for _ in 0..3 {
            Client::spawn(&context, clients::read_and_write);
            Client::spawn(&context, watchers::watch);
        }
        Client::spawn(&context, clients::hold_leases);
        Client::spawn(&context, clients::revoke_leases);
        Client::spawn(&context, clients::archive);
        Client::spawn(&context, clients::race_for_leases);
        Self { context }
    }

    /// Starts the clients of the keyspace and of its mirror, and the procedures that switch between the two.
    #[must_use]
    pub fn with_mirror(world: &WorldHandle, cluster: &Cluster) -> Self {
        let context = Rc::new(Context::new(world, cluster, None));
        mirrors::start(&context);
        Self { context }
    }

    /// Starts fewer clients, for a group that does not serve yet. It begins at `first` with these keys.
    pub(crate) fn of_tenant(
        world: &WorldHandle,
        cluster: &Cluster,
        tenant: Tenant,
        first: Revision,
        keys: &[KeyValue],
    ) -> Self {
        let context = Rc::new(Context::new(world, cluster, Some(tenant)));
        if first > Revision(1) {
            let record = &mut *context.record();
            (record.first, record.archived, record.observed) = (first, first, first);
            (record.compaction_sent, record.compaction_done) = (first, first);
            record.restored = keys.iter().map(|kv| (kv.key.clone(), kv.clone())).collect();
            record.promises = keys.iter().map(|kv| (kv.lease, world.time() + clients::PROMISE)).collect();
        }
        Client::spawn(&context, clients::read_and_write);
        Client::spawn(&context, clients::read_and_write);
        Client::spawn(&context, clients::list);
        Client::spawn(&context, watchers::watch);
        Client::spawn(&context, clients::hold_leases);
        Client::spawn(&context, clients::archive);
        Self { context }
    }

    /// Allows the group to be closed. With force, a node that lags behind may still serve it afterwards.
    pub(crate) fn expect_closing(&self, is_forced: bool) {
        let mut record = self.context.record();
        if let Stage::Serving | Stage::Closing { is_forced: false } = record.stage {
            record.stage = Stage::Closing { is_forced };
        }
    }

    /// Records that a catalog has dropped the group.
    pub(crate) fn note_deletion(&self) -> Result<(), String> {
        let (mut record, context) = (self.context.record(), Rc::clone(&self.context));
        match record.stage {
            Stage::Serving => return Err("it was deleted without a request".into()),
            Stage::Closing { is_forced } => record.stage = Stage::Deleted { is_forced },
            Stage::Deleted { .. } => return Ok(()),
        }
        self.context.world.after(STRAGGLE_TIME, move || context.record().is_stopping = true);
        Ok(())
    }

    /// The first revision, and the highest that a client has seen.
    pub(crate) fn revisions(&self) -> (Revision, Revision) {
        let record = self.context.record();
        (record.first, record.observed)
    }

    /// Lets the writers finish.
    pub fn stop_writing(&self) {
        self.context.record().is_stopping = true;
    }

    /// What still has to happen before the check. `None`: all leased keys have expired, and the archive and
    /// all watchers have reached the newest revision.
    #[must_use]
    pub fn unfinished(&self) -> Option<String> {
        let revisions = self.context.revisions();
        self.context.record().unfinished(&revisions)
    }

    /// Checks the answers so far, as far as that needs no archive.
    ///
    /// # Errors
    /// The first violation.
    pub fn check_answers(&self) -> Result<(), String> {
        self.context.record().violations.first().cloned().map_or(Ok(()), Err)
    }

    /// The number of recorded requests.
    #[must_use]
    pub fn operations(&self) -> usize {
        self.context.record().operations.len()
    }

    /// Checks the record. A jump of a clock may shorten a lease, so `has_steady_clocks` enables that check.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&self, has_steady_clocks: bool) -> Result<(), String> {
        self.check_answers()?;
        let record = self.context.record();
        check::operations(&record, self.context.cluster.marks())?;
        if has_steady_clocks {
            check::lease_times(&record)?;
        }
        record.watchers.iter().try_for_each(|watcher| watchers::check(watcher, &record))
    }
}
