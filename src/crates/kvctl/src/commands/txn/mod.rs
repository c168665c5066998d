//! `kvctl txn`.

mod file;

use std::path::PathBuf;

use distribkv_base::input::path;
use distribkv_client::wire::v1;
use serde_json::{Value, json};

use crate::shared::context::Context;
use crate::shared::escape::escape;
use crate::shared::failure::Failure;
use crate::shared::input::read_file;
use crate::shared::json::json_of_kv;
use crate::shared::keys::apply_txn;

const TXN_HELP: &str = "\
The file is JSON. If all conditions hold, the operations in `then` are applied atomically, otherwise those \
in `otherwise`. Each of the three lists is optional. All keys must belong to the same shard: give them the \
same {tag}.

A condition has a key, one of `version`, `create_revision`, `mod_revision`, `value`, and a `comparison`: \
`equal` (default), `not_equal`, `less`, `greater`. The version and revisions of a missing key are 0. An \
operation is one of `get`, `put`, `append`, `delete`; `put` and `delete` accept \"return_previous\": true. \
A `put` with `ttl_ms` expires after that number of milliseconds. `key` and `value` contain text, \
`key_base64` and `value_base64` arbitrary bytes.

Transfer 5 from one account to another, unless one of them has changed since it was read:

  {
    \"conditions\": [
      {\"key\": \"{bank}alice\", \"mod_revision\": 17},
      {\"key\": \"{bank}bob\", \"mod_revision\": 12}
    ],
    \"then\": [
      {\"put\": {\"key\": \"{bank}alice\", \"value\": \"95\"}},
      {\"put\": {\"key\": \"{bank}bob\", \"value\": \"105\"}}
    ],
    \"otherwise\": [
      {\"get\": {\"key\": \"{bank}alice\"}},
      {\"get\": {\"key\": \"{bank}bob\"}}
    ]
  }

Acquire a lock for 30 seconds if it is free, with the transaction from standard input:

  echo '{\"conditions\": [{\"key\": \"lock\", \"version\": 0}],
         \"then\": [{\"put\": {\"key\": \"lock\", \"value\": \"me\", \"ttl_ms\": 30000}}]}' | kvctl txn -

Exit status 0: `then` was applied; 1: `otherwise` was.";

/// Applies a conditional transaction atomically
#[derive(Debug, clap::Args)]
#[command(after_long_help = TXN_HELP, after_help = "See `kvctl txn --help` for the file and examples.")]
pub struct Args {
    /// The JSON file with the transaction; - reads standard input
    #[arg(value_parser = path::parser())]
    file: PathBuf,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let invalid = |fault| Failure::usage(format!("{}: {fault}; see `kvctl txn --help`", args.file.display()));
    let request = file::parse(&read_file(&args.file)?).map_err(invalid)?;
    let v1::TxnResponse { header, succeeded, results } = apply_txn(&context.clerk, request).await?;
    let branch = if succeeded { "then" } else { "otherwise" };
    let revision = header.unwrap_or_default().revision;
    let lines: String = results.iter().map(text_of_result).collect();
    let results: Vec<_> = results.iter().map(json_of_result).collect();
    let json = json!({"succeeded": succeeded, "revision": revision, "results": results});
    let printed = context.format.print(|| format!("{branch} revision={revision}\n{lines}"), || json);
    if succeeded { printed.map_err(Failure::after_change) } else { Err(Failure::Negative) }
}

/// Formats the previous value in the line of an operation, if the response contains one.
fn previous_field(previous: Option<&v1::KeyValue>) -> String {
    previous.map_or_else(String::new, |kv| format!(" previous={}", escape(&kv.value)))
}

/// Formats the result of one operation of a transaction as a line.
fn text_of_result(result: &v1::OperationResult) -> String {
    use v1::operation_result::Result as Of;
    match &result.result {
        Some(Of::Get(v1::GetResponse { kv: Some(kv), .. })) => {
            format!("get {}\t{} mod_revision={}\n", escape(&kv.key), escape(&kv.value), kv.mod_revision)
        }
        Some(Of::Get(_)) => "get: no such key\n".to_owned(),
        Some(Of::Put(put)) => {
            format!("put version={}{}\n", put.version, previous_field(put.previous.as_ref()))
        }
        Some(Of::Append(append)) => format!("append version={} length={}\n", append.version, append.length),
        Some(Of::Delete(delete)) if delete.existed => {
            format!("delete{}\n", previous_field(delete.previous.as_ref()))
        }
        Some(Of::Delete(_)) => "delete: no such key\n".to_owned(),
        Some(Of::Txn(_)) | None => "nothing\n".to_owned(),
    }
}

/// The result of one operation of a transaction as a JSON object, with the name of the operation as the key.
fn json_of_result(result: &v1::OperationResult) -> Value {
    use v1::operation_result::Result as Of;
    match &result.result {
        Some(Of::Get(get)) => json!({"get": get.kv.as_ref().map(json_of_kv)}),
        Some(Of::Put(put)) => {
            json!({"put": {"version": put.version, "previous": put.previous.as_ref().map(json_of_kv)}})
        }
        Some(Of::Append(append)) => json!({"append": {"version": append.version, "length": append.length}}),
        Some(Of::Delete(delete)) => {
            let previous = delete.previous.as_ref().map(json_of_kv);
            json!({"delete": {"existed": delete.existed, "previous": previous}})
        }
        Some(Of::Txn(_)) | None => Value::Null,
    }
}
