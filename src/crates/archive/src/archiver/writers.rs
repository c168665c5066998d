//! Keeps one writer for each keyspace.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use distribkv_client::Error;
use futures_lite::future::or;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::timeout;

use super::metrics::Metrics;
use super::report::Reporter;
use super::shared::{Archiver, Config, Followed};
use super::{expiry, header, heartbeat, writer};
use crate::fault::Fault;
use crate::store::Store;

/// The time between two lists of the keyspaces, unless the interval is shorter.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// A running archiver. `L` lists the names of the keyspaces to archive.
pub struct Writers<L> {
    archiver: Rc<Archiver>,
    list: L,
    tasks: JoinSet<Result<(), Fault>>,
    heartbeat: JoinSet<()>,
    reporter: Reporter,
}

impl<L: AsyncFn() -> Result<BTreeSet<String>, Error>> Writers<L> {
    /// Starts the tasks in the current `LocalSet`.
    pub async fn start(store: Store, config: Config, list: L, metrics: &Metrics) -> Result<Self, Fault> {
        let names = list().await?;
        let archiver = Rc::new(Archiver::new(store, config)?);
        header::open(&archiver).await?;
        archiver.log(format_args!("archiving to {}", archiver.store.url_of("")));
        let [for_metrics, for_expiry, for_markers] = [(); 3].map(|()| Rc::clone(&archiver));
        let reporter = Reporter::start(Rc::clone(&archiver))?;
        let mut writers = Self { archiver, list, tasks: JoinSet::new(), heartbeat: JoinSet::new(), reporter };
        writers.adjust(&names)?;
        metrics.publish(for_metrics);
        spawn_local(async move { expiry::keep_deleting(&for_expiry).await });
        writers.heartbeat.spawn_local(async move { heartbeat::keep_beating(&for_markers).await });
        Ok(writers)
    }

    /// Starts and stops writers.
    fn adjust(&mut self, names: &BTreeSet<String>) -> Result<(), Fault> {
        let mut sources = self.archiver.sources.borrow_mut();
        for (_, source) in sources.extract_if(.., |name, _| !names.contains(name)) {
            source.log("it is deleted, and its archive stays");
            let _ = source.stop.set(());
        }
        for name in names {
            if sources.contains_key(name) {
                continue;
            }
            let source = Rc::new(Followed::new(&self.archiver, name)?);
            sources.insert(name.clone(), Rc::clone(&source));
            let archiver = Rc::clone(&self.archiver);
            self.tasks.spawn_local(async move { writer::write(&archiver, &source).await });
        }
        Ok(())
    }

    /// Follows the list of keyspaces, until a writer fails for good or the archive gets a key.
    pub async fn supervise(&mut self) -> Result<!, Fault> {
        let archiver = Rc::clone(&self.archiver);
        let mut retries = archiver.retries("listing the keyspaces".into(), Duration::ZERO);
        loop {
            let due = async {
                let interval = LIST_INTERVAL.min(archiver.config.interval);
                let _ = timeout(interval, archiver.settings.changed.notified()).await;
                None
            };
            let key_added = async { Some(self.heartbeat.join_next().await?.map(|()| Err(Fault::KeyAdded))) };
            if let Some(ended) = or(key_added, or(self.tasks.join_next(), due)).await {
                ended.expect("a task does not panic")?;
            }
            let key_added = async { self.heartbeat.join_next().await.and(None) };
            match or(key_added, async { Some((self.list)().await) }).await.ok_or(Fault::KeyAdded)? {
                Ok(names) => {
                    retries.succeeded();
                    archiver.unlisted_since.set(None);
                    self.adjust(&names)?;
                }
                Err(error) => {
                    retries.report(&error.into());
                    archiver.unlisted_since.update(|since| since.or(Some(archiver.now())));
                }
            }
        }
    }

    /// Reports the end of this run to the cluster, if that answers within a second.
    pub async fn report_stop(&self) {
        self.reporter.stop().await;
    }

    /// Uploads the last changes.
    ///
    /// # Errors
    /// The archive may lack an acknowledged write.
    pub async fn stop(&mut self) -> Result<(), Fault> {
        // Any other failure of the store shows in the uploads.
        if self.heartbeat.is_empty()
            || matches!(header::check_key(&self.archiver).await, Err(Fault::KeyAdded))
        {
            // The last changes would be plain.
            self.tasks.shutdown().await;
            return Err(Fault::KeyAdded);
        }
        let archiver = Rc::clone(&self.archiver);
        // A keyspace may have been created or deleted since the last list.
        let listed = timeout(LIST_INTERVAL, (self.list)()).await.ok().and_then(Result::ok);
        if let Some(names) = &listed {
            self.adjust(names)?;
        }
        for source in archiver.sources.borrow().values() {
            let _ = source.stop.set(());
        }
        for ended in std::mem::take(&mut self.tasks).join_all().await {
            ended?;
        }
        if !archiver.has_worked.get() && !archiver.sources.borrow().values().all(|it| it.is_paused.get()) {
            return Err(Fault::NotUploaded);
        }
        let between_beats = archiver.marker.lock().await;
        self.heartbeat.shutdown().await;
        drop(between_beats);
        heartbeat::beat(&archiver).await?;
        if archiver.retention.get().is_none() && archiver.config.retention.is_some() {
            expiry::agree_on_retention(&archiver).await?;
        }
        let removals = Some(archiver.removals.get());
        let is_complete = archiver.sources.borrow().values().all(|it| it.completed_after.get() == removals);
        if is_complete && listed.is_some() { Ok(()) } else { Err(Fault::NotUploaded) }
    }
}
