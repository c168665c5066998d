//! `kvctl placement`.

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use distribkv_base::input::duration;
use distribkv_client::Error;
use distribkv_client::wire::v1::change_placement_request::Change;
use distribkv_client::wire::v1::{
    ChangePlacementRequest, MembersRequest, PlacementRequest, PlacementResponse, PlacementSettings,
};

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::placement::{failure_of, follow, output, print_dry_run};
use crate::shared::print::note;

/// Prints which members hold each shard, and the moves between them; sets the number of replicas
///
/// Each blocked or stuck move has its reason. Without a quorum, the command prints the view of one node.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// First waits for all moves, for members that join, leave or lack a vote, and for the leaders. The
    /// exit status is 4 if they stay blocked for the time of --timeout
    #[arg(long)]
    wait: bool,
    #[command(subcommand)]
    change: Option<ChangeCommand>,
}

#[derive(Clone, Copy, Debug, Subcommand)]
enum ChangeCommand {
    /// Sets the number of members that hold each native shard, and prints what the cluster then survives
    ///
    /// The shards move while the cluster serves. Their holders are spread over the zones of the nodes
    /// (`kvserver --zone`). The cluster must be finalized at version 0.6.0 or later.
    Set {
        /// The number of holders of each shard
        #[arg(long, required_unless_present = "dead_after")]
        replicas: Option<Replicas>,
        /// The time without progress after which a holder is replaced, from 2s to 365d; initially 15m
        #[arg(long, value_parser = duration::parse, value_name = "TIME")]
        dead_after: Option<Duration>,
        /// Prints the plan, and changes nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Lets no further move begin, also for a member that leaves; running moves continue
    Pause,
    /// Lets moves begin again; also ends the wait of 30 s after a member has joined or returned
    Resume,
}

/// The values are those of the request.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Replicas {
    #[value(name = "3")]
    Three = 3,
    #[value(name = "5")]
    Five = 5,
    All = 0,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let placement = match (args.change, args.wait) {
        (Some(_), true) => return Err(Failure::usage("run `kvctl placement --wait` after the change")),
        (Some(command), false) => return change(context, command).await,
        (None, true) => {
            // The client learns the other members, because its endpoints may fail or leave.
            context.clerk.members().list(MembersRequest::default()).await?;
            follow(context, |placement| placement.settled).await?
        }
        (None, false) => read(context).await.map_err(failure_of)?,
    };
    context.format.print(|| output::text_of(&placement), || output::json_of(&placement))
}

async fn read(context: &Context) -> Result<PlacementResponse, Error> {
    let client = context.clerk.with_timeout(context.timeout / 2).members();
    match client.placement(PlacementRequest { linearizable: true, progress: true }).await {
        Err(Error::TryAgain { .. }) => {
            // A login takes longer without a quorum, so this call gets the whole timeout.
            let request = PlacementRequest { linearizable: false, progress: true };
            let placement = context.clerk.members().placement(request).await?;
            let node = placement.node_id;
            note(format_args!("no quorum answers: this is the view of node {node}, and may be outdated"));
            Ok(placement)
        }
        answer => answer,
    }
}

async fn change(context: &Context, command: ChangeCommand) -> Result<(), Failure> {
    let (change, dry_run) = match command {
        ChangeCommand::Set { replicas, dead_after, dry_run } => {
            let dead_after_ms = dead_after.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX));
            (
                Change::Set(PlacementSettings { replicas: replicas.map(|it| it as u32), dead_after_ms }),
                dry_run,
            )
        }
        ChangeCommand::Pause => (Change::Paused(true), false),
        ChangeCommand::Resume => (Change::Paused(false), false),
    };
    let client = context.clerk.members();
    // Without a quorum, the change itself would time out with an unknown outcome.
    client.list(MembersRequest { linearizable: true, progress: false }).await?;
    let request = ChangePlacementRequest { change: Some(change), dry_run };
    let response = client.change_placement(request).await.map_err(failure_of)?;
    if dry_run {
        return print_dry_run(context, response);
    }
    let (placement, before) = (response.placement.unwrap_or_default(), response.previous_survival);
    let mut text = format!("ok {}", output::summary_of(&placement));
    if matches!(command, ChangeCommand::Set { .. }) {
        text = format!("{text}\n{}", output::survival_of(&placement, before));
    }
    if let ChangeCommand::Set { dead_after: Some(_), .. } = command
        && let Some(healing) = output::healing_of(&placement)
    {
        text = format!("{text}\n{healing}");
    }
    context.report(&text, &output::json_of_change(&placement, before, false))?;
    if !matches!(command, ChangeCommand::Pause) {
        for obstacle in output::obstacles_of(&placement) {
            note(format_args!("warning: {obstacle}"));
        }
    }
    Ok(())
}
