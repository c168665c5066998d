//! Passwords from the command line, the environment, the terminal or a file. Errors never quote them.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write as _};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

/// The most bytes that are read. Nodes refuse passwords that are nearly as long.
const LINE_BYTES_MAX: u64 = 4096;

/// Returns name and password for `--user NAME[:PASSWORD]`. A missing password comes from the environment
/// variable, or else from a prompt.
///
/// # Errors
/// The name is empty, or there is no password and no terminal.
pub fn of_user(user: &str, variable: &str) -> Result<(String, String), String> {
    let (name, given) =
        user.split_once(':').map_or((user, None), |(name, rest)| (name, Some(rest.to_owned())));
    if name.is_empty() {
        return Err("--user: the name is empty".into());
    }
    let password = match given.or_else(|| std::env::var(variable).ok().filter(|value| !value.is_empty())) {
        Some(password) => password,
        None => prompt(&format!("Password of {name}: ")).map_err(|error| {
            format!("--user {name}: cannot ask for the password on the terminal: {error}; set {variable}")
        })?,
    };
    Ok((name.to_owned(), password))
}

/// Asks on the controlling terminal, without echo. Standard input stays free for data.
///
/// # Errors
/// The process has no terminal, or the input is not UTF-8.
pub fn prompt(question: &str) -> io::Result<String> {
    let mut terminal = File::options().read(true).write(true).open("/dev/tty")?;
    let original = tcgetattr(&terminal)?;
    let mut silent = original.clone();
    silent.local_modes = (silent.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
    tcsetattr(&terminal, OptionalActions::Now, &silent)?;
    let password = terminal.write_all(question.as_bytes()).and_then(|()| first_line(&terminal));
    tcsetattr(&terminal, OptionalActions::Now, &original)?;
    password
}

/// Reads one line, without its line ending.
///
/// # Errors
/// The read fails, or the line is not UTF-8.
pub fn first_line(input: impl Read) -> io::Result<String> {
    BufReader::new(input.take(LINE_BYTES_MAX)).lines().next().unwrap_or_else(|| Ok(String::new()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_keep_colons_and_spaces() {
        assert_eq!(of_user("a:b:c ", "PATH"), Ok(("a".into(), "b:c ".into())));
        assert!(of_user(":b", "PATH").is_err());
        assert_eq!(first_line(&b" a b \r\nnext"[..]).expect("valid text"), " a b ");
    }
}
