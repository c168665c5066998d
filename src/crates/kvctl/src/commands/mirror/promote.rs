//! `kvctl mirror promote`.

use std::net::SocketAddr;

use distribkv_archive::mirroring::Fence as _;
use distribkv_client::Error;
use distribkv_client::wire::etcdserverpb::StatusResponse;
use distribkv_state::mvcc::{MirrorStatus, Stage, Step};
use serde_json::json;

use super::args::PromoteArgs;
use super::context::MirrorContext;
use super::fault::MirrorFault;
use super::fence::SourceFence;
use super::force::{force, send_promotion};
use super::members::sockets_of_target;
use super::pair::Pair;
use super::ports::{Port, Probed, probe_all, sockets_of};
use super::recorded::{Members, Recorded, dialed};
use super::source::{Source, members_at};
use crate::shared::failure::Failure;
use crate::shared::source::parse_source;

const IF_GONE: &str = "If it has stopped, or no client can reach it, pass --clients-moved";

pub async fn promote(context: &MirrorContext<'_>, args: &PromoteArgs) -> Result<(), Failure> {
    let status = context.target.summary().await?;
    match (status.mirror.stage, &args.source) {
        (Stage::Serving, _) if status.mirror.loads == 0 && status.mirror.source == 0 => {
            Err(MirrorFault::NoMirror.into())
        }
        (Stage::Serving, _) => context.global.report(
            "the keyspace serves clients already",
            &json!({"result": "serving", "revision": status.revision.0}),
        ),
        (Stage::Sealed, Some(source)) => {
            check_source(context, args, source, &status).await?;
            send_promotion(&context.target.session(&status.mirror), 0).await?;
            context.global.report(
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
        (_, None) => force(context, args).await,
    }
}

/// Passes if the source is gone, or if it is still fenced and has no clients.
async fn check_source(
    context: &MirrorContext<'_>,
    args: &PromoteArgs,
    source: &str,
    status: &MirrorStatus,
) -> Result<(), Failure> {
    let (target, wanted) = (&context.target, status.mirror.source);
    let given = parse_source(source)?.addresses;
    // A mistyped address must not pass for a stopped source, so those of `run` are asked too.
    let recorded = Recorded::of(&status.mirror);
    let mut all = recorded.endpoints();
    all.retain(|address| !given.contains(address));
    all.insert(0, source.into());
    let clerk = args.access.connect(&all.join(","), context.global.timeout)?;
    let (first, others): (Vec<_>, _) = clerk.endpoints().iter().cloned().partition(|it| given.contains(it));
    let mut members = members_at(&clerk, &first, Some(wanted)).await?;
    let id_of = |member: &StatusResponse| member.header.unwrap_or_default().cluster_id;
    for (address, member) in members.iter().filter(|it| ![wanted, target.id].contains(&id_of(&it.1))) {
        if !recorded.members.clients.contains(address) {
            return Err(MirrorFault::WrongSource { found: id_of(member), wanted }.into());
        } else if !args.clients_moved {
            let text =
                format!("another cluster answers at {address}, so the source may have moved. {IF_GONE}");
            return Err(MirrorFault::Refused(text).into());
        }
    }
    if members.iter().all(|it| id_of(&it.1) != wanted) {
        members.extend(members_at(&clerk, &others, Some(wanted)).await?);
    }
    let Some((address, _)) = members.iter().find(|it| id_of(&it.1) == wanted).cloned() else {
        let mut asked = clerk.endpoints().to_vec();
        let is_silent = |address: &String| members.iter().all(|it| it.0 != *address);
        for arguments in [&args.access.text(source), recorded.arguments] {
            let known = clerk.endpoints().iter().chain(&recorded.members.clients);
            let silent = known.filter(|address| is_silent(address));
            asked.extend(silent.filter_map(|it| Some(dialed(arguments, it)).filter(|forward| forward != it)));
        }
        asked.retain(is_silent);
        let taken = [sockets_of(members.into_iter().map(|it| it.0)).await, sockets_of_target(target).await];
        return Ok(check_stopped(&recorded.members, &asked, &taken.concat(), args.clients_moved).await?);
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
    let pair = Pair { target, source, address, allows_operators: false };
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

/// Fails unless the members' ports are closed, or `taken` by other clusters. `asked` has the addresses that
/// gave no status: a member with TLS gives none to a client without it. The others get no login.
async fn check_stopped(
    members: &Members,
    asked: &[String],
    taken: &[SocketAddr],
    has_moved_clients: bool,
) -> Result<(), MirrorFault> {
    let mut probes = probe_all(asked.iter().chain(&members.clients).chain(&members.peers).cloned()).await;
    probes.retain(|it| asked.contains(&it.address) || !it.is_among(taken));
    probes.sort_by_key(|it| {
        (it.port != Port::Open, !asked.contains(&it.address), members.peers.contains(&it.address))
    });
    for Probed { port, address, .. } in probes {
        return Err(MirrorFault::Refused(match port {
            Port::Open if asked.contains(&address) => format!(
                "{address} accepts connections but reports no status, so the source may still serve. If it \
                 has TLS, pass the --source-cacert, --source-cert and --source-key of `run`, and for a \
                 forward its --source-connect-to. Otherwise stop the program at that address"
            ),
            Port::Open if members.clients.contains(&address) => format!(
                "the source has a member at {address}, which accepts connections and may renew leases. Stop \
                 it, or add its address to SOURCE, so that it is asked"
            ),
            Port::Open if !has_moved_clients => {
                format!("the source has a member at {address}, its peer port, which is open. {IF_GONE}")
            }
            Port::Silent if !has_moved_clients => format!(
                "{address} neither accepts nor refuses a connection, so the source may still renew leases \
                 there. If that host is off, or no client can reach it, pass --clients-moved"
            ),
            _ => continue,
        }));
    }
    if has_moved_clients || members.are_visible_here() {
        return Ok(());
    }
    Err(MirrorFault::Refused(format!(
        "the source does not answer, but its address may only be a forward: `fence` has recorded no way from \
         this host to each member's own port. So the source may still renew leases. {IF_GONE}"
    )))
}
