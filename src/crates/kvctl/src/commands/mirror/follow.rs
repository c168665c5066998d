//! Keeps a loaded mirror equal to its source. Four loops run together: for the events, the lag, the leases
//! and compactions, and the users.

use std::cell::Cell;
use std::collections::VecDeque;
use std::time::Duration;

use distribkv_archive::follow::Round;
use distribkv_archive::mirroring::{Conflict, Peer as _, Session};
use distribkv_base::ids::Revision;
use distribkv_state::auth::Policy;
use distribkv_state::mvcc::{MirrorStatus, Refusal, Stage, Step};
use futures_lite::future::or;
use tokio::time::{Instant, sleep};

use super::alarm_fence::AlarmFence;
use super::events::Events;
use super::fault::MirrorFault;
use super::pair::{Pair, check_order};
use super::source::Protection;
use crate::shared::print::log;
use crate::shared::retries::{Retries, warn};

const REPORT_INTERVAL: Duration = Duration::from_millis(400);
/// The time that the events of a revision get before the lag is reported.
const REPORT_DELAY: Duration = Duration::from_millis(100);
/// The revisions of the source that are remembered with their times, while the mirror is behind.
const SAMPLES_MAX: usize = 7200;
const UPKEEP_INTERVAL: Duration = Duration::from_secs(3);
/// Each copy of the users of an etcd costs it a snapshot. The next one waits this multiple of its duration.
const USERS_PAUSE_FACTOR: u32 = 10;

/// Why the loops end without a fault.
pub enum End {
    /// The stream or the stage has ended.
    Resume,
    /// The mirror cannot take the next revision, for this reason.
    Reload(&'static str),
}

pub struct Follower<'a> {
    pair: &'a Pair<'a>,
    epoch: Cell<u64>,
    /// The mirror has at least this revision.
    applied: Cell<Revision>,
    /// The source has at least this revision.
    expected: Cell<Revision>,
}

impl<'a> Follower<'a> {
    pub fn new(pair: &'a Pair<'a>, status: &MirrorStatus) -> Self {
        let (epoch, applied) = (status.mirror.epoch.into(), Cell::new(status.revision));
        Self { pair, epoch, expected: applied.clone(), applied }
    }

    /// `check` is the test of the protection, which the source may turn on at any time.
    pub async fn run(
        &self,
        patience: &mut Duration,
        check: impl AsyncFn() -> Result<(), MirrorFault>,
    ) -> Result<End, MirrorFault> {
        // This removes the seal of a mirror whose source has moved on, even if its events are compacted.
        let (source_revision, _) = self.sample().await?;
        if self.send(Step::Report { source_revision, complete_ms: 0 }).await?.is_err() {
            return Ok(End::Resume);
        }
        // A full target refuses events at once, and only this can free its space.
        tolerate(self.compact(&self.pair.target.summary().await?).await)?;
        let upkeep = async { or(self.upkeep(), self.users(check)).await.map(|never| match never {}) };
        let events = async {
            let end = self.events(patience).await?;
            if matches!(end, End::Reload(_)) {
                self.wait_until_behind().await;
            }
            Ok(end)
        };
        or(or(events, self.report()), upkeep).await
    }

    /// A mirror that lacks no revision needs no load, even if the repetition of its newest one has failed.
    async fn wait_until_behind(&self) {
        while self.expected.get() <= self.applied.get() {
            sleep(REPORT_DELAY).await;
        }
    }

    /// Sends a step that is right in any epoch.
    async fn send(&self, step: Step) -> Result<Result<(), Refusal>, MirrorFault> {
        loop {
            let session =
                Session { peer: self.pair.target, source: self.pair.source.id, epoch: self.epoch.get() };
            let outcome = session.try_send(step.clone()).await?;
            if outcome != Err(Refusal::Mirror) {
                return Ok(outcome);
            }
            let mirror = self.pair.target.summary().await?.mirror;
            if !mirror.stage.follows() || mirror.epoch == session.epoch {
                return Ok(outcome);
            }
            self.epoch.set(mirror.epoch);
        }
    }

    async fn events(&self, patience: &mut Duration) -> Result<End, MirrorFault> {
        let mut events = Events::open(self.pair, self.applied.get()).await?;
        loop {
            let (round, steps) = events.next().await?;
            for (last, step) in steps {
                match self.send(step).await {
                    Ok(Ok(())) => self.applied.set(last.max(self.applied.get())),
                    Ok(Err(Refusal::Mirror)) => return Ok(End::Resume),
                    Ok(Err(Refusal::DuplicateKey)) => {
                        return Ok(End::Reload("a key changes twice in one revision"));
                    }
                    // If the source still has the key, the load fails with its name.
                    Ok(Err(Refusal::KeyTooLong)) => return Ok(End::Reload("a key exceeds 64 KiB")),
                    Err(MirrorFault::TooLarge) => {
                        return Ok(End::Reload("a revision exceeds the size of a request"));
                    }
                    Ok(Err(refusal)) => return Err(Conflict::Refused(refusal).into()),
                    Err(fault) => return Err(fault),
                }
            }
            match round {
                Round::Closed => return Ok(End::Resume),
                Round::Compacted => return Ok(End::Reload("the source has compacted the next revision")),
                Round::Mismatch(_) => return Ok(End::Reload("the source has skipped revisions")),
                Round::Idle if self.applied.get() < self.expected.get() => {}
                Round::Idle | Round::Events => events.stream.alive_at = Instant::now(),
            }
            if events.stream.alive_at.elapsed() > *patience {
                events.stream.abandon(patience);
                return Err(MirrorFault::Later("a member of the source sends no events".into()));
            }
        }
    }

    /// The source's revision, with a time at which it had no later one.
    async fn sample(&self) -> Result<(Revision, u64), MirrorFault> {
        let (applied, time_ms) = (self.applied.get(), self.pair.target.now_ms());
        let revision = self.pair.source.revision().await?;
        check_order(revision, applied)?;
        self.expected.set(revision);
        Ok((revision, time_ms))
    }

    async fn report(&self) -> Result<End, MirrorFault> {
        let (mut samples, first, mut is_logged) = (VecDeque::new(), self.applied.get(), false);
        loop {
            let (source_revision, time_ms) = self.sample().await?;
            if samples.len() < SAMPLES_MAX {
                samples.push_back((source_revision, time_ms));
            }
            if self.applied.get() < source_revision {
                sleep(REPORT_DELAY).await;
            }
            let mut complete_ms = 0;
            while let Some((_, time_ms)) =
                samples.pop_front_if(|(revision, _)| *revision <= self.applied.get())
            {
                complete_ms = time_ms;
            }
            if complete_ms > 0 {
                // The record keeps its highest time, which may be from a wrong clock. It must still change.
                complete_ms = complete_ms.max(self.pair.target.summary().await?.mirror.complete_ms + 1);
            }
            if self.send(Step::Report { source_revision, complete_ms }).await?.is_err() {
                return Ok(End::Resume);
            }
            if !is_logged && (complete_ms > 0 || self.applied.get() > first) {
                log(format_args!("following the source from revision {first}"));
                is_logged = true;
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn upkeep(&self) -> Result<!, MirrorFault> {
        loop {
            let status = self.pair.target.status(None).await?;
            // A fence sets the leases itself.
            if status.mirror.stage == Stage::Following {
                tolerate(self.show_late_fence(&status).await)?;
                tolerate(self.copy_leases(&status).await)?;
                tolerate(self.compact(&status).await)?;
            }
            sleep(UPKEEP_INTERVAL).await;
        }
    }

    /// An alarm may arrive after its `unfence`. The stage `fencing` then makes `status` and an alert show it.
    async fn show_late_fence(&self, status: &MirrorStatus) -> Result<(), MirrorFault> {
        if self.pair.source.remote.is_none() && AlarmFence::new(self.pair).has_alarm().await? {
            // This is refused if the alarm belongs to a fence that has begun since the status.
            self.pair.target.session(&status.mirror).send(Step::Fence).await?;
            warn(
                "THE SOURCE REFUSES WRITES: it has the alarm of an earlier fence. Run `kvctl mirror unfence`",
            );
        }
        Ok(())
    }

    /// Leases without keys have no events.
    async fn copy_leases(&self, status: &MirrorStatus) -> Result<(), MirrorFault> {
        let (mut wanted, mut new) = (Vec::new(), Vec::new());
        for id in self.pair.source.lease_ids().await? {
            match status.leases.binary_search_by_key(&id, |(id, _)| *id) {
                Ok(at) => wanted.push(status.leases[at]),
                Err(_) => new.push(id),
            }
        }
        wanted.extend(self.pair.source.ttls(new).await?);
        wanted.sort_unstable();
        self.pair.target.session(&status.mirror).set_leases(&status.leases, &wanted).await
    }

    /// Finds the source's oldest revision by bisection. A watch from revision 1 would make etcd scan all.
    async fn compact(&self, status: &MirrorStatus) -> Result<(), MirrorFault> {
        let source = &self.pair.source;
        let (mut compacted, mut kept) = (status.compacted.max(Revision(1)), status.revision);
        if source.has_revision(compacted).await? || !source.has_revision(kept).await? {
            return Ok(());
        }
        while compacted.next() < kept {
            let middle = Revision(compacted.0.midpoint(kept.0));
            if source.has_revision(middle).await? { kept = middle } else { compacted = middle }
        }
        self.pair.check_count(status).await?;
        self.send(Step::Compact(kept)).await.map(drop)
    }

    async fn users(&self, check: impl AsyncFn() -> Result<(), MirrorFault>) -> Result<!, MirrorFault> {
        // A stream that ends at once must not cost an etcd one snapshot after another.
        let mut is_due = self.pair.source.remote.is_some();
        loop {
            if !std::mem::take(&mut is_due) {
                sleep(UPKEEP_INTERVAL / 3).await;
            }
            let (began, mirror) = (Instant::now(), self.pair.target.summary().await?.mirror);
            let protection = self.pair.source.protection().await?;
            if protection.is_some_and(|it| it.is_enabled) {
                check().await?;
            }
            if mirror.stage == Stage::Following
                && protection.is_some_and(|it| it.revision != mirror.users_revision)
            {
                let accounts = self.pair.source.users(None).await;
                let pause = began.elapsed() * USERS_PAUSE_FACTOR;
                tolerate(async { self.set_users(mirror.epoch, protection, &accounts?).await }.await)?;
                sleep(pause).await;
            }
        }
    }

    /// Repeats a copy that the target refuses until the source's users change, without a further snapshot.
    async fn set_users(
        &self,
        epoch: u64,
        before: Option<Protection>,
        accounts: &Policy,
    ) -> Result<(), MirrorFault> {
        let mut retries = Retries::default();
        loop {
            match self.pair.set_users(epoch, before, accounts).await {
                Err(
                    fault @ (MirrorFault::NameOfOperator(_)
                    | MirrorFault::NewOperator(_)
                    | MirrorFault::Target(_)),
                ) => retries.after(&fault).await,
                result => return result,
            }
            if self.pair.source.protection().await? != before {
                return Ok(());
            }
        }
    }
}

/// The next round repeats this work, so its failure need not interrupt the events.
fn tolerate(result: Result<(), MirrorFault>) -> Result<(), MirrorFault> {
    match result {
        Err(MirrorFault::Conflict(Conflict::Refused(Refusal::Mirror))) => {}
        Err(fault) if fault.is_temporary() => warn(format_args!("{fault}; retrying")),
        result => return result,
    }
    Ok(())
}
