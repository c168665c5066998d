//! The calls that list and change the created keyspaces.

use std::time::{Duration, Instant};

use distribkv_client::Error;
use distribkv_client::wire::v1::change_keyspace_request::Change;
use distribkv_client::wire::v1::{
    ChangeKeyspaceRequest, KeyspaceInfo, KeyspaceSettings, ListKeyspacesRequest,
};

use super::context::Context;
use super::failure::{Failure, last_attempt};
use super::print::note;

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub async fn find(context: &Context, name: &str) -> Result<Option<KeyspaceInfo>, Error> {
    let request = ListKeyspacesRequest { name: name.into(), linearizable: true, replicas: false };
    Ok(context.clerk.keyspaces().list(request).await?.keyspaces.pop())
}

pub async fn existing(context: &Context, name: &str) -> Result<KeyspaceInfo, Failure> {
    find(context, name).await.map_err(explain_call)?.ok_or_else(|| no_keyspace(name))
}

/// Does not spend the timeout on servers that lack the call. They have no created keyspaces.
pub async fn list_if_known(
    context: &Context,
    request: ListKeyspacesRequest,
) -> Result<Vec<KeyspaceInfo>, Error> {
    let listed = match context.clerk.with_timeout(PROBE_TIMEOUT).keyspaces().list(request.clone()).await {
        Err(error) if !error.is_unknown_call() => context.clerk.keyspaces().list(request).await,
        listed => listed,
    };
    match listed {
        Err(error) if error.is_unknown_call() => Ok(Vec::new()),
        listed => Ok(listed?.keyspaces),
    }
}

pub async fn change(
    context: &Context,
    name: &str,
    settings: Option<KeyspaceSettings>,
    change: Change,
) -> Result<Option<KeyspaceInfo>, Failure> {
    let request = ChangeKeyspaceRequest { name: name.into(), settings, request_id: 0, change: Some(change) };
    context.clerk.keyspaces().change(request).await.map_err(explain_call)
}

/// Waits until a keyspace has left a state that needs its leader.
pub async fn wait_while(
    context: &Context,
    state: &str,
    mut keyspace: Option<KeyspaceInfo>,
) -> Result<Option<KeyspaceInfo>, Failure> {
    let Some(name) = keyspace.as_ref().filter(|it| it.state == state).map(|it| it.name.clone()) else {
        return Ok(keyspace);
    };
    note(format_args!("waiting for the leader of keyspace {name}"));
    let until = Instant::now() + context.timeout;
    while keyspace.as_ref().is_some_and(|it| it.state == state) {
        if Instant::now() >= until {
            return Err(Failure::unknown(format!(
                "keyspace {name} is still {state}, which continues as soon as it has a leader. If most of \
                 its replicas are lost for good, repeat the command with --force"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        keyspace = find(context, &name).await.map_err(|error| unknown_outcome(&last_attempt(&error)))?;
    }
    Ok(keyspace)
}

/// Explains the error of a call that manages keyspaces.
pub fn explain_call(error: Error) -> Failure {
    match &error {
        Error::TryAgain { last: Some(last) } if error.is_unknown_call() => Failure::usage(format!(
            "{} runs a version without keyspaces: upgrade it first. Nothing was changed",
            last.address
        )),
        Error::ChangeRequest { last } => Failure::refused(&last.detail),
        Error::CheckOutcome { .. } => unknown_outcome(&last_attempt(&error)),
        _ => error.into(),
    }
}

pub fn unknown_outcome(reason: &str) -> Failure {
    Failure::unknown(format!("the outcome is not known: {reason}; see `kvctl keyspace list`"))
}

pub fn no_keyspace(name: &str) -> Failure {
    Failure::usage(format!("there is no keyspace {name}; see `kvctl keyspace list`"))
}
