//! The rate limits and the weight of a keyspace.

use distribkv_base::size::Size;
use distribkv_client::Error;
use distribkv_client::wire::v1::SetRateLimitsRequest;

use super::args::Configured;
use crate::shared::context::Context;
use crate::shared::failure::{Failure, last_attempt};

/// Sets the rate limits that a command names, if any.
pub async fn set_limits(context: &Context, target: &Configured) -> Result<(), Error> {
    let Some(limits) = target.limits() else { return Ok(()) };
    let request = SetRateLimitsRequest { keyspace: target.name.clone(), limits: Some(limits) };
    context.clerk.keyspaces().set_rate_limits(request).await
}

/// Like [`set_limits`], after the command has made another change.
pub async fn add_limits(context: &Context, target: &Configured) -> Result<(), Failure> {
    let Err(error) = set_limits(context, target).await else { return Ok(()) };
    Err(Failure::unknown(format!(
        "keyspace {0} has every change but its rate limits, which may not be set: {1}. Set them with \
         `kvctl keyspace update {0}`",
        target.name,
        last_attempt(&error)
    )))
}

/// `None`: there is neither a rate limit nor a weight.
pub fn text_of_limits(calls: Option<u64>, bytes: Option<u64>, weight: Option<u32>) -> Option<String> {
    let parts = [
        calls.map(|calls| format!("{calls} calls/s")),
        bytes.map(|bytes| format!("{}/s", Size(bytes))),
        weight.map(|weight| format!("weight {weight}")),
    ];
    parts.into_iter().flatten().reduce(|first, second| format!("{first}, {second}"))
}
