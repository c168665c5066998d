//! `kvctl usage`: the prefixes and keys that take the most space, or get the most writes.
//!
//! This file reads the keys and events. [`sizes`] and [`writes`] count them in bounded memory.

mod levels;
mod progress;
mod report;
mod sizes;
mod writes;

use std::pin::pin;

use distribkv_client::keyspace::{KeyRange, Keyspace, Parts};
use distribkv_client::wire::v1;
use distribkv_client::{Clerk, Error, range_of_prefix};
use futures_lite::stream::{self, StreamExt as _};
use tokio::time::{Instant, timeout_at};

use crate::args::{Format, KeyspaceName};
use crate::failure::{Failure, is_compacted};
use crate::output::{note, reason_of};
use crate::usage_args::UsageArgs;
use levels::Levels;
use progress::Progress;
use report::{SizeReport, WriteReport};
use sizes::{SizeCounter, Sizes};
use writes::WriteCounter;

/// The most reads of the etcd keyspace. An interrupted one starts again, so that the result has one revision.
const ATTEMPTS_MAX: u32 = 3;

pub struct Usage<'a> {
    pub prefix: &'a [u8],
    pub args: &'a UsageArgs,
    pub format: Format,
}

impl Usage<'_> {
    fn levels(&self) -> Levels {
        Levels { start: self.prefix.len(), depth: self.args.depth.into(), separator: self.args.separator }
    }

    /// Prints the sizes in the native keyspace, and returns the number of keys.
    pub async fn of_native(&self, clerk: &Clerk) -> Result<u64, Failure> {
        let (start, end) = range_of_prefix(self.prefix);
        let mut scan = clerk.scan(v1::ScanRequest { start, end, ..Default::default() });
        let mut counter = SizeCounter::new(self.levels(), self.args.rows_max());
        let mut progress = Progress::start();
        while let Some(kvs) = scan.next().await.map_err(Failure::Count)? {
            for kv in kvs {
                counter.add(&kv.key, kv.value.len());
            }
            progress.show(counter.total());
        }
        drop(progress);
        let sizes = counter.finish();
        self.print(&SizeReport { keyspace: KeyspaceName::Native, sizes, revision: None, status: None })
    }

    /// Prints the sizes in an etcd keyspace, and returns the number of keys.
    pub async fn of_etcd(&self, keyspace: &Keyspace, name: KeyspaceName) -> Result<u64, Failure> {
        let mut attempt = 1;
        let (sizes, revision) = loop {
            let mut parts =
                keyspace.stream(KeyRange::of_prefix(self.prefix)).await.map_err(Failure::Count)?;
            match self.count(&mut parts).await {
                Ok(sizes) => break (sizes, parts.revision()),
                Err(error) if attempt < ATTEMPTS_MAX && is_transient(&error) => {
                    note(format_args!("the read was interrupted ({}); starting again", reason_of(&error)));
                    attempt += 1;
                }
                Err(error) => return Err(Failure::Count(error)),
            }
        };
        // The size of the history is known only for the whole keyspace. The report is useful without it.
        let status = if self.prefix.is_empty() { keyspace.status().await.ok() } else { None };
        self.print(&SizeReport { keyspace: name, sizes, revision, status })
    }

    async fn count(&self, parts: &mut Parts) -> Result<Sizes, Error> {
        let mut counter = SizeCounter::new(self.levels(), self.args.rows_max());
        let mut progress = Progress::start();
        while let Some(kvs) = parts.next().await? {
            for kv in kvs {
                counter.add(&kv.key, kv.value.len());
            }
            progress.show(counter.total());
        }
        Ok(counter.finish())
    }

    fn print(&self, report: &SizeReport) -> Result<u64, Failure> {
        self.format.print(|| report.text(), || report.json())?;
        Ok(report.sizes.total.keys)
    }

    /// Prints the writes of each interval, until `--count` is reached or the watch cannot continue.
    pub async fn watch(&self, keyspace: &Keyspace) -> Result<(), Failure> {
        let watcher = keyspace.watch_prefix(self.prefix).await.map_err(Failure::Count)?;
        let UsageArgs { interval, count, .. } = *self.args;
        note(format_args!("counting writes from revision {}, every {interval:?}", watcher.next_revision()));
        // The stream keeps a pending call across reports. A new call would restart the timeout.
        let mut batches = pin!(stream::unfold(watcher, |mut watcher| async move {
            let events = watcher.next().await;
            Some((events.map_err(|error| Failure::Watch(watcher.next_revision(), error)), watcher))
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
    is_compacted(error) || !matches!(error, Error::ChangeRequest { .. })
}
