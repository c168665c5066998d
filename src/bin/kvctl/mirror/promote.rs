//! `kvctl mirror promote`.

use std::time::Duration;

use distribkv_archive::mirroring::{Conflict, Fence as _};
use distribkv_base::ids::Revision;
use distribkv_base::input::address::parse_endpoints;
use distribkv_client::Error;
use distribkv_client::wire::etcdserverpb::StatusResponse;
use distribkv_state::mvcc::{Mirror, MirrorStatus, Stage, Step};
use serde_json::json;
use tokio::task::JoinSet;

use super::args::PromoteArgs;
use super::context::Context;
use super::fault::MirrorFault;
use super::fence::SourceFence;
use super::lag::{REPORT_WAIT, age_ms, observe};
use super::pair::Pair;
use super::ports::{Port, probe};
use super::recorded::Recorded;
use super::source::{Source, members_at};
use super::status::{seconds, written_age_ms};
use crate::failure::Failure;
use crate::import::revision_gap;

/// One report of `run` may be on its way from the time before the loss of the source.
const LAST_REPORT_WAIT: Duration = Duration::from_millis(500);

pub async fn promote(context: &Context<'_>, args: &PromoteArgs) -> Result<(), Failure> {
    let status = context.target.summary().await?;
    match (status.mirror.stage, &args.source) {
        (Stage::Serving, _) if status.mirror.loads == 0 && status.mirror.source == 0 => {
            Err(MirrorFault::NoMirror.into())
        }
        (Stage::Serving, _) => context.admin.report(
            "the keyspace serves clients already",
            &json!({"result": "serving", "revision": status.revision.0}),
        ),
        (Stage::Sealed, Some(source)) => {
            check_source(context, args, source, &status).await?;
            send(context, &status, 0).await?;
            context.admin.report(
                &format!("promoted: the keyspace serves clients from revision {}", status.revision),
                &json!({"result": "promoted", "revision": status.revision.0, "forced": false}),
            )
        }
        (stage @ (Stage::Following | Stage::Fencing), Some(_)) => Err(MirrorFault::Refused(format!(
            "the mirror is {}, and not sealed: run `kvctl mirror fence` first, or `promote --force` if the \
             source is lost",
            stage.name()
        ))
        .into()),
        (stage, Some(_)) => Err(MirrorFault::WrongStage(stage).into()),
        (Stage::Loading, None) if !args.incomplete => {
            let text = "the mirror is loading, so some keys are missing or old. If the source has lost its \
                        keys for good, add --incomplete to serve those of the mirror";
            Err(MirrorFault::Refused(text.into()).into())
        }
        (_, None) => force(context).await,
    }
}

async fn send(context: &Context<'_>, status: &MirrorStatus, skipped: u64) -> Result<(), MirrorFault> {
    let sent = context.target.session(&status.mirror).try_send(Step::Promote { skipped }).await;
    Ok(sent.map_err(|fault| MirrorFault::MaybePromoted(fault.into()))?.map_err(Conflict::Refused)?)
}

/// Only a mirror that follows can be promoted. The jump comes first, so that an interruption leaves one that
/// is ahead of its source, and that `run` and `fence` therefore refuse.
async fn promote_incomplete(
    context: &Context<'_>,
    status: &MirrorStatus,
    skipped: u64,
) -> Result<(), MirrorFault> {
    let (mut session, address) = (context.target.session(&status.mirror), status.mirror.address.clone());
    let base = Revision(status.revision.0 + skipped - 1);
    session.raise(Step::Begin { base, address: address.clone(), complete_ms: 0 }).await?;
    session.send(Step::Follow { address }).await?;
    let mirror = Mirror { epoch: session.epoch, ..status.mirror.clone() };
    send(context, &MirrorStatus { mirror, ..status.clone() }, 1).await
}

/// Passes if the source is gone, or if it is still fenced and has no clients.
async fn check_source(
    context: &Context<'_>,
    args: &PromoteArgs,
    source: &str,
    status: &MirrorStatus,
) -> Result<(), Failure> {
    let (target, wanted) = (&context.target, status.mirror.source);
    let given = parse_endpoints(&[source]).map_err(|fault| Failure::Address("SOURCE", fault))?.addresses;
    // A mistyped address must not pass for a stopped source, so those of `run` are asked too.
    let recorded = Recorded::of(&status.mirror);
    let mut all = recorded.endpoints();
    all.retain(|address| !given.contains(address));
    all.insert(0, source.into());
    let clerk = args.access.connect(&all.join(","), context.admin.timeout)?;
    let (first, others): (Vec<_>, _) = clerk.endpoints().iter().cloned().partition(|it| given.contains(it));
    let mut members = members_at(&clerk, &first, Some(wanted)).await?;
    let id_of = |member: &StatusResponse| member.header.unwrap_or_default().cluster_id;
    if let Some(found) = members.iter().map(|it| id_of(&it.1)).find(|id| ![wanted, target.id].contains(id)) {
        return Err(MirrorFault::WrongSource { found, wanted }.into());
    }
    if members.iter().all(|it| id_of(&it.1) != wanted) {
        members.extend(members_at(&clerk, &others, Some(wanted)).await?);
    }
    let Some((address, _)) = members.iter().find(|it| id_of(&it.1) == wanted).cloned() else {
        let mut silent = [clerk.endpoints(), &recorded.members()].concat();
        silent.retain(|address| members.iter().all(|it| it.0 != *address));
        return Ok(check_stopped(silent, clerk.endpoints(), args.clients_moved).await?);
    };
    clerk.mirror_calls().prefer(&address);
    let source = match Source::connect(clerk, target.id).await {
        Err(fault @ MirrorFault::Source(Error::TryAgain { .. })) => {
            return Err(MirrorFault::NoQuorum(fault.into(), address).into());
        }
        source => source?,
    };
    if source.remote.is_none() && !args.clients_moved {
        return Err(MirrorFault::SourceAnswers(address).into());
    }
    let pair = Pair { target, source, address };
    pair.check_source(status)?;
    let fence = SourceFence::new(&pair, context.keyspace);
    let reason = if !fence.is_closed().await? {
        "the source takes writes again"
    } else if pair.source.revision().await? != status.revision {
        "the source has taken writes since the seal"
    } else if fence.users_revision().await?.is_some_and(|it| it != status.mirror.users_revision) {
        "the source's users have changed since the seal: check them before you run `unfence`"
    } else {
        return Ok(());
    };
    // A later promotion may not reach the source.
    target.session(&status.mirror).try_send(Step::Fence).await?.ok();
    Err(MirrorFault::FenceLifted(reason.into()).into())
}

/// Fails unless these ports are closed. `asked` has the addresses that gave no status: a member with TLS
/// gives none to a client without it. The others are only advertised, so they get no login.
async fn check_stopped(
    addresses: Vec<String>,
    asked: &[String],
    has_moved_clients: bool,
) -> Result<(), MirrorFault> {
    let probes = addresses.into_iter().map(async |address| (probe(&address).await, address));
    for (port, address) in probes.collect::<JoinSet<_>>().join_all().await {
        return Err(MirrorFault::Refused(match port {
            Port::Open if asked.contains(&address) => format!(
                "{address} accepts connections but reports no status, so the source may still serve. If it \
                 has TLS, pass the --source-cacert, --source-cert and --source-key of `run`. Otherwise stop \
                 the program at that address"
            ),
            Port::Open => format!(
                "the source has a member at {address}, which accepts connections and may renew leases. Stop \
                 it, or add its address to SOURCE, so that it is asked"
            ),
            Port::Silent if !has_moved_clients => format!(
                "{address} neither accepts nor refuses a connection, so the source may still renew leases \
                 there. If that host is off, or no client can reach it, pass --clients-moved"
            ),
            Port::Silent | Port::Closed => continue,
        }));
    }
    Ok(())
}

async fn force(context: &Context<'_>) -> Result<(), Failure> {
    let target = &context.target;
    tokio::time::sleep(LAST_REPORT_WAIT).await;
    let status = target.summary().await?;
    let progress =
        |it: &MirrorStatus| (it.mirror.complete_ms, it.mirror.source_revision, it.revision, it.keys);
    if observe(target, |later| progress(later) != progress(&status)).await? {
        let text = "`kvctl mirror run` still reaches the source, so two clusters would take writes. Fence \
                    the source, or stop it first";
        return Err(MirrorFault::Refused(text.into()).into());
    }
    let (mirror, now_ms) = (&status.mirror, target.now_ms());
    let missing = mirror.source_revision.0.saturating_sub(status.revision.0);
    // It is less than the jump of a restore, so that an earlier backup continues above it.
    let skipped = missing + revision_gap().cast_unsigned();
    let is_incomplete = mirror.stage == Stage::Loading;
    if is_incomplete {
        promote_incomplete(context, &status, skipped).await?;
    } else {
        send(context, &status, skipped).await?;
    }
    let written = written_age_ms(mirror, now_ms);
    // An age below the wait comes from a wrong clock.
    let complete = age_ms(mirror.complete_ms, now_ms).filter(|age| *age >= REPORT_WAIT.as_millis() as u64);
    let revision = target.summary().await.map_or(status.revision.0 + skipped, |status| status.revision.0);
    let mut text = format!("promoted by force: the keyspace serves clients from revision {revision}\n");
    text += &match written {
        None if is_incomplete => "its load was interrupted, so some keys are missing, old or deleted".into(),
        Some(age) => format!("its last write, revision {}, is {} s old", status.revision, seconds(age)),
        None => format!("it has had no write since revision {}", status.revision),
    };
    text += &match complete {
        Some(age) => format!("; the source's writes of the last {} s may be lost", seconds(age)),
        None => "; the source's later writes may be lost".into(),
    };
    text.extend((missing > 0).then(|| format!(", and at least {missing} revisions are")));
    let json = json!({"result": "promoted", "revision": revision, "forced": true,
                      "last_revision": status.revision.0, "last_write_age_ms": written, "lag_ms": complete,
                      "missing_revisions": missing, "incomplete": is_incomplete});
    context.admin.report(&format!("{text}\nkeep all clients away from the source if it returns"), &json)
}
