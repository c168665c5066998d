//! The last report of each archiver. The system group stores them, so every node shows a stopped archiver,
//! also after a restart.
//!
//! ```text
//! archivers/<cluster>/<id>   JSON: the reports from the connections to one keyspace; `etcd` has the id 0
//! ```
//!
//! Invariants:
//! - Reports are ordinary puts of keys that nothing else reads. They change neither the policy nor the
//!   catalog.
//! - A restored cluster has another id, and so has a keyspace that is created again. Neither gets old points.
//! - An archiver reports ages, so only the clocks of the nodes matter.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::level::Level;
use distribkv_client::wire::v1;
use distribkv_cluster::members::Catalog;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Answered, Body, Consistency, Failure, FailureKind, Request};
use distribkv_state::kv::{self, KeyValue, Query, QueryAnswer, ScanKeys};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{AdminError, CatalogStore};
use crate::grpc::Status;
use crate::keyspace::Store;

/// The reports under one key. A further one replaces the oldest.
const REPORTS_MAX: usize = 8;
/// An archiver reports every 10 s. After this time without a report it counts as stopped.
const SILENCE_MS_MAX: u64 = 30_000;
/// A status does not wait longer for a local replica that cannot be read.
const LIST_TIMEOUT: Duration = Duration::from_millis(500);
const PAGE_BYTES_MAX: u32 = 1 << 20;
const DELETES_PER_TXN_MAX: usize = 64;
const PREFIX: &str = "archivers/";
const NATIVE: &str = "native";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Report {
    url: String,
    run: u64,
    has_ended: bool,
    /// The clock of the node that received it.
    time_ms: u64,
    /// The run and the time of the last report of another process that writes to the same archive.
    other: Option<(u64, u64)>,
    /// The ages at that time, by [`label_of`] the keyspace. `None`: the archive has no point.
    ages_ms: BTreeMap<String, Option<u64>>,
    /// A node of 0.5.0 drops this field and the next, until the archiver reports again.
    #[serde(default)]
    details: Details,
    /// The other process of this archive that reads the fewest formats.
    oldest_other: Option<Process>,
}

/// Archivers before 0.6.0 leave these 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Details {
    pub(crate) backup_format: u32,
    pub(crate) native_interval_ms: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Process {
    run: u64,
    time_ms: u64,
    backup_format: u32,
}

impl Report {
    /// A time in the future shows a wrong clock, and counts like one in the past.
    fn age_ms(&self, now_ms: u64) -> u64 {
        now_ms.abs_diff(self.time_ms)
    }

    fn is_stopped(&self, now_ms: u64) -> bool {
        self.has_ended || self.age_ms(now_ms) > SILENCE_MS_MAX
    }

    fn point_age_ms(&self, label: &str, now_ms: u64) -> Option<u64> {
        Some((*self.ages_ms.get(label)?)?.saturating_add(self.age_ms(now_ms)))
    }

    /// The known processes that have not ended, the one of the last report first.
    fn processes(&self) -> impl Iterator<Item = Process> {
        let own = Process { run: self.run, time_ms: self.time_ms, backup_format: self.details.backup_format };
        (!self.has_ended).then_some(own).into_iter().chain(self.oldest_other)
    }

    /// The newest format that all processes read.
    fn backup_format(&self) -> u32 {
        self.processes().map(|it| it.backup_format).min().unwrap_or(self.details.backup_format)
    }

    /// Takes the points of another process that writes to the same archive, if they are newer.
    fn merge(&mut self, other: &Self) {
        for (label, age) in &mut self.ages_ms {
            *age = [*age, other.point_age_ms(label, self.time_ms)].into_iter().flatten().min();
        }
    }
}

/// Adds a report to a list that is ordered by arrival. Returns whether the list has changed.
fn insert(reports: &mut Vec<Report>, mut new: Report) -> bool {
    if let Some(position) = reports.iter().position(|old| old.url == new.url) {
        let old = &reports[position];
        if old.run == new.run && old.has_ended {
            // It was sent before the last one.
            return false;
        }
        // An archiver repeats a failed report without its details.
        if old.run == new.run && new.details == Details::default() {
            new.details = old.details;
        }
        let other = if old.run == new.run { old.other } else { Some((old.run, old.time_ms)) };
        new.other =
            other.filter(|(_, time_ms)| !old.has_ended && new.time_ms.abs_diff(*time_ms) <= SILENCE_MS_MAX);
        if new.other.is_some() {
            new.merge(old);
        }
        new.oldest_other = old
            .processes()
            .filter(|it| it.run != new.run && new.time_ms.abs_diff(it.time_ms) <= SILENCE_MS_MAX)
            .min_by_key(|it| it.backup_format);
        // The line of the archive belongs to the process that still runs.
        if let Some((run, _)) = new.other.take_if(|_| new.has_ended) {
            (new.run, new.has_ended) = (run, false);
            new.details.backup_format = new.oldest_other.take().map_or(0, |it| it.backup_format);
        }
        reports.remove(position);
    }
    reports.push(new);
    reports.drain(..reports.len().saturating_sub(REPORTS_MAX));
    true
}

/// The next report replaces a value that this version cannot read.
pub(super) fn decode<T: DeserializeOwned>(value: &[u8]) -> Vec<T> {
    serde_json::from_slice(value).unwrap_or_default()
}

fn key_of(store: &impl Store, tenant: Option<u64>) -> Bytes {
    format!("{PREFIX}{}/{:016x}", store.identity().cluster, tenant.unwrap_or(0)).into()
}

/// The key of the [holds](super::log_archive).
pub(super) fn holds_key(store: &impl Store) -> Bytes {
    format!("{PREFIX}{}/log", store.identity().cluster).into()
}

/// The stored name of a keyspace. `None`: it does not exist.
fn label_of(catalog: &Catalog, name: &str) -> Option<String> {
    match name {
        DEFAULT_NAME | NATIVE => Some(name.into()),
        _ => Some(format!("{:x}", catalog.keyspaces().named(name)?.id)),
    }
}

/// Changes the reports from the connections to one keyspace.
pub(crate) struct ReportStore<'a, E, S> {
    pub(crate) env: &'a E,
    pub(crate) store: &'a S,
    /// The id of the created keyspace. `None`: it is `etcd`.
    pub(crate) tenant: Option<u64>,
    pub(crate) deadline: Instant,
}

impl<E: Env, S: Store> ReportStore<'_, E, S> {
    pub(crate) async fn add(
        &self,
        request: v1::ReportArchiverRequest,
        details: Details,
    ) -> Result<(), Status> {
        let v1::ReportArchiverRequest { url, run, stopped: has_ended, points } = request;
        let catalog = self.store.catalog();
        let ages = points.iter().filter_map(|it| Some((label_of(&catalog, &it.keyspace)?, it.age_ms)));
        let time_ms = self.store.unix_time_ms();
        let new = Report {
            url,
            run,
            has_ended,
            time_ms,
            other: None,
            ages_ms: ages.collect(),
            details,
            oldest_other: None,
        };
        self.edit(|reports| insert(reports, new.clone())).await.map(drop)
    }

    /// Returns whether the archive had a report.
    pub(crate) async fn remove(&self, url: &str) -> Result<bool, Status> {
        self.edit(|reports| reports.extract_if(.., |it| it.url == url).count() > 0).await
    }

    async fn edit(&self, change: impl Fn(&mut Vec<Report>) -> bool) -> Result<bool, Status> {
        self.edit_list(key_of(self.store, self.tenant), change).await
    }

    /// Stores the list under a key if `change` returns true, and returns its result.
    pub(super) async fn edit_list<T: Serialize + DeserializeOwned>(
        &self,
        key: Bytes,
        change: impl Fn(&mut Vec<T>) -> bool,
    ) -> Result<bool, Status> {
        while self.env.now() < self.deadline {
            let (query, consistency) = (Query::Get { key: key.clone() }, Consistency::Linearizable);
            let read = call(self.store, Request::Query { query, consistency }, self.deadline).await?;
            let Body::Query(QueryAnswer::Get(old)) = read.body else { return Err(unavailable()) };
            let mut reports = old.as_ref().map(|it| decode(&it.value)).unwrap_or_default();
            if !change(&mut reports) {
                return Ok(false);
            }
            if old.is_none() {
                self.purge().await?;
            }
            let put = kv::Write::Put {
                key: key.clone(),
                value: serde_json::to_vec(&reports).expect("all keys are strings").into(),
                if_mod_revision: Some(old.map_or(Revision(0), |it| it.mod_revision)),
                return_previous: kv::Previous::Omit,
            };
            if matches!(self.write(put).await?, Body::Command(kv::Answer::Put { succeeded: true, .. })) {
                return Ok(true);
            }
        }
        Err(Status::deadline_exceeded())
    }

    /// Deletes the keys of earlier clusters and deleted keyspaces. It runs before each new key, and so bounds
    /// their number.
    async fn purge(&self) -> Result<(), Status> {
        let (_, stored) = scan(self.store, PREFIX.into(), ScanKeys::KeysOnly, self.deadline).await?;
        // A keyspace exists before its key does. So one that a later catalog lacks is deleted.
        let catalog = CatalogStore::new(self.env, self.store, self.deadline).current().await;
        let catalog = catalog.map_err(AdminError::from)?;
        let tenants = catalog.keyspaces().all().iter().map(|keyspace| Some(keyspace.id));
        let reports = tenants.chain([None]).map(|tenant| key_of(self.store, tenant));
        let live: BTreeSet<_> = reports.chain([holds_key(self.store)]).collect();
        let dead: Vec<_> = stored.into_iter().map(|it| it.key).filter(|key| !live.contains(key)).collect();
        for keys in dead.chunks(DELETES_PER_TXN_MAX) {
            let delete = |key| kv::Operation::Delete { key, return_previous: kv::Previous::Omit };
            let then = keys.iter().cloned().map(delete).collect();
            self.write(kv::Write::Txn(kv::Txn { conditions: Vec::new(), then, otherwise: Vec::new() }))
                .await?;
        }
        Ok(())
    }

    async fn write(&self, write: kv::Write) -> Result<Body, Status> {
        let request = Request::Command(kv::Command::Write { id: None, write });
        Ok(call(self.store, request, self.deadline).await?.body)
    }
}

async fn call(store: &impl Store, request: Request, deadline: Instant) -> Result<Answered, Status> {
    let answered = store.call(store.identity().system_group(), request, deadline).await;
    answered.map_err(|failure| Status::of_failure(&failure))
}

fn unavailable() -> Status {
    Status::of_failure(&Failure::of(FailureKind::NoLeader))
}

/// Reads the keys with a prefix from the local replica, and its revision.
async fn scan(
    store: &impl Store,
    prefix: Bytes,
    keys: ScanKeys,
    deadline: Instant,
) -> Result<(Revision, Vec<KeyValue>), Status> {
    let end = Bytes::from([&prefix[..], &[0xff]].concat());
    let (mut start, mut found) = (prefix, Vec::new());
    loop {
        let query = Query::Scan { start, end: end.clone(), limit: 0, bytes_max: PAGE_BYTES_MAX, keys };
        let page = call(store, Request::Query { query, consistency: Consistency::Stale }, deadline).await?;
        let Body::Query(QueryAnswer::Scan { kvs, more }) = page.body else { return Err(unavailable()) };
        found.extend(kvs);
        match more {
            Some(next) => start = next,
            None => return Ok((page.revision, found)),
        }
    }
}

/// The client that gets a list.
#[derive(Clone, Copy)]
pub(crate) struct Viewer {
    /// The created keyspace of its connection.
    pub(crate) tenant: Option<u64>,
    /// Whether it has the role root in the keyspace of its connection.
    pub(crate) is_root: bool,
}

impl Viewer {
    fn is_operator(self) -> bool {
        self.is_root && self.tenant.is_none()
    }

    /// The names of the keyspaces whose points it gets, by their labels.
    fn names(self, catalog: &Catalog) -> BTreeMap<String, &str> {
        let created = catalog.keyspaces().all().iter();
        let created = created.filter(|it| self.is_operator() || self.tenant == Some(it.id));
        let built_in = if self.tenant.is_none() { &[NATIVE, DEFAULT_NAME][..] } else { &[] };
        let names = built_in.iter().copied().chain(created.map(|it| it.name.as_str()));
        names.filter_map(|name| Some((label_of(catalog, name)?, name))).collect()
    }
}

/// The archivers as the local replica knows them, the stopped ones first.
pub(crate) async fn list<E: Env, S: Store>(
    env: &E,
    store: &S,
    viewer: Viewer,
) -> Result<v1::ArchiversResponse, Status> {
    let v1::ArchiverDetailsResponse { revision, archivers, .. } = list_details(env, store, viewer).await?;
    Ok(v1::ArchiversResponse {
        revision,
        archivers: archivers.into_iter().filter_map(|it| it.status).collect(),
    })
}

pub(crate) async fn list_details<E: Env, S: Store>(
    env: &E,
    store: &S,
    viewer: Viewer,
) -> Result<v1::ArchiverDetailsResponse, Status> {
    let latest = Level::LATEST.backup_format();
    let pending_backup_format = if store.level().backup_format() < latest { latest } else { 0 };
    let prefixes = match viewer.tenant {
        Some(_) => vec![key_of(store, viewer.tenant), key_of(store, None)],
        None if viewer.is_root => vec![format!("{PREFIX}{}/", store.identity().cluster).into()],
        None => vec![key_of(store, None)],
    };
    let (deadline, mut stored, mut revision) = (env.now() + LIST_TIMEOUT, Vec::new(), 0);
    for prefix in prefixes {
        let (read_at, found) = scan(store, prefix, ScanKeys::Whole, deadline).await?;
        revision = read_at.0;
        stored.extend(found);
    }
    if stored.is_empty() {
        return Ok(v1::ArchiverDetailsResponse { revision, archivers: Vec::new(), pending_backup_format });
    }
    let (catalog, now_ms) = (store.catalog(), store.unix_time_ms());
    let archivers = env.offload(move || describe(&stored, &catalog, viewer, now_ms)).await;
    Ok(v1::ArchiverDetailsResponse { revision, archivers, pending_backup_format })
}

fn describe(stored: &[KeyValue], catalog: &Catalog, viewer: Viewer, now_ms: u64) -> Vec<v1::ArchiverDetail> {
    let names = viewer.names(catalog);
    let created = catalog.keyspaces().all().iter().map(|it| (it.id, it.name.as_str()));
    let owners: BTreeMap<_, _> = created.chain([(0, DEFAULT_NAME)]).collect();
    let mut archivers = Vec::new();
    for KeyValue { key, value, .. } in stored {
        let id = str::from_utf8(key).ok().and_then(|it| u64::from_str_radix(it.rsplit('/').next()?, 16).ok());
        let Some((&id, &owner)) = id.and_then(|id| owners.get_key_value(&id)) else { continue };
        let has_url = viewer.is_operator() || (viewer.is_root && viewer.tenant == Some(id));
        for report in decode::<Report>(value) {
            let point = |label: &String| {
                let keyspace = (*names.get(label)?).to_owned();
                Some(v1::RestorablePoint { keyspace, age_ms: report.point_age_ms(label, now_ms) })
            };
            let mut points: Vec<_> = report.ages_ms.keys().filter_map(point).collect();
            points.sort_by(|a, b| a.keyspace.cmp(&b.keyspace));
            let details = Details { backup_format: report.backup_format(), ..report.details };
            let status = v1::ArchiverStatus {
                keyspace: owner.into(),
                stopped: report.is_stopped(now_ms),
                report_age_ms: report.age_ms(now_ms),
                url: if has_url { report.url } else { String::new() },
                points,
            };
            archivers.push((status, details));
        }
    }
    archivers.retain(|(it, _)| !it.points.is_empty());
    archivers
        .sort_by(|(a, _), (b, _)| (!a.stopped, &a.keyspace, &a.url).cmp(&(!b.stopped, &b.keyspace, &b.url)));
    let detail = |(status, Details { backup_format, native_interval_ms })| v1::ArchiverDetail {
        status: Some(status),
        backup_format,
        native_interval_ms,
    };
    archivers.into_iter().map(detail).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(run: u64, time_ms: u64, age_ms: Option<u64>) -> Report {
        let ages_ms = [(NATIVE.into(), age_ms)].into();
        Report {
            url: "a".into(),
            run,
            has_ended: false,
            time_ms,
            other: None,
            ages_ms,
            details: Details::default(),
            oldest_other: None,
        }
    }

    #[test]
    fn a_report_from_long_ago_or_from_the_future_is_not_current() {
        let report = report(1, 100_000, Some(5));
        let seen_at = |now_ms| (report.is_stopped(now_ms), report.point_age_ms(NATIVE, now_ms));
        assert_eq!(seen_at(130_000), (false, Some(30_005)));
        assert_eq!(seen_at(130_001), (true, Some(30_006)));
        assert_eq!(seen_at(60_000), (true, Some(40_005)));
    }

    #[test]
    fn two_processes_share_the_report_of_their_archive() {
        let ended = |report| Report { has_ended: true, ..report };
        let mut reports = vec![report(1, 1000, Some(5))];
        assert!(insert(&mut reports, report(2, 1100, Some(9000))));
        let oldest_other = Some(Process { run: 1, time_ms: 1000, backup_format: 0 });
        assert_eq!(reports, [Report { other: Some((1, 1000)), oldest_other, ..report(2, 1100, Some(105)) }]);
        for (first, second) in [(2, 1), (1, 2)] {
            let mut reports = reports.clone();
            assert!(insert(&mut reports, ended(report(first, 1200, None))));
            assert_eq!(reports, [report(second, 1200, Some(205))], "the other one still runs");
        }
        assert!(insert(&mut reports, ended(report(1, 1200, None))));
        assert!(insert(&mut reports, ended(report(2, 1300, Some(1)))));
        assert!(!insert(&mut reports, report(2, 1400, Some(1))), "it was sent before the last one");
        assert!(insert(&mut reports, report(3, 1500, None)));
        assert_eq!(reports, [report(3, 1500, None)]);
    }

    #[test]
    fn a_new_process_hides_an_old_one_only_after_its_end_or_its_silence() {
        let mut reports = Vec::new();
        for (run, time_ms, has_ended, expected) in [
            (0, 0, false, 0),
            (1, 1, false, 0),
            (2, 30_000, false, 0),
            (1, 30_001, false, 4),
            (0, 30_002, false, 0),
            (0, 30_003, true, 4),
        ] {
            let details = Details { backup_format: if run == 0 { 0 } else { 4 }, native_interval_ms: 0 };
            insert(&mut reports, Report { has_ended, details, ..report(run, time_ms, None) });
            assert_eq!(reports[0].backup_format(), expected, "at {time_ms}");
        }
    }

    #[test]
    fn a_report_of_the_previous_release_is_read() {
        let stored =
            br#"[{"url":"a","run":1,"has_ended":false,"time_ms":2,"other":null,"ages_ms":{"native":3}}]"#;
        assert_eq!(decode::<Report>(stored), [report(1, 2, Some(3))]);
    }

    #[test]
    fn a_further_archive_replaces_the_oldest_report() {
        let mut reports = Vec::new();
        for url in "abcdefghai".chars() {
            insert(&mut reports, Report { url: url.into(), ..report(1, 0, None) });
        }
        assert_eq!(reports.iter().map(|it| it.url.as_str()).collect::<String>(), "cdefghai");
    }
}
