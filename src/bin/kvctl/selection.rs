//! Selects the keyspace of a command, from `--keyspace` and its variable.

use std::ffi::OsString;

use clap::ValueEnum as _;

use crate::args::{Command, KeyspaceName};
use crate::failure::Failure;
use crate::output::note;

pub const KEYSPACE_VARIABLE: &str = "KVCTL_KEYSPACE";

/// The keyspaces in which a command works.
enum Scope {
    Any { default: KeyspaceName },
    Only(KeyspaceName),
    Cluster,
}

fn scope_of(command: &Command) -> Scope {
    match command {
        Command::Put { .. } | Command::Get { .. } | Command::Delete { .. } | Command::Scan { .. } => {
            Scope::Any { default: KeyspaceName::Native }
        }
        Command::Usage(args) if !args.watch => Scope::Any { default: KeyspaceName::Etcd },
        Command::Append { .. } | Command::Txn { .. } => Scope::Only(KeyspaceName::Native),
        Command::Watch(_) | Command::ImportEtcd(_) | Command::Usage(_) => Scope::Only(KeyspaceName::Etcd),
        _ => Scope::Cluster,
    }
}

/// The keyspace of a command, if it uses one. A command without a choice refuses a flag that names another
/// keyspace. The variable is set for a whole shell, so it stops only writes that the next `get` would miss.
pub fn select(
    command: &Command,
    flag: Option<KeyspaceName>,
    variable: Option<OsString>,
) -> Result<Option<KeyspaceName>, Failure> {
    match (scope_of(command), flag) {
        (Scope::Cluster, _) => Ok(None),
        (Scope::Only(only), Some(flag)) if flag != only => Err(Failure::OnlyInKeyspace(only.name())),
        (_, Some(flag)) => Ok(Some(flag)),
        (Scope::Any { default }, None) => Ok(parse(variable)?.or(Some(default))),
        (Scope::Only(only), None) => {
            if matches!(parse(variable), Ok(Some(other)) if other != only) {
                let name = only.name();
                if only == KeyspaceName::Native {
                    return Err(Failure::OnlyInKeyspace(name));
                }
                note(format_args!("ignoring {KEYSPACE_VARIABLE}: this command uses the {name} keyspace"));
            }
            Ok(Some(only))
        }
    }
}

/// An empty variable counts as unset.
fn parse(variable: Option<OsString>) -> Result<Option<KeyspaceName>, Failure> {
    match variable.unwrap_or_default().to_string_lossy().trim() {
        "" => Ok(None),
        name => KeyspaceName::from_str(name, false).map(Some).map_err(|_| Failure::NoKeyspace(name.into())),
    }
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches as _;

    use super::*;
    use crate::args::{Args, parser};
    use KeyspaceName::{Etcd, Native};

    #[test]
    fn the_flag_overrides_the_variable_and_no_write_goes_to_the_other_keyspace() {
        for (line, variable, expected) in [
            ("get k", "", Ok(Some(Native))),
            ("get k", "etcd", Ok(Some(Etcd))),
            ("get k", "ectd", Err(2)),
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
            ("watch", "ectd", Ok(Some(Etcd))),
            ("status", "ectd", Ok(None)),
            ("member list --keyspace etcd", "", Ok(None)),
        ] {
            let matches = parser().no_binary_name(true).try_get_matches_from(line.split(' ')).expect(line);
            let args = Args::from_arg_matches(&matches).expect(line);
            let selected = select(&args.command, args.keyspace, Some(variable.into()));
            assert_eq!(selected.map_err(|failure| failure.code()), expected, "{line} with {variable:?}");
        }
    }
}
