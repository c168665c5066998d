//! Selects the keyspace of a command, from `--keyspace` and its variable.

use std::ffi::OsString;

use crate::commands::archive::args::ArchiveCommand;
use crate::commands::auth::AuthCommand;
use crate::commands::{Command, get, scan};
use crate::shared::failure::Failure;
use crate::shared::print::note;
use crate::shared::values::KeyspaceName::{Created, Etcd, Native};
use crate::shared::values::{KEYSPACE_VARIABLE, KeyspaceName};

/// The keyspaces in which a command works.
enum Scope {
    Any {
        default: KeyspaceName,
    },
    Native,
    AnyEtcd,
    /// The native keyspace shares the users of `etcd`.
    Users,
    /// The nodes or the archive as a whole, unless the flag names a keyspace.
    Optional,
    /// The command includes whichever keyspace is named.
    All,
    Cluster,
    /// It could be mistaken for a command on one keyspace, and exposes or affects all of them.
    Guarded {
        advice: &'static str,
    },
}

fn scope_of(command: &Command) -> Scope {
    match command {
        Command::Put(_)
        | Command::Get(_)
        | Command::Delete(_)
        | Command::Scan(_)
        | Command::Export(_)
        | Command::Import(_) => Scope::Any { default: Native },
        Command::Usage(args) if !args.watch => Scope::Any { default: Etcd },
        Command::Append(_) | Command::Txn(_) | Command::Increment(_) | Command::Ttl(_) => Scope::Native,
        Command::Watch(_)
        | Command::ImportEtcd(_)
        | Command::Mirror(_)
        | Command::Usage(_)
        | Command::Alarm(_)
        | Command::Compact(_) => Scope::AnyEtcd,
        Command::Auth(AuthCommand::Enable | AuthCommand::Disable { .. }) => {
            Scope::Guarded { advice: "access control is on or off for all keyspaces together" }
        }
        Command::Auth(_) | Command::User(_) | Command::Role(_) => Scope::Users,
        Command::Backup(_) => Scope::Guarded { advice: "`kvctl keyspace backup` saves one keyspace" },
        Command::Archive(ArchiveCommand::Run(args)) if args.all_keyspaces => {
            Scope::Guarded { advice: "--all-keyspaces saves every keyspace" }
        }
        Command::Archive(ArchiveCommand::Run(_) | ArchiveCommand::Forget { .. }) => Scope::AnyEtcd,
        Command::Health(_) | Command::Archive(_) => Scope::Optional,
        Command::Snapshot(args) if args.shards.is_empty() => Scope::All,
        _ => Scope::Cluster,
    }
}

/// The keyspace of a command, if it uses one. A command without a choice refuses a flag that names another
/// keyspace. The variable is set for a whole shell, so it stops only commands whose effect would surprise.
pub fn select(
    command: &Command,
    flag: Option<KeyspaceName>,
    variable: Option<OsString>,
) -> Result<Option<KeyspaceName>, Failure> {
    let is_flag = flag.is_some();
    let named = if is_flag { Ok(flag) } else { parse(variable) };
    let only_in = |name| Failure::usage(format!("this command works only with --keyspace {name}"));
    match (scope_of(command), named) {
        (Scope::Any { default }, named) => Ok(named?.or(Some(default))),
        (Scope::Native, Ok(Some(Etcd | Created(_)))) => Err(only_in("native")),
        (Scope::Native, _) => Ok(Some(Native)),
        (Scope::AnyEtcd, Ok(Some(Native))) if is_flag => Err(only_in("etcd, or a created one")),
        (Scope::AnyEtcd, Ok(Some(Native))) => {
            note(format_args!("ignoring {KEYSPACE_VARIABLE}: this command uses the etcd keyspace"));
            Ok(Some(Etcd))
        }
        (Scope::AnyEtcd | Scope::Users, named) => Ok(named?.or(Some(Etcd))),
        (Scope::Optional, named) if is_flag => named,
        (Scope::Cluster, Ok(Some(Created(_)))) if is_flag => {
            Err(Failure::usage("--keyspace does not apply to this command: leave it out"))
        }
        (Scope::Guarded { advice }, Ok(Some(Created(name)))) => Err(Failure::usage(format!(
            "this command concerns the whole cluster, not only keyspace {name}: {advice}. To run it anyway, \
             leave out --keyspace and unset {KEYSPACE_VARIABLE}"
        ))),
        (Scope::Optional | Scope::All | Scope::Cluster | Scope::Guarded { .. }, _) => Ok(None),
    }
}

/// Refuses a flag that the selected keyspace cannot serve.
pub fn check_flags(command: &Command, keyspace: &KeyspaceName) -> Result<(), Failure> {
    match command {
        Command::Get(get::Args { read, .. }) | Command::Scan(scan::Args { read, .. })
            if read.revision > 0 && *keyspace == Native =>
        {
            Err(Failure::usage("native keys have no history; a revision needs --keyspace etcd"))
        }
        Command::Put(args) if args.ttl.is_some() && *keyspace != Native => {
            Err(Failure::usage("--ttl needs --keyspace native; etcd keys use `etcdctl put --lease`"))
        }
        _ => Ok(()),
    }
}

/// An empty variable counts as unset.
fn parse(variable: Option<OsString>) -> Result<Option<KeyspaceName>, Failure> {
    match variable.unwrap_or_default().to_string_lossy().trim() {
        "" => Ok(None),
        name => KeyspaceName::parse(name)
            .map(Some)
            .map_err(|rule| Failure::usage(format!("{KEYSPACE_VARIABLE} {name:?}: {rule}"))),
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;
    use crate::cli::{Args, parser};

    #[test]
    fn the_flag_overrides_the_variable_and_no_write_goes_to_the_other_keyspace() {
        for (line, variable, expected) in [
            ("get k", "", Ok(Some(Native))),
            ("get k", "etcd", Ok(Some(Etcd))),
            ("get k", "A", Err(2)),
            ("get k", "a", Ok(Some(Created("a".into())))),
            ("user list", "a", Ok(Some(Created("a".into())))),
            ("user list", "A", Err(2)),
            ("auth disable", "a", Err(2)),
            ("backup f", "a", Err(2)),
            ("backup f --keyspace etcd", "a", Ok(None)),
            ("keyspace list", "a", Ok(None)),
            ("health", "a", Ok(None)),
            ("status --keyspace a", "", Err(2)),
            ("get k --keyspace native", "etcd", Ok(Some(Native))),
            ("--keyspace etcd get k", "ectd", Ok(Some(Etcd))),
            ("usage", " ", Ok(Some(Etcd))),
            ("usage", "native", Ok(Some(Native))),
            ("usage --watch", "native", Ok(Some(Etcd))),
            ("usage --watch --keyspace native", "", Err(2)),
            ("append k v", "etcd", Err(2)),
            ("append k v --keyspace native", "etcd", Ok(Some(Native))),
            ("append k v --keyspace etcd", "", Err(2)),
            ("--keyspace etcd txn -", "", Err(2)),
            ("watch", "a", Ok(Some(Created("a".into())))),
            ("status", "ectd", Ok(None)),
            ("member list --keyspace etcd", "", Ok(None)),
        ] {
            let matches = parser().no_binary_name(true).try_get_matches_from(line.split(' ')).expect(line);
            let args = Args::from_arg_matches(&matches).expect(line);
            let selected = select(&args.command, args.global.keyspace, Some(variable.into()));
            assert_eq!(selected.map_err(|failure| failure.code()), expected, "{line} with {variable:?}");
        }
    }
}
