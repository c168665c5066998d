//! A keyspace of distribKV, as the target or the source of a mirror.

use std::cell::Cell;
use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use bytes::Bytes;
use distribkv_archive::mirroring::{Peer, Session};
use distribkv_client::keyspace::MirrorCalls;
use distribkv_client::wire::v1::mirror_request::{Call, Leases, Users};
use distribkv_client::wire::v1::{MirrorRequest, MirrorResponse};
use distribkv_client::{Clerk, Error};
use distribkv_edge::keyspace::key_messages::version_of;
use distribkv_state::auth::Policy;
use distribkv_state::mvcc::{
    Command, KeyValue, LeaseId, Mirror, MirrorCommand, MirrorStatus, Refusal, Step, decode_outcome,
};

use super::fault::MirrorFault;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A larger jump of the nodes' time is ignored, until it has lasted for a while.
const CLOCK_STEP_MAX_MS: u64 = 1000;
const CLOCK_STEP_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Side {
    Source,
    Target,
}

impl Side {
    pub fn name(self) -> &'static str {
        if self == Self::Source { "source" } else { "target" }
    }

    fn fault(self, error: Error) -> MirrorFault {
        match self {
            _ if error.is_message_too_large() => MirrorFault::TooLarge,
            Self::Source => MirrorFault::Source(error),
            Self::Target => MirrorFault::Target(error),
        }
    }
}

pub struct Remote {
    pub clerk: Clerk,
    /// Its cluster id.
    pub id: u64,
    /// Whether a seal has left this process, so that it may have been applied.
    pub has_sent_seal: Cell<bool>,
    calls: MirrorCalls,
    side: Side,
    /// The node's clock in the last response that was not ignored, and the arrival of that.
    clock: Cell<(u64, Instant)>,
}

impl Remote {
    /// `None`: the server is an etcd, or an earlier version.
    pub async fn connect(clerk: &Clerk, side: Side) -> Result<Option<Self>, MirrorFault> {
        let calls = clerk.mirror_calls();
        let response = calls.mirror(MirrorRequest::default()).await.map_err(|error| side.fault(error))?;
        Ok(response.map(|response| Self {
            clerk: clerk.clone(),
            id: response.cluster_id,
            has_sent_seal: Cell::new(false),
            calls,
            side,
            clock: Cell::new((response.time_ms, Instant::now())),
        }))
    }

    /// The nodes' time in milliseconds since 1970. The clock of this host may differ.
    pub fn now_ms(&self) -> u64 {
        let (time_ms, read_at) = self.clock.get();
        time_ms + read_at.elapsed().as_millis() as u64
    }

    /// The status without leases.
    pub async fn summary(&self) -> Result<MirrorStatus, MirrorFault> {
        self.status(Some(Vec::new())).await
    }

    pub fn session(&self, mirror: &Mirror) -> Session<'_, Self> {
        Session { peer: self, source: mirror.source, epoch: mirror.epoch }
    }

    /// Fails unless all members know mirrors. The command is invalid, so it never reaches the log.
    pub async fn check_versions(&self) -> Result<(), MirrorFault> {
        let step = Step::Leases(vec![(LeaseId::NONE, 0)]);
        self.send(MirrorCommand { source: 0, epoch: 0, token: 0, step }).await.map(drop)
    }

    pub async fn users(&self) -> Result<Policy, MirrorFault> {
        Policy::decode(&self.call(Call::GetUsers(true)).await?.result).map_err(|_| self.unreadable())
    }

    pub async fn set_users(&self, users: Users) -> Result<Result<(), Refusal>, MirrorFault> {
        self.outcome_of(Call::SetUsers(users)).await
    }

    async fn outcome_of(&self, call: Call) -> Result<Result<(), Refusal>, MirrorFault> {
        let outcome = decode_outcome(self.call(call).await?.result).map_err(|_| self.unreadable())?;
        Ok(outcome.map(drop))
    }

    async fn call(&self, call: Call) -> Result<MirrorResponse, MirrorFault> {
        let called = self.calls.mirror(MirrorRequest { cluster_id: self.id, call: Some(call) }).await;
        let response = called.map_err(|error| self.side.fault(error))?;
        let response = response.ok_or(MirrorFault::OldVersion(self.side.name()))?;
        let is_steady = response.time_ms.abs_diff(self.now_ms()) <= CLOCK_STEP_MAX_MS;
        if is_steady || self.clock.get().1.elapsed() > CLOCK_STEP_WAIT {
            self.clock.set((response.time_ms, Instant::now()));
        }
        match self.side {
            _ if response.cluster_id == self.id => Ok(response),
            Side::Source => Err(MirrorFault::WrongSource { found: response.cluster_id, wanted: self.id }),
            Side::Target => Err(MirrorFault::Replaced),
        }
    }

    fn unreadable(&self) -> MirrorFault {
        MirrorFault::Unreadable(self.side.name())
    }
}

impl Peer for Remote {
    type Error = MirrorFault;

    async fn status(&self, leases: Option<Vec<LeaseId>>) -> Result<MirrorStatus, MirrorFault> {
        let leases = Leases { all: leases.is_none(), ids: leases.iter().flatten().map(|id| id.0).collect() };
        MirrorStatus::decode(self.call(Call::Status(leases)).await?.result).map_err(|_| self.unreadable())
    }

    async fn keys(&self, start: Bytes) -> Result<Vec<KeyValue>, MirrorFault> {
        Ok(self.call(Call::KeysFrom(start)).await?.keys.into_iter().map(version_of).collect())
    }

    async fn send(&self, command: MirrorCommand) -> Result<Result<(), Refusal>, MirrorFault> {
        if matches!(command.step, Step::Seal { .. }) {
            self.has_sent_seal.set(true);
        }
        let mut encoded = Vec::new();
        Command::Mirror(Box::new(command)).encode(&mut encoded);
        self.outcome_of(Call::Command(encoded.into())).await
    }

    fn token(&self) -> u64 {
        RandomState::new().hash_one(self.id).max(1)
    }

    async fn pause(&self) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
