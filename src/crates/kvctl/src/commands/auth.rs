//! `kvctl auth`.

use clap::Subcommand;
use distribkv_client::Error;
use distribkv_client::wire::{etcdserverpb as pb, v1};
use distribkv_state::auth::ROOT;
use serde_json::json;

use crate::shared::catalog;
use crate::shared::context::Context;
use crate::shared::dialog::{expect_answer, has_terminal};
use crate::shared::failure::Failure;
use crate::shared::print::note;

/// Turns access control on or off
#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Gives the role root to the user root, and turns access control on. All nodes must be running
    Enable,
    /// Turns access control off for all keyspaces. Users and roles are kept
    Disable {
        /// Does not ask at a terminal before it opens created keyspaces
        #[arg(long)]
        yes: bool,
    },
    /// Prints whether access control is on
    Status,
}

pub async fn run(context: &Context, command: AuthCommand) -> Result<(), Failure> {
    let clerk = &context.clerk;
    match command {
        AuthCommand::Enable => {
            let grant = pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() };
            match clerk.change_auth(async |auth| auth.user_grant_role(grant.clone()).await).await {
                // After a refusal the next call is refused too, with a clearer reason.
                Ok(_) | Err(Error::ChangeRequest { .. }) => {}
                Err(error) => return Err(error.into()),
            }
            let guarded = || {
                let mut request = tonic::Request::new(pb::AuthEnableRequest {});
                let required = tonic::metadata::MetadataValue::from_static("true");
                request.metadata_mut().insert("distribkv-require-root-login", required);
                request
            };
            clerk.change_auth(async |auth| auth.auth_enable(guarded()).await).await?;
        }
        AuthCommand::Disable { yes } => {
            confirm_opening(context, yes).await?;
            clerk.change_auth(async |auth| auth.auth_disable(pb::AuthDisableRequest {}).await).await?;
        }
        AuthCommand::Status => {
            let status =
                clerk.read_auth(async |auth| auth.auth_status(pb::AuthStatusRequest {}).await).await?;
            let line = format!("access control is {}\n", if status.enabled { "on" } else { "off" });
            let json = json!({"enabled": status.enabled, "revision": status.auth_revision});
            return context.format.print(|| line, || json);
        }
    }
    context.report("OK", &json!({"succeeded": true}))
}

/// Warns that `auth disable` opens the created keyspaces. It asks only at a terminal.
async fn confirm_opening(context: &Context, is_confirmed: bool) -> Result<(), Failure> {
    let request = v1::ListKeyspacesRequest { linearizable: true, ..Default::default() };
    let created = match catalog::list_if_known(context, request).await {
        Ok(keyspaces) => keyspaces.len(),
        // The change is refused too, with its own reason.
        Err(Error::ChangeRequest { .. }) => 0,
        Err(error) => return Err(error.into()),
    };
    if created == 0 {
        return Ok(());
    }
    note(format_args!(
        "warning: without access control, any client can read, change and delete all {} keyspaces",
        created + 1
    ));
    if is_confirmed || !has_terminal() {
        return Ok(());
    }
    expect_answer("type yes", "yes")
}
