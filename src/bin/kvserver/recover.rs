//! The flag `--recover`, messages about a lost data directory, and the command that recovers its node.

use distribkv::host::exit::Exit;
use distribkv::host::exit::code::{DAMAGED, LISTED_ELSEWHERE, LOST_STATE};
use distribkv::host::start::settings::Sources;
use distribkv_base::ids::ClusterId;
use distribkv_base::input::text::shell_word;
use distribkv_env::os::time::unix_time_ms;
use distribkv_log::{LostDirectory, RecoveredAt};

/// Removed from the command: `kvserver local` sets this flag, and its process may have exited.
const PARENT_FLAG: &str = "die-with-parent";
/// Added to the command.
const RECOVER_FLAG: &str = "recover";
/// Replaces the command in a deployment that cannot give a flag to a single node, such as the Helm chart.
const ADVICE_VARIABLE: &str = "DISTRIBKV_RECOVERY_ADVICE";

/// The declaration that the data directory is lost, with the current time, if `--recover` is given.
pub fn declaration(sources: &Sources) -> Result<Option<LostDirectory>, String> {
    let at = RecoveredAt(unix_time_ms().max(1));
    sources.parsed(RECOVER_FLAG, |id| match (id.to_str(), u64::from_str_radix(&id.to_string_lossy(), 16)) {
        (Some("true"), _) => Ok(LostDirectory { at, cluster: None }),
        (_, Ok(id)) => Ok(LostDirectory { at, cluster: Some(ClusterId(id)) }),
        (_, Err(_)) => Err(format!("invalid value {id:?}: a cluster id has 16 hexadecimal digits")),
    })
}

/// The deployment's procedure, as the end of a message.
fn procedure() -> Option<String> {
    let text = std::env::var(ADVICE_VARIABLE).ok().filter(|text| !text.is_empty())?;
    Some(format!("To recover this node: {text}"))
}

/// The text of an exit, with the remedy if this may be a restored node that has lost its directory.
pub fn exit_text(exit: &Exit) -> String {
    let Some(ClusterId(others)) = exit.cluster_of_others() else { return exit.to_string() };
    let remedy =
        procedure().map_or_else(|| format!(" with --{RECOVER_FLAG}={others:016x}"), |it| format!(". {it}"));
    format!("{exit}. If this is a restored node whose directory is lost for good, recover it{remedy}")
}

/// Adds the remedy to the exit of a node whose data directory is lost or damaged.
pub fn with_remedy(exit: Exit) -> Exit {
    let remedy = match (exit.code(), procedure()) {
        (LOST_STATE | DAMAGED | LISTED_ELSEWHERE, Some(procedure)) => procedure,
        (LOST_STATE, None) => {
            let args = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
            format!("If the directory is lost for good, recover this node with: {}", command(args))
        }
        _ => return exit,
    };
    Exit::Message { code: exit.code(), text: format!("{exit}. {remedy}") }
}

/// Turns the command line of this process into one that recovers its node.
fn command(args: impl Iterator<Item = String>) -> String {
    let is_flag = |word: &String, flag| {
        let name = word.split_once('=').map_or(word.as_str(), |(name, _)| name);
        name.starts_with('-') && name.trim_start_matches('-') == flag
    };
    let words = args.filter(|word| !is_flag(word, PARENT_FLAG) && !is_flag(word, RECOVER_FLAG));
    let words: Vec<String> = words.map(|word| shell_word(&word).into_owned()).collect();
    words.join(" ") + " --" + RECOVER_FLAG
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recovery_command_is_the_own_command_with_one_more_flag() {
        let command_of = |words: &str| command(words.split('|').map(Into::into));
        let quoted = command_of("./kvserver|--id|3|--peers|a:1,b:2|--data-dir|/my data/it's");
        assert_eq!(quoted, "./kvserver --id 3 --peers a:1,b:2 --data-dir '/my data/it'\\''s' --recover");
        assert_eq!(command_of("kvserver|--die-with-parent=7|-recover"), "kvserver --recover");
        assert_eq!(command_of("kvserver|"), "kvserver '' --recover");
    }
}
