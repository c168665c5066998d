//! `kvctl keyspace restore`: fills a hidden group from a snapshot, and then switches the name to it.
//!
//! Invariants:
//! - Nothing changes before the file is verified and the members are checked.
//! - Protected keys reach a cluster without access control only with `--allow-public`.
//! - With access control, a copy under another name has users only with `--with-users`.
//! - A failure or a signal drops the hidden group, unless its switch is recorded. After a `kill -9` it stays
//!   listed until `--cancel` or the next restore.

use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use distribkv_archive::source::keys::Snapshot;
use distribkv_archive::source::{Options, Source, SourceError, Wanted};
use distribkv_base::size::Size;
use distribkv_client::wire::v1::change_keyspace_request::{BeginRestore, Change, FinishRestore};
use distribkv_client::wire::v1::{KeyspaceInfo, ListKeyspacesRequest};
use distribkv_state::auth::{Policy, ROOT};
use distribkv_state::etcd_snapshot::Contents;
use serde_json::json;

use super::args::RestoreArgs;
use super::certificates::Names;
use super::limits::{add_limits, text_of_limits};
use super::nodes::Nodes;
use super::report::{Outcome, report};
use super::upload::{Upload, not_reread};
use crate::shared::catalog;
use crate::shared::catalog::explain_call;
use crate::shared::context::Context;
use crate::shared::dialog::confirm;
use crate::shared::escape::escape;
use crate::shared::failure::Failure;
use crate::shared::print::{note, start_progress};
use crate::shared::signals::Signals;

const SWITCHING: &str = "switching";
const EXISTS: &str = "exists already; --replace replaces its keys";
const UNFINISHED: &str = "has an unfinished restore; --cancel drops it, and --replace takes its place";
const ACCOUNTS_TOO_LARGE: &str = "the snapshot's users and roles exceed 64 kB, or a bcrypt cost of 14. To \
    restore only its keys, create the keyspace, and pass --replace";

const UNPROTECTED: &str = "the source may have had access control, and this cluster has none, so every \
    client could read and change the keys. Run `kvctl auth enable` first. --allow-public restores anyway. \
    Nothing was changed";
const FENCED: &str = "the source was fenced or a mirror, and would take writes after a restore, while the \
    other side of its mirror may serve too. If no other cluster serves these keys, pass --promote. Nothing \
    was changed";

pub async fn restore(context: &Context, args: &RestoreArgs, path: &Path) -> Result<(), Failure> {
    let (name, settings) = (&args.target.name, args.target.settings()?);
    let snapshot = snapshot_of(context, path, args).await?;
    let contents = &snapshot.contents;
    let mut nodes = Nodes::discover(context).await?;
    nodes.check(&args.target).await?;
    let old = catalog::find(context, name).await.map_err(explain_call)?;
    if old.as_ref().is_none_or(|it| it.group == 0)
        && !contents.policy.users.is_empty()
        && let Some(names) = Names::read(&context.clerk).await
    {
        names.check(&contents.policy)?;
    }
    match &old {
        Some(old) if !args.replace => {
            let state = if old.group == 0 { UNFINISHED } else { EXISTS };
            return Err(Failure::usage(format!("keyspace {name} {state}")));
        }
        None if Policy::default().with_accounts(1, contents.policy.accounts_of(None)).is_err() => {
            return Err(Failure::usage(ACCOUNTS_TOO_LARGE));
        }
        _ if args.dry_run => return report_dry_run(context, &nodes, args, old, contents).await,
        Some(old) => prepare_replacement(context, args, old, contents).await?,
        None => {}
    }
    let mut signals = Signals::catch();
    let begin = Change::BeginRestore(BeginRestore { revision: contents.revision.0, replace: old.is_some() });
    let staged = catalog::change(context, name, Some(settings), begin).await?.unwrap_or_default();
    let (group, keys) = (staged.staged_group, contents.key_count());
    let accounts =
        if staged.group == 0 { contents.policy.restorable_accounts(None) } else { Policy::default() };
    let filling = async {
        Upload::new(context.clerk.keyspaces(), name, group).run(&snapshot).await?;
        let finish = FinishRestore { group, keys, users: accounts.encode().into(), force: args.force };
        catalog::change(context, name, Some(settings), Change::FinishRestore(finish)).await
    };
    let filled = signals.unless_received(filling).await.unwrap_or(Err(Failure::Interrupted));
    let ending = async {
        let keyspace = match filled {
            Ok(keyspace) => keyspace,
            Err(failure) => Some(abandon(context, name, group, failure).await?),
        };
        catalog::wait_while(context, SWITCHING, keyspace).await
    };
    let unknown = catalog::unknown_outcome;
    let keyspace = signals.unless_received(ending).await.ok_or_else(|| unknown("interrupted"))??;
    let keyspace = keyspace.filter(|it| it.group == group);
    let keyspace = keyspace.ok_or_else(|| unknown("another command has deleted or replaced the keyspace"))?;
    if accounts.users.contains_key(ROOT) {
        note(
            "warning: the cluster's operator root takes the place of the snapshot's user root; give the role \
             root to another user of the keyspace",
        );
    }
    let users = (staged.group == 0).then_some(accounts.users.len());
    if !accounts.users.is_empty()
        && let Some(names) = Names::read(&context.clerk).await
    {
        names.warn(Some(&accounts));
    }
    add_limits(context, &args.target).await?;
    let outcome = Outcome::Restored { keys, leases: contents.leases.len(), users };
    // The restore is complete, so a signal ends only the wait for the members.
    match signals.unless_received(report(context, &nodes, &keyspace, outcome)).await {
        Some(result) => result,
        None => report(context, &nodes.without_members(), &keyspace, outcome).await,
    }
}

/// A replacement would take writes beside the other side of the mirror. A node knows that without a leader.
async fn refuse_mirrored(context: &Context, name: &str) -> Result<(), Failure> {
    let request = ListKeyspacesRequest { name: name.into(), linearizable: true, replicas: true };
    let listed = context.clerk.keyspaces().list(request).await.map_err(explain_call)?;
    let state = match listed.keyspaces.first().map(|keyspace| keyspace.state.as_str()) {
        Some("fenced") => "fenced",
        Some("mirror") => "a mirror",
        _ => return Ok(()),
    };
    Err(Failure::usage(format!(
        "keyspace {name} is {state}, and would take writes after a restore, while the other side of the \
         mirror may serve too. Delete it first, or run `kvctl --keyspace {name} mirror promote --force`. \
         Nothing was changed"
    )))
}

/// Verifies the source, and returns the part to restore.
async fn snapshot_of(context: &Context, path: &Path, args: &RestoreArgs) -> Result<Snapshot, Failure> {
    let prefix = args.prefix.as_deref().map(|prefix| prefix.as_bytes());
    if prefix.is_some_and(<[u8]>::is_empty) {
        return Err(Failure::usage("--prefix is empty: this would restore every key"));
    }
    let failed = |error| match error {
        SourceError::Archive(error) => Failure::from(error),
        other => Failure::usage(format!("cannot restore {other}")),
    };
    let options =
        Options { key: args.key.load()?, skip_hash_check: args.skip_hash_check, spool_dir: None, note };
    let (source, progress) = (Source::open(path, options).map_err(failed)?, start_progress());
    let on_progress = &mut |line: &dyn Fn() -> String| progress.show(line);
    let name = &args.target.name;
    let keeps_users =
        args.replace && matches!(catalog::find(context, name).await, Ok(Some(old)) if old.group != 0);
    if keeps_users {
        refuse_mirrored(context, name).await?;
    }
    let is_protected =
        context.clerk.keyspace().has_access_control().await.map_err(explain_call)? == Some(true);
    let needs_public_source = !is_protected && !args.allow_public;
    let takes_users = prefix.is_none() && !keeps_users;
    let needs_users = takes_users || needs_public_source;
    // A keyspace is replaced with another one's keys only if the command names both.
    let wanted = Wanted { name, takes_only_one: !args.replace, needs_users, needs_public_source };
    let (mut snapshot, origin) = source.keyspace(&args.point, wanted, on_progress).await.map_err(failed)?;
    let contents = &mut snapshot.contents;
    if needs_public_source && (contents.policy.is_enabled() || contents.may_have_lost_protection()) {
        return Err(Failure::usage(UNPROTECTED));
    }
    // The clients of the source know only its name, so they do not reach a copy with another one.
    if contents.is_fenced && !args.promote && origin.as_ref().is_none_or(|origin| origin == name) {
        return Err(Failure::usage(FENCED));
    }
    let is_copy = takes_users && is_protected && origin.as_ref() != Some(name);
    choose_users(&mut contents.policy, args, is_copy);
    if let Some(prefix) = prefix {
        snapshot.retain_prefix(prefix).map_err(not_reread)?;
        if snapshot.contents.key_count() == 0 {
            let text = format!("no key of the snapshot has the prefix {}", escape(prefix));
            return Err(Failure::usage(format!("{text}. Nothing was changed")));
        }
    }
    Ok(snapshot)
}

/// The users of a copy may have been deleted since, or have lost their permissions.
fn choose_users(accounts: &mut Policy, args: &RestoreArgs, is_copy: bool) {
    for user in &args.without_user {
        if accounts.users.remove(user).is_none() {
            note(format_args!("warning: --without-user {user:?}: the source has no such user"));
        }
    }
    accounts.remove_root_without_password();
    if is_copy && !args.with_users && !accounts.users.is_empty() {
        let count = accounts.users.len();
        note(format_args!(
            "only operators can use the keyspace; --with-users restores the source's {count} users"
        ));
        *accounts = Policy::default();
    }
}

async fn report_dry_run(
    context: &Context,
    nodes: &Nodes,
    args: &RestoreArgs,
    old: Option<KeyspaceInfo>,
    contents: &Contents,
) -> Result<(), Failure> {
    let (name, given) = (&args.target.name, args.target.settings()?);
    let replaces = old.as_ref().is_some_and(|it| it.group != 0);
    let kept = old.and_then(|it| it.settings).unwrap_or_default();
    // 0 removes a setting.
    let port = given.port.or(kept.port).filter(|it| *it != 0);
    let quota = given.quota_bytes.or(kept.quota_bytes).filter(|it| *it != 0);
    let given = args.target.limits().unwrap_or_default();
    let kept = nodes.rate_limits(None).await.keyspaces.remove(name).unwrap_or_default();
    let call_rate = given.calls_per_second.or(kept.calls_per_second).filter(|it| *it != 0);
    let byte_rate = given.bytes_per_second.or(kept.bytes_per_second).filter(|it| *it != 0);
    let weight = given.weight.or(kept.weight).filter(|it| *it != 0);
    let (keys, leases) = (contents.key_count(), contents.leases.len());
    let (verb, users) = if replaces { ("replace", 0) } else { ("create", contents.policy.users.len()) };
    let mut text = format!("dry run: would {verb} keyspace {name}: {keys} keys, {leases} leases, ");
    text += &if replaces { "its present users".into() } else { format!("{users} users") };
    text.extend(port.map(|port| format!(", port {port}")));
    text.extend(quota.map(|bytes| format!(", quota {}", Size(bytes))));
    text.extend(text_of_limits(call_rate, byte_rate, weight).map(|limits| format!(", {limits}")));
    context.report(
        &format!("{text}. Nothing was changed"),
        &json!({"result": "dry_run", "name": name, "replaces": replaces, "keys": keys, "leases": leases,
                "users": users, "port": port, "quota_bytes": quota,
                "calls_per_second": call_rate, "bytes_per_second": byte_rate, "weight": weight}),
    )
}

/// Gets the consent to replace a keyspace, and completes the switch of an earlier restore.
async fn prepare_replacement(
    context: &Context,
    args: &RestoreArgs,
    old: &KeyspaceInfo,
    contents: &Contents,
) -> Result<(), Failure> {
    let name = &old.name;
    if !args.yes {
        let keys = contents.key_count();
        let loss = format!("this replaces all keys of keyspace {name} with {keys} keys of the snapshot");
        confirm(&loss, "its name", name)?;
    }
    if args.force && old.state == SWITCHING {
        let finish = FinishRestore { group: old.staged_group, force: true, ..Default::default() };
        return catalog::change(context, name, None, Change::FinishRestore(finish)).await.map(drop);
    }
    catalog::wait_while(context, SWITCHING, Some(old.clone())).await.map(drop)
}

/// Drops the hidden group after a failure. Returns the keyspace if its switch was recorded after all.
async fn abandon(
    context: &Context,
    name: &str,
    group: u32,
    failure: Failure,
) -> Result<KeyspaceInfo, Failure> {
    match catalog::change(context, name, None, Change::CancelRestore(group)).await {
        Ok(Some(keyspace)) if [keyspace.group, keyspace.staged_group].contains(&group) => Ok(keyspace),
        Ok(_) => {
            note("the restore is cancelled, and has changed nothing");
            Err(failure)
        }
        Err(_) => {
            note(failure);
            let advice =
                format!("if the restore is unfinished, run `kvctl keyspace restore {name} --cancel`");
            Err(catalog::unknown_outcome(&advice))
        }
    }
}

pub async fn cancel(context: &Context, name: &str) -> Result<(), Failure> {
    let group = catalog::existing(context, name).await?.staged_group;
    let after = catalog::change(context, name, None, Change::CancelRestore(group)).await?;
    if let Some(kept) = after.filter(|it| group == 0 || [it.group, it.staged_group].contains(&group)) {
        let text = format!("keyspace {name} is {}: it has no restore that can be cancelled", kept.state);
        return Err(Failure::usage(text));
    }
    context.report(
        &format!("cancelled the restore of keyspace {name}"),
        &json!({"result": "cancelled", "name": name}),
    )
}
