//! `Maintenance/Mirror`: the commands and reads of `kvctl mirror`, on the keyspace of the connection.

use std::sync::Arc;

use bytes::Bytes;
use distribkv_client::wire::v1::mirror_request::{Call, Users};
use distribkv_client::wire::v1::{self, Reason};
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::auth::{Denied, Policy};
use distribkv_state::mvcc::{
    Answer, Command, KeyValue, LeaseId, MirrorCommand, MirrorQuery, MirrorStatus, OpResult, Query, Refusal,
    Step, encode_outcome,
};

use super::UnaryCall;
use crate::access::etcd_error::of_access;
use crate::grpc::etcd_error::{mismatch, of_refusal, selection_outdated};
use crate::grpc::{Code, RawMessage, Status, frame};
use crate::keyspace::key_messages::message_of;
use crate::keyspace::{KeyspaceError, Store};
use crate::members::client_id;

/// The size of a page of keys, and that of a page whose first key is larger.
const PAGE_BYTES: [usize; 2] = [1 << 20, 16 << 20];
/// A restore of a created keyspace needs room above its revision.
const TENANT_REVISION_MAX: u64 = 1 << 50;

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn mirror(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (request, _reserved) = message.decode::<v1::MirrorRequest>()?;
        let store = self.scope.store();
        self.wait_for_client_ids().await?;
        self.require_operator().await?;
        // A tenant's own user may have the role root in its keyspace.
        self.scope.access().check(self.caller, |rights| {
            let known = self.scope.access().node().policy();
            let is_operator = known.is_some_and(|known| known.policy.is_operator(rights.name()));
            if is_operator { Ok(()) } else { Err(Denied::NotRoot) }
        })?;
        if self.scope.is_selection_outdated() {
            return Err(selection_outdated());
        }
        let cluster_id = client_id(store, self.scope.keyspace().group()).expect("the wait has ended");
        let mut response = v1::MirrorResponse { cluster_id, ..Default::default() };
        match request.call {
            // The client learns from the response that its keyspace was replaced.
            _ if ![0, cluster_id].contains(&request.cluster_id) => {}
            Some(Call::Status(leases)) => {
                let ids = (!leases.all).then(|| leases.ids.into_iter().map(LeaseId).collect());
                response.result = self.mirror_status(ids).await?.encode().into();
            }
            Some(Call::KeysFrom(start)) => {
                response.keys = self.mirror_keys(start).await?.into_iter().map(message_of).collect();
            }
            Some(Call::Command(command)) => response.result = encoded(self.change_mirror(command).await?),
            Some(Call::GetUsers(_)) => {
                let policy = self.policies().read().await.map_err(of_access)?.policy;
                response.result = policy.restorable_accounts(self.scope.access().keyspace()).encode().into();
            }
            Some(Call::SetUsers(users)) => response.result = encoded(self.set_users(users).await?),
            None => {}
        }
        response.time_ms = store.unix_time_ms();
        frame::encode(&response, i32::MAX as usize)
    }

    async fn read_mirror(&self, query: MirrorQuery) -> Result<Answer, KeyspaceError> {
        let read = self.scope.keyspace().read(Query::Mirror(query), Consistency::Linearizable, self.deadline);
        Ok(read.await?.value)
    }

    async fn mirror_status(&self, leases: Option<Vec<LeaseId>>) -> Result<MirrorStatus, Status> {
        match self.read_mirror(MirrorQuery::Status(leases)).await.map_err(status_of)? {
            Answer::Mirror(status) => Ok(*status),
            _ => Err(mismatch()),
        }
    }

    async fn mirror_keys(&self, start: Bytes) -> Result<Vec<KeyValue>, Status> {
        let read = |bytes_max| self.read_mirror(MirrorQuery::Keys { start: start.clone(), bytes_max });
        let page = match read(PAGE_BYTES[0]).await {
            Err(KeyspaceError::Refused(Refusal::AnswerTooLarge { .. })) => read(PAGE_BYTES[1]).await,
            page => page,
        };
        match page.map_err(status_of)? {
            Answer::Op(OpResult::Range(page)) => Ok(page.kvs),
            _ => Err(mismatch()),
        }
    }

    async fn change_mirror(&self, command: Bytes) -> Result<Result<(), Refusal>, Status> {
        let Ok(Command::Mirror(command)) = Command::decode(command) else {
            return Err(Status::invalid("the request has no command of a mirror"));
        };
        if let Step::Begin { base, .. } = command.step {
            if self.scope.tenant().is_some() && base.0 > TENANT_REVISION_MAX {
                return Ok(Err(Refusal::FutureRevision));
            }
            self.check_first_users().await?;
        }
        self.propose_mirror(*command).await
    }

    async fn propose_mirror(&self, command: MirrorCommand) -> Result<Result<(), Refusal>, Status> {
        let command = Command::Mirror(Box::new(command));
        if let Err(refusal) = command.check() {
            return Ok(Err(refusal));
        }
        match self.scope.keyspace().change(command, self.deadline).await {
            Ok(_) => Ok(Ok(())),
            Err(KeyspaceError::Refused(refusal)) if refusal != Refusal::Closed => Ok(Err(refusal)),
            Err(error) => Err(status_of(error)),
        }
    }

    /// The first copy of the source's users would delete those of the keyspace.
    async fn check_first_users(&self) -> Result<(), Status> {
        let policy = self.policies().read().await.map_err(of_access)?.policy;
        let own = policy.accounts_of(self.scope.access().keyspace()).users;
        match own.keys().find(|name| !policy.is_operator(name)) {
            Some(name) if self.mirror_status(Some(Vec::new())).await?.is_unused() => Err(refused(&format!(
                "the keyspace has the user {name:?}, and a mirror has only the users of its source: delete \
                 the users that are no operators, or create another keyspace"
            ))),
            _ => Ok(()),
        }
    }

    /// Records the operators before they are added, and their removal afterwards, so a crash leaves none
    /// that a later copy would keep.
    async fn set_users(&self, users: Users) -> Result<Result<(), Refusal>, Status> {
        let accounts =
            Policy::decode(&users.accounts).map_err(|_| Status::invalid("invalid users and roles"))?;
        let mirror = self.mirror_status(Some(Vec::new())).await?.mirror;
        let (policies, tenant) = (self.policies(), self.scope.access().keyspace());
        let policy = policies.read().await.map_err(of_access)?.policy;
        let mut operators = Vec::new();
        if tenant.is_none() {
            operators = policy.mirrored_operators(&accounts, &mirror.operators);
        }
        let mut copied = [&mirror.operators[..], &operators].concat();
        copied.sort_unstable();
        copied.dedup();
        let record = |revision, operators| {
            let step = Step::Users { revision, operators };
            self.propose_mirror(MirrorCommand { source: mirror.source, epoch: users.epoch, token: 0, step })
        };
        if let Err(refusal) = record(0, copied.clone()).await? {
            return Ok(Err(refusal));
        }
        if tenant.is_some() && !accounts.users.is_empty() {
            policies.purge().await.map_err(of_access)?;
        }
        let edit = Arc::new(move |policy: &Policy| match tenant {
            Some(id) => policy.with_accounts(id, accounts.clone()),
            None => policy.with_mirrored(accounts.clone(), &copied),
        });
        let authorize = |policy: &Arc<Policy>| match tenant {
            Some(_) => Ok(()),
            None => self.caller.check(policy, |rights| rights.root()),
        };
        policies.edit(edit, &authorize).await.map_err(of_access)?;
        record(users.revision, operators).await
    }
}

fn encoded(outcome: Result<(), Refusal>) -> Bytes {
    let mut bytes = Vec::new();
    encode_outcome(&outcome.map(|()| Answer::Done), &mut bytes);
    bytes.into()
}

fn refused(text: &str) -> Status {
    Status::new(Code::FailedPrecondition, Reason::Unspecified, text.to_owned())
}

fn status_of(error: KeyspaceError) -> Status {
    match error {
        KeyspaceError::Refused(refusal) => of_refusal(refusal),
        KeyspaceError::Failed(failure) => Status::of_failure(&failure),
    }
}
