//! `kvctl archive run`: checks the settings, and keeps one writer for each keyspace until a signal.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use distribkv_archive::store::Store;
use distribkv_archive::time::Time;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::wire::v1::ListKeyspacesRequest;
use distribkv_client::{Clerk, Options, Security};
use distribkv_env::os::process::raise_open_files;
use tokio::net::TcpListener;
use tokio::task::{JoinSet, LocalSet, spawn_local};
use tokio::time::{Instant, timeout, timeout_at};

use super::archiver::{Archiver, Source, log};
use super::args::RunArgs;
use super::{metrics, retention, writer};
use crate::failure::Failure;
use crate::keyspaces::Admin;
use crate::signals::Signals;

/// The time between two lists of the keyspaces, unless the interval is shorter.
const LIST_INTERVAL: Duration = Duration::from_secs(5);
/// The time for the last uploads. Kubernetes kills a container after 30 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// How to connect to the keyspaces.
pub struct Cluster {
    pub admin: Admin,
    pub options: Options,
    pub security: Security,
    /// The longest time for which a node may send no data of a snapshot.
    pub data_timeout: Duration,
}

struct Writers {
    archiver: Rc<Archiver>,
    cluster: Cluster,
    tasks: JoinSet<Result<(), Failure>>,
}

pub async fn run(cluster: Cluster, args: RunArgs) -> Result<(), Failure> {
    // Each keyspace has its own connections. If the limit stays too low, their errors name it.
    let _ = raise_open_files();
    let listener = match &args.listen_metrics {
        Some(address) => Some(listen(address).await?),
        None => None,
    };
    let store = Store::create(&args.url)?;
    store.children("").await?;
    let names = cluster.first_names(args.all_keyspaces).await?;
    let archiver = Rc::new(Archiver::new(store.clone(), args, cluster.data_timeout));
    let mut signals = Signals::catch();
    log(format_args!("archiving to {}", store.url_of("")));
    let work = async {
        let mut writers = Writers { archiver: Rc::clone(&archiver), cluster, tasks: JoinSet::new() };
        writers.adjust(&names)?;
        if let Some(listener) = listener {
            spawn_local(metrics::serve(Rc::clone(&archiver), listener));
        }
        spawn_local(async move { retention::keep_deleting(&archiver).await });
        let ended = signals.unless_received(writers.supervise()).await.transpose();
        let stopped = signals.unless_repeated(timeout(STOP_TIMEOUT, writers.stop())).await;
        ended?;
        stopped.and_then(Result::ok).unwrap_or(Err(Failure::NotUploaded))?;
        log("stopped");
        Ok(())
    };
    let result = LocalSet::new().run_until(work).await;
    store.close().await;
    result
}

/// As in etcd and Prometheus, the address may have a scheme, and may lack the host.
async fn listen(address: &str) -> Result<TcpListener, Failure> {
    let plain = address.trim_start_matches("http://").trim_end_matches('/');
    let plain = if plain.starts_with(':') { format!("0.0.0.0{plain}") } else { plain.into() };
    let failed = |error| Failure::Listen(address.into(), error);
    let listener = TcpListener::bind(plain).await.map_err(failed)?;
    log(format_args!("serving http://{}/metrics", listener.local_addr().map_err(failed)?));
    Ok(listener)
}

impl Cluster {
    /// The keyspaces to archive. An error shows wrong endpoints, credentials or names.
    async fn first_names(&self, wants_all: bool) -> Result<BTreeSet<String>, Failure> {
        let name = self.security.keyspace().unwrap_or(DEFAULT_NAME);
        if name == DEFAULT_NAME {
            self.admin.refuse_port_of_tenant().await?;
        }
        self.admin.clerk.keyspace().get("\0").await.map_err(Failure::Cluster)?;
        if wants_all {
            return self.all_names().await;
        }
        if name == DEFAULT_NAME && self.all_names().await.is_ok_and(|all| all.len() > 1) {
            log("warning: only the keyspace etcd is archived; --all-keyspaces includes the created ones");
        }
        Ok([name.into()].into())
    }

    async fn all_names(&self) -> Result<BTreeSet<String>, Failure> {
        let request = ListKeyspacesRequest { linearizable: true, ..Default::default() };
        let created = self.admin.list_if_known(request).await.map_err(Failure::Cluster)?;
        let served = created.into_iter().filter(|it| it.group != 0 && it.state != "deleting");
        Ok(served.map(|it| it.name).chain([DEFAULT_NAME.into()]).collect())
    }
}

impl Writers {
    /// Starts and stops writers.
    fn adjust(&mut self, names: &BTreeSet<String>) -> Result<(), Failure> {
        let mut sources = self.archiver.sources.borrow_mut();
        for (_, source) in sources.extract_if(.., |name, _| !names.contains(name)) {
            source.log("it is deleted, and its archive stays");
            let _ = source.stop.set(());
        }
        for name in names {
            if sources.contains_key(name) {
                continue;
            }
            let Cluster { admin, options, security, .. } = &self.cluster;
            let security = security.clone().with_keyspace(name);
            let connect = || {
                let clerk = Clerk::connect_secure(admin.clerk.endpoints(), options.clone(), security.clone());
                clerk.map(|it| it.keyspace()).map_err(Failure::Endpoint)
            };
            let source = Rc::new(Source {
                name: name.clone(),
                keyspace: connect()?,
                for_snapshots: connect()?,
                restorable: Time::now().into(),
                stop: Default::default(),
                is_complete: false.into(),
            });
            sources.insert(name.clone(), Rc::clone(&source));
            let archiver = Rc::clone(&self.archiver);
            self.tasks.spawn_local(async move { writer::write(&archiver, &source).await });
        }
        Ok(())
    }

    /// Follows the list of keyspaces, until a writer fails for good.
    async fn supervise(&mut self) -> Result<Infallible, Failure> {
        let archiver = Rc::clone(&self.archiver);
        let mut retries = archiver.retries("listing the keyspaces".into(), Duration::ZERO);
        loop {
            let due = Instant::now() + LIST_INTERVAL.min(archiver.args.interval);
            while let Ok(Some(ended)) = timeout_at(due, self.tasks.join_next()).await {
                ended.expect("a writer does not panic")?;
            }
            if !archiver.args.all_keyspaces {
                continue;
            }
            match self.cluster.all_names().await {
                Ok(names) => {
                    retries.succeeded();
                    archiver.unlisted_since.set(None);
                    self.adjust(&names)?;
                }
                Err(failure) => {
                    retries.report(&failure);
                    archiver.unlisted_since.update(|since| since.or(Some(Time::now())));
                }
            }
        }
    }

    async fn stop(&mut self) -> Result<(), Failure> {
        let mut is_listed = !self.archiver.args.all_keyspaces;
        // A keyspace may have been created or deleted since the last list.
        if !is_listed && let Ok(Ok(names)) = timeout(LIST_INTERVAL, self.cluster.all_names()).await {
            self.adjust(&names)?;
            is_listed = true;
        }
        for source in self.archiver.sources.borrow().values() {
            let _ = source.stop.set(());
        }
        for ended in std::mem::take(&mut self.tasks).join_all().await {
            ended?;
        }
        let is_complete = self.archiver.sources.borrow().values().all(|it| it.is_complete.get());
        if is_complete && is_listed { Ok(()) } else { Err(Failure::NotUploaded) }
    }
}
