//! `kvctl user`.

use std::io::{self, IsTerminal as _};

use clap::Subcommand;
use distribkv_base::input::password;
use distribkv_client::wire::authpb;
use distribkv_client::wire::etcdserverpb as pb;
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::values::Named;

/// Manages users
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Creates a user. Asks for the password, or reads it from standard input if that is not a terminal
    Add {
        /// The user, as NAME or NAME:PASSWORD
        name: String,
        /// The user logs in only by a client certificate with the common name NAME
        #[arg(long)]
        no_password: bool,
    },
    /// Deletes a user
    Delete(Named),
    /// Prints the roles of a user
    Get(Named),
    /// Prints all users
    List,
    /// Sets the password of a user as `user add` does, and invalidates the user's tokens
    Passwd(Named),
    /// Gives a role to a user
    GrantRole(Membership),
    /// Takes a role from a user
    RevokeRole(Membership),
}

#[derive(Debug, clap::Args)]
pub struct Membership {
    /// The user
    name: String,
    /// The role
    role: String,
}

pub async fn run(context: &Context, command: UserCommand) -> Result<(), Failure> {
    let clerk = &context.clerk;
    match command {
        UserCommand::Add { name, no_password } => {
            let (name, password) = if no_password { (name, String::new()) } else { with_new_password(name)? };
            if !no_password {
                distribkv_state::auth::check_password(&password).map_err(Failure::usage)?;
            }
            let options = Some(authpb::UserAddOptions { no_password });
            let request = pb::AuthUserAddRequest { name, password, options, ..Default::default() };
            clerk.change_auth(async |auth| auth.user_add(request.clone()).await).await?;
        }
        UserCommand::Delete(Named { name }) => {
            let request = pb::AuthUserDeleteRequest { name };
            clerk.change_auth(async |auth| auth.user_delete(request.clone()).await).await?;
        }
        UserCommand::Passwd(Named { name }) => {
            let (name, password) = with_new_password(name)?;
            let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            clerk.change_auth(async |auth| auth.user_change_password(request.clone()).await).await?;
        }
        UserCommand::GrantRole(Membership { name, role }) => {
            let request = pb::AuthUserGrantRoleRequest { user: name, role };
            clerk.change_auth(async |auth| auth.user_grant_role(request.clone()).await).await?;
        }
        UserCommand::RevokeRole(Membership { name, role }) => {
            let request = pb::AuthUserRevokeRoleRequest { name, role };
            clerk.change_auth(async |auth| auth.user_revoke_role(request.clone()).await).await?;
        }
        UserCommand::Get(Named { name }) => {
            let request = pb::AuthUserGetRequest { name };
            let user = clerk.read_auth(async |auth| auth.user_get(request.clone()).await).await?;
            return context.format.print_names("roles", &user.roles);
        }
        UserCommand::List => {
            let list = clerk.read_auth(async |auth| auth.user_list(pb::AuthUserListRequest {}).await).await?;
            return context.format.print_names("users", &list.users);
        }
    }
    context.report("OK", &json!({"succeeded": true}))
}

/// Splits `NAME:PASSWORD`, or reads the password of `NAME`.
fn with_new_password(name: String) -> Result<(String, String), Failure> {
    if let Some((name, password)) = name.split_once(':') {
        return Ok((name.into(), password.into()));
    }
    let unreadable = |error| Failure::usage(format!("cannot read the new password: {error}"));
    if !io::stdin().is_terminal() {
        let line = password::first_line(io::stdin()).map_err(unreadable)?;
        // The input may be a file with a byte-order mark.
        return Ok((name, line.trim_start_matches('\u{feff}').into()));
    }
    let password = password::prompt(&format!("New password of {name}: ")).map_err(unreadable)?;
    match password == password::prompt("Repeat it: ").map_err(unreadable)? {
        true => Ok((name, password)),
        false => Err(Failure::usage("the two passwords differ")),
    }
}
