//! `kvctl import-etcd`: copies the keys and leases of a running etcd into the etcd keyspace.
//!
//! Invariants:
//! - The source is only read, and all its keys at one revision.
//! - A lease exists in the target before its first key, and is renewed there until the import ends.
//! - The target's revision is above the source's before the first key is written. So no revision that a
//!   client knows from the source matches a key or a point of the history in the target.
//! - Keys from a protected source reach an open target only with `--allow-public`.
//! - Memory holds one page of keys, and one renewal task for each lease.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_base::ids::Revision;
use distribkv_base::size::Size;
use distribkv_client::Error;
use distribkv_client::keyspace::{KeepAlive, Keyspace, LeaseLost};
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_client::wire::mvccpb::KeyValue;
use distribkv_state::mvcc::LeaseId;
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;

use crate::shared::context::Context;
use crate::shared::escape::escape;
use crate::shared::failure::{Failure, last_attempt};
use crate::shared::keys::write_etcd;
use crate::shared::print::{note, start_progress};
use crate::shared::source::{CERTIFICATE_DROPPED, SourceFlags, all_keys, revision_gap};
use crate::shared::uploads::Uploads;

/// The limit of operations in a transaction.
const BATCH_KEYS_MAX: usize = 128;
/// Well below the default size limit of a request.
const BATCH_BYTES_MAX: usize = 512 << 10;
const CALLS_MAX: usize = 16;
/// Attempts of a write whose outcome stays unknown.
const ATTEMPTS_MAX: usize = 5;
const UNPROTECTED: &str = "the source has access control and the target has none, so every client could read \
    and change the keys. Users and roles are not copied: create them in the target, run `kvctl auth \
    enable`, and import with --user. --allow-public imports anyway. Nothing was copied";

/// Copies the keys and leases of a running etcd into an etcd keyspace
///
/// It reads all keys at one revision, and does not follow later changes: stop the writers first. Leases
/// keep their ids and TTLs, and are renewed in the target until the import ends. History, users and roles
/// are not copied. The target continues far above the revision of the source and is compacted there, so
/// clients that resume a watch read again. The keys get new revisions and versions. Progress goes to
/// standard error. If the copy fails, the keys so far remain, and the exit status is 4.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Addresses of one or more members of the etcd cluster
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Imports although the target has keys. Those that the source has too are replaced, the others remain
    #[arg(long)]
    overwrite: bool,
    /// Imports although the source needs a login or a certificate, and the target does not
    #[arg(long)]
    allow_public: bool,
    #[command(flatten)]
    flags: SourceFlags,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let source = args.flags.connect(&args.source, None, context.timeout)?;
    let target = context.clerk.keyspace();
    let import = Import {
        source: source.keyspace(),
        target,
        uploads: Uploads::new(CALLS_MAX),
        leases: BTreeMap::new(),
        summary: Summary::default(),
    };
    let summary = import.run(context, &args).await?;
    let Summary { keys, bytes, leases, expired_keys, source_revision, revision } = summary;
    let text = format!(
        "ok keys={keys} bytes={bytes} leases={leases} expired_keys={expired_keys} \
         source_revision={source_revision} revision={revision}"
    );
    context.report(&text, &json!(summary))
}

/// The result of an import.
#[derive(Default, Serialize)]
struct Summary {
    keys: usize,
    /// Of keys and values.
    bytes: usize,
    leases: usize,
    /// Keys that were skipped, because their lease ended in the source before it was copied.
    expired_keys: usize,
    /// The revision of the source that was copied.
    source_revision: i64,
    /// The revision of the target after the import.
    revision: i64,
}

struct Import {
    source: Keyspace,
    target: Keyspace,
    /// The leases that were looked up; `None` for one that has ended in the source.
    leases: BTreeMap<i64, Option<KeepAlive>>,
    summary: Summary,
    /// Each write returns its revision.
    uploads: Uploads<Result<i64, Failure>>,
}

impl Import {
    async fn run(mut self, context: &Context, args: &Args) -> Result<Summary, Failure> {
        let count = || pb::RangeRequest { count_only: true, ..all_keys(Revision(0)) };
        let existing = self.target.range(count()).await?.count;
        if existing > 0 && !args.overwrite {
            return Err(Failure::usage(format!(
                "the target has {existing} keys; --overwrite imports anyway"
            )));
        }
        let snapshot = self.source.range(count()).await.map_err(unread)?;
        self.check_protection(context, args).await?;
        let leases = self.source.leases().await.map_err(unread)?;
        let revision = snapshot.header.unwrap_or_default().revision;
        self.summary.source_revision = revision;
        let advanced = self.target.advance_revision(revision.saturating_add(revision_gap())).await;
        self.summary.revision = advanced.map_err(not_advanced)?;
        note(format_args!(
            "importing {} keys and {} leases at revision {revision}",
            snapshot.count,
            leases.len()
        ));
        let copied = self.copy(leases, snapshot.count).await;
        let stopped = format!("import stopped after {} keys", self.summary.keys);
        copied
            .map_err(|cause| Failure::unknown(format!("{stopped}: {cause}; repeat it with --overwrite")))?;
        if let Ok(now) = self.source.get("\0").await
            && let Some(header) = now.header.filter(|header| header.revision > revision)
        {
            note(format_args!(
                "the source has advanced to revision {}; changes after {revision} are not copied",
                header.revision
            ));
        }
        Ok(self.summary)
    }

    /// Refuses to drop the protection of the source.
    async fn check_protection(&self, context: &Context, args: &Args) -> Result<(), Failure> {
        // A source that was read without credentials is public.
        if !args.flags.has_credentials() {
            return Ok(());
        }
        let in_source = self.source.has_access_control().await.map_err(unread)?.unwrap_or(true);
        match (in_source, self.target.has_access_control().await?.unwrap_or(false)) {
            (true, false) if !args.allow_public => return Err(Failure::usage(UNPROTECTED)),
            (true, true) => note("users and roles are not copied: those of the target apply to the keys"),
            (false, false) if !args.allow_public && args.flags.is_stricter_than(context).await => {
                return Err(Failure::usage(format!("{CERTIFICATE_DROPPED}. Nothing was copied")));
            }
            _ => {}
        }
        Ok(())
    }

    async fn copy(&mut self, leases: Vec<i64>, total_keys: i64) -> Result<(), Failure> {
        self.copy_leases(leases.into_iter()).await?;
        let mut pages = self.source.scan(all_keys(Revision(self.summary.source_revision.cast_unsigned())));
        let progress = start_progress();
        while let Some(page) = pages.next().await.map_err(unread)? {
            self.copy_page(page).await?;
            let Summary { keys, bytes, .. } = self.summary;
            progress.show(|| format!("{keys} of {total_keys} keys, {}", Size(bytes as u64)));
        }
        // The revisions so far are incomplete copies, which the source never had.
        let advanced = self.target.advance_revision(self.summary.revision + 1).await;
        self.summary.revision = advanced.map_err(Failure::during("cannot compact the target"))?;
        // A last renewal proves that no lease has expired with its keys, and gives the holders a full TTL.
        let renewals = self.leases.iter().filter(|(_, renewals)| renewals.is_some()).map(|(&id, _)| {
            let target = self.target.clone();
            async move { target.renew(id).await.map_err(|lost| lease_lost(id, &lost)) }
        });
        self.summary.leases = concurrently(renewals).await?.len();
        Ok(())
    }

    /// Copies those of the leases that are not known yet.
    async fn copy_leases(&mut self, ids: impl Iterator<Item = i64>) -> Result<(), Failure> {
        let new: BTreeSet<i64> = ids.filter(|id| *id != 0 && !self.leases.contains_key(id)).collect();
        let copies = new.into_iter().map(|id| {
            let (source, target) = (self.source.clone(), self.target.clone());
            async move { Ok((id, copy_lease(&source, &target, id).await?)) }
        });
        let copied = concurrently(copies).await?;
        self.leases.extend(copied);
        Ok(())
    }

    async fn copy_page(&mut self, mut page: Vec<KeyValue>) -> Result<(), Failure> {
        self.copy_leases(page.iter().map(|kv| kv.lease)).await?;
        let read = page.len();
        page.retain(|kv| kv.lease == 0 || self.leases[&kv.lease].is_some());
        for batch in batches(&page) {
            let bytes = batch.iter().map(|put| put.key.len() + put.value.len()).sum();
            while let Some(revision) = self.uploads.make_room(bytes).await {
                self.summary.revision = self.summary.revision.max(revision?);
            }
            self.uploads.start(bytes, write(self.target.clone(), batch));
        }
        while let Some(revision) = self.uploads.next().await {
            self.summary.revision = self.summary.revision.max(revision?);
        }
        self.summary.keys += page.len();
        self.summary.bytes += page.iter().map(size_of_kv).sum::<usize>();
        self.summary.expired_keys += read - page.len();
        Ok(())
    }
}

fn size_of_kv(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}

/// Grants a lease with the id and the TTL that it has in the source, and keeps it alive.
async fn copy_lease(source: &Keyspace, target: &Keyspace, id: i64) -> Result<Option<KeepAlive>, Failure> {
    let Some(lease) = source.time_to_live(id).await.map_err(unread)? else { return Ok(None) };
    let granted = retrying(|| target.grant_with(pb::LeaseGrantRequest { id, ttl: lease.granted_ttl })).await;
    // The grant is refused if an earlier attempt or an earlier import has created the lease.
    match (target.keep_alive(id).await, granted) {
        (Ok(renewals), _) => Ok(Some(renewals)),
        (Err(_), Err(error)) => Err(Failure::during("cannot create a lease")(error)),
        (Err(lost), Ok(_)) => Err(lease_lost(id, &lost)),
    }
}

fn batches(page: &[KeyValue]) -> Vec<Vec<pb::PutRequest>> {
    let (mut batches, mut bytes) = (Vec::<Vec<_>>::new(), 0);
    for kv in page {
        let put = pb::PutRequest {
            key: kv.key.clone(),
            value: kv.value.clone(),
            lease: kv.lease,
            ..Default::default()
        };
        bytes += size_of_kv(kv);
        match batches.last_mut() {
            Some(batch) if batch.len() < BATCH_KEYS_MAX && bytes <= BATCH_BYTES_MAX => batch.push(put),
            _ => {
                batches.push(vec![put]);
                bytes = size_of_kv(kv);
            }
        }
    }
    batches
}

/// Writes a batch, and returns its revision.
async fn write(target: Keyspace, batch: Vec<pb::PutRequest>) -> Result<i64, Failure> {
    let step = format!("cannot write the keys from {:.200} on", escape(&batch[0].key));
    retrying(|| write_etcd(&target, batch.clone())).await.map_err(Failure::during(&step))
}

/// Repeats a write after an unknown outcome. A second execution stores the same value.
async fn retrying<T, F: Future<Output = Result<T, Error>>>(write: impl Fn() -> F) -> Result<T, Error> {
    for _ in 1..ATTEMPTS_MAX {
        match write().await {
            Err(Error::CheckOutcome { .. }) => {}
            result => return result,
        }
    }
    write().await
}

/// Runs [`CALLS_MAX`] calls at a time, until the first failure. The results have no order.
async fn concurrently<T: Send + 'static>(
    mut calls: impl Iterator<Item = impl Future<Output = Result<T, Failure>> + Send + 'static>,
) -> Result<Vec<T>, Failure> {
    let mut running: JoinSet<_> = calls.by_ref().take(CALLS_MAX).collect();
    let mut results = Vec::new();
    while let Some(ended) = running.join_next().await {
        results.push(ended.expect("a call does not panic")?);
        if let Some(call) = calls.next() {
            running.spawn(call);
        }
    }
    Ok(results)
}

fn unread(error: Error) -> Failure {
    Failure::during("cannot read the source")(error)
}

fn lease_lost(id: i64, lost: &LeaseLost) -> Failure {
    Failure::unknown(format!("lease {:x} in the target: {lost}", LeaseId(id)))
}

fn not_advanced(error: Error) -> Failure {
    let cause = format!("cannot raise the revision of the target: {}", last_attempt(&error));
    let advice = "This needs permission to write all keys, and a current version on every node";
    Failure::Call(format!("{cause}. {advice}. No key was copied"), error)
}
