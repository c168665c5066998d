//! The workload and the checks of the etcd keyspace.
//!
//! Revisions state the order of all changes, so linearizability needs no search. One client copies every
//! event to an archive, and others compact only what it holds. After the run:
//! - `check` explains each revision of the archive by one request or one lease, using the naive `model`. It
//!   then compares every answer with the model at its revision, and the revisions with real time.
//! - `watchers` compares the events of each watcher, over all its reconnections, with the archive.

mod check;
mod clients;
mod context;
mod model;
mod record;
mod watchers;

use std::rc::Rc;

use crate::cluster::Cluster;
use crate::executor::WorldHandle;
use context::{Client, Context};

/// The running clients of the keyspace.
pub struct KeyspaceWorkload {
    context: Rc<Context>,
}

impl KeyspaceWorkload {
    /// Starts the clients.
    #[must_use]
    pub fn start(world: &WorldHandle, cluster: &Cluster) -> Self {
        let context = Rc::new(Context::new(world, cluster));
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

    /// Lets the writers finish.
    pub fn stop_writing(&self) {
        self.context.record().is_stopping = true;
    }

    /// What still has to happen before the check. `None`: all leased keys have expired, and the archive and
    /// all watchers have reached the newest revision.
    #[must_use]
    pub fn unfinished(&self) -> Option<String> {
        self.context.record().unfinished(self.context.newest_revision())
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
        let record = self.context.record();
        if let Some(violation) = record.violations.first() {
            return Err(violation.clone());
        }
        check::operations(&record)?;
        if has_steady_clocks {
            check::lease_times(&record)?;
        }
        record.watchers.iter().try_for_each(|watcher| watchers::check(watcher, &record))
    }
}
