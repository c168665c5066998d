//! `kvctl keyspace`. The short commands are here, and each of the others has a file.

pub mod args;
mod backup;
mod certificates;
mod limits;
mod list;
mod nodes;
mod report;
mod restore;
mod upload;

use distribkv_client::wire::v1::KeyspaceSettings;
use distribkv_client::wire::v1::change_keyspace_request::{Change, Delete, Plain};
use serde_json::json;

use crate::shared::catalog;
use crate::shared::catalog::explain_call;
use crate::shared::context::Context;
use crate::shared::dialog::confirm;
use crate::shared::failure::Failure;
use args::{Configured, KeyspaceCommand};
use limits::{add_limits, set_limits};
use nodes::Nodes;
use report::Outcome;

pub async fn run(context: &Context, command: KeyspaceCommand) -> Result<(), Failure> {
    match command {
        KeyspaceCommand::Create(target) => {
            configure(context, &target, Change::Create(Plain {}), Outcome::Created).await
        }
        KeyspaceCommand::Update(target) => {
            target.require_unit()?;
            configure(context, &target, Change::Update(Plain {}), Outcome::Updated).await
        }
        KeyspaceCommand::AllowCertificate(target) => certificates::decide(context, target, true).await,
        KeyspaceCommand::DenyCertificate(target) => certificates::decide(context, target, false).await,
        KeyspaceCommand::List => list::list(context).await,
        KeyspaceCommand::Delete { name, yes, force } => delete(context, &name, yes, force).await,
        KeyspaceCommand::Backup { name, file, key } => backup::backup(context, &name, &file, &key).await,
        KeyspaceCommand::Restore(args) => match &args.file {
            Some(file) if !args.cancel => restore::restore(context, &args, file).await,
            _ => restore::cancel(context, &args.target.name).await,
        },
    }
}

async fn configure(
    context: &Context,
    target: &Configured,
    change: Change,
    outcome: Outcome,
) -> Result<(), Failure> {
    let (name, settings) = (&target.name, target.settings()?);
    let mut nodes = Nodes::discover(context).await?;
    nodes.check(target).await?;
    let keyspace = if outcome == Outcome::Updated && settings == KeyspaceSettings::default() {
        set_limits(context, target).await.map_err(explain_call)?;
        catalog::existing(context, name).await?
    } else {
        let keyspace = catalog::change(context, name, Some(settings), change).await?;
        let keyspace = keyspace.ok_or_else(|| catalog::no_keyspace(name))?;
        add_limits(context, target).await?;
        keyspace
    };
    report::report(context, &nodes, &keyspace, outcome).await
}

async fn delete(context: &Context, name: &str, yes: bool, force: bool) -> Result<(), Failure> {
    let id = catalog::existing(context, name).await?.id;
    if !yes {
        confirm(&format!("this deletes all keys, leases and users of keyspace {name}"), "its name", name)?;
    }
    let keyspace = catalog::change(context, name, None, Change::Delete(Delete { id, force })).await?;
    catalog::wait_while(context, "deleting", keyspace).await?;
    context.report(&format!("deleted keyspace {name}"), &json!({"result": "deleted", "name": name}))
}
