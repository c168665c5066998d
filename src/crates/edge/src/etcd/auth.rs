//! `etcdserverpb.Auth`: logins, users and roles, for the clients of both APIs.
//!
//! Invariants:
//! - Reads and changes are authorized by the newest policy, even on a node that has not polled it yet.
//! - Access control is turned on only from a policy that every node has confirmed, and that announces it.
//! - AuthEnable succeeds only when every node has confirmed it. Other changes of an enforced policy wait for
//!   the confirmations too, but succeed without those that do not arrive in time.

use std::cell::Cell;
use std::sync::Arc;

use distribkv_base::ids::{NodeId, Revision};
use distribkv_client::wire::etcdserverpb as pb;
use distribkv_client::wire::v1::Reason;
use distribkv_env::Env;
use distribkv_shard::route::call::Consistency;
use distribkv_state::auth::{
    self, Change, Denied, Mode, PasswordHash, Permission, Policy, ROOT, Refusal, Rights, Sharing,
};
use distribkv_state::mvcc::{KeyRange, Query};

use super::call::{Call, Response};
use super::convert::{permission_message, permission_of};
use crate::access::etcd_error::of_access;
use crate::access::{AccessError, Login, PolicyStore};
use crate::grpc::{AuthCall, Code, RawMessage, Status, etcd_error as error};
use crate::keyspace::Store;

const LOG_TARGET: &str = "distribkv::edge::etcd::auth";

/// How long an answer waits for the revision in its header.
const HEADER_WAIT_MAX: std::time::Duration = std::time::Duration::from_millis(500);

pub(super) async fn answer<E: Env, S: Store>(
    call: &Call<'_, E, S>,
    method: AuthCall,
    message: RawMessage,
) -> Result<Response, Status> {
    let mut service = Service { call, sharing: Sharing::Refused };
    let change = match method {
        AuthCall::Authenticate => return service.authenticate(message).await,
        AuthCall::AuthStatus => return service.status(message.decode()?.0).await,
        AuthCall::UserList => return service.users(message.decode()?.0).await,
        AuthCall::RoleList => return service.roles(message.decode()?.0).await,
        AuthCall::UserGet => return service.user(message.decode()?.0).await,
        AuthCall::RoleGet => return service.role(message.decode()?.0).await,
        AuthCall::AuthEnable => return service.enable(message.decode()?.0).await,
        AuthCall::AuthDisable if call.caller.is_stranger() => {
            let text = "access control stays on: without it, this port would refuse you. Use a client \
                        certificate or a listener on loopback, or restart the nodes with --insecure";
            return Err(error::etcd(Code::FailedPrecondition, text));
        }
        AuthCall::AuthDisable => {
            message.decode().map(|(pb::AuthDisableRequest {}, held)| (Change::Disable, held))?
        }
        AuthCall::UserAdd => {
            let (request, held) = message.decode()?;
            (service.prepare_user(request).await?, held)
        }
        AuthCall::UserDelete => {
            let (pb::AuthUserDeleteRequest { name }, held) = message.decode()?;
            (Change::DeleteUser { user: name }, held)
        }
        AuthCall::UserChangePassword => {
            let (pb::AuthUserChangePasswordRequest { name, password, .. }, held) = message.decode()?;
            (Change::SetPassword { user: name, password: service.hash(password).await? }, held)
        }
        AuthCall::UserGrantRole => {
            let (pb::AuthUserGrantRoleRequest { user, role }, held) = message.decode()?;
            (Change::GrantRole { user, role }, held)
        }
        AuthCall::UserRevokeRole => {
            let (pb::AuthUserRevokeRoleRequest { name, role }, held) = message.decode()?;
            (Change::RevokeRole { user: name, role }, held)
        }
        AuthCall::RoleAdd => {
            let (pb::AuthRoleAddRequest { name }, held) = message.decode()?;
            (Change::AddRole { role: name }, held)
        }
        AuthCall::RoleDelete => {
            let (pb::AuthRoleDeleteRequest { role }, held) = message.decode()?;
            (Change::DeleteRole { role }, held)
        }
        AuthCall::RoleGrantPermission => {
            let (request, held) = message.decode()?;
            (grant_of(request)?, held)
        }
        AuthCall::RoleRevokePermission => {
            let (pb::AuthRoleRevokePermissionRequest { role, key, range_end }, held) = message.decode()?;
            (Change::RevokePermission { role, keys: KeyRange { key, end: range_end } }, held)
        }
    };
    let (change, _reserved) = change;
    if let Some(nodes) = service.change(&change).await? {
        tracing::warn!(
            target: LOG_TARGET,
            "{nodes} did not confirm a change of users or roles, and may enforce the previous ones"
        );
    }
    // The answers to all changes have the same encoding: only a header.
    Response::of(&pb::AuthDisableResponse { header: service.header().await })
}

fn grant_of(request: pb::AuthRoleGrantPermissionRequest) -> Result<Change, Status> {
    let granted = request.perm.ok_or_else(|| error::etcd(Code::InvalidArgument, "permission not given"))?;
    let permission = permission_of(granted.perm_type);
    let permission =
        permission.ok_or_else(|| error::etcd(Code::InvalidArgument, "invalid permission type"))?;
    let keys = KeyRange { key: granted.key, end: granted.range_end };
    Ok(Change::GrantPermission { role: request.name, keys, permission })
}

fn names_of(nodes: &[NodeId]) -> Option<String> {
    nodes.iter().map(|node| format!("node {node}")).reduce(|list, next| format!("{list} and {next}"))
}

struct Service<'a, E: Env, S: Store> {
    call: &'a Call<'a, E, S>,
    /// For the user that the call adds.
    sharing: Sharing,
}

impl<E: Env, S: Store> Service<'_, E, S> {
    async fn authenticate(&self, message: RawMessage) -> Result<Response, Status> {
        let (pb::AuthenticateRequest { name, password }, _reserved) = message.decode()?;
        let (scope, address) = (self.call.scope, self.call.caller.client().address);
        let login = Login { address, keyspace: scope.access().keyspace(), user: name, password };
        let token = scope.access().node().log_in(scope.env(), login).await;
        let token = token.map_err(of_access)?;
        Response::of(&pb::AuthenticateResponse { header: self.header().await, token })
    }

    async fn status(&self, _: pb::AuthStatusRequest) -> Result<Response, Status> {
        let policy = self.store().read().await.map_err(of_access)?.policy;
        let policy = self.call.scope.access().enforced(&policy);
        let (enabled, auth_revision) = (policy.is_enabled(), policy.revision);
        Response::of(&pb::AuthStatusResponse { header: self.header().await, enabled, auth_revision })
    }

    async fn users(&self, _: pb::AuthUserListRequest) -> Result<Response, Status> {
        let users = self.read(|rights| rights.root()).await?.users.keys().cloned().collect();
        Response::of(&pb::AuthUserListResponse { header: self.header().await, users })
    }

    async fn roles(&self, _: pb::AuthRoleListRequest) -> Result<Response, Status> {
        let roles = self.read(|rights| rights.root()).await?.roles.keys().cloned().collect();
        Response::of(&pb::AuthRoleListResponse { header: self.header().await, roles })
    }

    /// Users may read their own entry.
    async fn user(
        &self,
        pb::AuthUserGetRequest { name }: pb::AuthUserGetRequest,
    ) -> Result<Response, Status> {
        let policy = self.read(|rights| if rights.name() == name { Ok(()) } else { rights.root() }).await?;
        let user =
            policy.users.get(&name).ok_or_else(|| of_access(AccessError::Refused(Refusal::UserNotFound)))?;
        let roles = user.roles.iter().cloned().collect();
        Response::of(&pb::AuthUserGetResponse { header: self.header().await, roles })
    }

    /// Users may read their own roles.
    async fn role(
        &self,
        pb::AuthRoleGetRequest { role }: pb::AuthRoleGetRequest,
    ) -> Result<Response, Status> {
        let policy = self
            .read(|rights| if rights.user().roles.contains(&role) { Ok(()) } else { rights.root() })
            .await?;
        let perm = match policy.roles.get(&role) {
            _ if role == ROOT => vec![permission_message(&KeyRange::all(), Permission::ReadWrite)],
            Some(role) => role
                .granted()
                .iter()
                .map(|(keys, permission)| permission_message(keys, *permission))
                .collect(),
            None => return Err(of_access(AccessError::Refused(Refusal::RoleNotFound))),
        };
        Response::of(&pb::AuthRoleGetResponse { header: self.header().await, perm })
    }

    /// The first step shows that every node is running and can enforce the policy.
    async fn enable(&self, _: pb::AuthEnableRequest) -> Result<Response, Status> {
        // Tools for etcd enable access control first, and give root a certificate afterwards.
        let has_root_certificate =
            !self.call.requires.root_login || self.call.caller.client().common_name.as_deref() == Some(ROOT);
        let prepare = Change::PrepareEnable { has_root_certificate };
        let prepared =
            self.store().change(&prepare, |policy| self.require_root(policy)).await.map_err(of_access)?;
        let secret = self.call.scope.access().node().new_secret();
        let enable = Change::Enable { has_root_certificate, secret };
        let (mut revision, mut is_confirmed) = (prepared.revision, prepared.was_enabled);
        let enabled = loop {
            if !is_confirmed {
                self.require_all_nodes(revision).await?;
            }
            // After a concurrent change, a node may have confirmed a policy in which access control is off.
            let newer = Cell::new(None);
            let authorize = |policy: &Arc<Policy>| {
                if policy.mode == Mode::Enabling && policy.revision != revision {
                    newer.set(Some(policy.revision));
                    return Err(AccessError::Refused(Refusal::EnableAborted));
                }
                self.require_root(policy)
            };
            let outcome = self.store().change(&enable, authorize).await;
            let Some(newer) = newer.get() else { break outcome.map_err(of_access)? };
            (revision, is_confirmed) = (newer, false);
        };
        tracing::debug!(
            target: LOG_TARGET, change = ?enable, revision = enabled.revision, "access control changed"
        );
        if let Some(nodes) = names_of(&self.store().wait_for_nodes(enabled.revision).await) {
            let text =
                format!("access control is on, but {nodes} did not confirm it; repeat the command as root");
            return Err(Status::new(Code::Unknown, Reason::OutcomeUnknown, text));
        }
        Response::of(&pb::AuthEnableResponse { header: self.header().await })
    }

    /// Takes the first step of enabling back unless every node confirms it.
    async fn require_all_nodes(&self, revision: u64) -> Result<(), Status> {
        let missing = self.store().wait_for_linked_nodes(revision).await;
        let Some(nodes) = names_of(&missing) else { return Ok(()) };
        self.change(&Change::AbortEnable).await?;
        let text = format!(
            "access control stays off: no confirmation from {nodes}; every node must be running; after \
             the removal of a member, try again in 15 s"
        );
        Err(error::etcd(Code::FailedPrecondition, &text))
    }

    /// Applies a change. If it affects calls, waits for the nodes and names those that did not confirm it.
    async fn change(&self, change: &Change) -> Result<Option<String>, Status> {
        let (id, edited) = (self.call.scope.access().keyspace(), change.clone());
        let sharing = self.sharing;
        let edit = Arc::new(move |policy: &Policy| edited.apply_on(sharing, id, policy));
        let keyspace = self.call.scope.tenant().map(|tenant| &tenant.name);
        let turn = self.turn().await;
        let changed =
            self.store().edit(edit, &|policy| self.require_root(policy)).await.map_err(of_access)?;
        drop(turn);
        tracing::debug!(
            target: LOG_TARGET, keyspace, ?change, revision = changed.revision,
            "access control changed"
        );
        if !changed.was_enabled {
            return Ok(None);
        }
        Ok(names_of(&self.store().wait_for_nodes(changed.revision).await))
    }

    async fn prepare_user(&mut self, request: pb::AuthUserAddRequest) -> Result<Change, Status> {
        let pb::AuthUserAddRequest { name, password, options, .. } = request;
        // In etcd, an empty password allows no login either.
        let has_password = !password.is_empty() && !options.is_some_and(|options| options.no_password);
        self.sharing = self.sharing_of(&name, has_password.then_some(&password[..])).await?;
        if self.sharing != Sharing::Allowed {
            let _turn = self.turn().await;
            self.store().purge().await.map_err(of_access)?;
        }
        let password = if has_password { Some(self.hash(password).await?) } else { None };
        Ok(Change::AddUser { user: name, password })
    }

    /// An operator who adds a user without a password, or with that of its namesake, means the same client.
    async fn sharing_of(&self, name: &str, password: Option<&str>) -> Result<Sharing, Status> {
        let scope = self.call.scope;
        let policy = self.store().read().await.map_err(of_access)?.policy;
        let operator =
            |rights: Rights<'_>| policy.is_operator(rights.name()).then_some(()).ok_or(Denied::NotRoot);
        if self.call.caller.check(&scope.access().enforced(&policy), operator).is_err() {
            return Ok(Sharing::Refused);
        }
        let Some(password) = password else { return Ok(Sharing::Allowed) };
        let is_same =
            scope.access().node().is_password_of_holder(scope.env(), policy, name.into(), password.into());
        Ok(if is_same.await.map_err(of_access)? { Sharing::Allowed } else { Sharing::Unasked })
    }

    fn require_root(&self, policy: &Arc<Policy>) -> Result<(), AccessError> {
        self.call.caller.check(&self.call.scope.access().enforced(policy), |rights| rights.root())
    }

    async fn read(
        &self,
        requirement: impl FnOnce(Rights<'_>) -> Result<(), Denied>,
    ) -> Result<Arc<Policy>, Status> {
        let policy = self.store().read().await.map_err(of_access)?.policy;
        let access = self.call.scope.access();
        self.call.caller.check(&access.enforced(&policy), requirement).map_err(of_access)?;
        Ok(if access.keyspace().is_some() { Arc::new(policy.accounts_of(access.keyspace())) } else { policy })
    }

    async fn hash(&self, password: String) -> Result<PasswordHash, Status> {
        auth::check_password(&password).map_err(|text| error::etcd(Code::InvalidArgument, &text))?;
        let _turn = self.turn().await;
        self.store().hash(password).await.map_err(of_access)
    }

    async fn turn(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        self.call.scope.tenant()?;
        Some(self.call.service.auth_turn.lock().await)
    }

    fn store(&self) -> PolicyStore<'_, E, S> {
        let scope = self.call.scope;
        PolicyStore::new(scope.env(), scope.store(), scope.access().node(), self.call.due())
    }

    /// The revision is 0 if the local replica of the keyspace does not answer. A login must not depend on it.
    async fn header(&self) -> Option<pb::ResponseHeader> {
        let (keyspace, due) = (self.call.scope.keyspace(), self.call.scope.env().now() + HEADER_WAIT_MAX);
        match keyspace.read(Query::Summary, Consistency::Stale, due).await {
            Ok(served) => self.call.header(&served),
            Err(_) => self.call.header_at(Revision(0), keyspace.leader().term),
        }
    }
}
