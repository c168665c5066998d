//! `kvctl increment`: adds to a counter. The doc comments of the arguments are the help texts.

use std::ffi::OsString;
use std::time::Duration;

use distribkv_client::{Clerk, Error, ErrorKind};
use distribkv_state::kv::Limits;
use serde_json::json;

use crate::args::Format;
use crate::commands::bytes_of;
use crate::failure::Failure;
use crate::output::revision_of;
use crate::values;

#[derive(Debug, clap::Args)]
pub struct IncrementArgs {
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

pub async fn run(clerk: &Clerk, format: Format, args: IncrementArgs) -> Result<(), Failure> {
    let key = bytes_of(args.key, args.escaped)?.to_vec();
    let result = match args.ttl {
        Some(ttl) => clerk.increment_with_ttl(key.clone(), args.amount, ttl).await,
        None => clerk.increment(key.clone(), args.amount).await,
    };
    let response = result.map_err(|error| failure_of(error, key, args.amount))?;
    let (revision, version, value) =
        (revision_of(response.header.as_ref()), response.version, response.value);
    format.report(
        Ok(()),
        || format!("ok revision={revision} version={version} value={value}\n"),
        // The value is text, as in the output of `get`. Many JSON parsers would round a number of 64 bits.
        || json!({"revision": revision, "version": version, "value": value.to_string()}),
    )
}

fn failure_of(error: Error, key: Vec<u8>, amount: i64) -> Failure {
    // The length of the key is the other limit that this call can exceed.
    let is_valid_key = (1..=Limits::DEFAULT.key_bytes_max).contains(&key.len());
    match error.kind() {
        ErrorKind::NotAnInteger => Failure::NotAnInteger(key),
        ErrorKind::LimitExceeded if is_valid_key => Failure::Overflow(key, amount),
        _ => error.into(),
    }
}
