//! The further clients of a run with a mirror.

use std::rc::Rc;

use distribkv_base::ids::Revision;
use distribkv_state::mvcc::{Command, KeyRange, LeaseId, Op, Range, Txn};

use crate::executor::WorldTime;
use crate::keyspace::clients::{PROMISE, TTL, change, execute, execute_on, put};
use crate::keyspace::context::Client;

/// Reads all keys of the mirror, at its newest revision or at a recent one of the source.
pub(super) async fn read_mirror(mut client: Client) {
    while !client.context.record().is_stopping {
        client.pause(250).await;
        let (side, observed) = match client.context.record() {
            record if record.pair.has_mirror => (record.pair.serving.other(), record.observed),
            _ => continue,
        };
        let older = Revision(observed.0.saturating_sub(client.random.below(6)).max(1));
        let revision = (client.random.below(3) == 0).then_some(older);
        let op = Op::Range(Range { keys: KeyRange::all(), revision, ..Range::default() });
        let is_stale = client.random.below(8) > 0;
        execute_on(&mut client, side, is_stale, op, None).await;
    }
}

/// Grants and revokes one lease again and again, with changing times to live, and often without keys.
pub(super) async fn reuse_leases(mut client: Client) {
    let context = Rc::clone(&client.context);
    context.record().writers += 1;
    let mut lease = LeaseId(1 << 32);
    for round in (0..).take_while(|_| !context.record().is_stopping) {
        // A command without an answer may still take effect, so its id is not used again.
        if !use_lease(&mut client, lease, round).await {
            lease.0 += 1;
        }
        client.pause(100).await;
    }
    context.record().writers -= 1;
}

/// Returns whether the lease was certainly granted and revoked.
async fn use_lease(client: &mut Client, lease: LeaseId, round: u64) -> bool {
    let (context, factor) = (Rc::clone(&client.context), [2, 3][client.random.index(2)]);
    let (ttl, jumped_to) = (TTL * u64::from(factor), context.record().pair.jumped_to());
    let promised = context.world.time() + PROMISE * factor;
    // Its keys may end at any time, because they are revoked.
    context.record().promises.insert(lease, WorldTime(0));
    if !change(client, Command::Grant { lease, ttl }).await {
        return false;
    }
    if client.random.below(2) == 0 {
        let value = format!("{round};").repeat([1, 400][client.random.index(2)]);
        let then = vec![put(format!("r{round}"), &value, lease)];
        execute(client, Op::Txn(Txn { then, ..Txn::default() }), None).await;
    }
    client.pause(500).await;
    let kept = client.call(async move |edge| edge.keyspace.keep_alive(lease, edge.deadline()).await).await;
    if let Some(Ok(kept)) = kept {
        let pair = &mut context.record().pair;
        let may_be_lost =
            pair.is_forcing || pair.jumped_to() != jumped_to || context.world.time() >= promised;
        if kept.value != Some(ttl) && !may_be_lost {
            pair.lost_leases.push(format!("{lease:?} was granted for {ttl} s, and has {:?}", kept.value));
        }
    }
    change(client, Command::Revoke { lease }).await
}
