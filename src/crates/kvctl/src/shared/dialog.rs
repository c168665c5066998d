//! Questions on standard error.

use std::io::{self, IsTerminal as _};

use super::failure::Failure;
use super::print::print_to_stderr;

/// Describes an effect, and asks for an answer, which the question calls `label`.
pub fn confirm(effect: &str, label: &str, expected: &str) -> Result<(), Failure> {
    if !has_terminal() {
        let advice = "There is no terminal to ask for confirmation: pass --yes";
        return Err(Failure::usage(format!("{effect}. {advice}. Nothing was changed")));
    }
    expect_answer(&format!("{effect}. Type {label}"), expected)
}

pub fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

pub fn expect_answer(request: &str, expected: &str) -> Result<(), Failure> {
    print_to_stderr(&format!("kvctl: {request} to continue: "));
    let mut answer = String::new();
    let is_confirmed = io::stdin().read_line(&mut answer).is_ok() && answer.trim() == expected;
    if is_confirmed { Ok(()) } else { Err(Failure::usage("not confirmed, nothing was changed")) }
}
