//! The keyspace of an import: its limits, and the transactions that write to it.
//!
//! A transaction of many puts is one call for the client and one entry for the shard, so it costs less than
//! the same puts in a Batch. It also exists in etcd keyspaces.

use distribkv_client::keyspace::Keyspace;
use distribkv_client::wire::{etcdserverpb as pb, v1};
use distribkv_client::{Clerk, Error, slot_of};
use distribkv_state::kv::Limits;
use distribkv_state::mvcc;

use super::fault::LineFault;
use super::lines::Record;
use crate::shared::keys::{apply_txn, write_etcd};

/// The largest `max_request_bytes`. A node refuses a value above its own setting.
const ETCD_VALUE_BYTES_MAX: usize = 10 << 20;

#[derive(Clone)]
pub enum Target {
    /// With the last slot of each shard, in ascending order.
    Native(Clerk, Vec<u32>),
    Etcd(Keyspace),
}

impl Target {
    pub async fn open(clerk: &Clerk, etcd: Option<&Keyspace>) -> Result<Self, Error> {
        if let Some(etcd) = etcd {
            return Ok(Self::Etcd(etcd.clone()));
        }
        let mut last_slots = Vec::from_iter(clerk.shards().await?.shards.iter().map(|shard| shard.last_slot));
        last_slots.sort_unstable();
        Ok(Self::Native(clerk.clone(), last_slots))
    }

    /// The most transactions in flight.
    pub fn calls_max(&self) -> usize {
        match self {
            Self::Native(..) => 64,
            Self::Etcd(_) => 16,
        }
    }

    /// Keys with the same result can share a transaction.
    pub fn shard_of(&self, key: &[u8]) -> usize {
        let Self::Native(_, last_slots) = self else { return 0 };
        let slot = u32::from(slot_of(key).0);
        last_slots.partition_point(|last| *last < slot)
    }

    /// Finds a record that the keyspace cannot hold, before later lines are sent.
    pub fn check(&self, record: &Record) -> Result<(), LineFault> {
        let (key_bytes_max, value_bytes_max) = match self {
            Self::Native(..) => (Limits::DEFAULT.key_bytes_max, Limits::DEFAULT.value_bytes_max),
            Self::Etcd(_) if record.ttl_ms.is_some() => return Err(LineFault::TtlInEtcd),
            Self::Etcd(_) => (mvcc::KEY_BYTES_MAX, ETCD_VALUE_BYTES_MAX),
        };
        for (field, bytes, bytes_max) in
            [("key", record.key.len(), key_bytes_max), ("value", record.value.len(), value_bytes_max)]
        {
            if bytes > bytes_max {
                return Err(LineFault::TooLarge { field, bytes, bytes_max });
            }
        }
        Ok(())
    }

    /// Writes different keys of one shard atomically.
    ///
    /// A write to an etcd keyspace is not repeated after a lost answer. It has no session, so the first
    /// attempt could still overwrite the value of a later line.
    pub async fn write(&self, records: &[&Record]) -> Result<(), Error> {
        let pairs = records.iter().map(|record| (record.key.clone(), record.value.clone()));
        match self {
            Self::Native(clerk, _) => {
                let then = pairs.map(|(key, value)| v1::Operation::put(key, value));
                let request = v1::ExpiringTxnRequest {
                    txn: Some(v1::TxnRequest::when([]).then(then)),
                    then_ttl_ms: records.iter().map(|record| record.ttl_ms.unwrap_or(0)).collect(),
                    otherwise_ttl_ms: Vec::new(),
                };
                apply_txn(clerk, request).await.map(drop)
            }
            Self::Etcd(etcd) => {
                let puts = pairs.map(|(key, value)| pb::PutRequest { key, value, ..Default::default() });
                write_etcd(etcd, puts.collect()).await.map(drop)
            }
        }
    }
}
