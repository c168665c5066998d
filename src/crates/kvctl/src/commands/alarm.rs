//! `kvctl alarm`.

use clap::Subcommand;
use distribkv_client::keyspace::Keyspace;
use distribkv_client::wire::etcdserverpb::alarm_request::AlarmAction;
use distribkv_client::wire::etcdserverpb::{AlarmMember, AlarmRequest};
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::print::note;

/// Lists or clears the alarms of an etcd keyspace
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum AlarmCommand {
    /// Prints each alarm with the member that has raised it
    List,
    /// Clears all alarms, so that the keyspace accepts writes again
    ///
    /// First raise the quota, or delete keys and compact: a write above the quota raises the alarm again. The
    /// exit status is 1 if an alarm remains.
    Disarm,
}

pub async fn run(context: &Context, command: AlarmCommand) -> Result<(), Failure> {
    let keyspace = context.clerk.keyspace();
    let raised = keyspace.alarm(AlarmRequest::default()).await?.alarms;
    if let AlarmCommand::Disarm = command {
        return disarm(context, &keyspace, &raised).await;
    }
    for raised in raised {
        let (alarm, member) = (raised.alarm().as_str_name(), raised.member_id);
        let json = json!({"alarm": alarm, "member": member});
        context.format.print(|| format!("{alarm} member={member}\n"), || json)?;
    }
    Ok(())
}

async fn disarm(context: &Context, keyspace: &Keyspace, raised: &[AlarmMember]) -> Result<(), Failure> {
    for &AlarmMember { member_id, alarm } in raised {
        keyspace.alarm(AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm }).await?;
    }
    if keyspace.alarm(AlarmRequest::default()).await.is_ok_and(|left| !left.alarms.is_empty()) {
        note("an alarm remains: the quota is still exceeded, or a disk is full; see `kvctl status`");
        return Err(Failure::Negative);
    }
    context.report(&format!("ok disarmed={}", raised.len()), &json!({"disarmed": raised.len()}))
}
