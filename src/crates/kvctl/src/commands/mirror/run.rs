//! `kvctl mirror run`. All its state is in the mirror, so it reads that again after every failure.

use std::time::Duration;

use distribkv_archive::follow::PATIENCE_MIN;
use distribkv_client::Error;
use distribkv_state::mvcc::{MirrorStatus, Stage, Step};
use futures_lite::future::or;
use tokio::time::{Instant, sleep, sleep_until};

use super::args::RunArgs;
use super::fault::MirrorFault;
use super::follow::{End, Follower};
use super::load::load;
use super::members::describe_source;
use super::pair::Pair;
use super::recorded::Recorded;
use crate::shared::context::Context;
use crate::shared::print::log;
use crate::shared::retries::{Retries, warn};
use crate::shared::source::{CERTIFICATE_DROPPED, SourceFlags};

const PROMOTION_INTERVAL: Duration = Duration::from_secs(1);
const RESUME_DELAY: Duration = Duration::from_millis(50);
/// A load waits this multiple of the last one's duration, because each costs the source a snapshot.
const LOAD_PAUSE_FACTOR: u32 = 2;
/// A load may have waited hours for its target.
const LOAD_PAUSE_MAX: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, PartialEq, Eq)]
enum LoadReason {
    /// The operator has asked for it, so the source may have another history.
    Requested,
    CannotFollow,
}

pub struct Runner<'a> {
    context: &'a Context,
    pair: &'a Pair<'a>,
    flags: &'a SourceFlags,
    allows_public: bool,
    /// Why a mirror that follows needs another load.
    next_load: Option<LoadReason>,
    next_load_at: Instant,
    /// The mirror's epoch at the start. An empty one looks unused again after its promotion.
    first_epoch: u64,
    patience: Duration,
}

impl<'a> Runner<'a> {
    pub fn new(context: &'a Context, pair: &'a Pair<'a>, args: &'a RunArgs) -> Self {
        Self {
            context,
            pair,
            flags: &args.source.access.flags,
            allows_public: args.allow_public,
            next_load: args.reload.then_some(LoadReason::Requested),
            next_load_at: Instant::now(),
            first_epoch: 0,
            patience: PATIENCE_MIN,
        }
    }

    /// Returns the status after the promotion.
    pub async fn run(mut self) -> Result<MirrorStatus, MirrorFault> {
        let first = self.pair.target.summary().await?;
        self.check_start(&first).await?;
        self.first_epoch = first.mirror.epoch;
        let target = self.pair.target;
        let promotion = async || {
            let status = target.summary().await.ok()?;
            (status.mirror.stage == Stage::Serving && status.mirror.epoch > first.mirror.epoch)
                .then_some(status)
        };
        // The other work may wait for a source that was stopped.
        let promoted = async {
            loop {
                sleep(PROMOTION_INTERVAL).await;
                if let Some(status) = promotion().await {
                    return Ok(status);
                }
            }
        };
        // A switch makes the source a mirror, or gives its address to another server.
        let failed = async {
            let fault = self.work().await;
            promotion().await.ok_or(fault)
        };
        or(promoted, failed).await
    }

    /// Returns the fault that ends it. That includes a target that serves.
    async fn work(&mut self) -> MirrorFault {
        let mut retries = Retries::default();
        loop {
            let result = match self.pair.target.summary().await {
                Ok(status) => self.step(&status).await,
                Err(fault) => Err(fault),
            };
            match result {
                Ok(()) => sleep(RESUME_DELAY).await,
                Err(fault) if self.continues_after(&fault).await => retries.after(&fault).await,
                Err(fault) => return fault,
            }
        }
    }

    /// A target that refuses a load would refuse it again.
    async fn continues_after(&self, fault: &MirrorFault) -> bool {
        if !matches!(fault, MirrorFault::Target(Error::ChangeRequest { .. })) {
            return fault.is_temporary();
        }
        let loads = |status: MirrorStatus| self.next_load.is_some() || !status.mirror.stage.follows();
        !self.pair.target.summary().await.is_ok_and(loads)
    }

    async fn check_start(&self, status: &MirrorStatus) -> Result<(), MirrorFault> {
        if status.mirror.stage != Stage::Serving {
            self.pair.check_source(status)?;
        } else if !status.is_unused() {
            return Err(MirrorFault::Used(status.revision));
        }
        self.pair.source.revision().await?;
        // An etcd that does not report its setting, and was read without credentials, is public.
        let in_source =
            self.pair.source.protection().await?.map_or(self.flags.has_credentials(), |it| it.is_enabled);
        match (in_source, self.pair.is_target_protected().await?) {
            (true, false) if !self.allows_public => return Err(MirrorFault::Unprotected),
            (false, true) => warn("only the target has access control: the source's clients will need users"),
            (false, false) if !self.allows_public && self.flags.is_stricter_than(self.context).await => {
                return Err(MirrorFault::Refused(CERTIFICATE_DROPPED.into()));
            }
            _ => {}
        }
        Ok(())
    }

    async fn step(&mut self, status: &MirrorStatus) -> Result<(), MirrorFault> {
        let (pair, stage) = (self.pair, status.mirror.stage);
        if stage != Stage::Serving {
            pair.check_source(status)?;
        } else if !status.is_unused() || status.mirror.epoch > self.first_epoch {
            return Err(MirrorFault::Used(status.revision));
        }
        let recorded = Recorded::of(&status.mirror);
        match stage {
            Stage::Fenced => {
                // This fails unless the successor is promoted.
                pair.source.revision().await?;
                pair.target.session(&status.mirror).send(Step::Follow { address: pair.address.clone() }).await
            }
            Stage::Serving | Stage::Loading => self.load(status).await,
            Stage::Following if self.next_load.is_some() => self.load(status).await,
            // `status` and `promote` use these addresses.
            Stage::Following if recorded.arguments != pair.address || recorded.members.visible.is_none() => {
                let address = describe_source(pair, &status.mirror).await;
                pair.target.session(&status.mirror).try_send(Step::Follow { address }).await?.ok();
                self.follow(status).await
            }
            Stage::Following | Stage::Fencing | Stage::Sealed => self.follow(status).await,
        }
    }

    async fn load(&mut self, status: &MirrorStatus) -> Result<(), MirrorFault> {
        // The status is read again after the pause.
        if Instant::now() < self.next_load_at {
            let seconds = self.next_load_at.duration_since(Instant::now()).as_secs();
            if seconds > 0 {
                log(format_args!("the next load begins in {seconds} s, to spare the source"));
            }
            sleep_until(self.next_load_at).await;
            return Ok(());
        }
        let began = Instant::now();
        let result = load(self.pair, status, self.next_load == Some(LoadReason::Requested)).await;
        self.next_load_at = Instant::now() + LOAD_PAUSE_MAX.min(began.elapsed() * LOAD_PAUSE_FACTOR);
        // The failure may have come after the load, in its events.
        let after = self.pair.target.summary().await?.mirror;
        if after.loads > status.mirror.loads && after.stage != Stage::Loading {
            self.next_load = None;
        }
        result
    }

    async fn follow(&mut self, status: &MirrorStatus) -> Result<(), MirrorFault> {
        let (pair, allows_public) = (self.pair, self.allows_public);
        let check = async || {
            if allows_public || pair.is_target_protected().await? {
                Ok(())
            } else {
                Err(MirrorFault::Unprotected)
            }
        };
        match Follower::new(pair, status).run(&mut self.patience, check).await? {
            End::Resume => Ok(()),
            End::Reload(reason) if pair.target.summary().await?.mirror.stage == Stage::Following => {
                warn(format_args!(
                    "{reason}: beginning load {}, if the source passes its checks",
                    status.mirror.loads + 1
                ));
                self.next_load = Some(LoadReason::CannotFollow);
                Ok(())
            }
            End::Reload(reason) => {
                Err(MirrorFault::Later(format!("{reason}; a new load waits for `unfence`")))
            }
        }
    }
}
