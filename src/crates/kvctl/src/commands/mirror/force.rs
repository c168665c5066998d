//! `kvctl mirror promote --force`.

use std::time::Duration;

use distribkv_archive::mirroring::{Conflict, Session};
use distribkv_base::ids::Revision;
use distribkv_state::mvcc::{Mirror, MirrorStatus, Stage, Step};
use serde_json::json;

use super::args::PromoteArgs;
use super::context::MirrorContext;
use super::fault::MirrorFault;
use super::lag::{REPORT_WAIT, age_ms, observe};
use super::members::sockets_of_target;
use super::ports::{Port, probe_all};
use super::recorded::{Recorded, dialed};
use super::remote::Remote;
use super::status::{seconds, written_age_ms};
use crate::shared::failure::Failure;
use crate::shared::print::note;
use crate::shared::source::revision_gap;

/// One report of `run` may be on its way from the time before the loss of the source.
const LAST_REPORT_WAIT: Duration = Duration::from_millis(500);
/// This `complete_ms` marks a mirror that follows only so that its partial load can be promoted.
const NEVER_COMPLETE: u64 = 1;

pub async fn force(context: &MirrorContext<'_>, args: &PromoteArgs) -> Result<(), Failure> {
    let target = &context.target;
    tokio::time::sleep(LAST_REPORT_WAIT).await;
    let status = target.summary().await?;
    let is_incomplete = status.mirror.stage == Stage::Loading || status.mirror.complete_ms == NEVER_COMPLETE;
    if is_incomplete && !args.incomplete {
        let text = "the mirror's load has not ended, so some keys are missing or old. If the source has lost \
                    its keys for good, stop it, and add --incomplete to serve those of the mirror";
        return Err(MirrorFault::Refused(text.into()).into());
    }
    let progress = |it: &MirrorStatus| (it.mirror.complete_ms, it.mirror.source_revision, it.revision);
    if observe(target, |later| progress(later) != progress(&status)).await? {
        let text = "`kvctl mirror run` still reaches the source, so two clusters would take writes. Fence \
                    the source, or stop it first";
        return Err(MirrorFault::Refused(text.into()).into());
    }
    // The record of a fenced keyspace names its mirror.
    if !args.clients_moved && status.mirror.stage != Stage::Fenced {
        check_ports(target, &status.mirror, is_incomplete).await?;
    }
    let (mirror, now_ms) = (&status.mirror, target.now_ms());
    let missing = mirror.source_revision.0.saturating_sub(status.revision.0);
    // It is less than the jump of a restore, so that an earlier backup continues above it.
    let skipped = missing + revision_gap().cast_unsigned();
    if mirror.stage == Stage::Loading {
        promote_loading(target.session(mirror), &status, skipped).await?;
    } else {
        send_promotion(&target.session(mirror), skipped).await?;
    }
    let written = written_age_ms(mirror, now_ms);
    // An age below the wait comes from a wrong clock.
    let complete = age_ms(mirror.complete_ms, now_ms)
        .filter(|age| !is_incomplete && *age >= REPORT_WAIT.as_millis() as u64);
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
    text.extend((missing > 0).then(|| format!(", and it was at least {missing} revisions ahead")));
    let json = json!({"result": "promoted", "revision": revision, "forced": true,
                      "last_revision": status.revision.0, "last_write_age_ms": written, "lag_ms": complete,
                      "missing_revisions": missing, "incomplete": is_incomplete});
    context.global.report(&format!("{text}\nkeep all clients away from the source if it returns"), &json)
}

pub async fn send_promotion(session: &Session<'_, Remote>, skipped: u64) -> Result<(), MirrorFault> {
    let sent = session.try_send(Step::Promote { skipped }).await;
    Ok(sent.map_err(|fault| MirrorFault::MaybePromoted(fault.into()))?.map_err(Conflict::Refused)?)
}

/// The silence of `run` proves no loss of the source during a load, which sends no reports, or if only the
/// addresses of `run` are lost. A source with open ports may still have lost its quorum or its keys.
async fn check_ports(target: &Remote, mirror: &Mirror, is_incomplete: bool) -> Result<(), MirrorFault> {
    let recorded = Recorded::of(mirror);
    let endpoints = Vec::from_iter(recorded.endpoints().iter().map(|it| dialed(recorded.arguments, it)));
    let is_visible = recorded.members.are_visible_here();
    let all = recorded.members.clients.into_iter().chain(recorded.members.peers).chain(endpoints.clone());
    let (mut open, of_target) = tokio::join!(probe_all(all), sockets_of_target(target));
    open.retain(|it| it.port == Port::Open && (endpoints.contains(&it.address) || !it.is_among(&of_target)));
    let cause = match open.first() {
        Some(first) => format!("the source accepts connections at {}", first.address),
        None if is_visible => return Ok(()),
        None => "the source may still run behind a closed forward".into(),
    };
    let text = format!("{cause}, so two clusters may take writes");
    let is_only_path_lost = !open.is_empty() && open.iter().all(|it| !endpoints.contains(&it.address));
    if is_incomplete || is_only_path_lost {
        let advice = "Stop it. If it has stopped, or no client can reach it, pass --clients-moved";
        return Err(MirrorFault::Refused(format!("{text}. {advice}")));
    }
    note(format_args!("warning: {text}"));
    Ok(())
}

/// Only a mirror that follows can be promoted. The jump comes first, so that an interruption leaves one that
/// is ahead of its source, and that `run` and `fence` therefore refuse.
async fn promote_loading(
    mut session: Session<'_, Remote>,
    status: &MirrorStatus,
    skipped: u64,
) -> Result<(), MirrorFault> {
    let (base, address) = (Revision(status.revision.0 + skipped - 1), status.mirror.address.clone());
    session.raise(Step::Begin { base, address: address.clone(), complete_ms: NEVER_COMPLETE }).await?;
    session.send(Step::Follow { address }).await?;
    send_promotion(&session, 1).await
}
