//! `kvctl role`.

use std::ffi::OsString;

use bytes::Bytes;
use clap::{Subcommand, ValueEnum};
use distribkv_client::range_of_prefix;
use distribkv_client::wire::authpb::{self, permission};
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_state::mvcc::KeyRange;
use serde_json::{Value, json};

use crate::shared::context::Context;
use crate::shared::escape::escape;
use crate::shared::failure::Failure;
use crate::shared::input::bytes_of;
use crate::shared::json::{json_of_key, put_bytes};
use crate::shared::values::Named;

/// Manages roles and their permissions
#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Creates a role without permissions
    Add(Named),
    /// Deletes a role, and takes it from all users
    Delete(Named),
    /// Prints the permissions of a role, with the keys escaped as by `kvctl scan`
    Get(Named),
    /// Prints all roles
    List,
    /// Permits reading or writing keys. A role of the keyspace etcd also applies to native keys
    GrantPermission {
        /// The role
        role: String,
        /// The permitted operations
        permission: Permission,
        #[command(flatten)]
        keys: Keys,
    },
    /// Removes a permission. The keys must be given as they were granted
    RevokePermission {
        /// The role
        role: String,
        #[command(flatten)]
        keys: Keys,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Permission {
    Read,
    Write,
    Readwrite,
}

#[derive(Debug, clap::Args)]
pub struct Keys {
    /// The key, or the first key of the range
    #[arg(value_name = "KEY")]
    start: OsString,
    /// End of the range, exclusive
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    end: Option<OsString>,
    /// All keys that start with KEY; with an empty KEY, all keys
    #[arg(long, conflicts_with = "from_key")]
    prefix: bool,
    /// KEY and all keys after it
    #[arg(long)]
    from_key: bool,
    /// KEY and END are escaped as in the output of `kvctl role get`
    #[arg(long)]
    escaped: bool,
}

pub async fn run(context: &Context, command: RoleCommand) -> Result<(), Failure> {
    let clerk = &context.clerk;
    match command {
        RoleCommand::Add(Named { name }) => {
            let request = pb::AuthRoleAddRequest { name };
            clerk.change_auth(async |auth| auth.role_add(request.clone()).await).await?;
        }
        RoleCommand::Delete(Named { name }) => {
            let request = pb::AuthRoleDeleteRequest { role: name };
            clerk.change_auth(async |auth| auth.role_delete(request.clone()).await).await?;
        }
        RoleCommand::GrantPermission { role, permission, keys } => {
            let kind = match permission {
                Permission::Read => permission::Type::Read,
                Permission::Write => permission::Type::Write,
                Permission::Readwrite => permission::Type::Readwrite,
            };
            let KeyRange { key, end } = range_of(keys)?;
            let perm = Some(authpb::Permission { perm_type: kind.into(), key, range_end: end });
            let request = pb::AuthRoleGrantPermissionRequest { name: role, perm };
            clerk.change_auth(async |auth| auth.role_grant_permission(request.clone()).await).await?;
        }
        RoleCommand::RevokePermission { role, keys } => {
            let KeyRange { key, end } = range_of(keys)?;
            let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end: end };
            clerk.change_auth(async |auth| auth.role_revoke_permission(request.clone()).await).await?;
        }
        RoleCommand::Get(Named { name }) => {
            let request = pb::AuthRoleGetRequest { role: name };
            let role = clerk.read_auth(async |auth| auth.role_get(request.clone()).await).await?;
            let (lines, objects): (String, Vec<_>) = role.perm.iter().map(describe).unzip();
            return context.format.print(|| lines, || json!({"permissions": objects}));
        }
        RoleCommand::List => {
            let list = clerk.read_auth(async |auth| auth.role_list(pb::AuthRoleListRequest {}).await).await?;
            return context.format.print_names("roles", &list.roles);
        }
    }
    context.report("OK", &json!({"succeeded": true}))
}

fn range_of(keys: Keys) -> Result<KeyRange, Failure> {
    let key = bytes_of(keys.start, keys.escaped)?;
    if !keys.prefix && !keys.from_key {
        return Ok(KeyRange { key, end: bytes_of(keys.end.unwrap_or_default(), keys.escaped)? });
    }
    let end = if keys.prefix { range_of_prefix(&key).1 } else { Bytes::new() };
    // A zero byte stands for the first key, and for no end.
    let or_zero = |bound: Bytes| if bound.is_empty() { Bytes::from_static(&[0]) } else { bound };
    Ok(KeyRange { key: or_zero(key), end: or_zero(end) })
}

/// A permission as the arguments that grant it, and as JSON.
fn describe(granted: &authpb::Permission) -> (String, Value) {
    let kind = granted.perm_type().as_str_name().to_lowercase();
    let rest = match &granted.range_end[..] {
        [] => String::new(),
        [0] => "\t--from-key".into(),
        end if range_of_prefix(&granted.key).1 == end => "\t--prefix".into(),
        end => format!("\t{}", escape(end)),
    };
    let mut object = json_of_key(&granted.key);
    put_bytes(&mut object, "range_end", &granted.range_end);
    object.insert("permission".into(), kind.as_str().into());
    (format!("{kind}\t{}{rest}\n", escape(&granted.key)), object.into())
}
