//! The methods of `Maintenance` that list, change and fill keyspaces, all for operators.

use std::num::{NonZeroU32, NonZeroU64};
use std::sync::Arc;

use bytes::Bytes;
use distribkv_base::ids::ShardId;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_client::wire::v1::change_keyspace_request::{Change, FinishRestore};
use distribkv_client::wire::v1::keyspace_retention::Kept;
use distribkv_client::wire::v1::{self, Reason};
use distribkv_cluster::members::{
    KeptHistory, Keyspace, KeyspaceChange, KeyspaceRefusal, NewGroup, SettingsChange,
};
use distribkv_env::Env;
use distribkv_env::metrics::keyspaces::KeyspaceReadings;
use distribkv_shard::fair_queue::WEIGHT_MAX;
use distribkv_state::auth::Policy;
use distribkv_state::mvcc::{Import, LeaseId, Stage};

use super::UnaryCall;
use crate::access::Freshness;
use crate::access::etcd_error::of_access;
use crate::grpc::{Code, RawMessage, Status};
use crate::keyspace::{Store, key_messages as imported_key};
use crate::members::{AdminError, KeyspaceAdmin, MemberError};
use crate::scope::options::TTL_MAX;
use crate::scope::wait_for_policy;

const LOG_TARGET: &str = "distribkv::edge::keyspaces";
/// The periods of a retention in milliseconds: from a second to a hundred years.
const PERIODS: std::ops::RangeInclusive<u64> = 1000..=3_153_600_000_000;

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn list_keyspaces(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ListKeyspacesRequest { name, linearizable, replicas }, _reserved) = message.decode()?;
        let mut catalog = self.scope.store().catalog();
        if linearizable {
            wait_for_policy(self.scope, Freshness::Confirmed, self.deadline).await?;
            let catalogs = self.catalogs();
            catalog = catalogs.current().await.map_err(AdminError::from)?;
            catalogs.wait_until_adopted(&catalog).await;
        }
        self.require_root()?;
        let readings = match self.scope.gatherer().source() {
            Ok(source) if replicas => source.readings().await.unwrap_or_default(),
            _ => Arc::default(),
        };
        let wanted = catalog.keyspaces().all().iter().filter(|it| name.is_empty() || it.name == name);
        let stored = self.scope.access().node().policy();
        let response = v1::ListKeyspacesResponse {
            keyspaces: wanted.map(|it| info_of(it, readings.keyspaces.get(&it.name))).collect(),
            domain: catalog.keyspaces().domain.clone(),
            node_id: self.scope.store().identity().node.0,
            access_control: stored.is_some_and(|stored| stored.policy.is_enabled()),
        };
        self.encode(&response)
    }

    pub(super) async fn change_keyspace(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ChangeKeyspaceRequest { name, settings, request_id, change }, _reserved) =
            message.decode()?;
        self.require_operator().await?;
        let change = change.ok_or_else(|| Status::invalid("the request names no change"))?;
        let settings = settings_of(settings.unwrap_or_default())?;
        let id = self.scope.env().random().max(1);
        let new = NewGroup { request: if request_id == 0 { id } else { request_id }, id, settings };
        let (admin, catalog) = (self.admin(), self.scope.store().catalog());
        if let Change::Check(_) | Change::Create(_) | Change::Update(_) | Change::BeginRestore(_) = change {
            let node = self.scope.store().identity().node;
            let refused = |text| {
                Status::new(Code::FailedPrecondition, Reason::Unspecified, format!("node {node}: {text}"))
            };
            let ports = self.scope.keyspace_ports();
            ports.borrow().check(&catalog, &name, settings.port.flatten()).map_err(refused)?;
        }
        let change = match change {
            Change::Check(_) => return self.encode(&v1::ChangeKeyspaceResponse::default()),
            Change::Create(_) => KeyspaceChange::Create(new),
            Change::Update(_) => KeyspaceChange::Update(settings),
            Change::Delete(delete) => KeyspaceChange::Delete { id: delete.id, force: delete.force },
            Change::SetDomain(_) => KeyspaceChange::SetDomain,
            Change::ForgetDomains(_) => KeyspaceChange::ForgetDomains,
            Change::BeginRestore(begin) => {
                KeyspaceChange::Stage { new, revision: begin.revision, may_replace: begin.replace }
            }
            Change::CancelRestore(group) => KeyspaceChange::Unstage(ShardId(group)),
            Change::FinishRestore(finish) => {
                self.prepare_switch(&name, &finish).await?;
                KeyspaceChange::Switch { group: ShardId(finish.group), settings, force: finish.force }
            }
        };
        let mut catalog = admin.change(&name, &change).await?;
        tracing::debug!(target: LOG_TARGET, name, ?change, "keyspace changed");
        admin.settle(&name).await;
        // The answer to the start of a restore names its own group, even if another one has followed.
        if !matches!(change, KeyspaceChange::Stage { .. }) {
            catalog = std::cmp::max_by_key(catalog, self.scope.store().catalog(), |catalog| catalog.revision);
        }
        let keyspace = catalog.keyspaces().named(&name).map(|keyspace| info_of(keyspace, None));
        self.encode(&v1::ChangeKeyspaceResponse { keyspace })
    }

    /// Verifies the staged group, and gives a new keyspace its users. A repeated request skips both.
    async fn prepare_switch(&self, name: &str, finish: &FinishRestore) -> Result<(), Status> {
        let group = ShardId(finish.group);
        let catalog = self.catalogs().current().await.map_err(AdminError::from)?;
        let is_staged =
            |it: &&Keyspace| it.closing.is_none() && it.staged.as_ref().is_some_and(|it| it.id() == group);
        let Some(keyspace) = catalog.keyspaces().named(name).filter(is_staged) else { return Ok(()) };
        self.admin().verify(name, group, finish.keys).await?;
        if keyspace.group.is_none() {
            let accounts =
                if finish.users.is_empty() { Ok(Policy::default()) } else { Policy::decode(&finish.users) };
            let id = keyspace.id;
            let accounts = accounts.map_err(|_| Status::invalid("invalid users and roles"))?;
            let policies = self.policies();
            if !accounts.users.is_empty() {
                policies.read().await.map_err(of_access)?;
                policies.purge().await.map_err(of_access)?;
            }
            let edit = Arc::new(move |policy: &Policy| policy.with_accounts(id, accounts.clone()));
            policies.edit(edit, &|_| Ok(())).await.map_err(of_access)?;
        }
        Ok(())
    }

    pub(super) async fn import_keys(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ImportKeysRequest { name, group, leases, keys }, _reserved) = message.decode()?;
        self.require_operator().await?;
        let ttl_max = TTL_MAX.cast_unsigned();
        let import = Import {
            leases: leases.iter().map(|it| (LeaseId(it.id), it.ttl.clamp(1, ttl_max))).collect(),
            keys: keys.into_iter().map(imported_key::version_of).collect(),
            ..Import::default()
        };
        self.admin().import(&name, ShardId(group), import).await?;
        self.encode(&v1::ImportKeysResponse {})
    }

    pub(super) async fn set_certificate(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::SetCertificateRequest { keyspace, user, allowed }, _reserved) = message.decode()?;
        self.require_operator().await?;
        let catalog = self.catalogs().current().await.map_err(AdminError::from)?;
        let id = catalog.keyspaces().named(&keyspace).map(|it| it.id);
        if id.is_none() && keyspace != DEFAULT_NAME {
            return Err(AdminError::from(KeyspaceRefusal::NotFound(keyspace)).into());
        }
        let policies = self.policies();
        let edit = Arc::new(move |policy: &Policy| policy.with_certificate(id, &user, allowed));
        let changed = policies.edit(edit, &|policy| self.caller.check(policy, |rights| rights.root())).await;
        policies.wait_for_nodes(changed.map_err(of_access)?.revision).await;
        self.encode(&v1::SetCertificateResponse {})
    }

    pub(super) async fn set_rate_limits(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::SetRateLimitsRequest { keyspace, limits }, _reserved) = message.decode()?;
        self.require_operator().await?;
        let limits = limits.unwrap_or_default();
        if limits.weight > Some(WEIGHT_MAX) {
            return Err(Status::invalid(format!("the weight exceeds {WEIGHT_MAX}")));
        }
        let change = KeyspaceChange::Update(SettingsChange {
            weight: limits.weight.map(NonZeroU32::new),
            calls_per_second: limits.calls_per_second.map(NonZeroU64::new),
            bytes_per_second: limits.bytes_per_second.map(NonZeroU64::new),
            ..SettingsChange::default()
        });
        self.admin().change(&keyspace, &change).await?;
        self.encode(&v1::SetRateLimitsResponse {})
    }

    pub(super) fn list_rate_limits(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ListRateLimitsRequest {}, _reserved) = message.decode()?;
        self.require_root()?;
        let (catalog, mut response) = (self.scope.store().catalog(), v1::ListRateLimitsResponse::default());
        for keyspace in catalog.keyspaces().all().iter() {
            let limits = v1::RateLimits {
                calls_per_second: keyspace.settings.calls_per_second.map(NonZeroU64::get),
                bytes_per_second: keyspace.settings.bytes_per_second.map(NonZeroU64::get),
                weight: keyspace.settings.weight.map(NonZeroU32::get),
            };
            if limits != v1::RateLimits::default() {
                response.keyspaces.insert(keyspace.name.clone(), limits);
            }
        }
        self.encode(&response)
    }

    fn admin(&self) -> KeyspaceAdmin<'_, E, S> {
        KeyspaceAdmin::new(self.scope.env(), self.scope.store(), self.deadline)
    }
}

fn settings_of(
    v1::KeyspaceSettings { port, quota_bytes, retention }: v1::KeyspaceSettings,
) -> Result<SettingsChange, Status> {
    let port = port.map(u16::try_from).transpose().map_err(|_| Status::invalid("a port is at most 65535"))?;
    let kept_of = |kept| match kept {
        Kept::PeriodMs(0) | Kept::Revisions(0) => Ok(KeptHistory::All),
        Kept::PeriodMs(period) if PERIODS.contains(&period) => Ok(KeptHistory::Millis(period)),
        Kept::PeriodMs(_) => Err(Status::invalid("a retention is between a second and a hundred years")),
        Kept::Revisions(count) => Ok(KeptHistory::Revisions(count)),
    };
    Ok(SettingsChange {
        port: port.map(|port| (port != 0).then_some(port)),
        quota_bytes: quota_bytes.map(|bytes| (bytes != 0).then_some(bytes)),
        retention: retention.map(|it| it.kept.map(kept_of).transpose()).transpose()?,
        ..SettingsChange::default()
    })
}

fn info_of(keyspace: &Keyspace, readings: Option<&KeyspaceReadings>) -> v1::KeyspaceInfo {
    let settings = keyspace.settings;
    let kept = settings.retention.map(|kept| match kept {
        KeptHistory::All => Kept::PeriodMs(0),
        KeptHistory::Millis(period) => Kept::PeriodMs(period),
        KeptHistory::Revisions(count) => Kept::Revisions(count),
    });
    let replica = readings.map(|it| v1::KeyspaceReplica {
        core: it.core,
        leader: it.leader.unwrap_or(0),
        revision: it.revision,
        keys: it.keys,
        bytes: it.bytes,
        quota_bytes: it.quota_bytes,
        alarm: it.has_alarm,
        port: it.bound_port.unwrap_or(0).into(),
        port_error: it.port_error.clone().unwrap_or_default(),
    });
    let state = match (keyspace.state_name(), readings.map_or(0, |it| it.mirror.stage)) {
        ("serving", stage) if stage == Stage::Fenced as u64 => "fenced",
        ("serving", 1..) => "mirror",
        (state, _) => state,
    };
    v1::KeyspaceInfo {
        name: keyspace.name.clone(),
        id: keyspace.id,
        state: state.into(),
        settings: Some(v1::KeyspaceSettings {
            port: settings.port.map(u32::from),
            quota_bytes: settings.quota_bytes,
            retention: kept.map(|kept| v1::KeyspaceRetention { kept: Some(kept) }),
        }),
        group: keyspace.group.as_ref().map_or(0, |group| group.id().0),
        staged_group: keyspace.staged.as_ref().map_or(0, |group| group.id().0),
        replica,
    }
}

impl From<AdminError> for Status {
    fn from(error: AdminError) -> Self {
        use KeyspaceRefusal::{InvalidDomain, InvalidName, NotFound, Reserved};
        let code = match &error {
            AdminError::Catalog(MemberError::Failed(failure)) => return Self::of_failure(failure),
            AdminError::Refused(InvalidName | Reserved(_) | InvalidDomain) | AdminError::InvalidImport(_) => {
                Code::InvalidArgument
            }
            AdminError::Refused(NotFound(_)) => Code::NotFound,
            _ => Code::FailedPrecondition,
        };
        Self::new(code, Reason::Unspecified, error.to_string())
    }
}
