//! The task of core 0 that learns the instance of the cluster, or creates it.
//!
//! The key `members/<cluster>/instance` of the system group has an encoded [`InstanceState::Known`]. It is
//! written once, by compare-and-swap. A restored cluster has another id, so it starts without this key.
//!
//! Invariant: only an [`InstanceState::Unused`] leader creates a public instance. Its voters overlap with any
//! majority that has served before, so clients have seen no other id.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{ClusterId, Instance, Revision, ShardId};
use distribkv_base::level::Level;
use distribkv_base::planted::PlantedBug;
use distribkv_cluster::admission::{Admission, Finalization, MemberVersion};
use distribkv_cluster::members::Catalog;
use distribkv_env::Env;
use distribkv_log::metadata::instance::InstanceState;
use distribkv_shard::Runner;
use distribkv_shard::route::call::{Body, Consistency, Failure, Request};
use distribkv_state::kv;
use futures_lite::future::or;

/// The pause between two attempts, and between two checks for changes by handshakes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause after a failed call.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Enough for the keys that a thousand restores leave.
const SCAN_BYTES_MAX: u32 = 1 << 20;

pub(super) struct InstanceTask<E: Env> {
    pub(super) env: E,
    pub(super) runner: Runner<E>,
    pub(super) admission: Admission<E>,
    pub(super) system_group: ShardId,
    pub(super) call_timeout: Duration,
    /// Whether a new cluster gets the records that finalize it.
    pub(super) may_finalize: bool,
    pub(super) is_restored: bool,
}

impl<E: Env> InstanceTask<E> {
    /// Runs until the node knows the instance.
    pub(super) async fn run(self) {
        let instance = or(self.learn_from_handshakes(), self.learn_from_system_group()).await;
        self.runner.node_instance().learn(instance);
        self.admission.instance_changed();
        let Instance { id, is_public } = instance;
        tracing::info!(instance = format!("{id:016x}"), public = is_public, "cluster identified");
    }

    /// Handshakes run on any core, so they cannot wake admission themselves.
    async fn learn_from_handshakes(&self) -> Instance {
        let mut seen = None;
        loop {
            let state = self.runner.node_instance().state();
            if let Some(instance) = state.known() {
                return instance;
            }
            if seen.replace(state) != Some(state) {
                self.admission.instance_changed();
            }
            self.env.sleep(POLL_INTERVAL).await;
        }
    }

    async fn learn_from_system_group(&self) -> Instance {
        loop {
            match self.attempt().await {
                Ok(Some(instance)) => return instance,
                Ok(None) => self.env.sleep(POLL_INTERVAL).await,
                Err(failure) => {
                    tracing::debug!(?failure, "cannot read or create the instance, retrying");
                    self.env.sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    async fn attempt(&self) -> Result<Option<Instance>, Failure> {
        let group = self.runner.known(self.system_group);
        let leads = group.leader == Some(self.runner.node());
        if leads && self.runner.planted().is(PlantedBug::InstanceDrawnAgain) {
            return self.propose(None).await;
        }
        // The key never changes, so any replica that has it is right.
        let local = self.read(Consistency::Stale).await;
        if !group.is_serving || matches!(local, Ok(Some(_))) {
            return local;
        }
        let found = self.read(Consistency::Linearizable).await?;
        if found.is_none() && leads {
            return self.propose(Some(Revision(0))).await;
        }
        Ok(found)
    }

    async fn read(&self, consistency: Consistency) -> Result<Option<Instance>, Failure> {
        let query = kv::Query::Get { key: self.key() };
        Ok(match self.call(Request::Query { query, consistency }).await? {
            Body::Query(kv::QueryAnswer::Get(Some(found))) => {
                InstanceState::decode(&found.value).and_then(InstanceState::known)
            }
            _ => None,
        })
    }

    /// `None`: another proposal came first.
    async fn propose(&self, if_mod_revision: Option<Revision>) -> Result<Option<Instance>, Failure> {
        let levels = self.founding_levels().await?;
        let planted = self.runner.planted();
        let instance = Instance {
            id: self.runner.members().random_instance().unwrap_or_else(|| self.env.random().max(1)),
            is_public: self.is_unused() || planted.is(PlantedBug::UpgradeChangesTimeline),
        };
        if planted.is(PlantedBug::InstanceStoredBeforeCommit) {
            self.runner.node_instance().learn(instance);
        }
        let value = InstanceState::Known(instance).encode().into();
        let (key, return_previous) = (self.key(), kv::Previous::Omit);
        let write = if !levels.is_empty() {
            let cluster = self.runner.members().cluster();
            let records = levels.into_iter().map(|it| (Finalization::key(cluster, it).into(), Bytes::new()));
            let is_absent = kv::Condition {
                key: key.clone(),
                comparison: kv::Comparison::Equal,
                target: kv::Target::Version(0),
            };
            let puts = [(key, value)].into_iter().chain(records).map(|(key, value)| kv::Operation::Put {
                key,
                value,
                return_previous,
            });
            kv::Write::Txn(kv::Txn {
                conditions: vec![is_absent],
                then: puts.collect(),
                otherwise: Vec::new(),
            })
        } else {
            kv::Write::Put { key, value, if_mod_revision, return_previous }
        };
        let answer = self.call(Request::Command(kv::Command::Write { id: None, write })).await?;
        Ok(match answer {
            Body::Command(kv::Answer::Put { succeeded, .. } | kv::Answer::Txn { succeeded, .. }) => {
                succeeded.then_some(instance)
            }
            _ => None,
        })
    }

    /// The levels whose records a cluster gets at its founding: all that no founder is known to lack.
    async fn founding_levels(&self) -> Result<Vec<Level>, Failure> {
        if !self.may_finalize || !self.is_unused() {
            return Ok(Vec::new());
        }
        let highest = if self.is_restored { self.level_of_source().await? } else { Level::LATEST };
        let is_known = |level| {
            let members =
                self.runner.finalization().members(&self.runner.members(), self.runner.node(), level);
            members.iter().all(|(_, it)| *it != MemberVersion::Earlier)
        };
        Ok(Level::UNFINALIZED.pending().filter(|level| *level <= highest && is_known(*level)).collect())
    }

    /// A restored cluster keeps the level of its source. The header of a backup shows only the first level,
    /// but its system group has the records of the others.
    async fn level_of_source(&self) -> Result<Level, Failure> {
        let own = self.runner.level();
        if own == Level::UNFINALIZED {
            return Ok(own);
        }
        let query = kv::Query::Scan {
            start: "members/".into(),
            end: "members0".into(),
            limit: 0,
            bytes_max: SCAN_BYTES_MAX,
            keys: kv::ScanKeys::KeysOnly,
        };
        let found = self.call(Request::Query { query, consistency: Consistency::Linearizable }).await?;
        let Body::Query(kv::QueryAnswer::Scan { kvs, .. }) = found else { return Ok(own) };
        // The keys of earlier restores remain, so the source is the cluster with the newest instance.
        let instances =
            kvs.iter().filter_map(|it| Some((it.mod_revision, it.key.strip_suffix(b"/instance")?)));
        let Some((_, source)) = instances.max() else { return Ok(own) };
        let has_record = |level: &Level| {
            let key = [source, Finalization::key_suffix(*level).as_bytes()].concat();
            kvs.iter().any(|it| it.key == key)
        };
        Ok(own.pending().rfind(has_record).unwrap_or(own))
    }

    fn is_unused(&self) -> bool {
        self.runner.node_instance().state() == InstanceState::Unused
    }

    fn key(&self) -> Bytes {
        let is_kept = self.runner.planted().is(PlantedBug::InstanceKeptByRestore);
        Catalog::instance_key(if is_kept { ClusterId(0) } else { self.runner.members().cluster() }).into()
    }

    async fn call(&self, request: Request) -> Result<Body, Failure> {
        Ok(self.runner.call(self.system_group, request, self.env.now() + self.call_timeout).await?.body)
    }
}
