//! The help of every subcommand lists its own flags first, and none that it refuses.

use std::process::Command;

use crate::processes::{KVCTL, KVSERVER};

struct Help {
    /// The subcommand, such as `member add`.
    name: String,
    flags: Vec<String>,
}

/// The help of a command, followed by those of all commands below it.
fn walk(program: &str, name: &str) -> Vec<Help> {
    let output =
        Command::new(program).args(name.split_whitespace()).arg("-h").output().expect("it was built");
    assert!(output.status.success(), "{name}: {output:?}");
    let text = String::from_utf8(output.stdout).expect("text");
    let first_word = |line: &str| line.split([' ', '[']).next().unwrap_or_default().to_owned();
    let flags = text.lines().filter_map(|line| line.strip_prefix("      --")).map(first_word).collect();
    let mut all = vec![Help { name: name.trim().to_owned(), flags }];
    let commands = text.lines().skip_while(|line| *line != "Commands:").skip(1);
    for command in commands.map_while(|line| line.strip_prefix("  ")).map(first_word) {
        if !command.is_empty() && command != "help" {
            all.extend(walk(program, &format!("{name} {command}")));
        }
    }
    all
}

impl Help {
    fn lists(&self, flag: &str) -> bool {
        self.flags.iter().any(|listed| listed == flag)
    }

    fn assert_own_flags_precede(&self, shared: &Self) {
        assert!(self.flags.is_sorted_by_key(|flag| shared.lists(flag)), "{}: {:?}", self.name, self.flags);
    }
}

#[test]
fn kvctl_lists_own_flags_first_and_the_keyspace_only_with_a_choice() {
    let all = walk(KVCTL, "");
    assert!(all.iter().any(|help| help.name == "member add" && help.lists("learner")));
    for help in &all[1..] {
        help.assert_own_flags_precede(&all[0]);
        assert!(help.lists("endpoints"), "{}", help.name);
    }
    let with_keyspace = all[1..].iter().filter(|help| help.lists("keyspace")).map(|help| &help.name);
    let mut commands = Vec::from_iter(with_keyspace.filter_map(|name| name.split(' ').next()));
    commands.dedup();
    assert_eq!(
        commands.join(" "),
        "put get delete scan export import watch usage import-etcd mirror alarm compact health \
         archive user role"
    );
}

#[test]
fn kvserver_lists_own_flags_first_and_none_that_only_a_start_uses() {
    let all = walk(KVSERVER, "");
    assert!(all.iter().any(|help| help.name == "restore" && help.lists("peers") && !help.lists("join")));
    for help in &all[1..] {
        assert!(help.flags.len() <= 30, "{}: {:?}", help.name, help.flags);
        // The other commands do not take the flags of a node.
        if help.lists("peers") {
            help.assert_own_flags_precede(&all[0]);
        }
        for flag in ["recover", "reset-root-password"] {
            assert!(all[0].lists(flag) && !help.lists(flag), "{}: --{flag}", help.name);
        }
    }
}

#[test]
fn the_last_paragraph_of_the_help_is_wrapped_once() {
    let mut command = Command::new(KVSERVER);
    let output = command.arg("--help").env("COLUMNS", "80").output().expect("it was built");
    let text = String::from_utf8(output.stdout).expect("text");
    let lines: Vec<_> = text.trim_end().rsplit("\n\n").next().expect("a paragraph").lines().collect();
    assert!(lines.len() > 2 && lines[..lines.len() - 1].iter().all(|line| line.len() > 60), "{lines:#?}");
}

#[test]
fn the_version_is_the_second_word_and_only_the_long_flag_adds_the_commit() {
    let is_checkout = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(".git").exists();
    let has_commit = is_checkout
        && Command::new("git").args(["rev-parse", "HEAD"]).output().is_ok_and(|it| it.status.success());
    for program in [KVCTL, KVSERVER] {
        let [short, long] = ["-V", "--version"].map(|flag| {
            String::from_utf8(Command::new(program).arg(flag).output().expect("it was built").stdout)
                .expect("text")
        });
        assert_eq!(Vec::from_iter(short.split_whitespace().skip(1)), [env!("CARGO_PKG_VERSION")]);
        let commit = long.strip_prefix(short.trim_end()).expect(&long);
        assert!(!has_commit || (commit.starts_with(" (") && commit.ends_with(")\n")), "{long}");
    }
}
