//! The whole command line, and its help.

use clap::{CommandFactory as _, Parser};

use crate::commands::Command;
use crate::shared::connection::GlobalArgs;

/// The commands that work in more than one keyspace.
const COMMANDS_WITH_KEYSPACE: &str =
    "mirror put get delete scan export import watch usage import-etcd health user role archive alarm compact";

// Each paragraph is one line, which clap wraps to the width of the terminal.
const AFTER_HELP: &str = "\
Keys and values are arbitrary bytes and are used exactly as given. The value `-` is read from standard \
input. `--` ends the flags, so that a key or value can start with a dash: kvctl put -- -k -v

`kvctl scan` escapes a backslash as \\\\, a tab as \\t, a newline as \\n, and a lone - and bytes that are \
not printable UTF-8 as \\xNN. The other commands accept this form with --escaped, so every printed key and \
value can be used as an argument.

With --output json, each result is one JSON object per line. Bytes that are valid UTF-8 are in the fields \
`key` and `value`; other bytes are base64-encoded, in `key_base64` and `value_base64`.

TLS is on with https:// in an endpoint, or with --cacert, --cert or --key unless the endpoints have http://. \
KVCTL_CACERT, KVCTL_CERT and KVCTL_KEY replace missing flags.

Exit status:
  0  success
  1  negative result: key not found, comparison failed, `otherwise` applied, a node not serving
  2  invalid command line or request, or access denied
  3  nothing was executed: cluster unreachable, overloaded, or its disks full
  4  unknown outcome, or it could not be printed: the change was made, or may still be made

Examples:
  kvctl put greeting hello
  kvctl get greeting
  kvctl put --if-mod-revision 0 lock me      (only if the key does not exist)
  kvctl put session/7 alice --ttl 30m
  kvctl increment visits
  tar c . | kvctl put backup -
  kvctl scan --prefix user/ --limit 10
  kvctl scan --keys-only | while IFS= read -r key; do kvctl get --escaped -- \"$key\"; done
  kvctl export users.jsonl --prefix user/
  kvctl delete --prefix user/
  kvctl import users.jsonl
  kvctl --keyspace etcd put config/mode fast
  kvctl keyspace create team-a --port 2381 --quota 2GiB
  kvctl watch --prefix config/
  kvctl usage /registry/ --depth 1
  kvctl cert create --dir certs --node kv1.example --client root
  kvctl backup monday.kvbackup
  kvctl archive run s3://backups/prod --all-keyspaces
  kvctl --endpoints 10.0.0.1:10001,10.0.0.2:10001 status";

/// The command-line client of distribKV
#[derive(Debug, Parser)]
#[command(name = "kvctl", version, after_help = AFTER_HELP, max_term_width = 110)]
pub struct Args {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

/// The parser of [`Args`]. Every command parses `--keyspace`, but only those with a choice list it.
pub fn parser() -> clap::Command {
    let parser = Args::command();
    let keyspace = parser.get_arguments().find(|arg| arg.get_id() == "keyspace");
    let hidden = keyspace.expect("it is a field of Args").clone().hide(true);
    parser.mut_subcommands(|command| {
        let has_choice = COMMANDS_WITH_KEYSPACE.split(' ').any(|name| name == command.get_name());
        // A command's own argument replaces the global one with the same id.
        if has_choice { command } else { command.arg(&hidden) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        parser().debug_assert();
    }
}
