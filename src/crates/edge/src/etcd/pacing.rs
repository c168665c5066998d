//! Applies the [rate limits](crate::limits::rate_limit) of a created keyspace to its calls.
//!
//! | work | above a limit |
//! |---|---|
//! | a call with one request | waits for 3/4 of its time, and is then refused |
//! | a Watch or Observe stream | pauses between its messages, and is never refused |
//! | a snapshot | the same, but not while another keyspace needs its turn |
//! | renewals of leases, logins, status, ten health checks a second; all calls of operators | never wait |
//!
//! Invariants:
//! - A call waits after its request is read, so it blocks no flow control window of its connection. It takes
//!   none of the concurrent streams either. So a renewal on the same connection always passes.
//! - It waits before its handler starts, so it has no turn, upload permit or memory for an answer.
//! - It waits only while half of the bytes in flight are free. All waiting calls have at most a quarter of
//!   those of their connection and their core, and the calls of one keyspace an eighth of the core's.

use bytes::Bytes;
use distribkv_env::Env;
use distribkv_shard::fair_queue;
use futures_lite::future::or;

use super::call::Call;
use crate::call::long_calls::SHORT_CALL_BYTES;
use crate::call::{Answers, Messages, Reply};
use crate::grpc::frame::PREFIX_BYTES;
use crate::grpc::{
    AuthCall, CallError, ElectionCall, EtcdMethod, Guarded, KvCall, MaintenanceCall, RawMessage, Status,
    guard,
};
use crate::keyspace::Store;
use crate::limits::meter::Meter;
use crate::limits::rate_limit::{Cost, Work};

/// The memory that a wait adds to the task and the request of a call.
const WAITER_BYTES: usize = 8 << 10;
/// The most bytes that are sent without a wait. Slow clients are recognized by their progress with as many.
const PIECE_BYTES_MAX: usize = 256 << 10;
/// The Range of `etcdctl endpoint health`, which has only the key `health`.
const HEALTH_REQUEST: &[u8] = b"\x0a\x06health";
/// The reason in the log.
pub(super) const REFUSED: &str = "a keyspace exceeds its rate limit, and /metrics/keyspaces names it";

pub(super) enum Admission {
    Admitted,
    /// Its time has run out, or too many others wait.
    Refused,
}

/// A client with an expired token has to log in before it renews its leases.
fn is_exempt(method: EtcdMethod) -> bool {
    matches!(
        method,
        EtcdMethod::LeaseKeepAlive
            | EtcdMethod::Auth(AuthCall::Authenticate)
            | EtcdMethod::Maintenance(MaintenanceCall::Status)
            | EtcdMethod::MemberList
    )
}

fn work_of(method: EtcdMethod) -> Work {
    match method {
        EtcdMethod::Watch | EtcdMethod::Election(ElectionCall::Observe) => Work::Watches,
        EtcdMethod::Snapshot => Work::Snapshots,
        _ => Work::Calls,
    }
}

impl<E: Env, S: Store> Call<'_, E, S> {
    /// The meter of its keyspace, if the call needs [`Self::admit`]. A stream may outlast a change of limits.
    pub(super) fn limiting_meter(&self) -> Option<&Meter> {
        let meter = &self.scope.tenant()?.meter;
        let is_stream = !matches!(work_of(self.method), Work::Calls);
        ((meter.is_limited() || is_stream) && !is_exempt(self.method) && !self.is_operator()).then_some(meter)
    }

    /// Waits until the call may start. Its request stays in `messages`.
    pub(super) async fn admit(
        &self,
        meter: &Meter,
        messages: &mut Messages,
        reply: &mut Reply,
    ) -> Result<Admission, CallError> {
        let (work, mut is_probe, mut prepaid) = (work_of(self.method), false, None);
        if self.method != EtcdMethod::Watch && meter.is_limited() {
            let mut message = self.request(messages).await?;
            is_probe = self.method == EtcdMethod::Kv(KvCall::Range) && message.bytes == HEALTH_REQUEST;
            let lists_alarms =
                self.method == EtcdMethod::Maintenance(MaintenanceCall::Alarm) && message.bytes.is_empty();
            let is_health_check = lists_alarms || (is_probe && !meter.is_probe_large.get());
            if !(is_health_check && meter.exempts_health_check()) {
                let prepays = matches!(self.method, EtcdMethod::Kv(_) | EtcdMethod::RangeStream);
                let request_bytes = PREFIX_BYTES + message.bytes.len();
                let cost = Cost { work, is_call: true, request_bytes, prepays };
                let mut taken = meter.try_take(cost);
                if taken.is_none() {
                    taken = self.wait_for_limits(meter, cost, &mut message, reply).await?;
                }
                if taken.is_none() {
                    return Ok(Admission::Refused);
                }
                prepaid = if prepays { taken } else { None };
            }
            messages.put_back(message);
        }
        if let Some(own) = reply.meter() {
            (own.charged_to, own.is_probe, own.prepaid) = (Some(work), is_probe, prepaid);
        }
        Ok(Admission::Admitted)
    }

    /// Returns the prepaid bytes, or `None` for a refusal. The last quarter of the call's time is left for
    /// either outcome.
    async fn wait_for_limits(
        &self,
        meter: &Meter,
        cost: Cost,
        message: &mut RawMessage,
        reply: &mut Reply,
    ) -> Result<Option<u64>, CallError> {
        let env = self.scope.env();
        let bytes = SHORT_CALL_BYTES + cost.request_bytes;
        let Some(_delayed) = self.budget.try_delay(bytes, WAITER_BYTES) else { return Ok(None) };
        message.reserved.keep_permit(None);
        reply.mark_long_lived();
        let due = env.now() + self.scope.deadline(self.deadline).since(env.now()) * 3 / 4;
        let taking = async { Ok(meter.take(env, cost).await) };
        let waiting = Box::pin(or(async { Err::<_, Status>(self.interrupted().await) }, taking));
        let waited = guard(env, Some(due), |context| reply.poll_gone(context), waiting).await;
        // The latency of the node does not include the delays that an operator has asked for.
        reply.restart_timer();
        match waited {
            Guarded::Done(taken) => taken.map(Some).map_err(CallError::Failed),
            Guarded::TimedOut => Ok(None),
            Guarded::Gone => Err(CallError::Gone),
        }
    }

    /// Sends a part of a long answer, in pieces that each wait for the keyspace's share of the core.
    pub(super) async fn send(&self, answers: &mut Answers<E>, mut bytes: Bytes) -> Result<(), CallError> {
        while !bytes.is_empty() {
            let piece = bytes.split_to(bytes.len().min(PIECE_BYTES_MAX));
            self.scope.keyspace().wait_for_share(fair_queue::Cost::of_sending(piece.len())).await;
            answers.send(piece).await?;
        }
        Ok(())
    }

    /// Waits until a stream may continue, for any time.
    pub(super) async fn pace(&self, cost: Cost) {
        let cost = Cost { work: work_of(self.method), ..cost };
        if let Some(tenant) = self.scope.tenant()
            && tenant.meter.is_limited()
            && !self.is_operator()
            && tenant.meter.try_take(cost).is_none()
        {
            Box::pin(tenant.meter.take(self.scope.env(), cost)).await;
        }
    }
}
