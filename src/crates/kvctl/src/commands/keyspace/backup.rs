//! `kvctl keyspace backup`. The file has the invariants of [`Partial`].

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use distribkv_archive::Fault;
use distribkv_archive::encryption::{Encryptor, Key, KeyArgs};
use distribkv_archive::snapshot_upload::SnapshotUpload;
use distribkv_archive::source::keys::Snapshot;
use distribkv_archive::upload::TrailingHash;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::size::Size;
use distribkv_client::Error;
use distribkv_client::keyspace::Keyspace;
use distribkv_edge::etcd_snapshot::HashCheck;
use serde_json::json;

use crate::shared::backup_target::Target;
use crate::shared::context::Context;
use crate::shared::failure::{Failure, last_attempt};
use crate::shared::partial::Partial;
use crate::shared::print::{note, start_progress};

/// The most snapshots that are started. Each comes from the next node.
const ATTEMPTS_MAX: usize = 3;

struct Received {
    revision: u64,
    bytes: u64,
}

/// The connections of `context` have selected the keyspace.
pub async fn backup(context: &Context, name: &str, path: &Path, key: &KeyArgs) -> Result<(), Failure> {
    let Target { path, key, object } = &Target::of(path, key, name, ".db").await?;
    if path == Path::new("-") || path.metadata().is_ok_and(|found| !found.is_file()) {
        return Err(Failure::Create(path.into(), io::Error::other("it must be a regular file")));
    }
    if let Some(object) = object {
        let attempt = async |keyspace: &Keyspace| {
            let snapshot = SnapshotUpload::start(keyspace, context.data_timeout).await?;
            let (revision, bytes) = (snapshot.revision, snapshot.bytes);
            snapshot.copy_to(&object.store, &object.name, Duration::ZERO, note).await?.finish().await?;
            Ok(Received { revision, bytes })
        };
        return report_unread(context, name, path, object.upload(from_any(context, attempt)).await?);
    }
    let partial = Partial::create(path)?;
    let received =
        from_any(context, async |it| receive(it, &partial, key.as_ref(), context.data_timeout).await).await?;
    if key.is_some() {
        partial.rename_to(path)?;
        return report_unread(context, name, path, received);
    }
    let file = File::open(&partial.path).map_err(|error| partial.failure(error))?;
    let progress = start_progress();
    let verified = Snapshot::verify(file, HashCheck::Required, &mut |line| progress.show(line));
    let invalid = |error| Failure::unavailable(format!("the received snapshot is invalid: {error}"));
    let mut contents = verified.map_err(invalid)?.contents;
    if name != DEFAULT_NAME {
        contents.policy.remove_root_without_password();
    }
    partial.rename_to(path)?;
    let (revision, bytes) = (contents.revision.0, received.bytes);
    let (keys, leases, users) = (contents.key_count(), contents.leases.len(), contents.policy.users.len());
    context.report(
        &format!("ok revision={revision} keys={keys} leases={leases} users={users} bytes={bytes}"),
        &json!({"name": name, "file": path.display().to_string(), "revision": revision, "keys": keys,
                "leases": leases, "users": users, "bytes": bytes}),
    )
}

/// For a snapshot that this host cannot read again. Only its hash is verified.
fn report_unread(context: &Context, name: &str, path: &Path, received: Received) -> Result<(), Failure> {
    let Received { revision, bytes } = received;
    context.report(
        &format!("ok revision={revision} bytes={bytes}"),
        &json!({"name": name, "file": path.display().to_string(), "revision": revision, "bytes": bytes}),
    )
}

/// Repeats a snapshot whose node has failed.
async fn from_any<T>(
    context: &Context,
    save: impl AsyncFn(&Keyspace) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let keyspace = context.clerk.with_timeout(context.timeout / 2).keyspace();
    let mut attempts = 0;
    loop {
        attempts += 1;
        // A linearizable read finds a node that has every acknowledged write.
        let is_current = match keyspace.get("\0").await {
            Err(refused @ Error::ChangeRequest { .. }) => return Err(Fault::BackupCall(refused).into()),
            read => read.is_ok(),
        };
        match save(&keyspace).await {
            Err(Failure::Call(_, error @ Error::TryAgain { .. }))
                if is_current && attempts < ATTEMPTS_MAX =>
            {
                note(format_args!("{}; starting again", last_attempt(&error)));
            }
            Ok(saved) if !is_current => {
                note("warning: no quorum answers, so the snapshot may lack the latest writes");
                return Ok(saved);
            }
            result => return result,
        }
    }
}

async fn receive(
    keyspace: &Keyspace,
    partial: &Partial,
    key: Option<&Key>,
    data_timeout: Duration,
) -> Result<Received, Failure> {
    partial.clear()?;
    let (progress, mut bytes) = (start_progress(), 0);
    let (mut encryptor, mut hash, mut header) = (Encryptor::new(key), TrailingHash::default(), None);
    let mut snapshot = keyspace.snapshot(data_timeout).await.map_err(Fault::BackupCall)?;
    while let Some(part) = snapshot.next().await.map_err(Fault::BackupCall)? {
        header = header.or(part.header);
        hash.feed(&part.blob);
        partial.write(&encryptor.update(&part.blob))?;
        bytes += part.blob.len() as u64;
        let total = part.remaining_bytes.saturating_add(bytes);
        progress.show(|| format!("received {:#} of {:#}", Size(bytes), Size(total)));
    }
    partial.write(&encryptor.finish())?;
    // A plain file is read again, which describes any damage more exactly.
    if key.is_some() && !hash.matches() {
        return Err(Fault::BadSnapshot("does not match its SHA-256").into());
    }
    Ok(Received { revision: header.map_or(0, |it| it.revision.cast_unsigned()), bytes })
}
