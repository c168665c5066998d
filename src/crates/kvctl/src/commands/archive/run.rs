//! `kvctl archive run`: checks the settings, and runs the archiver until a signal.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::net::Ipv6Addr;
use std::time::Duration;

use distribkv_archive::Fault;
use distribkv_archive::archiver::{Config, Metrics, Writers};
use distribkv_archive::native_age::Pace;
use distribkv_archive::stage::unless_mirrored;
use distribkv_archive::store::Store;
use distribkv_archive::time::Time;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::Error;
use distribkv_client::wire::v1::ListKeyspacesRequest;
use distribkv_env::journal::Priority;
use distribkv_env::os::process::raise_open_files;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::LocalSet;
use tokio::time::timeout;

use super::args::RunArgs;
use crate::shared::catalog;
use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print::{log, note_with};
use crate::shared::signals::Signals;

/// The time for the last uploads. Kubernetes kills a container after 30 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
const BACKLOG: u32 = 128;

fn warn(text: impl Display) {
    note_with(Priority::Warning, format_args!("{} {text}", Time::now()));
}

pub async fn run(context: &Context, args: RunArgs) -> Result<(), Failure> {
    // Each keyspace has its own connections. If the limit stays too low, their errors name it.
    let _ = raise_open_files();
    let listener = match &args.listen_metrics {
        Some(address) => Some(listen(address).await?),
        None => None,
    };
    let key = args.key.load()?;
    let store = Store::create(&args.url)?.with_key(key);
    let config = Config {
        endpoints: context.clerk.endpoints().into(),
        options: context.options.clone(),
        security: context.security.clone(),
        all_keyspaces: args.all_keyspaces,
        interval: args.interval,
        retention: args.retention,
        snapshot_interval: args.snapshot_interval,
        snapshot_now: args.snapshot_now,
        native_interval: args.native_interval,
        native_pace: Pace { time_share: args.native_time_share, bytes_per_second: args.native_rate },
        requires_last_backup: args.require_last_backup,
        native_thinning: args.native_thinning,
        data_timeout: context.data_timeout,
        log: |text| log(text),
        warn: |text| warn(text),
    };
    let name = config.keyspace().to_owned();
    let list = async || if args.all_keyspaces { all_names(context).await } else { Ok([name.clone()].into()) };
    let mut signals = Signals::catch();
    let work = async {
        let metrics = Metrics::default();
        if let Some(listener) = listener {
            metrics.serve(listener);
        }
        let starting = args.wait.start(async || {
            check(context, &name, args.all_keyspaces).await?;
            Ok(Writers::start(store.clone(), config.clone(), &list, &metrics).await?)
        });
        let mut writers = signals.unless_received(starting).await.ok_or(Fault::NotUploaded)??;
        let ended = signals.unless_received(writers.supervise()).await.transpose();
        let stopped = signals.unless_repeated(timeout(STOP_TIMEOUT, writers.stop())).await;
        writers.report_stop().await;
        ended?;
        stopped.and_then(Result::ok).unwrap_or(Err(Fault::NotUploaded))?;
        log("stopped");
        Ok(())
    };
    let result = LocalSet::new().run_until(work).await;
    store.close().await;
    result
}

/// As in etcd and Prometheus, the address may have a scheme, and may lack the host. `0.0.0.0` includes
/// IPv6.
async fn listen(address: &str) -> Result<TcpListener, Failure> {
    let plain = address.trim_start_matches("http://").trim_end_matches('/');
    let plain = if plain.starts_with(':') { format!("0.0.0.0{plain}") } else { plain.into() };
    let failed = |error| Failure::usage(format!("--listen-metrics {address}: {error}"));
    let listener = match plain.strip_prefix("0.0.0.0:").and_then(|port| port.parse().ok()).map(listen_on_all)
    {
        Some(Ok(listener)) => listener,
        // The host may lack IPv6.
        _ => TcpListener::bind(plain).await.map_err(failed)?,
    };
    log(format_args!("serving http://{}/metrics", listener.local_addr().map_err(failed)?));
    Ok(listener)
}

fn listen_on_all(port: u16) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v6()?;
    // The default is a setting of the host.
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    socket.listen(BACKLOG)
}

/// An error shows wrong endpoints, credentials or names.
async fn check(context: &Context, name: &str, wants_all: bool) -> Result<(), Failure> {
    let clerk = context.clerk_of(name)?;
    if let Ok(Err(error)) = unless_mirrored(&clerk.mirror_calls(), clerk.keyspace().get("\0")).await {
        return Err(Fault::Cluster(error).into());
    }
    if !wants_all && name == DEFAULT_NAME && all_names(context).await.is_ok_and(|all| all.len() > 1) {
        warn("warning: only the keyspace etcd is archived; --all-keyspaces includes the created ones");
    }
    Ok(())
}

async fn all_names(context: &Context) -> Result<BTreeSet<String>, Error> {
    let request = ListKeyspacesRequest { linearizable: true, ..Default::default() };
    let created = catalog::list_if_known(context, request).await?;
    let served = created.into_iter().filter(|it| it.group != 0 && it.state != "deleting");
    Ok(served.map(|it| it.name).chain([DEFAULT_NAME.into()]).collect())
}
