//! The command lines of etcdctl. Each becomes the command of kvctl with that function, or gets an error that
//! names the right command. Other spellings of the same command or flag are aliases of its arguments.

use std::ffi::OsString;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::commands::{Command, EndpointCommand, delete, get, health, scan, status, watch};
use crate::shared::failure::Failure;

/// The commands of etcdctl that kvctl lacks.
const COMMANDS: [(&str, &str); 9] = [
    ("lease", "use `etcdctl lease` with the same endpoints; only etcd keyspaces have leases"),
    ("lock", "use `etcdctl lock` with the same endpoints"),
    ("elect", "use `etcdctl elect` with the same endpoints"),
    ("defrag", "no defragmentation is needed: merges free the space after `kvctl compact`"),
    ("move-leader", "use `kvctl transfer etcd NODE`"),
    ("make-mirror", "use `kvctl mirror run`"),
    ("hashkv", "`kvctl status --all` prints the digest of each replica"),
    ("check", "use `loadgen`, or `etcdctl check` with the same endpoints"),
    ("downgrade", "replace the program of one node after another, as for an upgrade"),
];

/// The flags of etcdctl that kvctl lacks, or has only in some commands.
const FLAGS: [(&str, &str); 10] = [
    ("--lease", "use `etcdctl put --lease` with the same endpoints; native keys expire with --ttl"),
    ("--from-key", "`kvctl scan --start KEY` reads from a key on; etcdctl deletes and watches such a range"),
    ("--print-value-only", "`kvctl get KEY` prints only the value"),
    ("--count-only", "use `kvctl scan --keys-only --prefix KEY | wc -l`"),
    ("--consistency", "reads are linearizable, or serializable with --stale"),
    ("--sort-by", "`kvctl scan` sorts by key; use etcdctl for another order"),
    ("--order", "`kvctl scan` sorts by key; use etcdctl for another order"),
    ("--cluster", "`kvctl status` covers all nodes of the cluster"),
    ("--command-timeout", "use --timeout"),
    ("--dial-timeout", "use --timeout"),
];

/// Replaces clap's guess with the right command, if the unknown word is one of etcdctl.
pub fn with_advice(mut error: clap::Error) -> clap::Error {
    let (context, table) = match error.kind() {
        ErrorKind::InvalidSubcommand => (ContextKind::InvalidSubcommand, &COMMANDS[..]),
        ErrorKind::UnknownArgument => (ContextKind::InvalidArg, &FLAGS[..]),
        _ => return error,
    };
    let word = error.get(context).map(ToString::to_string).unwrap_or_default();
    if let Some((_, advice)) = table.iter().find(|(name, _)| *name == word) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(*advice)]));
    }
    error
}

/// Replaces a command of etcdctl with that of kvctl. Afterwards no command has both a key and a prefix.
pub fn translate(mut command: Command) -> Result<Command, Failure> {
    match &mut command {
        Command::Get(args) => move_key_to_prefix(&mut args.key, &mut args.prefix)?,
        Command::Delete(args) => move_key_to_prefix(&mut args.key, &mut args.prefix)?,
        Command::Watch(args) => move_key_to_prefix(&mut args.key, &mut args.prefix)?,
        _ => {}
    }
    Ok(match command {
        Command::Get(get::Args { end: Some(_), .. }) => {
            return Err(Failure::usage("get takes one key; use `kvctl scan --start KEY --end KEY`"));
        }
        Command::Delete(delete::Args { end: Some(_), .. })
        | Command::Watch(watch::Args { end: Some(_), .. }) => {
            return Err(Failure::usage(
                "this takes one key or --prefix; etcdctl deletes and watches a range",
            ));
        }
        Command::Get(get::Args { prefix: Some(prefix), limit, keys_only, read, escaped, .. }) => {
            let (prefix, limit) = (prefix.into_iter().next(), limit.unwrap_or(0));
            let (start, end) = (None, None);
            Command::Scan(scan::Args { prefix, start, end, limit, keys_only, read, escaped })
        }
        Command::Endpoint(EndpointCommand::Status { .. }) => Command::Status(status::Args::default()),
        Command::Endpoint(EndpointCommand::Health) => Command::Health(health::Args::default()),
        command => command,
    })
}

/// In etcdctl, `--prefix` has no value and turns KEY into a prefix.
fn move_key_to_prefix(key: &mut Option<OsString>, prefix: &mut Option<Vec<OsString>>) -> Result<(), Failure> {
    let Some(values) = prefix else { return Ok(()) };
    values.extend(key.take());
    match values.len() {
        0 => Err(Failure::usage("--prefix needs a KEY")),
        1 => Ok(()),
        _ => Err(Failure::usage("--prefix KEY cannot be used with another KEY")),
    }
}
