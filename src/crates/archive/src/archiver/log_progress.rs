//! How far the logs of the native keys can be restored. The tasks for the logs and for the backups share it.

use std::cell::{Cell, OnceCell, RefCell};

use tokio::sync::Notify;

use super::session::Session;
use crate::log::follower::ShardFollower;
use crate::marker::Position;
use crate::name::Mark;
use crate::native_age::log_id;
use crate::time::Time;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum LogState {
    /// The cluster has not answered yet.
    #[default]
    Unknown,
    /// It is not finalized, or the logs cannot be read.
    Off,
    /// Each shard has a mark, so a backup that begins now is a base.
    On,
}

#[derive(Default)]
pub struct LogProgress {
    pub state: Cell<LogState>,
    pub followers: OnceCell<Vec<ShardFollower>>,
    /// The index of each shard in the newest base.
    pub base: RefCell<Option<Vec<u64>>>,
    /// The size of the objects since that base.
    pub entry_bytes: Cell<u64>,
    /// The writes before this time are uploaded without waiting for the interval.
    pub wanted: Cell<Time>,
    changed: Notify,
}

impl LogProgress {
    pub async fn wait_until(&self, condition: impl Fn() -> bool) {
        while !condition() {
            self.changed.notified().await;
        }
    }

    /// Whether the stored entries of every shard continue the newest base.
    pub fn has_base(&self) -> bool {
        let (Some(followers), Some(base)) = (self.followers.get(), &*self.base.borrow()) else {
            return false;
        };
        followers.len() == base.len()
            && followers.iter().zip(base).all(|(it, index)| it.begin().is_some_and(|begin| begin <= *index))
    }

    /// The base and the entries have all writes that were acknowledged before this time.
    pub fn restorable(&self) -> Option<Time> {
        self.followers.get().filter(|_| self.has_base())?.iter().map(|it| it.stored().1).min()
    }

    /// Updates what the archiver reports, and lets all tasks check their conditions.
    pub fn publish(&self, session: &Session<'_>) {
        let archiver = session.archiver;
        let mut positions = Vec::new();
        if let Some(time) = self.restorable() {
            archiver.log_restorable.set(Some(time));
            for follower in self.followers.get().into_iter().flatten() {
                let ((revision, time), timeline) =
                    (follower.stored(), log_id(session.timeline, follower.shard));
                let record = Time(archiver.config.interval.as_millis() as u64);
                positions.push(Position { timeline, mark: Mark { revision, time }, record });
            }
        }
        archiver.log_positions.replace(positions);
        self.changed.notify_waiters();
        session.notify();
    }
}
