//! `kvctl usage`: the prefixes and keys that take the most space, or get the most writes.
//!
//! This file reads the keys and events. [`sizes`] and [`writes`] count them in bounded memory.

mod levels;
mod report;
mod sizes;
mod writes;

use std::ffi::OsString;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use clap::value_parser;
use distribkv_client::keyspace::{KeyRange, Keyspace};
use distribkv_client::wire::v1;
use distribkv_client::{Clerk, Error, ErrorKind, range_of_prefix};
use futures_lite::stream::{self, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use crate::shared::context::Context;
use crate::shared::escape::unescape;
use crate::shared::failure::{Failure, last_attempt, reason_of};
use crate::shared::input::bytes_of;
use crate::shared::print::{Format, note, start_progress_at_terminal};
use crate::shared::values::KeyspaceName;
use crate::shared::{hint, values};
use levels::Levels;
use report::{SizeReport, WriteReport};
use sizes::{SizeCounter, Sizes};
use writes::WriteCounter;

/// The most reads of the etcd keyspace. An interrupted one starts again, so that the result has one revision.
const ATTEMPTS_MAX: u32 = 3;

/// Prints the prefixes and keys that take the most space, or get the most writes
///
/// A size is the length of the current keys and values, without their history. As in du, a prefix
/// includes those below it. Names are escaped as in `kvctl scan`. The command reads every value under
/// PREFIX, and needs the permission for that.
///
/// The default is the etcd keyspace, which is read at one revision, even if that is compacted meanwhile.
/// The native keyspace is not read at one revision, and has no --watch.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only keys with this prefix [default: all keys]
    prefix: Option<OsString>,
    /// Levels of prefixes below PREFIX, at most 32
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u8).range(..=32))]
    depth: u8,
    /// Maximum number of rows in each table; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    limit: usize,
    /// The character that ends a level
    #[arg(long, value_name = "CHAR", default_value = "/", value_parser = separator)]
    separator: u8,
    /// PREFIX is escaped as in the output
    #[arg(long)]
    escaped: bool,
    /// Keeps running, and prints the prefixes and keys with the most writes in each interval
    #[arg(long)]
    pub watch: bool,
    /// With --watch: time between two reports
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = values::duration)]
    #[arg(requires = "watch")]
    interval: Duration,
    /// With --watch: ends after this number of reports; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0, requires = "watch")]
    count: u64,
}

impl Args {
    fn rows_max(&self) -> usize {
        if self.limit == 0 { usize::MAX } else { self.limit }
    }
}

fn separator(text: &str) -> Result<u8, &'static str> {
    match unescape(text.as_bytes()).as_deref() {
        Ok([byte]) => Ok(*byte),
        _ => Err("expected one byte, such as : or \\x00"),
    }
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let prefix = bytes_of(args.prefix.clone().unwrap_or_default(), args.escaped)?;
    let usage = Usage { prefix: &prefix, args: &args, format: context.format };
    let keys = match &context.etcd {
        Some(etcd) if args.watch => return hint::during_watch(context, usage.watch(etcd)).await,
        Some(etcd) => usage.of_etcd(etcd, context.keyspace.clone()).await?,
        None => usage.of_native(&context.clerk).await?,
    };
    if keys == 0 {
        hint::note_empty(context, range_of_prefix(&prefix)).await;
    }
    Ok(())
}

struct Usage<'a> {
    prefix: &'a [u8],
    args: &'a Args,
    format: Format,
}

impl Usage<'_> {
    fn levels(&self) -> Levels {
        Levels { start: self.prefix.len(), depth: self.args.depth.into(), separator: self.args.separator }
    }

    /// Prints the sizes in the native keyspace, and returns the number of keys.
    async fn of_native(&self, clerk: &Clerk) -> Result<u64, Failure> {
        let (start, end) = range_of_prefix(self.prefix);
        let mut scan = clerk.scan(v1::ScanRequest { start, end, ..Default::default() });
        let sizes =
            self.count(async || scan.next().await, |kv| (kv.key, kv.value)).await.map_err(not_counted)?;
        self.print(&SizeReport { keyspace: KeyspaceName::Native, sizes, revision: None, status: None })
    }

    /// Prints the sizes in an etcd keyspace, and returns the number of keys.
    async fn of_etcd(&self, keyspace: &Keyspace, name: KeyspaceName) -> Result<u64, Failure> {
        let mut attempt = 1;
        let (sizes, revision) = loop {
            let mut parts = keyspace.stream(KeyRange::of_prefix(self.prefix)).await.map_err(not_counted)?;
            match self.count(async || parts.next().await, |kv| (kv.key, kv.value)).await {
                Ok(sizes) => break (sizes, parts.revision()),
                Err(error) if attempt < ATTEMPTS_MAX && is_transient(&error) => {
                    note(format_args!("the read was interrupted ({}); starting again", reason_of(&error)));
                    attempt += 1;
                }
                Err(error) => return Err(not_counted(error)),
            }
        };
        // The size of the history is known only for the whole keyspace. The report is useful without it.
        let status = if self.prefix.is_empty() { keyspace.status().await.ok() } else { None };
        self.print(&SizeReport { keyspace: name, sizes, revision, status })
    }

    async fn count<T>(
        &self,
        mut next_page: impl AsyncFnMut() -> Result<Option<Vec<T>>, Error>,
        pair_of: fn(T) -> (Bytes, Bytes),
    ) -> Result<Sizes, Error> {
        let mut counter = SizeCounter::new(self.levels(), self.args.rows_max());
        let progress = start_progress_at_terminal();
        while let Some(kvs) = next_page().await? {
            for (key, value) in kvs.into_iter().map(pair_of) {
                counter.add(&key, value.len());
            }
            progress.show(|| counter.progress_line());
        }
        Ok(counter.finish())
    }

    fn print(&self, report: &SizeReport) -> Result<u64, Failure> {
        self.format.print(|| report.text(), || report.json())?;
        Ok(report.sizes.total.keys)
    }

    /// Prints the writes of each interval, until `--count` is reached or the watch cannot continue.
    async fn watch(&self, keyspace: &Keyspace) -> Result<(), Failure> {
        let watcher = keyspace.watch_prefix(self.prefix).await.map_err(not_counted)?;
        let Args { interval, count, .. } = *self.args;
        note(format_args!("counting writes from revision {}, every {interval:?}", watcher.next_revision()));
        // The stream keeps a pending call across reports. A new call would restart the timeout.
        let mut batches = pin!(stream::unfold(watcher, |mut watcher| async move {
            let events = watcher.next().await;
            Some((events.map_err(|error| Failure::of_watch(watcher.next_revision(), error)), watcher))
        }));
        let mut started_at = Instant::now();
        for _ in 0..if count == 0 { u64::MAX } else { count } {
            let mut counter = WriteCounter::new(self.levels());
            let due = Instant::now() + interval;
            while let Ok(Some(events)) = timeout_at(due, batches.next()).await {
                counter.add(&events?);
                // The timeout does not expire while events are ready.
                if Instant::now() >= due {
                    break;
                }
            }
            let elapsed = std::mem::replace(&mut started_at, Instant::now()).elapsed();
            let report = WriteReport { writes: counter.finish(self.args.rows_max()), elapsed };
            self.format.print(|| report.text(), || report.json())?;
        }
        Ok(())
    }
}

fn is_transient(error: &Error) -> bool {
    error.is_compacted() || !matches!(error, Error::ChangeRequest { .. })
}

fn not_counted(error: Error) -> Failure {
    let advice = match error.kind() {
        ErrorKind::PermissionDenied => "; name a PREFIX that the user may read",
        _ if error.is_login_missing() => "; log in with --user",
        _ => "",
    };
    Failure::Scan(format!("cannot count the keys: {}{advice}", last_attempt(&error)), error)
}
