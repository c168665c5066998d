//! `kvctl keyspace` and `kvctl cluster`. The short commands are here, and each of the others has a file.

mod admin;
pub mod args;
mod backup;
mod certificates;
mod dialog;
pub mod fault;
mod list;
mod nodes;
mod report;
mod restore;
mod upload;

use std::time::Duration;

use distribkv_client::wire::v1::KeyspaceSettings;
use distribkv_client::wire::v1::change_keyspace_request::{Change, Delete, Plain};
use distribkv_client::{Cause, Error, FailedAttempt, Reason};
use serde_json::json;

use crate::failure::Failure;
use args::{ClusterCommand, Configured, KeyspaceCommand};
use fault::{KeyspaceFault, failure_of};
use nodes::Nodes;
use report::Outcome;

pub use admin::Admin;
pub use dialog::{confirm_opening, confirm_yes};

/// `data_timeout` limits the time for which a node sends no data of a backup.
pub async fn run(admin: &Admin, data_timeout: Duration, command: KeyspaceCommand) -> Result<(), Failure> {
    match command {
        KeyspaceCommand::Create(target) => {
            configure(admin, &target, Change::Create(Plain {}), Outcome::Created).await
        }
        KeyspaceCommand::Update(target) => {
            target.require_unit()?;
            configure(admin, &target, Change::Update(Plain {}), Outcome::Updated).await
        }
        KeyspaceCommand::AllowCertificate(target) => certificates::decide(admin, target, true).await,
        KeyspaceCommand::DenyCertificate(target) => certificates::decide(admin, target, false).await,
        KeyspaceCommand::List => list::list(admin).await,
        KeyspaceCommand::Delete { name, yes, force } => delete(admin, &name, yes, force).await,
        KeyspaceCommand::Backup { name, file, key } => {
            backup::backup(admin, &name, &file, &key, data_timeout).await
        }
        KeyspaceCommand::Restore(args) => match &args.file {
            Some(file) if !args.cancel => restore::restore(admin, &args, file).await,
            _ => restore::cancel(admin, &args.target.name).await,
        },
    }
}

pub async fn change_cluster(admin: &Admin, command: ClusterCommand) -> Result<(), Failure> {
    let ClusterCommand::Set { domain, forget_former } = command else { return finalize(admin).await };
    admin.change(&domain, None, Change::SetDomain(Plain {})).await?;
    if forget_former {
        admin.change("", None, Change::ForgetDomains(Plain {})).await?;
    }
    admin.report(&format!("ok keyspace-domain={domain}"), &json!({"keyspace_domain": domain}))
}

async fn finalize(admin: &Admin) -> Result<(), Failure> {
    let features = admin.clerk.finalize().await.map_err(|error| match error.last() {
        Some(last) if admin::is_unknown_call(&error) => {
            let detail = "cannot finalize: this node runs an earlier version".to_owned();
            Error::ChangeRequest {
                last: FailedAttempt { detail, cause: Cause::Refused(Reason::Invalid), ..last.clone() },
            }
        }
        _ => error,
    })?;
    let text = format!("ok finalized features={}", features.enabled.join(","));
    admin.report(&text, &json!({"finalized": true, "features": features.enabled}))
}

async fn configure(
    admin: &Admin,
    target: &Configured,
    change: Change,
    outcome: Outcome,
) -> Result<(), Failure> {
    let (name, settings) = (&target.name, target.settings()?);
    let mut nodes = Nodes::discover(admin).await?;
    nodes.check(target).await?;
    let keyspace = if outcome == Outcome::Updated && settings == KeyspaceSettings::default() {
        admin.set_limits(target).await.map_err(failure_of)?;
        admin.existing(name).await?
    } else {
        let keyspace = admin.change(name, Some(settings), change).await?;
        let keyspace = keyspace.ok_or_else(|| KeyspaceFault::NotFound(name.clone()))?;
        admin.add_limits(target).await?;
        keyspace
    };
    report::report(admin, &nodes, &keyspace, outcome).await
}

async fn delete(admin: &Admin, name: &str, yes: bool, force: bool) -> Result<(), Failure> {
    let id = admin.existing(name).await?.id;
    if !yes {
        dialog::confirm(name, format!("this deletes all keys, leases and users of keyspace {name}"))?;
    }
    let keyspace = admin.change(name, None, Change::Delete(Delete { id, force })).await?;
    admin.wait_while("deleting", keyspace).await?;
    admin.report(&format!("deleted keyspace {name}"), &json!({"result": "deleted", "name": name}))
}
