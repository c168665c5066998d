//! The product's followers of all shards, with the tasks that drive them. It is killed at any moment.

use std::rc::Rc;

use bytes::Bytes;
use distribkv_archive::Fault;
use distribkv_archive::log::entries::LogMark;
use distribkv_archive::log::follower::{LogSource, Received, ShardFollower};
use distribkv_archive::log::listing::Break;
use distribkv_archive::source::backup::Backup;
use distribkv_archive::time::Time;
use distribkv_base::ids::{ClusterId, ShardId};
use distribkv_base::level::Level;
use distribkv_edge::members::LogArchive;
use distribkv_env::Env;
use distribkv_shard::BackupFacts;
use distribkv_shard::route::log::LogRange;
use futures_lite::future::or;
use futures_util::future::join_all;

use super::{Base, CALL_TIMEOUT, Claim, Core, Shared};
use crate::cluster::InMemory;
use crate::marks::Mark;

const LIFE_MS_MAX: u64 = 12_000;
const ABSENCE_MS_MAX: u64 = 1500;
const INTERVAL_MS_MAX: u64 = 300;

struct Archiver<'a> {
    shared: &'a Shared,
    followers: Vec<ShardFollower>,
}

pub(super) async fn run(shared: Rc<Shared>, holds: bool) {
    let config = shared.cluster.config();
    loop {
        let batch_bytes_max = [200, 1 << 20][shared.below(2) as usize];
        let new = |shard| ShardFollower::new(ShardId(shard), batch_bytes_max, config.planted);
        let archiver = Archiver { shared: &shared, followers: (0..config.shards).map(new).collect() };
        let killed = async {
            shared.pause(LIFE_MS_MAX).await;
            if shared.healed_at.get().is_some() { std::future::pending().await } else { None }
        };
        if or(archiver.follow(holds), killed).await.is_some() {
            return shared.running.update(|it| it - 1);
        }
        shared.pause(ABSENCE_MS_MAX).await;
    }
}

impl Core {
    fn log_archive(&self) -> LogArchive<'_, crate::env::SimEnv, impl distribkv_edge::keyspace::Store> {
        LogArchive { env: &self.env, store: &self.store, deadline: self.env.now() + CALL_TIMEOUT }
    }
}

impl Archiver<'_> {
    /// `None`: it could not start.
    async fn follow(&self, holds: bool) -> Option<()> {
        let newest = self.shared.bases.borrow().last().cloned();
        for follower in &self.followers {
            let base = newest.as_ref().map_or(0, |it| it.indexes[follower.shard.0 as usize]);
            follower.start(&self.shared.objects, base).await.ok()?;
        }
        let copying = async {
            join_all(self.followers.iter().map(|it| self.keep_copying(it))).await;
        };
        or(or(self.keep_marking(), copying), or(self.keep_holding(holds), self.keep_based())).await;
        Some(())
    }

    async fn keep_marking(&self) {
        let shared = self.shared;
        loop {
            let (asked, applied) = (shared.now(), shared.applied_on(&shared.cluster.nodes()));
            shared.applied.borrow_mut().entry(asked).or_insert(applied.clone());
            let positions = shared.on_node(async |core| Some(core.log_archive().positions().await)).await;
            for (shard, position) in positions.unwrap_or_default() {
                let (at, mark) = (shard.0 as usize, LogMark { position, asked, time: shared.now() });
                if position.index.0 < applied[at] {
                    shared.fail(format!("shard {shard} had applied {}, but is at {position:?}", applied[at]));
                } else if let Err(evidence) = self.followers[at].observe(mark, Level::LATEST.number()) {
                    shared.fail(evidence);
                }
            }
            shared.pause(INTERVAL_MS_MAX).await;
        }
    }

    async fn keep_copying(&self, follower: &ShardFollower) {
        let (shared, objects) = (self.shared, &self.shared.objects);
        loop {
            shared.pause(INTERVAL_MS_MAX).await;
            let is_released = match follower.receive(self).await {
                Ok(Received::OtherHistory(evidence)) => return shared.fail(evidence),
                received => matches!(received, Ok(Received::Released)),
            };
            if !is_released && shared.below(2) == 0 {
                continue;
            }
            let Ok(bytes) = follower.upload(objects).await else { continue };
            if bytes > 0 {
                self.claim(follower);
            }
            if is_released && let Ok(Some(_)) = follower.skip(objects).await {
                shared.cluster.marks().set(Mark::ArchiveGap);
            }
        }
    }

    fn claim(&self, follower: &ShardFollower) {
        let (shared, shard, (_, covered)) = (self.shared, follower.shard, follower.stored());
        let Some(base) = self.base() else { return };
        let (listing, at) = (shared.objects.listing(shard), shard.0 as usize);
        let end = listing.chain(base.indexes[at]).last().map_or(base.indexes[at], |it| it.last);
        if let Some(Break::Lost(lost)) = listing.break_after(end, follower.stored().0) {
            shared.fail(format!("the entries {lost:?} of shard {shard} are missing without a gap"));
        }
        let applied = shared.cluster.highest_applied(shard).0;
        shared.claims.borrow_mut().push(Claim { base, shard, covered, time: shared.now(), applied });
    }

    async fn keep_holding(&self, holds: bool) {
        loop {
            self.shared.pause(2 * INTERVAL_MS_MAX).await;
            let stored = Vec::from_iter(self.followers.iter().map(ShardFollower::releasable));
            for (shard, index) in (0..).map(ShardId).zip(&stored) {
                if self.shared.objects.listing(shard).tail().map_or(0, |it| it.last) < *index {
                    self.shared.fail(format!("entry {index} of shard {shard} is reported, but not stored"));
                }
            }
            if holds {
                self.shared
                    .on_node(async move |core| core.log_archive().hold("sim", &stored).await.ok())
                    .await;
            }
        }
    }

    /// The newest base, if the stored entries continue it.
    fn base(&self) -> Option<Rc<Base>> {
        let base = self.shared.bases.borrow().last().cloned()?;
        let is_continued =
            |(follower, index): (&ShardFollower, &u64)| follower.begin().is_some_and(|it| it <= *index);
        self.followers.iter().zip(&base.indexes).all(is_continued).then_some(base)
    }

    /// Ends when a point from after the healing can be restored.
    async fn keep_based(&self) {
        let shared = self.shared;
        loop {
            shared.pause(INTERVAL_MS_MAX).await;
            let is_after = |time: Time| self.followers.iter().all(|it| it.stored().1 > time);
            if self.base().is_some() && shared.healed_at.get().is_some_and(is_after) {
                return;
            }
            let has_begun = self.followers.iter().all(|it| it.begin().is_some());
            if has_begun && (self.base().is_none() || shared.below(30) == 0) {
                self.take_base().await;
            }
        }
    }

    async fn take_base(&self) -> Option<()> {
        let shared = self.shared;
        let (time, applied) = (shared.now(), shared.applied_on(&shared.cluster.nodes()));
        let read = async |core: Core| {
            // The edge waits for this level. Below it, a backup has only the latest revisions.
            let has_level = core.runner.level() >= Level::LOG_ARCHIVE;
            let mut backup = core.runner.backup(BackupFacts { cluster: ClusterId(1), made_ms: 1 });
            backup.omit_groups();
            let mut file = Vec::new();
            while let Some(piece) = backup.next().await.ok()? {
                file.extend_from_slice(&piece);
            }
            Some((InMemory(file), has_level))
        };
        let (file, has_level) = shared.on_node(read).await?;
        let backup = Backup::verify(&file, &mut |_| {}).expect("a backup is whole");
        let indexes = Vec::from_iter(backup.summary.parts.iter().map(|(part, _)| part.index.0));
        if has_level && indexes.iter().zip(&applied).any(|(index, applied)| index < applied) {
            shared.fail(format!("a base has the entries up to {indexes:?}, but {applied:?} were applied"));
        }
        shared.bases.borrow_mut().push(Rc::new(Base { time, indexes, file: file.0 }));
        Some(())
    }
}

impl LogSource for Archiver<'_> {
    async fn read(&self, shard: ShardId, range: LogRange) -> Result<Option<Bytes>, Fault> {
        let read = async move |core: Core| core.log_archive().entries(shard, range).await.ok();
        let mut chunk = self.shared.on_node(read).await.ok_or(Fault::SilentShard(shard))?;
        // Real entries may be longer than a chunk.
        if let Some(chunk) = chunk.as_mut().filter(|_| self.shared.below(4) == 0) {
            chunk.truncate(1 + self.shared.below(200) as usize);
        }
        Ok(chunk)
    }
}
