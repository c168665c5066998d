//! `v3electionpb.Election`: the first key in the queue of a name is the leader, and holds its value.

use distribkv_base::ids::Revision;
use distribkv_client::wire::mvccpb::event::EventType;
use distribkv_client::wire::{mvccpb, v3electionpb as pb};
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::auth::Action;
use distribkv_state::mvcc::{KeyRange, LeaseId, Operand, Query};

use super::call::{Call, Response, encode};
use super::convert::{key_value, signed};
use super::lock_queue::{self as queue, equals, found, only_if};
use super::lock_waiter::{Claim, Granted, Waiter};
use crate::call::{Messages, Reply, long_calls};
use crate::grpc::{CallError, ElectionCall, Guarded, RawMessage, Status, etcd_error as error, guard};
use crate::keyspace::{Keyspace, Store};
use crate::limits::rate_limit::Cost;
use crate::watch::{Create, DecodedEvents, WatchStream};

// Clients compare these texts with etcd's.
const NO_LEADER: &str = "election: no leader";
const NOT_LEADER: &str = "election: not leader";
const LEADER_MISSING: &str = "\"leader\" field must be provided";

pub(super) async fn serve<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    method: ElectionCall,
    messages: Messages,
    mut reply: Reply,
) {
    match method {
        ElectionCall::Campaign => {
            let mut waiter = Waiter::new(call, reply.timer_stop());
            call.unary(messages, reply, |message| campaign(call, &mut waiter, message)).await;
            waiter.finish().await;
        }
        ElectionCall::Proclaim => call.unary(messages, reply, |message| proclaim(call, message)).await,
        ElectionCall::Leader => call.unary(messages, reply, |message| leader(call, message)).await,
        ElectionCall::Resign => call.unary(messages, reply, |message| resign(call, message)).await,
        ElectionCall::Observe => observe(call, messages, reply).await,
    }
}

async fn campaign<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    waiter: &mut Waiter<'_, E, S>,
    message: RawMessage,
) -> Result<Response, Status> {
    let (pb::CampaignRequest { name, lease, value }, reserved) = queue::decode(call, message)?;
    let _memory = long_calls::keep_request(call.scope, &call.caller, reserved)?;
    let claim = Claim { name: name.clone(), lease: LeaseId(lease), value };
    let Granted { header, key, created, lease } = waiter.acquire(claim).await?;
    let leader = pb::LeaderKey { name, key, rev: signed(created.0), lease: lease.0 };
    Response::of(&pb::CampaignResponse { header, leader: Some(leader) })
}

async fn proclaim<E: Env, S: Store>(call: &Call<'_, E, S>, message: RawMessage) -> Result<Response, Status> {
    let (pb::ProclaimRequest { leader, value }, _reserved) = queue::decode(call, message)?;
    let pb::LeaderKey { key, rev, lease, .. } = leader.ok_or_else(|| queue::unknown(LEADER_MISSING))?;
    // Revision 0 would match a missing key. Without a lease, the key would never expire.
    if rev == 0 || lease == 0 {
        return Err(queue::unknown(NOT_LEADER));
    }
    let command = only_if(vec![equals(&key, Operand::Create(rev))], queue::put(key, value, LeaseId(lease)));
    let served = queue::change(call, command).await?;
    if !queue::has_succeeded(&served.value) {
        return Err(queue::unknown(NOT_LEADER));
    }
    Response::of(&pb::ProclaimResponse { header: call.header(&served) })
}

async fn resign<E: Env, S: Store>(call: &Call<'_, E, S>, message: RawMessage) -> Result<Response, Status> {
    let (pb::ResignRequest { leader }, _reserved) = queue::decode(call, message)?;
    let pb::LeaderKey { key, rev, .. } = leader.ok_or_else(|| queue::unknown(LEADER_MISSING))?;
    let command = only_if(vec![equals(&key, Operand::Create(rev))], queue::delete(key));
    Response::of(&pb::ResignResponse { header: call.header(&queue::change(call, command).await?) })
}

async fn leader<E: Env, S: Store>(call: &Call<'_, E, S>, message: RawMessage) -> Result<Response, Status> {
    let (pb::LeaderRequest { name }, _reserved) = message.decode()?;
    let query = leader_query(queue::keys_of(&name));
    query.check().map_err(error::of_refusal)?;
    call.authorize(|rights| rights.query(&query))?;
    let served = call.read(query, Consistency::Linearizable).await?;
    let kv = found(&served.value, 0).cloned().ok_or_else(|| queue::unknown(NO_LEADER))?;
    let frame = encode(&pb::LeaderResponse { header: call.header(&served), kv: Some(key_value(kv)) })?;
    let reserved = call.budget.try_reserve(frame.len()).ok_or_else(error::too_many_requests)?;
    Ok(Response { frame, reserved: Some(reserved) })
}

fn leader_query(keys: KeyRange) -> Query {
    Query::Range { range: queue::first_of(keys), bytes_max: queue::READ_BYTES_MAX }
}

async fn observe<E: Env, S: Store>(call: &Call<'_, E, S>, mut messages: Messages, mut reply: Reply) {
    let (scope, due) = (call.scope, Some(call.scope.deadline(call.deadline)));
    let request = match guard(scope.env(), due, |context| reply.poll_gone(context), messages.single()).await {
        Guarded::Done(Ok(message)) => message.decode(),
        Guarded::Done(Err(CallError::Failed(status))) => Err(status),
        Guarded::TimedOut => Err(error::deadline_exceeded()),
        Guarded::Done(Err(CallError::Gone)) | Guarded::Gone => return,
    };
    let keep = |(request, reserved)| Ok((request, long_calls::keep_request(scope, &call.caller, reserved)?));
    let (pb::LeaderRequest { name }, _memory) = match request.and_then(keep) {
        Ok(request) => request,
        Err(status) => return reply.fail(scope, &status),
    };
    let Ok(mut answers) = reply.start(scope, call.deadline) else { return };
    let keys = queue::keys_of(&name);
    let mut observer =
        Observer { call, keys: keys.clone(), watches: None, events: DecodedEvents::default(), leader: None };
    let status = loop {
        let next = queue::interruptible(call, async {
            call.pace(Cost::default()).await;
            encode(&observer.next().await?)
        });
        let next = call.while_permitted(|rights| rights.range(Action::Read, &keys), next);
        let frame = match guard(scope.env(), None, |context| answers.poll_gone(context), next).await {
            Guarded::Done(Ok(frame)) => frame,
            Guarded::Done(Err(status)) => break status,
            Guarded::TimedOut | Guarded::Gone => return,
        };
        let Some(_reserved) = call.budget.try_reserve(frame.len()) else { break error::too_many_requests() };
        match answers.send(frame).await {
            Ok(()) => {}
            Err(CallError::Failed(status)) => break status,
            Err(CallError::Gone) => return,
        }
    };
    scope.log_if_overloaded(&status);
    answers.finish(Err(status));
}

/// Follows the values of the leader. When its key is deleted, the observer reads the current leader.
struct Observer<'a, E: Env, S: Store> {
    call: &'a Call<'a, E, S>,
    keys: KeyRange,
    /// `None`: the leader has to be read.
    watches: Option<WatchStream<E, Keyspace<E, S>>>,
    events: DecodedEvents,
    /// The leader's key.
    leader: Option<Vec<u8>>,
}

impl<E: Env, S: Store> Observer<'_, E, S> {
    async fn next(&mut self) -> Result<pb::LeaderResponse, Status> {
        loop {
            let response = match (&mut self.watches, self.events.next()) {
                (None, _) => self.read_leader().await?,
                (Some(_), Some(event)) => self.apply(event),
                (Some(watches), None) => {
                    match queue::next_events(watches).await? {
                        Some(events) => self.events = events,
                        None => self.watches = None,
                    }
                    None
                }
            };
            if let Some(response) = response {
                return Ok(response);
            }
        }
    }

    async fn read_leader(&mut self) -> Result<Option<pb::LeaderResponse>, Status> {
        let served = queue::read_with_retries(self.call, leader_query(self.keys.clone())).await?;
        let create = Create { start: Some(served.revision.next()), ..Create::of(self.keys.clone()) };
        self.watches.insert(self.call.open_watches()).create(create);
        self.events = DecodedEvents::default();
        let kv = found(&served.value, 0).cloned();
        self.leader = kv.as_ref().map(|kv| kv.key.to_vec());
        Ok(kv.map(|kv| pb::LeaderResponse { header: self.call.header(&served), kv: Some(key_value(kv)) }))
    }

    fn apply(&mut self, event: mvccpb::Event) -> Option<pb::LeaderResponse> {
        let kind = event.r#type();
        let kv = event.kv?;
        // The first key of an empty queue leads.
        if *self.leader.get_or_insert_with(|| kv.key.to_vec()) != kv.key {
            return None;
        }
        if kind == EventType::Delete {
            self.watches = None;
            return None;
        }
        let term = self.call.scope.keyspace().leader().term;
        let header = self.call.header_at(Revision(kv.mod_revision.cast_unsigned()), term);
        Some(pb::LeaderResponse { header, kv: Some(kv) })
    }
}
