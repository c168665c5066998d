//! `Maintenance/ExportSettings`: the keyspaces and the access policy, which an archiver reads every second.

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use distribkv_client::wire::v1::{self, exported_settings::Served};
use distribkv_cluster::members::{Catalog, Keyspace};
use distribkv_env::Env;
use distribkv_state::auth::{PARTS_PER_CALL_MAX, Policy};

use super::UnaryCall;
use crate::grpc::etcd_error::selection_outdated;
use crate::grpc::{RawMessage, Status};
use crate::keyspace::Store;
use crate::members::{AdminError, client_id};

/// With more bytes of tenants, an answer has only the head of the policy.
const TENANTS_BYTES_MAX: usize = 2_000_000;

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn export_settings(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (known, _reserved) = message.decode::<v1::ExportSettingsRequest>()?;
        let store = self.scope.store();
        self.wait_for_client_ids().await?;
        // A restored keyspace gets its users before it serves, so the policy is read last.
        let catalog = self.catalogs().current().await.map_err(AdminError::from)?;
        let stored = self.policies().read().await?;
        self.scope.compare_selection(&catalog);
        if self.scope.is_selection_outdated() {
            return Err(selection_outdated());
        }
        self.require_root()?;
        let cluster_id = client_id(store, self.scope.keyspace().group()).expect("the wait has ended");
        let version = catalog.revision + stored.written_at.0;
        let settings = match self.scope.access().keyspace() {
            _ if (known.cluster_id, known.version) == (cluster_id, version) => None,
            None => Some(of_cluster(store, &catalog, Policy::clone(&stored.policy))),
            tenant => {
                let policy = stored.policy.protected_accounts(tenant).accounts_of(None).encode().into();
                Some(v1::ExportedSettings { policy, ..Default::default() })
            }
        };
        let time_ms = store.unix_time_ms();
        self.encode(&v1::ExportSettingsResponse { cluster_id, version, time_ms, settings })
    }

    pub(super) async fn export_accounts(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::ExportAccountsRequest { keyspaces }, _reserved) = message.decode()?;
        if keyspaces.len() > PARTS_PER_CALL_MAX {
            return Err(Status::invalid("the request names too many keyspaces"));
        }
        let policy = self.policies().read().await?.policy;
        self.require_root()?;
        let part_of = |id: &u64| policy.tenants.get(id).map(|it| it.encoded().clone()).unwrap_or_default();
        self.encode(&v1::ExportAccountsResponse { accounts: keyspaces.iter().map(part_of).collect() })
    }
}

fn of_cluster(store: &impl Store, catalog: &Catalog, mut policy: Policy) -> v1::ExportedSettings {
    // The reader of an archive must not be able to sign tokens for this cluster.
    if policy.secret != Default::default() {
        let hash = digest(&SHA256, &policy.secret.0);
        policy.secret.0.copy_from_slice(hash.as_ref());
    }
    let served = |it: &Keyspace| {
        Some(Served { name: it.name.clone(), cluster_id: client_id(store, it.served_group()?)? })
    };
    let bytes: usize = policy.tenants.values().map(|tenant| tenant.encoded().len()).sum();
    let policy = if bytes > TENANTS_BYTES_MAX { policy.encode_head() } else { policy.encode() };
    v1::ExportedSettings {
        shards: catalog.founding.shards,
        keyspaces: catalog.keyspaces().encode().into(),
        policy: policy.into(),
        served: catalog.keyspaces().all().iter().filter_map(served).collect(),
    }
}
