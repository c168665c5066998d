//! `kvctl increment`: adds to a counter.

use std::ffi::OsString;
use std::time::Duration;

use distribkv_client::wire::v1;
use distribkv_client::{Error, ErrorKind};
use distribkv_state::kv::Limits;
use serde_json::json;

use crate::shared::context::Context;
use crate::shared::escape::escape;
use crate::shared::failure::Failure;
use crate::shared::input::bytes_of;
use crate::shared::values;

/// Adds to a counter exactly once, and prints the sum
///
/// The value is a signed 64-bit integer in decimal, and a missing key counts as 0. An existing key keeps
/// its time to live. Another value or an overflow changes nothing, and the exit status is 2.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key
    key: OsString,
    /// The integer to add; a negative one, such as -5, subtracts
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    amount: i64,
    /// The time to live if this creates the key: 500ms, 30s, 1h30m, 7d, or a number of seconds
    #[arg(long, value_parser = values::ttl, value_name = "TIME", allow_hyphen_values = true)]
    ttl: Option<Duration>,
    /// KEY is escaped as in the output of `kvctl scan`
    #[arg(long)]
    escaped: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let key = bytes_of(args.key, args.escaped)?.to_vec();
    let result = match args.ttl {
        Some(ttl) => context.clerk.increment_with_ttl(key.clone(), args.amount, ttl).await,
        None => context.clerk.increment(key.clone(), args.amount).await,
    };
    let response = result.map_err(|error| failure_of(error, &key, args.amount))?;
    let v1::IncrementResponse { header, version, value, .. } = response;
    let revision = header.unwrap_or_default().revision;
    // The value is text, as in the output of `get`. Many JSON parsers would round a number of 64 bits.
    let json = json!({"revision": revision, "version": version, "value": value.to_string()});
    context.report(&format!("ok revision={revision} version={version} value={value}"), &json)
}

fn failure_of(error: Error, key: &[u8], amount: i64) -> Failure {
    // The length of the key is the other limit that this call can exceed.
    let is_valid_key = (1..=Limits::DEFAULT.key_bytes_max).contains(&key.len());
    let key = escape(key);
    let cause = match error.kind() {
        ErrorKind::NotAnInteger => format!("the value of {key} is not a decimal 64-bit integer"),
        ErrorKind::LimitExceeded if is_valid_key => {
            format!("adding {amount} to {key} would overflow a 64-bit integer")
        }
        _ => return error.into(),
    };
    Failure::usage(format!("nothing was changed: {cause}"))
}
