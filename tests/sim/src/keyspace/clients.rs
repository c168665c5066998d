//! The clients that read, write, compact and hold leases.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_edge::keyspace::{KeyspaceError, Served};
use distribkv_shard::route::call::{Consistency, FailureKind};
use distribkv_state::mvcc::{
    Answer, Command, Compare, DeleteRange, EventsQuery, KeyRange, KeySet, LeaseId, Op, Operand, Position,
    Put, Query, Range, Refusal, Relation, Sort, Txn,
};

use super::context::{Client, STRAY_CALLS};
use super::pair::Side;
use super::record::{Archived, Operation, Outcome, Stage};
use crate::marks::Mark;
use crate::random::Random;

const KEYS: u64 = 6;
/// The time to live of every lease in seconds, and what remains of it if a clock drifts.
pub(crate) const TTL: u64 = 1;
pub(super) const PROMISE: Duration = Duration::from_millis(980);

/// A random range of the shared keys.
pub(super) fn draw_keys(random: &mut Random) -> KeyRange {
    let first = random.below(KEYS);
    let key = format!("k{first}").into();
    match random.below(2) {
        0 => KeyRange::single(key),
        _ => KeyRange { key, end: format!("k{}", random.between(first + 1, KEYS)).into() },
    }
}

pub(super) fn put(key: String, value: &str, lease: LeaseId) -> Op {
    let value = Some(Bytes::copy_from_slice(value.as_bytes()));
    Op::Put(Put { key: key.into(), value, lease: Some(lease), wants_previous: true })
}

/// Draws a request. `token` is a value that no other request has.
fn draw_op(random: &mut Random, token: &str, observed: Revision) -> Op {
    let put = |key: u64| put(format!("k{key}"), token, LeaseId::NONE);
    let delete = Op::DeleteRange(DeleteRange { keys: draw_keys(random), wants_previous: true });
    let range = Range { keys: draw_keys(random), limit: random.below(3), ..Range::default() };
    let older = observed.0.saturating_sub(random.below(12)).max(1);
    // In a Txn, a Range ends at its limit in either direction.
    let range = Range { sort: Sort { is_descending: older.is_multiple_of(2), ..Sort::default() }, ..range };
    match random.below(10) {
        0..3 => put(random.below(KEYS)),
        3 => delete,
        4 | 5 => Op::Range(range),
        6 | 7 => Op::Range(Range { revision: Some(Revision(older)), ..range }),
        _ => {
            let operand = Operand::Mod(older.cast_signed());
            Op::Txn(Txn {
                compares: vec![Compare { keys: draw_keys(random), relation: Relation::Less, operand }],
                then: vec![put(5), put(0), Op::Range(range.clone()), put(random.between(1, 4))],
                otherwise: vec![Op::Range(range), delete, put(KEYS)],
            })
        }
    }
}

/// Sends a request, and records it. Returns whether it was answered.
pub(super) async fn execute(client: &mut Client, op: Op, writable: Option<KeySet>) -> bool {
    let is_stale = matches!(op, Op::Range(_)) && client.random.below(4) == 0;
    let side = client.draw_side(if is_stale { 2 } else { STRAY_CALLS });
    execute_on(client, side, is_stale, op, writable).await
}

/// Like [`execute`], on a given side.
pub(super) async fn execute_on(
    client: &mut Client,
    side: Side,
    is_stale: bool,
    op: Op,
    writable: Option<KeySet>,
) -> bool {
    let consistency = if is_stale { Consistency::Stale } else { Consistency::Linearizable };
    let (revision_min, compacted_min) = match client.context.record() {
        _ if is_stale => Default::default(),
        // A mirror may have more history than its source had.
        record if record.pair.has_mirror => (record.observed, Revision(0)),
        record => (record.observed, record.compaction_done),
    };
    let must_fail = !is_stale && client.context.record().stage == Stage::Deleted { is_forced: false };
    let (sent, at) = (op.clone(), client.any_core());
    let result = client.call_on(at, side, async move |edge| {
        let command = match sent {
            Op::Range(range) => {
                let query = Query::Range { range, bytes_max: 1 << 20 };
                return edge.keyspace.read(query, consistency, edge.deadline()).await;
            }
            Op::Put(put) => Command::Put(put),
            Op::DeleteRange(delete) => Command::DeleteRange(delete),
            Op::Txn(txn) => Command::Txn(txn),
        };
        edge.keyspace.change_within(command, writable, edge.deadline()).await
    });
    let outcome = match result.await {
        Some(Ok(Served { revision, value: Answer::Op(result), .. })) => {
            client.context.record().observe(revision);
            Outcome::Answered(revision, result)
        }
        Some(Ok(served)) => panic!("unexpected answer to {op:?}: {served:?}"),
        Some(Err(KeyspaceError::Refused(refusal))) if client.context.record().may_refuse(refusal) => {
            Outcome::NotExecuted
        }
        Some(Err(KeyspaceError::Refused(refusal))) => Outcome::Refused(refusal),
        Some(Err(KeyspaceError::Failed(failure)))
            if !matches!(failure.kind, FailureKind::OutcomeUnknown | FailureKind::DeadlineExceeded) =>
        {
            Outcome::NotExecuted
        }
        Some(Err(_)) | None => Outcome::Unknown,
    };
    let is_compacted = matches!(outcome, Outcome::Refused(Refusal::Compacted { .. }));
    client.context.cluster.marks().set_if(Mark::ReadCompacted, is_compacted);
    let mut record = client.context.record();
    let compacted_max = record.compaction_sent;
    let is_answered = matches!(outcome, Outcome::Answered(..));
    if is_answered && must_fail {
        record.violations.push(format!("{op:?} was answered after the name had moved on"));
    }
    record.operations.push(Operation { op, revision_min, compacted_min, compacted_max, outcome });
    is_answered
}

/// Sends a command that is not recorded. Returns whether it certainly succeeded.
pub(super) async fn change(client: &mut Client, command: Command) -> bool {
    let result = client.call(async |edge| edge.keyspace.change(command, edge.deadline()).await).await;
    matches!(result, Some(Ok(_)))
}

/// Compacts up to an archived revision, unless that was requested already.
pub(super) async fn compact(client: &mut Client, revision: Revision) {
    if revision > client.context.record().compaction_sent {
        client.context.record().expect_compaction(revision);
        if change(client, Command::Compact { revision }).await {
            let mut record = client.context.record();
            record.compaction_done = record.compaction_done.max(revision);
        }
    }
}

/// Reads and changes the shared keys, and sometimes compacts.
pub(super) async fn read_and_write(mut client: Client) {
    let context = Rc::clone(&client.context);
    context.record().writers += 1;
    for step in (0..).take_while(|_| !context.record().is_stopping) {
        let (token, observed) = (format!("{}.{step}", client.number), context.record().observed);
        let op = draw_op(&mut client.random, &token, observed);
        execute(&mut client, op, None).await;
        let revision = Revision(context.record().archived.0.saturating_sub(client.random.below(8)));
        if client.random.below(25) == 0 {
            compact(&mut client, revision).await;
        }
        let pause_ms_max = [1, 300][client.random.index(2)];
        client.pause(pause_ms_max).await;
    }
    context.record().writers -= 1;
}

/// Reads all keys again and again.
pub(super) async fn list(mut client: Client) {
    let mut pause_ms_max = 10;
    while !client.context.record().is_stopping {
        execute(&mut client, Op::Range(Range { keys: KeyRange::all(), ..Range::default() }), None).await;
        client.pause(pause_ms_max).await;
        pause_ms_max += 30;
    }
}

/// Attaches keys to a lease, keeps it alive for a while, and lets it expire.
pub(super) async fn hold_leases(mut client: Client) {
    let context = Rc::clone(&client.context);
    context.record().writers += 1;
    for lease in (1..).map(LeaseId).take_while(|_| !context.record().is_stopping) {
        context.record().promises.insert(lease, context.world.time() + PROMISE);
        change(&mut client, Command::Grant { lease, ttl: TTL }).await;
        let then = ["b", "a"].map(|name| put(format!("l{}{name}", lease.0), name, lease)).into();
        execute(&mut client, Op::Txn(Txn { then, ..Txn::default() }), None).await;
        for _ in 0..client.random.between(1, if context.tenant.is_some() { 3 } else { 10 }) {
            client.pause(500).await;
            let until = context.world.time() + PROMISE;
            let kept = client.call(async move |edge| edge.keyspace.keep_alive(lease, edge.deadline()).await);
            if let Some(Ok(Served { value: Some(_), .. })) = kept.await {
                context.record().promises.insert(lease, until);
            }
        }
    }
    context.record().writers -= 1;
}

/// Revokes a lease, and then asks every node to keep it alive. None may agree, not even a deposed leader.
pub(super) async fn revoke_leases(mut client: Client) {
    let context = Rc::clone(&client.context);
    for lease in (1..).map(|id| LeaseId(-id)).take_while(|_| !context.record().is_stopping) {
        change(&mut client, Command::Grant { lease, ttl: 60 }).await;
        client.pause(400).await;
        // An older lease is likely to be known to a deposed leader.
        let lease = LeaseId(lease.0 + 5);
        if lease.0 >= 0 || !change(&mut client, Command::Revoke { lease }).await {
            continue;
        }
        for node in context.cluster.nodes() {
            let shared = Rc::clone(&context);
            drop(context.run_on(node.into(), Side::First, async move |edge| {
                if edge
                    .keyspace
                    .keep_alive(lease, edge.deadline())
                    .await
                    .is_ok_and(|kept| kept.value.is_some())
                {
                    shared.record().violations.push(format!("node {node} kept the revoked {lease:?} alive"));
                }
            }));
        }
    }
}

/// Two users with one key each race for an empty lease: one attaches its key, and the other does the same or
/// revokes the lease. At most one may succeed. A lease whose Revoke was refused must still expire.
pub(super) async fn race_for_leases(mut client: Client) {
    let (context, mut rival) = (Rc::clone(&client.context), client.twin());
    context.record().writers += 1;
    for lease in (1 << 32..).map(LeaseId).take_while(|_| !context.record().is_stopping) {
        context.record().promises.insert(lease, context.world.time());
        change(&mut client, Command::Grant { lease, ttl: TTL }).await;
        let key = |user: &str| format!("l{}{user}", lease.0);
        let writable = |user| Some(KeySet::from_iter([&KeyRange::single(key(user).into())]));
        let attach = |user| Op::Txn(Txn { then: vec![put(key(user), user, lease)], ..Txn::default() });
        let second = async {
            rival.pause(1).await;
            if rival.random.below(2) == 0 {
                return execute(&mut rival, attach("b"), writable("b")).await;
            }
            let writable = writable("b");
            let revoked = rival.call(async move |edge| {
                edge.keyspace.change_within(Command::Revoke { lease }, writable, edge.deadline()).await
            });
            matches!(revoked.await, Some(Ok(_)))
        };
        let first = execute(&mut client, attach("a"), writable("a"));
        if futures_lite::future::zip(first, second).await == (true, true) {
            context.record().violations.push(format!("{lease:?} was used despite the key of another user"));
        }
        client.pause(600).await;
    }
    context.record().writers -= 1;
}

/// Copies every event to the archive, from any replica.
pub(super) async fn archive(mut client: Client) {
    let mut from = Position { revision: client.context.record().archived.next(), sub: 0 };
    while !client.context.record().is_deleted() {
        client.pause(60).await;
        let query = EventsQuery {
            from,
            keys: KeyRange::all(),
            wants_previous: true,
            is_live: false,
            bytes_max: 4096,
        };
        let page = client.call(async |edge| edge.keyspace.follow(query, edge.deadline()).await).await;
        let (mut record, at) = (client.context.record(), client.context.world.time());
        let page = match page {
            // A forced promotion has moved the archive on.
            _ if from.revision <= record.archived => {
                from = Position { revision: record.archived.next(), sub: 0 };
                continue;
            }
            Some(Ok(page)) => page.value,
            Some(Err(KeyspaceError::Refused(Refusal::Compacted { .. }))) if record.pair.is_forcing => {
                continue;
            }
            Some(Err(KeyspaceError::Refused(refusal))) if record.may_refuse(refusal) => continue,
            Some(Err(KeyspaceError::Refused(refusal))) => {
                return record.violations.push(format!("the events from {from:?} are refused: {refusal:?}"));
            }
            Some(Err(KeyspaceError::Failed(_))) | None => continue,
        };
        for event in page.events {
            let empty = Archived { events: Vec::new(), at };
            record.archive.entry(event.kv.mod_revision).or_insert(empty).events.push(event);
        }
        from = page.next;
        record.archived = Revision(from.revision.0 - 1);
    }
}
