//! `kvctl import-etcd`: copies the keys and leases of a running etcd into the ordered keyspace.
//!
//! Invariants:
//! - The source is only read, and all its keys at one revision.
//! - A lease exists in the target before its first key, and is renewed there until the import ends.
//! - Memory holds one page of keys, and one renewal task for each lease.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use distribkv::client::keyspace::{KeepAlive, KeyRange, Keyspace};
use distribkv::client::{Clerk, Credentials, Error, Options, Security};
use distribkv::input::{address, password};
use distribkv::tls::TlsArgs;
use distribkv::wire::etcdserverpb as pb;
use distribkv::wire::mvccpb::KeyValue;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::args::ImportArgs;
use crate::failure::{Failure, ImportFault};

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

/// A client of the source. It gets none of the target's certificates or credentials.
pub fn connect_source(args: &ImportArgs, timeout: Duration) -> Result<Clerk, Failure> {
    let endpoints =
        address::parse_endpoints(&[&args.source]).map_err(|fault| Failure::Address("SOURCE", fault))?;
    let tls = TlsArgs {
        cacert: args.source_cacert.clone(),
        cert: args.source_cert.clone(),
        key: args.source_key.clone(),
    };
    let security = Security::default().with_tls(tls.load(endpoints.scheme).map_err(Failure::Tls)?);
    let user = args.source_user.as_ref().map(|user| password::of_user(user, "KVCTL_SOURCE_PASSWORD"));
    let user =
        user.transpose().map_err(|text| Failure::Password(text.replacen("--user", "--source-user", 1)))?;
    let security = security.with_credentials(user.map(|(name, password)| Credentials::new(name, password)));
    let options = Options { timeout, ..Options::default() };
    Clerk::connect_secure(endpoints.addresses, options, security).map_err(Failure::Endpoint)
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

    /// Without `overwrite`, a target with keys is refused.
    pub async fn run(mut self, overwrite: bool) -> Result<Summary, Failure> {
        let count = || pb::RangeRequest { count_only: true, ..all_keys() };
        let existing = self.target.range(count()).await?;
        if existing.count > 0 && !overwrite {
            return Err(Failure::NotEmpty(existing.count));
        }
        let snapshot = self.source.range(count()).await.map_err(Failure::Source)?;
        let leases = self.source.leases().await.map_err(Failure::Source)?;
        let revision = snapshot.header.unwrap_or_default().revision;
        self.summary.source_revision = revision;
        self.summary.revision = existing.header.unwrap_or_default().revision;
        eprintln!(
            "kvctl: importing {} keys and {} leases at revision {revision}",
            snapshot.count,
            leases.len()
        );
        let copied = self.copy(leases, snapshot.count).await;
        copied.map_err(|fault| Failure::PartlyImported(self.summary.keys, fault))?;
        if let Ok(now) = self.source.get("\0").await
            && let Some(header) = now.header.filter(|header| header.revision > revision)
        {
            eprintln!(
                "kvctl: the source has advanced to revision {}; changes after {revision} are not copied",
                header.revision
            );
        }
        Ok(self.summary)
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
                eprintln!(
                    "kvctl: {} of {total_keys} keys, {} MiB",
                    self.summary.keys,
                    self.summary.bytes >> 20
                );
            }
        }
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
