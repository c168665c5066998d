//! `kvctl watch`: prints the changes of the etcd keyspace as they happen.

use distribkv_client::keyspace::{KeyRange, Keyspace};
use distribkv_client::wire::etcdserverpb::WatchCreateRequest;
use distribkv_client::wire::mvccpb::Event;
use distribkv_client::wire::mvccpb::event::EventType;
use serde_json::Value;

use crate::args::{Format, WatchArgs};
use crate::escape::{escape, escape_argument};
use crate::failure::Failure;
use crate::keyspace::json_of_kv;
use crate::output::{self, print};

/// Runs until `--limit` events are printed, or the watch cannot continue.
pub async fn watch(
    keyspace: &Keyspace,
    range: KeyRange,
    args: &WatchArgs,
    format: Format,
) -> Result<(), Failure> {
    let request = WatchCreateRequest {
        key: range.key,
        range_end: range.range_end,
        start_revision: args.revision.unwrap_or(0),
        prev_kv: args.previous,
        ..Default::default()
    };
    let mut watcher = keyspace.watch(request).await?;
    let mut remaining = if args.limit == 0 { usize::MAX } else { args.limit };
    while remaining > 0 {
        let mut events =
            watcher.next().await.map_err(|error| Failure::Watch(watcher.next_revision(), error))?;
        events.truncate(remaining);
        remaining -= events.len();
        let lines = events.into_iter().map(|event| match format {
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
        EventType::Put => json_of_kv(&kv, output::json_of_kv),
        EventType::Delete => output::json_of_key(&kv.key).into(),
    };
    object["event"] = name_of(kind).into();
    object["revision"] = kv.mod_revision.into();
    object["previous"] = event.prev_kv.map(|previous| json_of_kv(&previous, output::json_of_kv)).into();
    object
}
