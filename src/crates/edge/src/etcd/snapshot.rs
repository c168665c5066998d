//! `Maintenance/Snapshot`: the keyspace at one revision as a [snapshot of etcd](crate::etcd::snapshot_files).
//!
//! etcd orders its keys by revision, and the file begins with its length. So one scan passes all
//! keys to a [`Sorter`], without their large values. A first pass over the sorted keys gives the layout. A
//! second one loads the values and sends the file. The revision is pinned meanwhile.

use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::PlantedBug;
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_client::wire::v1::Reason;
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_shard::route::etcd::HISTORY_KEPT_FOR;
use distribkv_state::auth::Policy;
use distribkv_state::mvcc::{
    Answer, EventKind, EventsQuery, KeyRange, LeaseId, MirrorQuery, Pin, PinnedRead, Position, Query,
    Refusal, Stage, value_length,
};
use futures_lite::future::{or, yield_now};
use prost::Message as _;

use super::call::{Call, encode};
use super::lock_queue;
use super::pages::PAGE_BYTES_MAX;
use super::snapshot_files::record::Record;
use super::snapshot_files::sorter::{Place, Sorter};
use super::snapshot_files::{Plan, SnapshotWriter};
use crate::access::etcd_error::of_access;
use crate::access::{AccessError, Freshness, PolicyStore};
use crate::call::Answers;
use crate::call::reply::RIVALS_CHECK_INTERVAL;
use crate::grpc::{CallError, Code, RawMessage, Status, etcd_error as error};
use crate::keyspace::{KeyspaceError, Store};
use crate::limits::rate_limit::Cost;
use crate::limits::snapshot_turns::Turn;
use crate::scope::options::CLUSTER_VERSION;

const LOG_TARGET: &str = "distribkv::edge::etcd::snapshot";

/// The most bytes of the file in one message.
const BLOB_BYTES: usize = 256 << 10;
/// The most keys or leases between two turns of the executor.
const BATCH_KEYS_MAX: usize = 512;
/// The most memory of the sorter, unless a quarter of the largest answer is less.
const SORTED_BYTES_MAX: usize = 64 << 20;
/// The scratch file leaves this multiple of the sorter's memory free beside the node's reserve.
const FREE_FACTOR: u64 = 4;
/// The pause between two batches of the layout. Unlike a yield, it lets the executor poll for IO.
const PAUSE: Duration = Duration::from_micros(20);
/// The time that a client may take for one message while another snapshot waits for its turn.
const PATIENCE: Duration = Duration::from_secs(5);

struct Export<'a, E: Env, S: Store> {
    call: &'a Call<'a, E, S>,
    answers: &'a mut Answers<E>,
    turn: Rc<Turn>,
    header: Option<pb::ResponseHeader>,
    pin: Pin,
    revision: Revision,
    is_fenced: bool,
    /// The bytes of the file that are not sent yet. `None` until they are known.
    remaining: Option<u64>,
}

pub(super) async fn send<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    message: RawMessage,
    answers: &mut Answers<E>,
) -> Result<(), CallError> {
    let (pb::SnapshotRequest {}, _) = message.decode()?;
    answers.unless_gone(call.wait_for_policy(Freshness::Preferred)).await?;
    call.authorize(|rights| rights.root())?;
    let tenant = match call.scope.tenant() {
        Some(tenant) if !call.is_operator() => Some(tenant.id),
        _ => None,
    };
    let waiting = async { Ok(call.scope.memory().snapshots.wait(tenant).await) };
    let turn = Rc::new(answers.unless_gone(lock_queue::interruptible(call, waiting)).await?);
    // The stream keeps the turn until it ends.
    let kept = Rc::clone(&turn);
    answers.give_way(PATIENCE, move || kept.is_wanted());
    let store = call.scope.store();
    let others = store.catalog().keyspaces().all().len();
    if others > 0 && call.scope.keyspace().group().0 == store.identity().shards {
        tracing::warn!(
            target: LOG_TARGET, others,
            "this snapshot has only the keyspace etcd: `kvctl backup` saves all keyspaces"
        );
    }
    // Without a quorum, the local replica is all that can be saved.
    let consistency = if call.has_leader() { Consistency::Linearizable } else { Consistency::Stale };
    let pin = call.pin();
    let served = call.scope.keyspace().read(PinnedRead::Grants.with(&pin), consistency, call.due()).await;
    let served = served.map_err(|error| call.status_of(&error))?;
    let (header, revision) = (call.header(&served), served.revision);
    let Answer::Grants(mut leases) = served.value else { return Err(error::mismatch().into()) };
    let negative = leases.partition_point(|(lease, _)| lease.0 < 0);
    leases.rotate_left(negative);
    // A mirror or a fenced source answers no linearizable read.
    let is_fenced = consistency == Consistency::Stale && is_mirrored(call).await?;
    let mut export = Export { call, answers, turn, header, pin, revision, is_fenced, remaining: None };
    or(delay_compactions_on_full_disk(call, revision), export.run(&leases)).await
}

/// Whether the local replica is that of a mirror or a fenced source.
async fn is_mirrored<E: Env, S: Store>(call: &Call<'_, E, S>) -> Result<bool, CallError> {
    let query = Query::Mirror(MirrorQuery::Status(Some(Vec::new())));
    let served = call.scope.keyspace().read(query, Consistency::Stale, call.due()).await;
    match served.map_err(|error| call.status_of(&error))?.value {
        Answer::Mirror(status) => Ok(status.mirror.stage != Stage::Serving),
        _ => Err(error::mismatch().into()),
    }
}

/// Waits for the rate limits, unless another keyspace would wait for the turn meanwhile.
async fn pace<E: Env, S: Store>(call: &Call<'_, E, S>, turn: &Turn) -> Result<(), Status> {
    let wanted = async {
        while !turn.is_wanted_by_others() {
            call.scope.env().sleep(RIVALS_CHECK_INTERVAL).await;
        }
    };
    or(call.pace(Cost::default()), wanted).await;
    Ok(())
}

/// A node that is short of disk space releases its pins, but a backup must still be possible. Never returns.
async fn delay_compactions_on_full_disk<E: Env, S: Store, T>(call: &Call<'_, E, S>, revision: Revision) -> T {
    let scope = call.scope;
    loop {
        let next = scope.env().now() + HISTORY_KEPT_FOR / 5;
        if scope
            .store()
            .group_status(scope.keyspace().group())
            .await
            .lanes
            .iter()
            .any(|lane| lane.is_disk_full)
        {
            scope.keyspace().keep_history(revision, next).await;
        }
        scope.env().sleep(next.since(scope.env().now())).await;
    }
}

/// The newest policy, or the node's own one without a quorum.
async fn current_policy<E: Env, S: Store>(call: &Call<'_, E, S>) -> Result<Policy, Status> {
    let (scope, node) = (call.scope, call.scope.access().node());
    let due = scope.env().now() + call.options().election_timeout;
    let newest = PolicyStore::new(scope.env(), scope.store(), node, due).read().await.ok();
    let policy =
        newest.or_else(|| node.policy()).ok_or_else(|| of_access(AccessError::UnknownPolicy))?.policy;
    let is_foreign = scope.store().planted().is(PlantedBug::SnapshotHasForeignUsers);
    let policy = policy.protected_accounts(if is_foreign { None } else { scope.access().keyspace() });
    let users =
        policy.users.iter().filter(|(_, user)| user.password.as_ref().is_some_and(|it| !it.is_portable()));
    let users: Vec<_> = users.map(|(name, _)| name).collect();
    if !users.is_empty() {
        tracing::warn!(
            target: LOG_TARGET, ?users,
            "etcd cannot verify the passwords of these users: set them again before a move to etcd"
        );
    }
    Ok(policy)
}

impl<E: Env, S: Store> Export<'_, E, S> {
    async fn run(&mut self, leases: &[(LeaseId, u64)]) -> Result<(), CallError> {
        let policy = current_policy(self.call).await?;
        let mut first = self.scan(Place::default()).await?;
        let plan = self.write(None, &first, leases, &policy).await?;
        self.remaining = Some(plan.file_bytes());
        let written = self.write(Some(plan), &first, leases, &policy).await?;
        first.truncate(0).await;
        if written == plan { Ok(()) } else { Err(error::mismatch().into()) }
    }

    async fn read(&mut self, read: PinnedRead) -> Result<Answer, CallError> {
        Ok(self.try_read(read).await?.map_err(|error| self.call.status_of(&error))?)
    }

    async fn try_read(&mut self, read: PinnedRead) -> Result<Result<Answer, KeyspaceError>, CallError> {
        let (call, query) = (self.call, read.with(&self.pin));
        let reading =
            async { Ok(call.read_long(query, Consistency::Stale).await.map(|served| served.value)) };
        self.answers.unless_gone(reading).await
    }

    /// Sorts the keys from a place on. These are all of them, unless the disk is full.
    async fn scan(&mut self, first: Place) -> Result<Sorter<E>, CallError> {
        let mut sorter = Sorter::new(self.call.scope.env().clone(), first);
        let (mut start, mut number) = (KeyRange::all().key, 0);
        loop {
            let answer = self.read(PinnedRead::Stored { start, bytes_max: PAGE_BYTES_MAX }).await?;
            let Answer::Stored(keys) = answer else { return Err(error::mismatch().into()) };
            let Some((last, _)) = keys.last() else { break };
            start = [&last.key[..], &[0]].concat().into();
            for (kv, reference) in keys {
                number += 1;
                sorter.add((kv.mod_revision, number), || Record::encode_key(kv, reference));
            }
            self.make_room(&mut sorter).await;
        }
        self.scan_deletes(&mut sorter, number).await?;
        sorter.sort().await;
        Ok(sorter)
    }

    /// Adds the keys that the revision has deleted, with the numbers after `number`.
    async fn scan_deletes(&mut self, sorter: &mut Sorter<E>, mut number: u64) -> Result<(), CallError> {
        let mut from = Position { revision: self.revision, sub: 0 };
        while from.revision == self.revision {
            let (keys, bytes_max) = (KeyRange::all(), PAGE_BYTES_MAX);
            let query = EventsQuery { from, keys, wants_previous: false, is_live: false, bytes_max };
            let keys = Arc::new([&query.keys].into_iter().collect());
            let page = match self.try_read(PinnedRead::Events { query, keys }).await? {
                Ok(Answer::Events(page)) if page.next > from => page,
                Ok(_) => return Err(error::mismatch().into()),
                // A mirror lacks the events of its base. The keys are complete without them.
                Err(KeyspaceError::Refused(Refusal::Compacted { compacted }))
                    if compacted == self.revision.next() =>
                {
                    break;
                }
                Err(error) => return Err(self.call.status_of(&error).into()),
            };
            for event in page.events {
                if event.kind == EventKind::Delete && event.kv.mod_revision == self.revision {
                    number += 1;
                    sorter.add((self.revision, number), || Record::encode_deleted(&event.kv.key));
                }
            }
            self.make_room(sorter).await;
            from = page.next;
        }
        Ok(())
    }

    /// Keeps the sorter within its memory.
    async fn make_room(&self, sorter: &mut Sorter<E>) {
        if sorter.memory_bytes() <= SORTED_BYTES_MAX.min(self.call.options().answer_bytes_max / 4) {
            return;
        }
        sorter.sort().await;
        if let Err(source) = self.spill(sorter).await {
            if sorter.end().is_none() {
                tracing::warn!(
                    target: LOG_TARGET, %source, "cannot sort a snapshot on disk, it needs another scan"
                );
            }
            sorter.halve().await;
        }
    }

    async fn spill(&self, sorter: &mut Sorter<E>) -> io::Result<()> {
        let (env, store) = (self.call.scope.env(), self.call.scope.store());
        let dir = store.scratch_dir().ok_or(io::ErrorKind::Unsupported)?;
        let needed = store.disk_watermark().saturating_add(FREE_FACTOR * sorter.memory_bytes() as u64);
        if env.free_bytes(dir).await? < needed {
            return Err(io::ErrorKind::StorageFull.into());
        }
        sorter.spill(dir).await
    }

    /// Sends the file with this plan, or only makes the plan.
    async fn write(
        &mut self,
        plan: Option<Plan>,
        first: &Sorter<E>,
        leases: &[(LeaseId, u64)],
        policy: &Policy,
    ) -> Result<Plan, CallError> {
        let (mut writer, mut next) = (SnapshotWriter::new(plan), first.end());
        self.write_keys(&mut writer, first).await?;
        while let Some(start) = next {
            let mut sorter = self.scan(start).await?;
            self.write_keys(&mut writer, &sorter).await?;
            next = sorter.end();
            sorter.truncate(0).await;
        }
        writer.end_keys(self.revision);
        for batch in leases.chunks(BATCH_KEYS_MAX) {
            for (lease, ttl) in batch.iter() {
                writer.push_lease(*lease, *ttl);
            }
            self.send(writer.take_output(BLOB_BYTES)).await?;
        }
        if self.is_fenced {
            writer.fence();
        }
        let (plan, rest) = writer.finish(self.revision, policy);
        self.send(Some(rest)).await.map(|()| plan)
    }

    async fn write_keys(&mut self, writer: &mut SnapshotWriter, sorter: &Sorter<E>) -> Result<(), CallError> {
        let unreadable = |source| {
            let text = format!("cannot read the temporary file of the snapshot: {source}");
            Status::new(Code::Internal, Reason::Unspecified, text)
        };
        let mut merged = sorter.merge().await.map_err(unreadable)?;
        loop {
            let (mut batch, mut bytes) = (Vec::new(), 0);
            while batch.len() < BATCH_KEYS_MAX
                && bytes < PAGE_BYTES_MAX
                && let Some((modified, record)) = merged.next().await.map_err(unreadable)?
            {
                bytes += record.len();
                let record = Record::decode(record);
                bytes += record.reference().as_ref().map_or(0, value_length);
                batch.push((modified, record));
            }
            if batch.is_empty() {
                return Ok(());
            }
            let mut values = self.values_of(&batch).await?.into_iter();
            for (modified, record) in batch {
                match record {
                    Record::Whole(message) => writer.push_key(modified, message),
                    Record::Separate(_, mut message) => {
                        message.value = values.next().ok_or_else(error::mismatch)?;
                        writer.push_key(modified, message.encode_to_vec().into());
                    }
                    Record::Deleted(key) => writer.push_delete(modified, &key),
                }
            }
            self.send(writer.take_output(BLOB_BYTES)).await?;
        }
    }

    /// The separate values of a batch. The layout needs only their lengths.
    async fn values_of(&mut self, batch: &[(Revision, Record)]) -> Result<Vec<Bytes>, CallError> {
        let references: Vec<_> = batch.iter().filter_map(|(_, record)| record.reference()).collect();
        if self.remaining.is_none() || references.is_empty() {
            self.call.scope.env().sleep(PAUSE).await;
            let zeros = Bytes::from(vec![0; references.iter().map(value_length).max().unwrap_or(0)]);
            return Ok(references.iter().map(|reference| zeros.slice(..value_length(reference))).collect());
        }
        match self.read(PinnedRead::Values(references)).await? {
            Answer::Values(values) => Ok(values),
            _ => Err(error::mismatch().into()),
        }
    }

    /// Sends finished bytes, and lets other tasks run.
    async fn send(&mut self, output: Option<Vec<u8>>) -> Result<(), CallError> {
        self.call.authorize(|rights| rights.root())?;
        let mut output = Bytes::from(output.unwrap_or_default());
        while !output.is_empty()
            && let Some(remaining) = self.remaining.as_mut()
        {
            self.answers.unless_gone(pace(self.call, &self.turn)).await?;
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
}
