//! `kvctl archive list`. It reads only the names of the objects, and the markers.

use std::path::Path;

use distribkv_archive::ArchiveError;
use distribkv_archive::ambiguity::selected_object;
use distribkv_archive::history::History;
use distribkv_archive::marker::Markers;
use distribkv_archive::native_backups::NativeBackups;
use distribkv_archive::retention::{Retentions, text_of};
use distribkv_archive::store::{Listed, Store};
use distribkv_archive::thinning::Thinning;
use distribkv_archive::time::Time;
use distribkv_archive::timeline::{Timeline, keyspaces_in, timelines_in};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::size::Size;
use serde_json::json;

use super::native_log::{Continued, continued_bases};
use crate::shared::backup_target::EXTENSION;
use crate::shared::escape::escape;
use crate::shared::failure::Failure;
use crate::shared::print::{Format, note, print, print_json};
use crate::shared::table::Table;

/// A span or a gap.
struct Row {
    kind: &'static str,
    revisions: [u64; 2],
    times: [Time; 2],
}

/// The keyspaces of an archive and the backups beside them, or only one keyspace.
pub async fn contents_of(
    store: &Store,
    only: Option<&str>,
) -> Result<(Vec<String>, Vec<Listed>), ArchiveError> {
    let url = store.url_of("");
    if let Some(name) = only {
        if timelines_in(store, name).await?.is_empty() {
            return Err(ArchiveError::no_point(format!("{url} has no keyspace {name}")));
        }
        return Ok((vec![name.into()], Vec::new()));
    }
    let keyspaces = keyspaces_in(store).await?;
    let (_, mut backups) = store.children("").await?;
    backups.retain(|it| [EXTENSION, ".backup", ".db"].iter().any(|end| it.name.ends_with(end)));
    backups.sort_by_key(|it| it.written);
    if keyspaces.is_empty() && backups.is_empty() {
        return Err(ArchiveError::no_point(format!(
            "{url} has no archive and no backup: name the URL of `kvctl archive run`, not a folder above or \
             in it"
        )));
    }
    Ok((keyspaces, backups))
}

pub async fn list(url: &Path, native: bool, only: Option<&str>, format: Format) -> Result<(), Failure> {
    let store = Store::open(url)?.with_retries(note);
    // A URL that a restore would refuse must not look healthy here.
    selected_object(&store).await?;
    if native {
        return list_native(&store, format).await;
    }
    let (keyspaces, backups) = contents_of(&store, only).await?;
    let (markers, retentions) = (Markers::read(&store).await?, Retentions::read(&store).await?);
    let mut objects = Vec::new();
    let mut spans = Table::new(&[
        "KEYSPACE",
        "TIMELINE",
        "KIND",
        "FROM",
        "TO",
        "REVISIONS",
        "SNAPSHOTS",
        "SIZE",
        "RETENTION",
        "NATIVE KEYS",
    ]);
    for keyspace in &keyspaces {
        let retention = retentions.of(keyspace);
        for History { dated: timeline, .. } in History::list_all(&store, keyspace, &markers).await? {
            let backups = NativeBackups::list(&store, keyspace, timeline.id).await?;
            let newest = timeline.newest();
            let continued = continued_bases(&store, timeline.id, &backups, &markers).await?;
            for Row { kind, revisions: [first, last], times } in rows_of(&timeline) {
                let is_within = |revision| (first..=last).contains(&revision);
                let snapshots =
                    timeline.snapshots.iter().filter(|it| is_within(it.0.revision)).map(|it| it.1);
                let events = timeline.events.iter().filter(|it| is_within(it.0.last)).map(|it| it.1);
                let (count, bytes) = (snapshots.clone().count(), snapshots.chain(events).sum::<u64>());
                let (id, [from, to]) = (timeline.id.to_string(), times.map(|it| it.to_string()));
                let until = (last < newest.revision).then_some(times[1]);
                let of_entries = continued.iter().filter(|it| until.is_none_or(|end| it.backup.end <= end));
                let of_entries = of_entries.map(|it| until.unwrap_or(it.time()).min(it.time())).max();
                let native = backups.select(until, newest.time.max(Time::now())).map(|it| it.time);
                let native = native.max(of_entries).map(|it| it.to_string());
                objects.push(
                    json!({"kind": kind, "keyspace": keyspace, "timeline": id, "from": from, "to": to,
                    "first_revision": first, "last_revision": last, "snapshots": count, "bytes": bytes,
                    "retention_seconds": retention.map(|it| it.as_secs()), "native_keys": native}),
                );
                spans.row(vec![
                    keyspace.clone(),
                    id,
                    kind.into(),
                    from,
                    to,
                    format!("{first}-{last}"),
                    count.to_string(),
                    Size(bytes).to_string(),
                    retention.map_or("unknown".into(), text_of),
                    native.unwrap_or("-".into()),
                ]);
            }
        }
    }
    let mut files = Table::new(&["BACKUP", "WRITTEN", "SIZE"]);
    for Listed { name, bytes, written } in &backups {
        let (url, written) = (store.url_of(name), written.to_string());
        objects.push(json!({"kind": "backup", "url": url, "written": written, "bytes": bytes}));
        files.row(vec![escape(url.as_bytes()), written, Size(*bytes).to_string()]);
    }
    let tables = [(spans, keyspaces.len()), (files, backups.len())].into_iter().filter(|(_, rows)| *rows > 0);
    format.print_rows(&tables.map(|(table, _)| table.render()).collect::<Vec<_>>().join("\n"), objects)
}

/// `kvctl archive list --native`.
async fn list_native(store: &Store, format: Format) -> Result<(), Failure> {
    contents_of(store, Some(DEFAULT_NAME)).await?;
    let thinning = Thinning::read(store).await?.map(|it| it.to_string());
    let markers = Markers::read(store).await?;
    let mut table =
        Table::new(&["TIMELINE", "NAME", "FROM", "TO", "SIZE", "THINNING", "ENTRIES TO", "ENTRIES"]);
    for id in timelines_in(store, DEFAULT_NAME).await? {
        let backups = NativeBackups::list(store, DEFAULT_NAME, id).await?;
        let continued = continued_bases(store, id, &backups, &markers).await?;
        for (number, backup) in (1..).zip(&backups.all) {
            let (id, name) = (id.to_string(), backup.name().to_owned());
            // The last row shows the newest point, from which `--elapsed` counts.
            let newest = continued.last().filter(|_| number == backups.all.len()).map(Continued::time);
            let [from, to, end] = [backup.time, backup.end.max(newest.unwrap_or_default()), backup.end]
                .map(|it| it.to_string());
            let thinning = if backup.is_additional() { thinning.clone() } else { None };
            let entries = continued.iter().find(|it| it.backup.path == backup.path);
            let (entries_to, entry_bytes) = entries.map(|it| (it.time().to_string(), it.bytes())).unzip();
            if format == Format::Json {
                print_json(&json!({"kind": "native", "timeline": id, "name": name, "from": from, "to": to,
                    "bytes": backup.bytes, "additional": backup.is_additional(), "thinning": thinning,
                    "url": store.url_of(&backup.path), "end": end, "entries_to": entries_to,
                    "entry_bytes": entry_bytes}))?;
            }
            let optional = [thinning, entries_to, entry_bytes.map(|it| Size(it).to_string())];
            let mut row = vec![id, name, from, to, Size(backup.bytes).to_string()];
            row.extend(optional.map(|it| it.unwrap_or("-".into())));
            table.row(row);
        }
    }
    if format == Format::Json { Ok(()) } else { print(&table.render()) }
}

fn rows_of(timeline: &Timeline) -> Vec<Row> {
    let mut rows = Vec::new();
    for span in timeline.spans() {
        let ends = [span.start, span.end];
        rows.push(Row { kind: "span", revisions: ends.map(|it| it.revision), times: ends.map(|it| it.time) });
    }
    for gap in timeline.gaps() {
        rows.push(Row { kind: "gap", revisions: [gap.first, gap.last], times: [gap.from, gap.to] });
    }
    rows.sort_by_key(|row| row.revisions);
    rows
}
