//! The methods with which an archiver [follows the logs](crate::members::LogArchive) of the hashed shards.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{Index, ShardId};
use distribkv_base::level::Level;
use distribkv_client::wire::v1;
use distribkv_env::{Env, Instant};
use distribkv_shard::route::call::{Failure, FailureKind};
use distribkv_shard::route::log::{CHUNK_BYTES_MAX, LogPosition, LogRange};

use super::archivers::check_url;
use super::features::has_level;
use super::{UnaryCall, reserve_answer};
use crate::grpc::{RawMessage, Status};
use crate::keyspace::Store;
use crate::limits::budget::Budget;
use crate::members::{LogArchive, client_id};

impl<E: Env, S: Store> UnaryCall<'_, E, S> {
    pub(super) async fn log_positions(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::LogPositionsRequest { timeout_ms }, _reserved) = message.decode()?;
        let (cluster_id, store) = (self.timeline().await?, self.scope.store());
        let until = self.scope.env().now() + Duration::from_millis(timeout_ms.into());
        let deadline = if timeout_ms == 0 { self.deadline } else { self.deadline.min(until) };
        let position =
            |(shard, LogPosition { index, term, revision, digest, keys }): (ShardId, _)| v1::LogPosition {
                shard: shard.0,
                index: index.0,
                term: term.0,
                revision: revision.0,
                digest,
                keys,
            };
        let positions = self.log_archive(deadline).positions().await.into_iter().map(position).collect();
        let (shards, level) = (store.identity().shards, store.level().number().into());
        self.encode(&v1::LogPositionsResponse { cluster_id, level, shards, positions })
    }

    pub(super) async fn read_log(&self, message: RawMessage, budget: &Budget) -> Result<Bytes, Status> {
        let (v1::ReadLogRequest { shard, first, last, offset }, _reserved) = message.decode()?;
        let (cluster_id, shards) = (self.timeline().await?, self.scope.store().identity().shards);
        if shard >= shards {
            return Err(Status::limit("the shard", shard, shards - 1));
        }
        if !(1..=last).contains(&first) {
            return Err(Status::invalid("`first` must be from 1 to `last`"));
        }
        let _room = reserve_answer(self.scope.env(), budget, CHUNK_BYTES_MAX, self.deadline).await?;
        let range = LogRange { first: Index(first), last: Index(last), offset };
        let chunk = self.log_archive(self.deadline).entries(ShardId(shard), range).await;
        let chunk = chunk.map_err(|failure| Status::of_failure(&failure))?;
        // The entries may be newer than the first check.
        self.require_operator().await?;
        self.encode(&v1::ReadLogResponse {
            cluster_id,
            released: chunk.is_none(),
            chunk: chunk.unwrap_or_default(),
        })
    }

    pub(super) async fn hold_log(&self, message: RawMessage) -> Result<Bytes, Status> {
        let (v1::HoldLogRequest { cluster_id, url, stored }, _reserved) = message.decode()?;
        let (own, shards) = (self.timeline().await?, self.scope.store().identity().shards);
        check_url(&url)?;
        if cluster_id != own || stored.len() != shards as usize {
            return Err(Status::invalid(
                "the request must have this cluster's id, and an index for each shard",
            ));
        }
        let delay = self.log_archive(self.deadline).hold(&url, &stored).await?;
        self.scope.env().sleep(delay).await;
        self.encode(&v1::HoldLogResponse {})
    }

    pub(super) fn log_archive(&self, deadline: Instant) -> LogArchive<'_, E, S> {
        LogArchive { env: self.scope.env(), store: self.scope.store(), deadline }
    }

    /// Checks the caller and the level. Returns the cluster id that the clients of `etcd` see.
    async fn timeline(&self) -> Result<u64, Status> {
        self.require_operator().await?;
        match has_level(self.scope, Level::LOG_ARCHIVE, self.deadline).await {
            Some(true) => {}
            Some(false) => {
                return Err(Status::unimplemented("it needs a finalized cluster: see `kvctl status`"));
            }
            None => return Err(Status::of_failure(&Failure::of(FailureKind::NoLeader))),
        }
        self.wait_for_client_ids().await?;
        let store = self.scope.store();
        Ok(client_id(store, store.identity().etcd_group()).expect("the wait has ended"))
    }
}
