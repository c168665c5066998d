//! Questions on standard error.

use std::io::{self, IsTerminal as _};

use super::fault::KeyspaceFault;
use crate::output::print_to_stderr;

/// Describes the loss of data, and asks for the name of the keyspace.
pub fn confirm(name: &str, loss: String) -> Result<(), KeyspaceFault> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(KeyspaceFault::NoTerminal(loss));
    }
    print_to_stderr(&format!("kvctl: {loss}. Type its name to continue: "));
    let mut answer = String::new();
    let is_confirmed = io::stdin().read_line(&mut answer).is_ok() && answer.trim() == name;
    if is_confirmed { Ok(()) } else { Err(KeyspaceFault::NotConfirmed) }
}
