//! `kvctl cluster`.

use std::time::Duration;

use clap::Subcommand;
use distribkv_base::level::Level;
use distribkv_client::wire::v1::change_keyspace_request::{Change, Plain};
use distribkv_client::wire::v1::{ArchiverStatus, ListKeyspacesRequest};
use distribkv_client::{Error, ErrorKind, NodeStatus};
use serde_json::json;

use crate::shared::archivers::{name_of, native_point, newest_reports};
use crate::shared::catalog;
use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print::note;

/// After this time without a report, the nodes count an archiver as stopped.
const SILENCE_MS_MAX: u64 = 30_000;

/// Changes the settings of the whole cluster, and finalizes its upgrade
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Changes a setting
    Set {
        /// keyspace-domain=DOMAIN: the TLS server names NAME.DOMAIN and NAME.MEMBER.DOMAIN select the
        /// keyspace NAME. Names under the eight previous domains keep working, even if DOMAIN is empty
        #[arg(value_name = "SETTING=VALUE", value_parser = keyspace_domain)]
        domain: String,
        /// Names below the former domains reach the keyspace etcd again. This undoes a mistaken domain
        #[arg(long)]
        forget_former: bool,
    },
    /// Ends an upgrade: turns on the features of the new version, for good
    ///
    /// Until then the nodes write only the formats of the previous version, and can return to it. Afterwards
    /// that version does not open their data directories. All members must answer. If the format of backups
    /// changes, every running archiver must have reported that it reads the new one. The cluster keeps
    /// serving, and the command may be repeated.
    Finalize {
        /// Finalizes even if an archiver may then stop its backups of the native keys
        #[arg(long)]
        force: bool,
    },
}

pub async fn run(context: &Context, command: ClusterCommand) -> Result<(), Failure> {
    let (domain, forget_former) = match command {
        ClusterCommand::Set { domain, forget_former } => (domain, forget_former),
        ClusterCommand::Finalize { force } => return finalize(context, force).await,
    };
    catalog::change(context, &domain, None, Change::SetDomain(Plain {})).await?;
    if forget_former {
        catalog::change(context, "", None, Change::ForgetDomains(Plain {})).await?;
    }
    context.report(&format!("ok keyspace-domain={domain}"), &json!({"keyspace_domain": domain}))
}

async fn finalize(context: &Context, is_forced: bool) -> Result<(), Failure> {
    // Unlike the following reads, this one is retried. So it waits for a slow login or a starting node.
    context.clerk.shards().await?;
    let nodes = context.statuses().await?;
    let enabled = check_versions(context, &nodes).await?;
    check_archivers(context, &nodes, enabled, is_forced).await?;
    // Without a quorum, the command itself would time out with an unknown outcome.
    let read = ListKeyspacesRequest { linearizable: true, ..Default::default() };
    context.clerk.keyspaces().list(read).await.map_err(Failure::during("cannot finalize"))?;
    let features = context.clerk.finalize().await.map_err(|error| match error.last() {
        Some(last) if error.is_unknown_call() => earlier_version(&last.address),
        Some(last) if error.kind() == ErrorKind::InvalidRequest => Failure::usage(&last.detail),
        _ if matches!(error, Error::CheckOutcome { .. }) => {
            Failure::unknown("no answer in time: the cluster may be finalized; repeat the command")
        }
        _ => error.into(),
    })?;
    for member in &features.obstacles {
        note(format_args!("warning: {member}; it is finalized as soon as it reaches another member"));
    }
    let text = format!("ok finalized features={}", features.enabled.join(","));
    context.report(
        &text,
        &json!({"finalized": true, "features": features.enabled, "unconfirmed": features.obstacles}),
    )
}

fn earlier_version(address: &str) -> Failure {
    Failure::usage(format!("cannot finalize: {address} runs an earlier version"))
}

/// Refuses mixed versions, because an earlier node would finalize only its own features, and report success.
/// Returns the number of enabled features.
async fn check_versions(context: &Context, nodes: &[NodeStatus]) -> Result<usize, Failure> {
    let clerk = context.clerk.with_timeout(context.timeout / 5);
    let (mut known, mut enabled) = (Vec::new(), 0);
    for node in nodes.iter().rev().filter(|node| node.status.is_ok()) {
        let Ok(features) = clerk.features(&node.address).await else { continue };
        let features = features.ok_or_else(|| earlier_version(&node.address))?;
        known.push((features.enabled.len() + features.pending.len(), &node.address));
        enabled = enabled.max(features.enabled.len());
        // The command then goes to a node that answers. A frozen one could execute it much later.
        let _ = clerk.keyspaces().members_at(&node.address).await;
    }
    match known.iter().min().zip(known.iter().max()) {
        None => Err(Failure::Unreachable),
        Some(((fewest, address), (most, _))) if fewest < most => Err(earlier_version(address)),
        Some(_) => Ok(enabled),
    }
}

/// The archivers of native keys that have not confirmed the coming format of backups, and that format.
async fn outdated_archivers(
    context: &Context,
    nodes: &[NodeStatus],
    enabled: usize,
) -> Option<(Vec<ArchiverStatus>, u32)> {
    let reports = newest_reports(context, nodes).await?;
    // A node of 0.5.0 does not report the format of its finalization.
    let first_format = if enabled == 0 { Level::SHARD_BATCHES.backup_format() } else { 0 };
    let format = reports.pending_backup_format.max(first_format);
    let outdated = reports.archivers.into_iter().filter(|it| it.backup_format < format);
    Some((outdated.filter_map(|it| it.status).filter(|it| native_point(it).is_some()).collect(), format))
}

/// Refuses a new format of backups that a running archiver has not confirmed.
async fn check_archivers(
    context: &Context,
    nodes: &[NodeStatus],
    enabled: usize,
    is_forced: bool,
) -> Result<(), Failure> {
    let mut outdated = outdated_archivers(context, nodes, enabled).await;
    // Shortly after a start of the nodes, a silent archiver may not have reached them yet.
    let uptime_ms = nodes.iter().flat_map(|it| &it.status).map(|it| it.uptime_ms).min().unwrap_or(0);
    let silent = outdated.iter().flat_map(|it| &it.0).find(|it| it.report_age_ms > SILENCE_MS_MAX);
    if let Some(archiver) = silent.filter(|_| !is_forced && uptime_ms < SILENCE_MS_MAX) {
        let wait_ms = SILENCE_MS_MAX - uptime_ms;
        note(format_args!(
            "waiting {} s: a node has just started, so the silent {} may still report; --force skips this",
            wait_ms.div_ceil(1000),
            name_of(archiver)
        ));
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
        outdated = outdated_archivers(context, nodes, enabled).await;
    }
    let (archivers, format) = match outdated {
        Some(outdated) => outdated,
        None if is_forced => return Ok(()),
        None => {
            return Err(Failure::unavailable(
                "cannot finalize: no node lists the archivers; try again, or pass --force",
            ));
        }
    };
    let mut obstacles = Vec::new();
    for archiver in &archivers {
        let text =
            format!("the {} has not confirmed that it reads backups of format {format}", name_of(archiver));
        if is_forced || archiver.stopped {
            note(format_args!("warning: {text}; upgrade it, or it may save no native keys"));
        } else {
            obstacles.push(text);
        }
    }
    if obstacles.is_empty() {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "cannot finalize: {}. Its backups of the native keys could stop. Run the archiver and all nodes \
         with this version, and allow 40 s for its report; or pass --force",
        obstacles.join(", ")
    )))
}

fn keyspace_domain(text: &str) -> Result<String, &'static str> {
    let domain = text.strip_prefix("keyspace-domain=").ok_or("expected keyspace-domain=DOMAIN")?;
    Ok(domain.trim_end_matches('.').to_ascii_lowercase())
}
