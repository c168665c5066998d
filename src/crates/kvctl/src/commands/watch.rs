//! `kvctl watch`: prints the changes of the etcd keyspace as they happen.

use std::ffi::OsString;

use bytes::Bytes;
use distribkv_client::keyspace::KeyRange;
use distribkv_client::wire::etcdserverpb::WatchCreateRequest;
use distribkv_client::wire::mvccpb::Event;
use distribkv_client::wire::mvccpb::event::EventType;
use serde_json::Value;

use crate::shared::context::Context;
use crate::shared::escape::{escape, escape_argument};
use crate::shared::failure::Failure;
use crate::shared::hint;
use crate::shared::input::bytes_of;
use crate::shared::json::{json_of_etcd_kv, json_of_key, json_of_kv};
use crate::shared::print::{Format, print};

/// Prints the changes of keys in an etcd keyspace as they happen
///
/// Each line has the revision, `put` or `delete`, the key and the value, separated by tabs and escaped as
/// in `kvctl scan`. If a node fails, the watch continues on another one without losing or repeating an
/// event. The exit status is 1 if the next events are compacted, 2 if the endpoints have another
/// cluster now, and 3 after --timeout without a node.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The key [default: all keys]
    pub key: Option<OsString>,
    /// The end of a range in etcdctl. The error names the right command
    #[arg(hide = true)]
    pub end: Option<OsString>,
    /// All keys with this prefix
    #[arg(long, value_name = "KEY", num_args = 0..=1)]
    pub prefix: Option<Vec<OsString>>,
    /// Starts with the changes of this revision [default: the next one]
    #[arg(long, alias = "rev", value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Also prints the previous values
    #[arg(long, alias = "prev-kv")]
    previous: bool,
    /// Ends after this number of events; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    limit: usize,
    /// KEY is escaped as in the output of `kvctl scan`
    #[arg(long)]
    escaped: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let range = match args.key.clone() {
        Some(key) if key.is_empty() => {
            return Err(Failure::usage("the key is empty; without a key, watch prints all changes"));
        }
        Some(key) => KeyRange { key: bytes_of(key, args.escaped)?, range_end: Bytes::new() },
        None => {
            KeyRange::of_prefix(&bytes_of(args.prefix.iter().flatten().cloned().collect(), args.escaped)?)
        }
    };
    hint::during_watch(context, watch(context, range, &args)).await
}

/// Runs until `--limit` events are printed, or the watch cannot continue.
async fn watch(context: &Context, range: KeyRange, args: &Args) -> Result<(), Failure> {
    let request = WatchCreateRequest {
        key: range.key,
        range_end: range.range_end,
        start_revision: args.revision.unwrap_or(0),
        prev_kv: args.previous,
        ..Default::default()
    };
    let mut watcher = context.clerk.keyspace().watch(request).await?;
    let mut remaining = if args.limit == 0 { usize::MAX } else { args.limit };
    while remaining > 0 {
        let mut events =
            watcher.next().await.map_err(|error| Failure::of_watch(watcher.next_revision(), error))?;
        events.truncate(remaining);
        remaining -= events.len();
        let lines = events.into_iter().map(|event| match context.format {
            Format::Text => text_of(event),
            Format::Json => format!("{}\n", json_of(event)),
        });
        print(&lines.collect::<String>())?;
    }
    Ok(())
}

fn name_of(kind: EventType) -> &'static str {
    match kind {
        EventType::Put => "put",
        EventType::Delete => "delete",
    }
}

fn text_of(event: Event) -> String {
    let (kind, kv) = (event.r#type(), event.kv.unwrap_or_default());
    let mut columns = vec![kv.mod_revision.to_string(), name_of(kind).to_owned(), escape_argument(&kv.key)];
    columns.extend((kind == EventType::Put).then(|| escape_argument(&kv.value)));
    columns.extend(event.prev_kv.map(|previous| format!("previous={}", escape(&previous.value))));
    columns.join("\t") + "\n"
}

fn json_of(event: Event) -> Value {
    let (kind, kv) = (event.r#type(), event.kv.unwrap_or_default());
    let mut object = match kind {
        EventType::Put => json_of_etcd_kv(&kv, json_of_kv),
        EventType::Delete => json_of_key(&kv.key).into(),
    };
    object["event"] = name_of(kind).into();
    object["revision"] = kv.mod_revision.into();
    object["previous"] = event.prev_kv.map(|previous| json_of_etcd_kv(&previous, json_of_kv)).into();
    object
}
