//! Questions on standard error.

use std::io::{self, IsTerminal as _};

use distribkv_client::Error;
use distribkv_client::wire::v1::ListKeyspacesRequest;

use super::admin::Admin;
use super::fault::KeyspaceFault;
use crate::failure::Failure;
use crate::output::{note, print_to_stderr};

/// Describes the loss of data, and asks for the name of the keyspace.
pub fn confirm(name: &str, loss: String) -> Result<(), KeyspaceFault> {
    if !has_terminal() {
        return Err(KeyspaceFault::NoTerminal(loss));
    }
    print_to_stderr(&format!("kvctl: {loss}. Type its name to continue: "));
    expect_answer(name)
}

/// Describes an effect, and asks for a yes.
pub fn confirm_yes(effect: String) -> Result<(), KeyspaceFault> {
    if !has_terminal() {
        return Err(KeyspaceFault::NoTerminal(effect));
    }
    print_to_stderr(&format!("kvctl: {effect}. Type yes to continue: "));
    expect_answer("yes")
}

/// Warns that `auth disable` opens the created keyspaces. It asks only at a terminal.
pub async fn confirm_opening(admin: &Admin, is_confirmed: bool) -> Result<(), Failure> {
    let request = ListKeyspacesRequest { linearizable: true, ..Default::default() };
    let created = match admin.list_if_known(request).await {
        Ok(keyspaces) => keyspaces.len(),
        // The change is refused too, with its own reason.
        Err(Error::ChangeRequest { .. }) => 0,
        Err(error) => return Err(error.into()),
    };
    if created == 0 {
        return Ok(());
    }
    note(format_args!(
        "warning: without access control, any client can read, change and delete all {} keyspaces",
        created + 1
    ));
    if is_confirmed || !has_terminal() {
        return Ok(());
    }
    print_to_stderr("kvctl: type yes to continue: ");
    Ok(expect_answer("yes")?)
}

fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

fn expect_answer(expected: &str) -> Result<(), KeyspaceFault> {
    let mut answer = String::new();
    let is_confirmed = io::stdin().read_line(&mut answer).is_ok() && answer.trim() == expected;
    if is_confirmed { Ok(()) } else { Err(KeyspaceFault::NotConfirmed) }
}
