//! `kvctl mirror fence` and `unfence`.

use std::time::Duration;

use distribkv_archive::mirroring::{self, Conflict, Fence as _, Peer as _};
use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;
use distribkv_state::mvcc::{MirrorStatus, Refusal, Stage, Step};
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::args::FenceArgs;
use super::context::MirrorContext;
use super::fault::MirrorFault;
use super::fence::SourceFence;
use super::lag::{LAG_MAX_MS, lag_ms};
use super::members::survey;
use super::pair::{Pair, check_order};
use super::recorded::Recorded;
use super::status::seconds;
use super::waiters::old_waiters;
use crate::shared::dialog::confirm;
use crate::shared::escape::escape;
use crate::shared::failure::Failure;
use crate::shared::print::note;
use crate::shared::signals::Signals;

/// A fence is refused if the mirror needs longer to reach the source's present revision.
const CATCH_UP_TIME_MAX: Duration = Duration::from_secs(1);
/// It waits this long for `run` to copy users that have just changed.
const USERS_TIME_MAX: Duration = Duration::from_secs(3);
/// An unfence may take this multiple of the timeout, because both sides may have an election.
const UNFENCE_TIMEOUTS: u32 = 3;

pub async fn fence(context: &MirrorContext<'_>, pair: &Pair<'_>, args: &FenceArgs) -> Result<(), Failure> {
    let (mut fence, before) = (SourceFence::new(pair, context.keyspace), pair.following().await?);
    let unfence = context.command("unfence", &pair.address);
    if before.mirror.stage == Stage::Sealed && fence.is_closed().await? {
        return report_seal(context, pair, before.revision, Duration::ZERO);
    }
    check(pair, &fence).await?;
    let has_credentials = args.source.access.flags.has_credentials();
    let is_protected = pair.source.protection().await?.map_or(has_credentials, |it| it.is_enabled);
    warn_of_effects(pair, &before, is_protected).await?;
    if is_protected
        && !args.allow_user_changes
        && let SourceFence::Etcd(fence) = &fence
        && fence.exposes_users().await?
    {
        return Err(MirrorFault::ExposesUsers.into());
    }
    if !args.yes {
        confirm(&format!("the source {:x} will refuse all writes", pair.source.id), "yes", "yes")?;
    }
    if let SourceFence::Etcd(fence) = &mut fence {
        fence.prefetch_ttls().await?;
    }
    if pair.source.protection().await?.is_none() && before.mirror.stage == Stage::Following {
        pair.copy_users(before.mirror.epoch, None, None).await?;
    }
    record_members(pair).await?;
    let status = check(pair, &fence).await?;
    let fence = fence.with_members_of(&status.mirror);
    note(format_args!("to undo the fence, run `{unfence}`"));
    if pair.source.remote.is_none() {
        note(
            "if the target is lost for good, `etcdctl alarm disarm` undoes it too. Until the promotion, \
             pause all jobs that disarm alarms",
        );
        note("a fenced etcd fails /health and /readyz, and its snapshots contain the alarm");
    }
    let (mut signals, source_epoch, began) = (Signals::catch(), fence.epoch().await?, Instant::now());
    let sealing = mirroring::fence(pair.target.session(&status.mirror), &fence, Planted::NONE);
    let fault = match signals.unless_received(timeout(context.global.timeout, sealing)).await {
        Some(Ok(Ok(revision))) => return report_seal(context, pair, revision, began.elapsed()),
        Some(Ok(Err(fault))) => fault,
        Some(Err(_)) => MirrorFault::NotSealed(context.global.timeout),
        None => MirrorFault::Interrupted,
    };
    match signals.unless_repeated(undo(context, pair, &fence, source_epoch)).await {
        Some(Ok(())) => Err(MirrorFault::Unfenced(fault.into()).into()),
        failed => {
            if let Some(Err(failure)) = failed {
                note(failure);
            }
            Err(MirrorFault::StillFenced(fault.into(), unfence).into())
        }
    }
}

/// Stores the members of an etcd for `promote`. A repeated fence keeps those of the first.
async fn record_members(pair: &Pair<'_>) -> Result<(), MirrorFault> {
    let mirror = pair.following().await?.mirror;
    if pair.source.remote.is_some() || mirror.stage != Stage::Following {
        return Ok(());
    }
    let address = Recorded { members: survey(pair).await?, ..Recorded::of(&mirror) }.to_string();
    pair.target.session(&mirror).send(Step::Follow { address }).await
}

async fn warn_of_effects(
    pair: &Pair<'_>,
    status: &MirrorStatus,
    is_protected: bool,
) -> Result<(), MirrorFault> {
    let base = status.mirror.base;
    if base > Revision(1) && status.compacted == base && pair.source.has_revision(base).await? {
        note(format_args!(
            "warning: the mirror has no events up to revision {base}. A watcher that has had no event or \
             progress notification since then will be cancelled as compacted, and read again"
        ));
    }
    let waiters = old_waiters(pair.target).await?;
    if let Some(name) = waiters.keys().next() {
        note(format_args!(
            "warning: clients that have waited for a lock or an election since revision {} or earlier may \
             fail as compacted at the switch (clients: {}, first name: {:.200}). Restart them, or wait for \
             their turn. The switch is safe for them when this warning is gone",
            status.compacted,
            waiters.values().sum::<usize>(),
            escape(name),
        ));
    }
    if is_protected && pair.is_target_protected().await? {
        note(
            "warning: root keeps the target's password. If that differs, clients that log in as root fail \
             after the switch. `kvctl user passwd root` sets it",
        );
    }
    Ok(())
}

/// Makes the checks that need no fence. Returns the status of a mirror that has caught up.
async fn check(pair: &Pair<'_>, fence: &SourceFence<'_>) -> Result<MirrorStatus, MirrorFault> {
    fence.check().await?;
    let size = pair.target.clerk.keyspace().status().await.map_err(MirrorFault::Target)?;
    if let Some(error) = size.errors.first() {
        return Err(MirrorFault::NotReady(format!("the target reports {error:?}")));
    } else if size.db_size_quota > 0 && size.db_size_in_use > size.db_size_quota {
        let text = format!("the mirror's {} bytes exceed its quota: raise that first", size.db_size_in_use);
        return Err(MirrorFault::NotReady(text));
    }
    let lag = lag_ms(pair.target, &pair.following().await?).await?;
    let (mut status, wanted) = (pair.following().await?, pair.source.revision().await?);
    check_order(wanted, status.revision)?;
    let until = Instant::now() + CATCH_UP_TIME_MAX;
    let is_stalled = lag.is_none_or(|lag| lag > LAG_MAX_MS);
    while status.revision < wanted || is_stalled {
        if Instant::now() > until || is_stalled {
            return Err(MirrorFault::NotReady(format!(
                "the mirror lags (revisions: {}, seconds: {}): check that `kvctl mirror run` is running",
                wanted.0.saturating_sub(status.revision.0),
                lag.map_or_else(|| "unknown".into(), seconds),
            )));
        }
        pair.target.pause().await;
        status = pair.following().await?;
    }
    let until = Instant::now() + USERS_TIME_MAX;
    while fence.users_revision().await?.is_some_and(|revision| revision != status.mirror.users_revision) {
        if Instant::now() > until {
            return Err(Conflict::UsersChanged.into());
        }
        pair.target.pause().await;
        status = pair.following().await?;
    }
    pair.check_count(&status).await.map(|()| status)
}

/// Opens the source after a failed fence, which began in this epoch of the source.
async fn undo(
    context: &MirrorContext<'_>,
    pair: &Pair<'_>,
    fence: &SourceFence<'_>,
    epoch: u64,
) -> Result<(), MirrorFault> {
    match open(context, pair, fence).await {
        // The source must not stay closed for a lost target that nothing has sealed.
        Err(MirrorFault::Target(_)) if !pair.target.has_sent_seal.get() => {
            if fence.open(epoch).await? || fence.open(epoch + 1).await? {
                return Ok(());
            }
            Err(Conflict::Refused(Refusal::Mirror).into())
        }
        result => result,
    }
}

async fn open(
    context: &MirrorContext<'_>,
    pair: &Pair<'_>,
    fence: &SourceFence<'_>,
) -> Result<(), MirrorFault> {
    let opening = mirroring::unfence(pair.target, pair.source.id, fence, Planted::NONE);
    let late = MirrorFault::Later("the source was not opened in time".into());
    timeout(context.global.timeout * UNFENCE_TIMEOUTS, opening).await.unwrap_or(Err(late))
}

pub async fn unfence(context: &MirrorContext<'_>, pair: &Pair<'_>) -> Result<(), Failure> {
    let status = pair.target.summary().await?;
    if status.mirror.stage == Stage::Serving && status.mirror.source == pair.source.id {
        let text = "the mirror is promoted, and a source that took writes again would be a second history";
        return Err(MirrorFault::Refused(text.into()).into());
    }
    let fence = SourceFence::new(pair, context.keyspace).with_members_of(&pair.following().await?.mirror);
    match open(context, pair, &fence).await {
        Err(fault @ MirrorFault::MayHoldAlarm(_)) => {
            let again = context.command("unfence", &pair.address);
            return Err(MirrorFault::StillFenced(fault.into(), again).into());
        }
        opened => opened?,
    }
    context
        .global
        .report("the source takes writes, and the mirror follows it", &json!({"result": "unfenced"}))
}

fn report_seal(
    context: &MirrorContext<'_>,
    pair: &Pair<'_>,
    revision: Revision,
    time: Duration,
) -> Result<(), Failure> {
    let next = context.command("promote", &pair.address);
    let text = format!("the source refuses writes, and the mirror is sealed at revision {revision}\nnext: ");
    let text = match pair.source.remote {
        Some(_) => format!("{text}{next}"),
        None => format!("{text}cut all clients off the source, then run: {next} --clients-moved"),
    };
    let json =
        json!({"result": "sealed", "revision": revision.0, "seconds": time.as_secs_f64(), "next": next});
    context.global.report(&text, &json)
}
