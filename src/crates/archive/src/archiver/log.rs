//! Follows the logs of all hashed shards, once the cluster is finalized. The [task for the
//! backups](super::native) provides their bases.
//!
//! ```text
//! positions, each second ─► marks ─► for each shard: receive ─► upload, in each interval
//!                                                                 └─► hold: the stored indexes
//! ```

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Index, Revision, ShardId, Term};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::planted::Planted;
use distribkv_client::keyspace::Keyspaces;
use distribkv_client::wire::v1;
use distribkv_shard::route::log::{LogPosition, LogRange};
use futures_lite::future::or;
use futures_util::future::try_join_all;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::conflict::refuse_conflict;
use super::end::End;
use super::log_progress::{LogProgress, LogState};
use super::report::reported_url;
use super::session::{MARK_INTERVAL, RETRY_DELAY_MAX, Session};
use crate::fault::Fault;
use crate::log::entries::LogMark;
use crate::log::follower::{LogSource, Received, ShardFollower};
use crate::log::objects::{REQUESTS_MAX, StoredLog};
use crate::native_backups::NativeBackups;

/// The batches of all shards have about this size, within these limits for each.
const TOTAL_BYTES_MAX: usize = 64 << 20;
const BATCH_BYTES: [usize; 2] = [256 << 10, 8 << 20];
/// The longest wait for the position of a shard, which delays the marks of all others.
const PATIENCE_MS: u32 = 1000;
/// While a shard is missing, one round in this many waits longer, because it may just be slow.
const PATIENT_ROUNDS: u32 = 8;
const LONG_PATIENCE_MS: u32 = 4000;
/// An unchanged hold is renewed this often.
const HOLD_INTERVAL: Duration = Duration::from_secs(60);

struct Task<'a> {
    session: &'a Session<'a>,
    progress: &'a LogProgress,
    objects: StoredLog<'a>,
    /// It has its own connections, so that it does not wait for a backup.
    client: Keyspaces,
    reads: Semaphore,
}

/// Begins when the cluster is known to have the history of the archive.
pub async fn keep_following(session: &Session<'_>) -> Result<!, End> {
    let archiver = session.archiver;
    session.wait_until(|| super::native::is_wanted(session) && session.continues_archive()).await;
    let task = Task {
        session,
        progress: &session.log,
        objects: StoredLog { store: &archiver.store, timeline: session.timeline },
        client: archiver.config.connect(DEFAULT_NAME)?.keyspaces(),
        reads: Semaphore::new(REQUESTS_MAX),
    };
    let mut retries = session.retries("starting to follow the native keys", Duration::ZERO);
    let followers = loop {
        match task.start().await {
            Ok(Some(followers)) => break session.log.followers.get_or_init(|| followers),
            Ok(None) if session.log.state.get() == LogState::Unknown => archiver.log(format_args!(
                "the native keys get only whole backups, until the cluster is finalized and serves their logs"
            )),
            Ok(None) => {}
            Err(fault) => retries.report(&fault),
        }
        // The backups continue meanwhile.
        session.log.state.set(LogState::Off);
        session.notify();
        sleep(archiver.config.interval.max(MARK_INTERVAL)).await;
    };
    retries.succeeded();
    // The flush for a base would otherwise release the entries after it. `keep_holding` reports failures.
    _ = task.hold(followers.iter().map(ShardFollower::releasable).collect()).await;
    let shards = async {
        try_join_all(followers.iter().map(|it| task.keep_copying(it))).await?;
        unreachable!("a cluster has a shard")
    };
    or(
        or(task.keep_marking(followers), shards),
        or(task.keep_holding(followers), task.keep_checking(followers)),
    )
    .await
}

impl Task<'_> {
    /// `None`: the cluster is not finalized.
    async fn positions(&self, patience_ms: u32) -> Result<Option<v1::LogPositionsResponse>, Fault> {
        let answer = self.client.log_positions(patience_ms).await?;
        answer.as_ref().map_or(Ok(()), |it| self.check_cluster(it.cluster_id)).map(|()| answer)
    }

    /// After a restore, the task for the marks ends the session.
    fn check_cluster(&self, cluster_id: u64) -> Result<(), Fault> {
        if cluster_id == self.session.timeline.0 { Ok(()) } else { Err(Fault::TwoClusters) }
    }

    /// Finds where each shard continues.
    async fn start(&self) -> Result<Option<Vec<ShardFollower>>, Fault> {
        let Some(answer) = self.positions(PATIENCE_MS).await?.filter(|it| it.shards > 0) else {
            return Ok(None);
        };
        let (archiver, shards) = (self.session.archiver, answer.shards as usize);
        let backups = NativeBackups::list(&archiver.store, DEFAULT_NAME, self.session.timeline).await?;
        let base = backups.newest_base(&self.objects.bases().await?, None, archiver.now());
        let indexes = base.map(|(_, indexes)| indexes).filter(|it| it.len() == shards);
        let bytes_max = (TOTAL_BYTES_MAX / shards).clamp(BATCH_BYTES[0], BATCH_BYTES[1]);
        let new = |shard| ShardFollower::new(ShardId(shard), bytes_max, Planted::NONE);
        let (followers, mut entry_bytes) = (Vec::from_iter((0..answer.shards).map(new)), 0);
        for some in followers.chunks(REQUESTS_MAX) {
            let base_of = |shard: ShardId| indexes.as_ref().map_or(0, |it| it[shard.0 as usize]);
            for (bytes, unread) in
                try_join_all(some.iter().map(|it| it.start(&self.objects, base_of(it.shard)))).await?
            {
                entry_bytes += bytes;
                if let Some(error) = unread {
                    archiver.warn(format_args!("warning: {error}"));
                }
            }
        }
        self.progress.entry_bytes.set(entry_bytes);
        self.progress.base.replace(indexes);
        Ok(Some(followers))
    }

    async fn keep_marking(&self, followers: &[ShardFollower]) -> Result<!, End> {
        let (archiver, progress) = (self.session.archiver, self.progress);
        let mut retries = self.session.retries("reading the positions of the native keys", MARK_INTERVAL);
        let mut incomplete_rounds = 0;
        loop {
            let is_patient = incomplete_rounds % PATIENT_ROUNDS == 1;
            let asked = archiver.now();
            match self.mark(followers, if is_patient { LONG_PATIENCE_MS } else { PATIENCE_MS }).await {
                Ok(()) => {
                    incomplete_rounds = 0;
                    retries.succeeded();
                }
                Err(End::Failed(fault)) if !fault.is_final() => {
                    incomplete_rounds += 1;
                    retries.report(&fault);
                }
                Err(end) => return Err(end),
            }
            let has_begun = followers.iter().all(|it| it.begin().is_some());
            if progress.state.replace(if has_begun { LogState::On } else { LogState::Off }) != LogState::On
                && has_begun
            {
                archiver
                    .log(format_args!("following the logs of {} shards of the native keys", followers.len()));
            }
            self.publish();
            let is_wanted = || progress.wanted.get() > asked;
            or(archiver.tick(MARK_INTERVAL.min(archiver.config.interval)), progress.wait_until(is_wanted))
                .await;
        }
    }

    async fn mark(&self, followers: &[ShardFollower], patience_ms: u32) -> Result<(), End> {
        let archiver = self.session.archiver;
        let asked = archiver.undisputed_time().await;
        let answer = self.positions(patience_ms).await?;
        let answer = answer.ok_or_else(|| Fault::BadAnswer("the node is not finalized".into()))?;
        let Some(time) = archiver.certain_time().filter(|it| *it >= asked) else { return Ok(()) };
        let level = u8::try_from(answer.level).unwrap_or(u8::MAX);
        for v1::LogPosition { shard, index, term, revision, digest, keys } in &answer.positions {
            let (index, term, revision) = (Index(*index), Term(*term), Revision(*revision));
            let position = LogPosition { index, term, revision, digest: *digest, keys: *keys };
            let follower = followers.get(*shard as usize).ok_or(Fault::TwoClusters)?;
            let observed = follower.observe(LogMark { position, asked, time }, level);
            observed.map_err(|evidence| self.session.other_history(evidence))?;
        }
        match followers.iter().find(|it| answer.positions.iter().all(|known| known.shard != it.shard.0)) {
            Some(missing) => Err(Fault::SilentShard(missing.shard).into()),
            None => Ok(()),
        }
    }

    async fn keep_copying(&self, follower: &ShardFollower) -> Result<!, End> {
        let (archiver, progress) = (self.session.archiver, self.progress);
        let task = format!("archiving shard {} of the native keys", follower.shard);
        let mut retries = archiver.retries(task, RETRY_DELAY_MAX);
        let mut due = Instant::now() + archiver.config.interval;
        loop {
            let is_wanted = || follower.has_entries() && follower.stored().1 < progress.wanted.get();
            let _ = timeout_at(due, progress.wait_until(|| follower.is_behind() || is_wanted())).await;
            let received = follower.receive(self).await;
            let is_released = matches!(received, Ok(Received::Released));
            let mut copied = Ok(());
            // The received entries do not wait for a cluster that is down.
            if Instant::now() >= due || follower.is_full() || is_wanted() || is_released {
                let began = Instant::now();
                copied = self.upload(follower, is_released).await;
                if copied.is_ok() && began >= due {
                    due = began + archiver.config.interval;
                }
            }
            match (received, copied) {
                (Ok(Received::OtherHistory(evidence)), _) => {
                    return Err(self.session.other_history(evidence));
                }
                (Err(fault), _) | (_, Err(End::Failed(fault))) => retries.after(fault).await?,
                (_, Err(end)) => return Err(end),
                (Ok(_), Ok(())) => retries.succeeded(),
            }
        }
    }

    async fn upload(&self, follower: &ShardFollower, is_released: bool) -> Result<(), End> {
        let (archiver, shard) = (self.session.archiver, follower.shard);
        let _permit = archiver.uploads.acquire().await;
        let bytes = follower.upload(&self.objects).await?;
        archiver.counters.uploaded_bytes.update(|it| it + bytes);
        self.progress.entry_bytes.update(|it| it + bytes);
        if is_released && follower.stored().0 > 0 {
            refuse_conflict(self.session).await?;
        }
        if is_released && let Some(gap) = follower.skip(&self.objects).await? {
            archiver.counters.gaps.update(|it| it + 1);
            archiver.warn(format_args!(
                "gap: the nodes have released the entries {} to {} of shard {shard} of the native keys; a \
                 backup follows",
                gap.first, gap.last
            ));
        }
        if bytes > 0 || is_released {
            self.publish();
        }
        Ok(())
    }

    async fn hold(&self, stored: Vec<u64>) -> Result<(), Fault> {
        let (cluster_id, url) = (self.session.timeline.0, reported_url(&self.objects.store.url_of("")));
        Ok(self.client.hold_log(v1::HoldLogRequest { cluster_id, url, stored }).await?)
    }

    /// Reports the stored indexes when they have changed.
    async fn keep_holding(&self, followers: &[ShardFollower]) -> Result<!, End> {
        let mut retries = self.session.retries("holding the logs of the native keys", RETRY_DELAY_MAX);
        let releasable = || Vec::from_iter(followers.iter().map(ShardFollower::releasable));
        loop {
            let stored = releasable();
            match self.hold(stored.clone()).await {
                Ok(()) => {
                    retries.succeeded();
                    let _ = timeout(HOLD_INTERVAL, self.progress.wait_until(|| releasable() != stored)).await;
                }
                Err(fault) => retries.report(&fault),
            }
            sleep(MARK_INTERVAL).await;
        }
    }

    /// Notices objects that a person or a lifecycle rule has removed.
    async fn keep_checking(&self, followers: &[ShardFollower]) -> Result<!, End> {
        let archiver = self.session.archiver;
        let mut retries = self.session.retries("listing the entries of the native keys", Duration::ZERO);
        loop {
            sleep(archiver.list_interval()).await;
            let Some(base) = self.progress.base.borrow().clone().filter(|_| self.progress.has_base()) else {
                continue;
            };
            for (follower, index) in followers.iter().zip(base) {
                match follower.check(&self.objects, index).await {
                    Ok(true) => {}
                    Ok(false) => {
                        archiver.counters.gaps.update(|it| it + 1);
                        let shard = follower.shard;
                        archiver.warn(format_args!(
                            "gap: entries of shard {shard} were removed from the archive; a backup follows"
                        ));
                    }
                    Err(error) => retries.report(&error.into()),
                }
            }
            self.publish();
        }
    }

    fn publish(&self) {
        self.progress.publish(self.session);
    }
}

impl LogSource for Task<'_> {
    async fn read(&self, shard: ShardId, range: LogRange) -> Result<Option<Bytes>, Fault> {
        let _permit = self.reads.acquire().await;
        let LogRange { first, last, offset } = range;
        let request = v1::ReadLogRequest { shard: shard.0, first: first.0, last: last.0, offset };
        let v1::ReadLogResponse { cluster_id, chunk, released } = self.client.read_log(request).await?;
        self.check_cluster(cluster_id).map(|()| (!released).then_some(chunk))
    }
}
