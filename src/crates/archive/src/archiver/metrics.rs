//! Serves the metrics of the archiver. They need no login, so they name no keyspace; the log does.

use std::cell::OnceCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use distribkv_base::keyspace::DEFAULT_NAME;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{sleep, timeout};

use super::shared::Archiver;

const CONNECTIONS_MAX: usize = 64;
const REQUEST_BYTES_MAX: usize = 8192;
const HEADERS_MAX: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_DELAY: Duration = Duration::from_millis(100);

/// The page `/metrics`. It fails until the archiver has started, so alerts and probes count that as down.
#[derive(Clone, Default)]
pub struct Metrics(Rc<OnceCell<Rc<Archiver>>>);

impl Metrics {
    /// Serves the page in the current `LocalSet`.
    pub fn serve(&self, listener: TcpListener) {
        spawn_local(serve(self.clone(), listener));
    }

    pub(super) fn publish(&self, archiver: Rc<Archiver>) {
        self.0.get_or_init(|| archiver);
    }

    fn page(&self) -> (&'static str, String) {
        match self.0.get() {
            Some(archiver) => ("200 OK", text_of(archiver)),
            None => ("503 Service Unavailable", "waiting for the cluster or the store\n".into()),
        }
    }
}

async fn serve(metrics: Metrics, listener: TcpListener) {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() >= CONNECTIONS_MAX {
            connections.join_next().await;
        }
        match listener.accept().await {
            Ok((stream, _)) => {
                connections.spawn_local(timeout(REQUEST_TIMEOUT, answer(metrics.clone(), stream)));
            }
            Err(_) => sleep(ACCEPT_DELAY).await,
        }
    }
}

async fn answer(metrics: Metrics, mut stream: TcpStream) -> io::Result<()> {
    let (mut input, mut length) = (vec![0; REQUEST_BYTES_MAX], 0);
    let (status, body) = loop {
        let read = stream.read(&mut input[length..]).await?;
        length += read;
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(&input[..length]) {
            Ok(httparse::Status::Partial) if read > 0 => {}
            Ok(httparse::Status::Complete(_)) => match request.path.and_then(|it| it.split('?').next()) {
                Some("/metrics") if request.method == Some("GET") => break metrics.page(),
                _ => break ("404 Not Found", "only GET /metrics is served\n".into()),
            },
            _ => break ("400 Bad Request", String::new()),
        }
    };
    let response = format!(
        "HTTP/1.1 {status}\r\ncontent-type: text/plain; version=0.0.4\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(response.as_bytes()).await
}

fn text_of(archiver: &Archiver) -> String {
    let (sources, counters) = (archiver.sources.borrow(), &archiver.counters);
    let oldest = sources.values().map(|it| it.restorable.get()).chain(archiver.unlisted_since.get());
    let age = archiver.now().since(oldest.fold(archiver.confirmed.get(), Ord::min)).as_secs_f64();
    let retention = archiver.retention.get().unwrap_or_default().as_secs_f64();
    let native_age = archiver.native_point().map(|it| archiver.now().since(it));
    let native_age = native_age.unwrap_or(archiver.started.elapsed()).as_secs_f64();
    let follows_logs = f64::from(u8::from(archiver.follows_logs()));
    let metrics = [
        ("restorable_age_seconds", "Highest age of a keyspace's newest restorable point.", age),
        ("native_restorable_age_seconds", "Age of the native keys' newest restorable point.", native_age),
        ("native_log_active", "1 while entries continue a backup of the native keys.", follows_logs),
        ("keyspaces", "Keyspaces that are archived.", sources.len() as f64),
        ("retention_seconds", "The stored retention. 0: nothing expires.", retention),
        ("gaps_total", "Times that events, entries or settings were lost.", counters.gaps.get() as f64),
        ("failures_total", "Failed attempts, which are repeated.", counters.failures.get() as f64),
        ("snapshots_total", "Stored snapshots.", counters.snapshots.get() as f64),
        ("native_backups_total", "Stored backups of the native keys.", counters.native_backups.get() as f64),
        ("uploaded_bytes_total", "Bytes of stored objects.", counters.uploaded_bytes.get() as f64),
    ];
    let applies = |name: &str| sources.contains_key(DEFAULT_NAME) || !name.starts_with("native_");
    let lines = metrics.into_iter().filter(|(name, ..)| applies(name)).map(|(name, help, value)| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let name = format!("distribkv_archive_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n")
    });
    lines.collect()
}
