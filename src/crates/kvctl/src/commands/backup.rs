//! `kvctl backup`: writes a backup to a file or an object, and verifies it while it arrives.
//!
//! Invariants:
//! - A file has the invariants of [`Partial`].
//! - With a key, no plain byte is written. The summary describes the decrypted backup.
//! - If a node fails, the next endpoint starts from the beginning. This is impossible on standard output once
//!   a byte is written: the backup fails.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Instant;

use distribkv_archive::Fault;
use distribkv_archive::encryption::{Encryptor, Key, KeyArgs};
use distribkv_archive::source::backup::mirror_warning;
use distribkv_archive::upload::{Upload, expected_backup_bytes, shard_sizes};
use distribkv_base::input::path;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::size::Size;
use distribkv_client::Clerk;
use distribkv_client::wire::v1;
use distribkv_cluster::members::Keyspaces;
use distribkv_cluster::place::GROUP_NAMES;
use distribkv_state::engine::backup::{BackupPart, BackupReader, BackupSummary};
use distribkv_state::mvcc::Stage;
use serde_json::{Value, json};

use crate::shared::backup_target::{EXTENSION, Target, URL_HELP};
use crate::shared::context::Context;
use crate::shared::failure::{Failure, USAGE};
use crate::shared::groups::Groups;
use crate::shared::partial::Partial;
use crate::shared::placement::output::{leaderless_of, outage_of};
use crate::shared::placement::view::best_view;
use crate::shared::print::{note, start_progress_at_terminal};
use crate::shared::table::{Table, list_of};

/// Writes a backup of the whole cluster to a file or to S3
///
/// It contains each shard at one revision, with every change that was acknowledged before the command
/// started. Writes continue meanwhile. `kvserver restore` creates a new cluster from it.
///
/// The endpoints are tried in turn until one has sent a complete backup. The data is verified while it is
/// written to FILE.partial. FILE is created or replaced when the backup is complete and durable, with
/// permissions for the owner only. An error or Ctrl-C removes FILE.partial and leaves FILE unchanged.
///
/// --timeout does not limit the whole backup, whose duration depends on its size, but the time for which
/// a node sends no data. A node sends none while it writes a large table. Without --timeout the limit is
/// 5 minutes, and 10 seconds for a node that does not respond at all.
#[derive(Debug, clap::Args)]
#[command(after_help = URL_HELP)]
pub struct Args {
    /// The file or s3://BUCKET/KEY. In a directory, or below a URL that ends with a slash or has objects,
    /// the name has the time. - writes the backup to standard output, and the summary to standard error
    #[arg(value_parser = path::parser())]
    file: PathBuf,
    #[command(flatten)]
    key: KeyArgs,
}

/// The content of a verified backup.
struct Saved {
    summary: BackupSummary,
    /// The names of its created keyspaces, in the order of their parts.
    keyspaces: Vec<String>,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let Target { path, key, object } = Target::of(&args.file, &args.key, "backup", EXTENSION).await?;
    let saved = if let Some(object) = object {
        let attempt = async |address: &str| {
            let length = estimate_length(&context.clerk, address).await;
            let mut upload = Upload::with_length(&object.store, &object.name, length);
            // The store encrypts.
            let saved =
                from_one(context, address, None, async |bytes| Ok(upload.write(bytes).await?)).await?;
            upload.finish().await?;
            Ok(saved)
        };
        object.upload(from_any(context, attempt)).await?
    } else if path == Path::new("-") {
        to_stdout(context, key.as_ref()).await?
    } else {
        to_file(context, &path, key.as_ref()).await?
    };
    context.format.print_summary(&path, text_of(&saved), &json_of(&saved, &path))
}

/// A generous estimate of the length of a node's backup, which has the overwritten data of its tables too.
/// A failed call counts as no data: an older node lacks it, and the backup reports any other cause.
async fn estimate_length(clerk: &Clerk, address: &str) -> u64 {
    let (admin, request) =
        (clerk.keyspaces(), v1::ListKeyspacesRequest { replicas: true, ..Default::default() });
    let (status, groups, list) =
        tokio::join!(clerk.status_at(address), clerk.groups(address), admin.list_at(address, request));
    let groups = groups.unwrap_or_default().into_iter().filter_map(|it| it.replica);
    let shards = match status {
        Ok(status) => shard_sizes(clerk, &status).await,
        Err(_) => Vec::new(),
    };
    let keyspaces = list.unwrap_or_default().keyspaces.into_iter().filter_map(|it| it.replica);
    let sizes = groups.map(|it| (it.keys, it.bytes)).chain(keyspaces.map(|it| (it.keys, it.bytes)));
    expected_backup_bytes(sizes.chain(shards))
}

async fn to_file(context: &Context, file: &Path, key: Option<&Key>) -> Result<Saved, Failure> {
    if fs::metadata(file).is_ok_and(|found| !found.is_file()) {
        let reason = "it exists and is no regular file; `-` writes to standard output";
        return Err(Failure::Create(file.to_owned(), io::Error::other(reason)));
    }
    let partial = Partial::create(file)?;
    let attempt = async |address: &str| {
        partial.clear()?;
        from_one(context, address, key, async |bytes| partial.write(bytes)).await
    };
    let summary = from_any(context, attempt).await?;
    partial.rename_to(file)?;
    Ok(summary)
}

/// Tries the endpoints in turn until one has sent a complete backup.
async fn from_any(
    context: &Context,
    attempt: impl AsyncFn(&str) -> Result<Saved, Failure>,
) -> Result<Saved, Failure> {
    let mut failures = Vec::new();
    for address in context.clerk.endpoints() {
        if let Some(failure) = failures.last() {
            note(format_args!("{failure}; trying {address}"));
        }
        match attempt(address).await {
            Err(failure @ (Failure::Call(..) | Failure::BadAnswer(_))) => {
                if failure.code() != USAGE
                    && let Some(outage) = find_outage(context, address).await
                {
                    return Err(outage);
                }
                failures.push(failure);
            }
            ended => return ended,
        }
    }
    // A node that is down must not hide a refusal, such as a missing login.
    Err(failures.into_iter().max_by_key(|failure| failure.code() == USAGE).unwrap_or(Failure::Unreachable))
}

/// Names the groups without a quorum, after a node has failed. No other node can save them either.
async fn find_outage(context: &Context, address: &str) -> Option<Failure> {
    let client = context.clerk.with_timeout(context.timeout / 5).members();
    outage_of(&client.placement_at(address).await.ok()?)?;
    // That node may be cut off, or the leftover of an earlier cluster.
    let nodes = context.statuses().await.ok()?;
    let view = best_view(context, &nodes).await?;
    let answered = || nodes.iter().flat_map(|node| &node.status);
    let is_down = |id| view.members.iter().any(|member| member.node_id == id && member.down);
    let cluster_id = answered().next()?.cluster_id;
    if answered().any(|status| status.cluster_id != cluster_id || is_down(status.node_id)) {
        return None;
    }
    let groups = match &leaderless_of(&view)[..] {
        [] => "the system group".to_owned(),
        shards => format!("shards {}", list_of(shards)),
    };
    Some(Failure::unavailable(format!("backup failed: no leader in {groups}, and {}", outage_of(&view)?)))
}

async fn to_stdout(context: &Context, key: Option<&Key>) -> Result<Saved, Failure> {
    // A reader that closes the pipe early has no complete backup: this is a failure.
    let unwritten = |error| Failure::Save("standard output".into(), error);
    let attempt = async |address: &str| {
        let mut has_written = false;
        let write = async |bytes: &[u8]| {
            has_written = true;
            io::stdout().write_all(bytes).map_err(unwritten)
        };
        match from_one(context, address, key, write).await {
            // Standard output cannot be rewound, so no other node is tried.
            Err(failure @ Failure::Call(..)) if has_written => {
                Err(match find_outage(context, address).await {
                    Some(outage) => outage,
                    None => Failure::Exit(failure.code(), failure.to_string()),
                })
            }
            Err(failure) if has_written => Err(Failure::Exit(failure.code(), failure.to_string())),
            ended => ended,
        }
    };
    let saved = from_any(context, attempt).await?;
    io::stdout().flush().map_err(unwritten).map(|()| saved)
}

/// Whether a node is not upgraded yet, although others already have data in the additional groups. The node
/// cannot know that its backup is incomplete.
async fn lacks_used_groups(clerk: &Clerk, address: &str) -> bool {
    clerk.groups(address).await.is_ok_and(|groups| groups.is_empty())
        && Groups::read(clerk, &clerk.status().await).await.are_used()
}

/// Writes and verifies the backup of one node.
async fn from_one(
    context: &Context,
    address: &str,
    key: Option<&Key>,
    mut write: impl AsyncFnMut(&[u8]) -> Result<(), Failure>,
) -> Result<Saved, Failure> {
    let damaged = |error| Failure::BadAnswer(format!("{address} sent a damaged backup: {error}"));
    let mut stream = context.clerk.backup(address).await.map_err(Fault::BackupCall)?;
    if lacks_used_groups(&context.clerk, address).await {
        let reason = "its backup would lack the etcd keyspace and the users";
        return Err(Failure::BadAnswer(format!("{address} is not upgraded: {reason}")));
    }
    // Scripts read the summary of `backup -` from standard error, and cron mails all that is written there.
    let progress = start_progress_at_terminal();
    let mut reader = BackupReader::default();
    let mut encryptor = Encryptor::new(key);
    let (mut held, mut data_at) = (None, Instant::now());
    let mut received = 0;
    while let Some(bytes) = stream.next().await.map_err(Fault::BackupCall)? {
        if bytes.is_empty() {
            // A keepalive: the node is writing a table, or waits for one.
            if data_at.elapsed() >= context.data_timeout {
                return Err(Failure::BadAnswer(format!(
                    "backup failed: {address} sent no data for {:?}; it may be writing a large table: check \
                     its log, or retry with a longer --timeout",
                    context.data_timeout
                )));
            }
            continue;
        }
        reader.feed(&bytes).map_err(damaged)?;
        received += bytes.len();
        progress.show(|| format!("received {:#}", Size(received as u64)));
        // Each chunk is written when the next one arrives: a node that sends the header and then has no table
        // leaves standard output empty for the next node.
        if let Some(before) = held.replace(bytes) {
            write(&encryptor.update(&before)).await?;
        }
        // The time of a slow write is not the node's.
        data_at = Instant::now();
    }
    let (summary, list) = reader.finish_with_list(Keyspaces::decode).map_err(damaged)?;
    write(&encryptor.update(&held.unwrap_or_default())).await?;
    write(&encryptor.finish()).await?;
    let keyspaces: Vec<_> = list.restored_groups().values().map(|keyspace| keyspace.name.clone()).collect();
    let created = keyspaces.iter().map(String::as_str).zip(summary.keyspaces());
    let parts = [DEFAULT_NAME].into_iter().zip(summary.groups()).chain(created);
    let loading = parts.filter(|(_, part)| part.is_omitted());
    let loading = loading.filter_map(|(name, _)| mirror_warning(name, Stage::Loading));
    for omission in list.omissions().chain(loading) {
        note(format_args!("warning: {omission}"));
    }
    Ok(Saved { summary, keyspaces })
}

/// The summary of a backup as a table.
fn text_of(Saved { summary, keyspaces }: &Saved) -> String {
    let mut table = Table::new(&["SHARD", "REVISION", "INDEX", "TERM", "KEYS", "BYTES"]);
    let names = summary.shards().map(|part| part.shard.to_string()).chain(GROUP_NAMES.map(str::to_owned));
    for (name, (part, _)) in names.chain(keyspaces.iter().cloned()).zip(&summary.parts) {
        let numbers = [part.revision.0, part.index.0, part.term.0, part.keys, part.bytes];
        table.row([name].into_iter().chain(numbers.iter().map(u64::to_string)).collect());
    }
    let header = &summary.header;
    format!(
        "{}ok bytes={} hash={} cluster={:016x} node={}\n",
        table.render(),
        summary.length,
        summary.hash,
        header.cluster.0,
        header.node
    )
}

/// The summary of a backup as a JSON object. The hash and the cluster id are strings, because JSON numbers
/// have only 53 bits.
fn json_of(Saved { summary, keyspaces }: &Saved, file: &Path) -> Value {
    let header = &summary.header;
    let json_of_part = |part: &BackupPart| {
        json!({
            "shard": part.shard.0, "revision": part.revision.0, "index": part.index.0, "term": part.term.0,
            "keys": part.keys, "bytes": part.bytes,
        })
    };
    json!({
        "file": file.display().to_string(), "bytes": summary.length, "hash": summary.hash.to_string(),
        "cluster_id": format!("{:016x}", header.cluster.0), "node": header.node.0, "made_ms": header.made_ms,
        "shards": summary.shards().map(json_of_part).collect::<Vec<_>>(),
        "groups": Value::from_iter(GROUP_NAMES.into_iter().zip(summary.groups().map(json_of_part))),
        "keyspaces": Value::from_iter(keyspaces.iter().zip(summary.keyspaces().map(json_of_part))),
    })
}
