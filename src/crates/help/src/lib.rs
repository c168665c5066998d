//! Shell completions and man pages, generated from the parser of a program.
//!
//! Each program accepts `--completions SHELL` and `--man-pages DIRECTORY` as its first argument. They have a
//! parser of their own, because the program's parser would demand a subcommand or other flags.

use std::io::{self, Write};
use std::path::PathBuf;
use std::{env, fs, process};

use clap::{Command, Parser};
use clap_complete::Shell;

#[derive(Parser)]
#[group(required = true, multiple = false)]
struct Request {
    /// Print the completion script for this shell
    #[arg(long, value_name = "SHELL")]
    completions: Option<Shell>,
    /// Write a man page for the program and each subcommand into this directory
    #[arg(long, value_name = "DIRECTORY")]
    man_pages: Option<PathBuf>,
}

/// Generates the completions or the man pages and exits, if the command line requests them. The exit code is
/// 1 if they cannot be written, and 2 for an invalid request.
pub fn generate_if_requested(program: &'static str, parser: impl FnOnce() -> Command) {
    let first = env::args_os().nth(1).unwrap_or_default();
    if !is_request(&first.to_string_lossy()) {
        return;
    }
    if let Err(error) = generate(Request::parse(), parser().name(program), &mut io::stdout()) {
        // If this fails too, only the exit code remains.
        let _ = writeln!(io::stderr(), "{program}: {error}");
        process::exit(1);
    }
    process::exit(0);
}

fn is_request(argument: &str) -> bool {
    matches!(argument.split('=').next(), Some("--completions" | "--man-pages"))
}

fn generate(request: Request, mut parser: Command, stdout: &mut dyn Write) -> Result<(), String> {
    if let Some(shell) = request.completions {
        // The generator panics if a write fails, so it gets a buffer.
        let mut script = Vec::new();
        let program = parser.get_name().to_owned();
        clap_complete::generate(shell, &mut parser, program, &mut script);
        stdout.write_all(&script).map_err(|error| format!("cannot print the completions: {error}"))?;
    }
    if let Some(directory) = request.man_pages {
        fs::create_dir_all(&directory)
            .and_then(|()| clap_mangen::generate_to(parser, &directory))
            .map_err(|error| format!("cannot write the man pages to {}: {error}", directory.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    fn run(arguments: [&str; 2]) -> Result<String, String> {
        assert!(is_request(arguments[0]));
        let request = Request::try_parse_from(["tool", arguments[0], arguments[1]]).expect("a valid request");
        let parser = Command::new("tool").subcommand(Command::new("put").arg(Arg::new("ttl").long("ttl")));
        let mut stdout = Vec::new();
        generate(request, parser, &mut stdout)?;
        Ok(String::from_utf8(stdout).expect("text"))
    }

    #[test]
    fn completions_have_the_flags_of_subcommands() {
        for shell in ["bash", "fish", "zsh"] {
            assert!(run(["--completions", shell]).expect("a script").contains("ttl"), "{shell}");
        }
    }

    #[test]
    fn each_subcommand_gets_a_man_page() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let pages = format!("{}/man/man1", dir.path().display());
        assert_eq!(run(["--man-pages", &pages]).as_deref(), Ok(""));
        assert!(fs::read_to_string(format!("{pages}/tool-put.1")).expect("a page").contains(r"\-\-ttl"));

        let file = format!("{pages}/tool.1");
        assert!(run(["--man-pages", &file]).expect_err("a file is in the way").contains(&file));
    }

    #[test]
    fn other_arguments_are_left_to_the_program() {
        assert!(is_request("--completions=bash"));
        assert!(!["", "put", "--completions-file", "--endpoints=--man-pages"].into_iter().any(is_request));
    }
}
