//! `kvctl auth`, `kvctl user` and `kvctl role`, and the credentials of `--user`.

use std::io::{self, IsTerminal as _};

use bytes::Bytes;
use distribkv_base::input::password;
use distribkv_client::wire::authpb::{self, permission};
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_client::{Clerk, Credentials, Error, range_of_prefix};
use distribkv_state::auth::ROOT;
use distribkv_state::mvcc::KeyRange;
use serde_json::{Value, json};

use crate::access_args::{
    AccessCommand, AuthCommand, Keys, Membership, Named, Permission, RoleCommand, UserCommand,
};
use crate::args::Format;
use crate::commands::bytes_of;
use crate::escape::escape;
use crate::failure::Failure;
use crate::keyspaces::{Admin, confirm_opening};
use crate::output::{json_of_key, print, print_json, put_bytes};

/// The credentials of the flag, or else of the environment.
pub fn credentials(flag: Option<String>) -> Result<Option<Credentials>, Failure> {
    let Some(user) = flag.or_else(|| std::env::var("KVCTL_USER").ok().filter(|user| !user.is_empty())) else {
        return Ok(None);
    };
    let (name, password) = password::of_user(&user, "KVCTL_PASSWORD").map_err(Failure::Password)?;
    Ok(Some(Credentials::new(name, password)))
}

/// The result of a command.
enum Outcome {
    Changed,
    Read { lines: Vec<String>, json: Value },
}

impl Outcome {
    fn of_names(field: &str, names: &[String]) -> Self {
        Self::Read {
            lines: names.iter().map(|name| escape(name.as_bytes())).collect(),
            json: json!({field: names}),
        }
    }
}

pub async fn run(admin: &Admin, command: AccessCommand) -> Result<(), Failure> {
    let (clerk, format) = (&admin.clerk, admin.format);
    if let AccessCommand::Auth(AuthCommand::Disable { yes }) = command {
        confirm_opening(admin, yes).await?;
    }
    let outcome = match command {
        AccessCommand::Auth(command) => auth(clerk, command).await?,
        AccessCommand::User(command) => user(clerk, command).await?,
        AccessCommand::Role(command) => role(clerk, command).await?,
    };
    match (outcome, format) {
        (Outcome::Changed, _) => {
            format.print(|| "OK\n".to_owned(), || json!({"succeeded": true})).map_err(Failure::after_change)
        }
        (Outcome::Read { lines, .. }, Format::Text) => {
            lines.iter().try_for_each(|line| print(&format!("{line}\n")))
        }
        (Outcome::Read { json, .. }, Format::Json) => print_json(&json),
    }
}

async fn auth(clerk: &Clerk, command: AuthCommand) -> Result<Outcome, Failure> {
    match command {
        AuthCommand::Enable => {
            let grant = UserCommand::GrantRole(Membership { name: ROOT.into(), role: ROOT.into() });
            match user(clerk, grant).await {
                // After a refusal the next call is refused too, with a clearer reason.
                Ok(_) | Err(Failure::Client(Error::ChangeRequest { .. })) => {}
                Err(failure) => return Err(failure),
            }
            let guarded = || {
                let mut request = tonic::Request::new(pb::AuthEnableRequest {});
                request.metadata_mut().insert(
                    "distribkv-require-root-login",
                    tonic::metadata::MetadataValue::from_static("true"),
                );
                request
            };
            clerk.change_auth(async |auth| auth.auth_enable(guarded()).await).await?;
        }
        AuthCommand::Disable { .. } => {
            clerk.change_auth(async |auth| auth.auth_disable(pb::AuthDisableRequest {}).await).await?;
        }
        AuthCommand::Status => {
            let status =
                clerk.read_auth(async |auth| auth.auth_status(pb::AuthStatusRequest {}).await).await?;
            let line = format!("access control is {}", if status.enabled { "on" } else { "off" });
            let json = json!({"enabled": status.enabled, "revision": status.auth_revision});
            return Ok(Outcome::Read { lines: vec![line], json });
        }
    }
    Ok(Outcome::Changed)
}

async fn user(clerk: &Clerk, command: UserCommand) -> Result<Outcome, Failure> {
    match command {
        UserCommand::Add { name, no_password } => {
            let (name, password) = if no_password { (name, String::new()) } else { with_new_password(name)? };
            if !no_password {
                distribkv_state::auth::check_password(&password).map_err(Failure::Password)?;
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
            return Ok(Outcome::of_names("roles", &user.roles));
        }
        UserCommand::List => {
            let list = clerk.read_auth(async |auth| auth.user_list(pb::AuthUserListRequest {}).await).await?;
            return Ok(Outcome::of_names("users", &list.users));
        }
    }
    Ok(Outcome::Changed)
}

async fn role(clerk: &Clerk, command: RoleCommand) -> Result<Outcome, Failure> {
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
            let (lines, objects): (_, Vec<_>) = role.perm.iter().map(describe).unzip();
            return Ok(Outcome::Read { lines, json: json!({"permissions": objects}) });
        }
        RoleCommand::List => {
            let list = clerk.read_auth(async |auth| auth.role_list(pb::AuthRoleListRequest {}).await).await?;
            return Ok(Outcome::of_names("roles", &list.roles));
        }
    }
    Ok(Outcome::Changed)
}

/// Splits `NAME:PASSWORD`, or reads the password of `NAME`.
fn with_new_password(name: String) -> Result<(String, String), Failure> {
    if let Some((name, password)) = name.split_once(':') {
        return Ok((name.into(), password.into()));
    }
    let unreadable = |error| Failure::Password(format!("cannot read the new password: {error}"));
    if !io::stdin().is_terminal() {
        let line = password::first_line(io::stdin()).map_err(unreadable)?;
        // The input may be a file with a byte-order mark.
        return Ok((name, line.trim_start_matches('\u{feff}').into()));
    }
    let password = password::prompt(&format!("New password of {name}: ")).map_err(unreadable)?;
    match password == password::prompt("Repeat it: ").map_err(unreadable)? {
        true => Ok((name, password)),
        false => Err(Failure::Password("the two passwords differ".into())),
    }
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
    (format!("{kind}\t{}{rest}", escape(&granted.key)), object.into())
}
