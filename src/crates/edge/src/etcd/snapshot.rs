//! `Maintenance/Snapshot`: the keyspace at one revision as a [snapshot of etcd](crate::etcd_snapshot).
//!
//! etcd orders its keys by revision, and the file begins with its length. So a scan first notes the revision
//! and the size of each key, which gives the layout. Then the values are read in that order, and sent. If the
//! notes exceed their memory, they cover a window of revisions, and each window needs scans of its own.
//!
//! Nothing is written to disk. Automatic compactions stop at the revision; a client's compaction beyond it
//! ends the call.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::auth::Policy;
use distribkv_state::mvcc::{
    Answer, EventKind, EventsQuery, KeyRange, LeaseId, Op, OpResult, Position, Query, Range, Txn,
};
use futures_lite::future::{or, yield_now};
use prost::Message as _;

use super::auth_error::of_access;
use super::call::{Call, encode};
use super::convert::key_value;
use super::options::CLUSTER_VERSION;
use super::pages::{Pages, read_some};
use super::{error, large_reads};
use crate::access::{AccessError, Freshness, PolicyStore};
use crate::etcd_snapshot::{Plan, SnapshotWriter};
use crate::grpc::message::RawMessage;
use crate::grpc::reply::{Answers, SendError};
use crate::grpc::status::Status;
use crate::store::Store;

const LOG_TARGET: &str = "distribkv::edge::etcd::snapshot";

/// The most bytes of the file in one message.
const BLOB_BYTES: usize = 256 << 10;
/// The most keys or leases between two turns of the executor, and the most bytes of such keys.
const BATCH_KEYS_MAX: usize = 128;
const BATCH_BYTES_MAX: usize = 1 << 20;
/// The memory of a [`Note`] without its key.
const NOTE_BYTES: usize = 96;

/// A key with its revision, and the length of its message. `None`: the newest revision has deleted it.
type Note = (Revision, Box<[u8]>, Option<usize>);

/// The first keys after a position, in the order of their revisions.
#[derive(Default)]
struct Window {
    notes: BTreeSet<Note>,
    bytes: usize,
    /// The first key that did not fit.
    end: Option<Note>,
}

struct Export<'a, E: Env, S: Store> {
    call: &'a Call<'a, E, S>,
    answers: &'a mut Answers<E>,
    header: Option<pb::ResponseHeader>,
    revision: Revision,
    /// The bytes of the file that are not sent yet. `None` until they are known.
    remaining: Option<u64>,
}

pub(super) async fn send<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    message: RawMessage,
    answers: &mut Answers<E>,
) -> Result<(), SendError> {
    let (pb::SnapshotRequest {}, _) = message.decode()?;
    answers.unless_gone(call.wait_for_policy(Freshness::Preferred)).await?;
    call.authorize(|rights| rights.root())?;
    let _slot = call.edge.take_backup_slot().ok_or_else(error::too_many_requests)?;
    let _memory = answers.unless_gone(large_reads::reserve_for_list(call)).await?;
    // Without a quorum, the local replica is all that can be saved.
    let consistency = if call.has_leader() { Consistency::Linearizable } else { Consistency::Stale };
    let served = call.edge.keyspace().read(Query::Grants, consistency, call.due()).await;
    let served = served.map_err(|error| call.status_of(&error))?;
    let (header, revision) = (call.header(&served), served.revision);
    let Answer::Grants(mut leases) = served.value else { return Err(error::mismatch().into()) };
    let negative = leases.partition_point(|(lease, _)| lease.0 < 0);
    leases.rotate_left(negative);
    let mut export = Export { call, answers, header, revision, remaining: None };
    or(call.edge.keyspace().keep_history(revision), export.run(&leases)).await
}

/// The newest policy, or the node's own one without a quorum.
async fn current_policy<E: Env, S: Store>(call: &Call<'_, E, S>) -> Result<Policy, Status> {
    let (edge, node) = (call.edge, call.edge.access().node());
    let due = edge.env().now() + call.options().election_timeout;
    let newest = PolicyStore::new(edge.env(), edge.store(), node, due).read().await.ok();
    let policy =
        newest.or_else(|| node.policy()).ok_or_else(|| of_access(AccessError::UnknownPolicy))?.policy;
    let users =
        policy.users.iter().filter(|(_, user)| user.password.as_ref().is_some_and(|it| !it.is_portable()));
    let users: Vec<_> = users.map(|(name, _)| name).collect();
    if !users.is_empty() {
        tracing::warn!(
            target: LOG_TARGET, ?users,
            "etcd cannot verify the passwords of these users: set them again before a move to etcd"
        );
    }
    Ok(Policy::clone(&policy))
}

impl<E: Env, S: Store> Export<'_, E, S> {
    async fn run(&mut self, leases: &[(LeaseId, u64)]) -> Result<(), SendError> {
        let policy = current_policy(self.call).await?;
        let first = Rc::new(self.scan(None).await?);
        let plan = self.write(None, &first, leases, &policy).await?;
        self.remaining = Some(plan.file_bytes());
        let written = self.write(Some(plan), &first, leases, &policy).await?;
        self.release(first).await;
        if written == plan { Ok(()) } else { Err(error::mismatch().into()) }
    }

    /// Notes the keys from `start` on, as far as they fit into a quarter of the largest answer.
    async fn scan(&mut self, start: Option<&Note>) -> Result<Window, SendError> {
        let range = Range { keys: KeyRange::all(), revision: Some(self.revision), ..Range::default() };
        let (mut pages, mut window) = (Pages::new(range, Consistency::Stale), Window::default());
        let mut add = |note: Note| {
            if start.is_none_or(|start| *start <= note) {
                window.add(note, self.call.options().answer_bytes_max / 4);
            }
        };
        while !pages.is_complete() {
            let (page, _memory) = self.answers.unless_gone(pages.next(self.call)).await?;
            for kv in page.value.kvs {
                add((kv.mod_revision, kv.key[..].into(), Some(key_value(kv).encoded_len())));
            }
        }
        self.answers.unless_gone(note_deletes(self.call, self.revision, add)).await?;
        Ok(window)
    }

    /// Sends the file with this plan, or only makes the plan.
    async fn write(
        &mut self,
        plan: Option<Plan>,
        first: &Rc<Window>,
        leases: &[(LeaseId, u64)],
        policy: &Policy,
    ) -> Result<Plan, SendError> {
        let (mut writer, mut window) = (SnapshotWriter::new(plan), Rc::clone(first));
        loop {
            self.write_keys(&mut writer, &window).await?;
            let end = window.end.clone();
            self.release(window).await;
            let Some(end) = end else { break };
            window = Rc::new(self.scan(Some(&end)).await?);
        }
        writer.end_keys(self.revision);
        for batch in leases.chunks(BATCH_KEYS_MAX) {
            batch.iter().for_each(|(lease, ttl)| writer.push_lease(*lease, *ttl));
            self.send(writer.take_output(BLOB_BYTES)).await?;
        }
        let (plan, rest) = writer.finish(self.revision, policy);
        self.send(Some(rest)).await.map(|()| plan)
    }

    async fn write_keys(&mut self, writer: &mut SnapshotWriter, window: &Window) -> Result<(), SendError> {
        let (mut notes, mut batch, mut bytes) = (window.notes.iter(), Vec::new(), 0);
        loop {
            while batch.len() < BATCH_KEYS_MAX
                && bytes < BATCH_BYTES_MAX
                && let Some(note) = notes.next()
            {
                bytes += note.2.unwrap_or(note.1.len());
                batch.push(note);
            }
            if batch.is_empty() {
                return Ok(());
            }
            let messages = match self.remaining {
                Some(_) => self.answers.unless_gone(messages_of(self.call, self.revision, &batch)).await?,
                None => batch.iter().map(|(.., length)| length.map(|it| vec![0; it].into())).collect(),
            };
            for ((modified, key, length), message) in batch.drain(..messages.len()).zip(messages) {
                bytes -= length.unwrap_or(key.len());
                match length {
                    Some(_) => writer.push_key(*modified, message.ok_or_else(error::mismatch)?),
                    None => writer.push_delete(*modified, key),
                }
            }
            self.send(writer.take_output(BLOB_BYTES)).await?;
        }
    }

    /// Sends finished bytes, and lets other tasks run.
    async fn send(&mut self, output: Option<Vec<u8>>) -> Result<(), SendError> {
        self.call.authorize(|rights| rights.root())?;
        let mut output = Bytes::from(output.unwrap_or_default());
        while let Some(remaining) = self.remaining.as_mut().filter(|_| !output.is_empty()) {
            let blob = output.split_to(output.len().min(BLOB_BYTES));
            *remaining = remaining.saturating_sub(blob.len() as u64);
            let (remaining_bytes, version) = (*remaining, CLUSTER_VERSION.to_owned());
            self.answers
                .send(encode(&pb::SnapshotResponse { header: self.header, remaining_bytes, blob, version })?)
                .await?;
        }
        yield_now().await;
        Ok(())
    }

    /// Frees the notes of a window on another thread, because there may be millions.
    async fn release(&self, window: Rc<Window>) {
        if let Some(window) = Rc::into_inner(window) {
            self.call.edge.env().offload(move || drop(window)).await;
        }
    }
}

impl Window {
    fn add(&mut self, note: Note, bytes_max: usize) {
        if self.end.as_ref().is_some_and(|end| *end <= note) {
            return;
        }
        self.bytes += NOTE_BYTES + note.1.len();
        self.notes.insert(note);
        while self.bytes > bytes_max && self.notes.len() > 1 {
            self.end = self.notes.pop_last().inspect(|last| self.bytes -= NOTE_BYTES + last.1.len());
        }
    }
}

/// Notes the keys that a revision has deleted.
async fn note_deletes<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    revision: Revision,
    mut add: impl FnMut(Note),
) -> Result<(), Status> {
    let mut from = Position { revision, sub: 0 };
    while from.revision == revision {
        let query_of = |_, bytes_max| {
            let keys = KeyRange::all();
            Query::Events(EventsQuery { from, keys, wants_previous: false, is_live: false, bytes_max })
        };
        let (served, _memory) = read_some(call, 1, query_of, Consistency::Stale).await?;
        let Answer::Events(page) = served.value else { return Err(error::mismatch()) };
        if page.next <= from {
            return Err(error::mismatch());
        }
        for event in page.events {
            if event.kind == EventKind::Delete && event.kv.mod_revision == revision {
                add((revision, event.kv.key[..].into(), None));
            }
        }
        from = page.next;
    }
    Ok(())
}

/// Reads the messages of the first keys of a batch, at least one. `None`: the key does not exist.
async fn messages_of<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    revision: Revision,
    batch: &[&Note],
) -> Result<Vec<Option<Bytes>>, Status> {
    let read = |(_, key, _): &&Note| {
        let keys = KeyRange::single(Bytes::copy_from_slice(key));
        Op::Range(Range { keys, revision: Some(revision), ..Range::default() })
    };
    let query_of = |keys, bytes_max| {
        let then = batch.iter().take(keys as usize).map(read).collect();
        Query::Txn { txn: Txn { then, ..Txn::default() }, bytes_max }
    };
    let (served, _memory) = read_some(call, batch.len() as u64, query_of, Consistency::Stale).await?;
    let Answer::Op(OpResult::Txn(txn)) = served.value else { return Err(error::mismatch()) };
    let message = |result| match result {
        OpResult::Range(mut found) => Some(found.kvs.pop().map(|kv| key_value(kv).encode_to_vec().into())),
        _ => None,
    };
    txn.results.into_iter().map(message).collect::<Option<_>>().ok_or_else(error::mismatch)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_windows_have_every_key_once_and_in_order() {
        let notes: Vec<Note> =
            (0..50_u8).map(|key| (Revision(u64::from(key) * 7 % 11), [key].into(), Some(0))).collect();
        let (mut start, mut found) = (None, Vec::new());
        while found.is_empty() || start.is_some() {
            let mut window = Window::default();
            let later = notes.iter().filter(|note| start.as_ref() <= Some(*note));
            later.for_each(|note| window.add(note.clone(), 8 * NOTE_BYTES));
            assert!(window.notes.len() <= 7);
            found.extend(window.notes);
            start = window.end;
        }
        assert_eq!(found, Vec::from_iter(BTreeSet::from_iter(notes)));
    }
}
