//! The limit on open files, which the connections of `--clients` easily exceed.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::args::Settings;

/// Files of the supervisor, the audit, the watchers and the reports.
const FILES_RESERVED: u64 = 64;
/// Files of an engine's runtime and timer.
const FILES_PER_THREAD: u64 = 8;

/// With `--clients`, raises the soft limit to the hard one. Fails if the clients still cannot connect to this
/// many addresses.
pub fn reserve(settings: &Settings, addresses: usize) -> io::Result<()> {
    let Some(clients) = settings.clients else { return Ok(()) };
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let is_raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok();
    let limit = if is_raised { maximum } else { current };
    let per_client = (addresses * settings.connections) as u64;
    let needed = clients as u64 * per_client + FILES_RESERVED + FILES_PER_THREAD * settings.threads as u64;
    match limit {
        Some(limit) if limit < needed => Err(io::Error::other(format!(
            "--clients {clients} with {per_client} connection(s) each needs {needed} open files, but the \
             limit is {limit}: raise it (ulimit -n), or use fewer clients"
        ))),
        Some(_) | None => Ok(()),
    }
}
