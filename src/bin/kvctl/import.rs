//! `kvctl import-etcd`: copies the keys and leases of a running etcd into the etcd keyspace.
//!
//! Invariants:
//! - The source is only read, and all its keys at one revision.
//! - A lease exists in the target before its first key, and is renewed there until the import ends.
//! - The target's revision is above the source's before the first key is written. So no revision that a
//!   client knows from the source matches a key or a point of the history in the target.
//! - Keys from a source with access control reach a target without it only with `--allow-public`.
//! - Memory holds one page of keys, and one renewal task for each lease.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use distribkv::host::restore::AHEAD;
use distribkv_client::Error;
use distribkv_client::keyspace::{KeepAlive, KeyRange, Keyspace};
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_client::wire::mvccpb::KeyValue;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::args::ImportArgs;
use crate::failure::{Failure, ImportFault};
use crate::output::note;

/// The limit of operations in a transaction.
const BATCH_KEYS_MAX: usize = 128;
/// Well below the default size limit of a request.
const BATCH_BYTES_MAX: usize = 512 << 10;
const CALLS_MAX: usize = 16;
/// Attempts of a write whose outcome stays unknown.
const ATTEMPTS_MAX: usize = 5;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The result of an import.
#[derive(Default, Serialize)]
pub struct Summary {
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

impl Summary {
    pub fn text(&self) -> String {
        let Self { keys, bytes, leases, expired_keys, source_revision, revision } = self;
        format!(
            "ok keys={keys} bytes={bytes} leases={leases} expired_keys={expired_keys} \
             source_revision={source_revision} revision={revision}\n"
        )
    }
}

pub struct Import {
    source: Keyspace,
    target: Keyspace,
    /// The leases that were looked up; `None` for one that has ended in the source.
    leases: BTreeMap<i64, Option<KeepAlive>>,
    summary: Summary,
}

impl Import {
    pub fn new(source: Keyspace, target: Keyspace) -> Self {
        Self { source, target, leases: BTreeMap::new(), summary: Summary::default() }
    }

    pub async fn run(mut self, args: &ImportArgs) -> Result<Summary, Failure> {
        let count = || pb::RangeRequest { count_only: true, ..all_keys() };
        let existing = self.target.range(count()).await?;
        if existing.count > 0 && !args.overwrite {
            return Err(Failure::NotEmpty(existing.count));
        }
        let snapshot = self.source.range(count()).await.map_err(Failure::Source)?;
        self.check_protection(args).await?;
        let leases = self.source.leases().await.map_err(Failure::Source)?;
        let revision = snapshot.header.unwrap_or_default().revision;
        self.summary.source_revision = revision;
        let advanced = self.target.advance_revision(revision.saturating_add(revision_gap())).await;
        self.summary.revision = advanced.map_err(Failure::NotAdvanced)?;
        note(format_args!(
            "importing {} keys and {} leases at revision {revision}",
            snapshot.count,
            leases.len()
        ));
        let copied = self.copy(leases, snapshot.count).await;
        copied.map_err(|fault| Failure::PartlyImported(self.summary.keys, fault))?;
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

    /// Refuses to drop the access control of the source, and reports any other protection that is not copied.
    async fn check_protection(&self, args: &ImportArgs) -> Result<(), Failure> {
        // A source that was read without credentials is public.
        if !args.flags.has_credentials() {
            return Ok(());
        }
        let in_source = self.source.has_access_control().await.map_err(Failure::Source)?.unwrap_or(true);
        match (in_source, self.target.has_access_control().await?.unwrap_or(false)) {
            (true, false) if !args.allow_public => return Err(Failure::Unprotected),
            (true, false) => note("warning: the target has no access control: every client can use the keys"),
            (true, true) => note("users and roles are not copied: those of the target apply to the keys"),
            (false, false) if args.flags.source_cert.is_some() => note(
                "warning: the source is read with a client certificate, and the target has no access \
                 control: unless its nodes run with --client-cert-auth, every client can use the keys",
            ),
            (false, _) => {}
        }
        Ok(())
    }

    async fn copy(&mut self, leases: Vec<i64>, total_keys: i64) -> Result<(), ImportFault> {
        self.copy_leases(leases.into_iter()).await?;
        let mut pages =
            self.source.scan(pb::RangeRequest { revision: self.summary.source_revision, ..all_keys() });
        let mut reported_at = Instant::now();
        while let Some(page) = pages.next().await.map_err(ImportFault::Source)? {
            self.copy_page(page).await?;
            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                reported_at = Instant::now();
                note(format_args!(
                    "{} of {total_keys} keys, {} MiB",
                    self.summary.keys,
                    self.summary.bytes >> 20
                ));
            }
        }
        // The revisions so far are incomplete copies, which the source never had.
        let advanced = self.target.advance_revision(self.summary.revision + 1).await;
        self.summary.revision = advanced.map_err(ImportFault::Compact)?;
        // A last renewal proves that no lease has expired with its keys, and gives the holders a full TTL.
        let renewals = self.leases.iter().filter(|(_, renewals)| renewals.is_some()).map(|(&id, _)| {
            let target = self.target.clone();
            async move { target.renew(id).await.map_err(|lost| ImportFault::Lease(id, lost)) }
        });
        self.summary.leases = concurrently(renewals).await?.len();
        Ok(())
    }

    /// Copies those of the leases that are not known yet.
    async fn copy_leases(&mut self, ids: impl Iterator<Item = i64>) -> Result<(), ImportFault> {
        let new: BTreeSet<i64> = ids.filter(|id| *id != 0 && !self.leases.contains_key(id)).collect();
        let copies = new.into_iter().map(|id| {
            let (source, target) = (self.source.clone(), self.target.clone());
            async move { Ok((id, copy_lease(&source, &target, id).await?)) }
        });
        let copied = concurrently(copies).await?;
        self.leases.extend(copied);
        Ok(())
    }

    async fn copy_page(&mut self, mut page: Vec<KeyValue>) -> Result<(), ImportFault> {
        self.copy_leases(page.iter().map(|kv| kv.lease)).await?;
        let read = page.len();
        page.retain(|kv| kv.lease == 0 || self.leases[&kv.lease].is_some());
        let writes = batches(&page).into_iter().map(|batch| write(self.target.clone(), batch));
        let revisions = concurrently(writes).await?;
        self.summary.revision = revisions.into_iter().fold(self.summary.revision, i64::max);
        self.summary.keys += page.len();
        self.summary.bytes += page.iter().map(size_of_kv).sum::<usize>();
        self.summary.expired_keys += read - page.len();
        Ok(())
    }
}

/// The distance of the target's revisions from the source's. It grows by 1000 a second, so that a repeated
/// import into a new cluster also starts above the revisions that the first one has issued at a lower rate.
/// It stays below the distance of a restore, so that a backup from before the import continues above it.
pub fn revision_gap() -> i64 {
    let start_of_2026 = UNIX_EPOCH + Duration::from_secs(1_767_225_600);
    let since = SystemTime::now().duration_since(start_of_2026).unwrap_or_default();
    since.as_millis().clamp(1 << 32, (AHEAD / 2).into()).try_into().expect("it is clamped")
}

fn all_keys() -> pb::RangeRequest {
    let KeyRange { key, range_end } = KeyRange::of_prefix(b"");
    pb::RangeRequest { key, range_end, ..Default::default() }
}

fn size_of_kv(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len()
}

/// Grants a lease with the id and the TTL that it has in the source, and keeps it alive.
async fn copy_lease(source: &Keyspace, target: &Keyspace, id: i64) -> Result<Option<KeepAlive>, ImportFault> {
    let Some(lease) = source.time_to_live(id).await.map_err(ImportFault::Source)? else { return Ok(None) };
    let granted = retrying(|| target.grant_with(pb::LeaseGrantRequest { id, ttl: lease.granted_ttl })).await;
    // The grant is refused if an earlier attempt or an earlier import has created the lease.
    match (target.keep_alive(id).await, granted) {
        (Ok(renewals), _) => Ok(Some(renewals)),
        (Err(_), Err(error)) => Err(ImportFault::Grant(error)),
        (Err(lost), Ok(_)) => Err(ImportFault::Lease(id, lost)),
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
async fn write(target: Keyspace, batch: Vec<pb::PutRequest>) -> Result<i64, ImportFault> {
    let first_key = batch[0].key.to_vec();
    // The largest value fits into a Put, but not into a transaction.
    let header = if let [put] = &batch[..] {
        retrying(|| target.put_with(put.clone())).await.map(|response| response.header)
    } else {
        let operation = |put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) };
        let txn =
            pb::TxnRequest { success: batch.into_iter().map(operation).collect(), ..Default::default() };
        retrying(|| target.txn(txn.clone())).await.map(|response| response.header)
    };
    Ok(header.map_err(|error| ImportFault::Batch(first_key, error))?.unwrap_or_default().revision)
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
    mut calls: impl Iterator<Item = impl Future<Output = Result<T, ImportFault>> + Send + 'static>,
) -> Result<Vec<T>, ImportFault> {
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
