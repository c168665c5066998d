//! Selects the fence for the kind of a source: an etcd, or a keyspace of another cluster.

use distribkv_archive::mirroring::{End, Fence, KeyspaceFence};
use distribkv_state::mvcc::{Mirror, Stage};

use super::alarm_fence::AlarmFence;
use super::args::quoted;
use super::fault::MirrorFault;
use super::pair::Pair;
use super::recorded::Recorded;
use super::remote::Remote;

pub enum SourceFence<'a> {
    Etcd(AlarmFence<'a>),
    Keyspace(&'a Pair<'a>, KeyspaceFence<'a, Remote>),
}

impl<'a> SourceFence<'a> {
    /// `target_keyspace` is the name of the mirror in its cluster.
    pub fn new(pair: &'a Pair<'a>, target_keyspace: &str) -> Self {
        let Some(source) = &pair.source.remote else { return Self::Etcd(AlarmFence::new(pair)) };
        let endpoints = quoted(&pair.target.clerk.endpoints().join(","));
        let mirror_address = format!("{endpoints} --source-keyspace {target_keyspace}");
        Self::Keyspace(pair, KeyspaceFence { source, mirror_id: pair.target.id, mirror_address })
    }

    /// Takes the ports that show whether a member has stopped. The target may be lost when they are needed.
    pub fn with_members_of(mut self, mirror: &Mirror) -> Self {
        if let Self::Etcd(fence) = &mut self {
            fence.members = Recorded::of(mirror).members;
        }
        self
    }

    /// Fails if the fence could not hold.
    pub async fn check(&self) -> Result<(), MirrorFault> {
        match self {
            Self::Etcd(fence) => fence.check().await,
            Self::Keyspace(pair, fence) => {
                fence.source.check_versions().await?;
                pair.source.revision().await?;
                fence.epoch().await.map(drop)
            }
        }
    }

    /// Whether the source refuses writes for this mirror.
    pub async fn is_closed(&self) -> Result<bool, MirrorFault> {
        match self {
            Self::Etcd(fence) => fence.is_closed().await,
            Self::Keyspace(_, fence) => {
                let mirror = fence.source.summary().await?.mirror;
                Ok(mirror.stage == Stage::Fenced && mirror.source == fence.mirror_id)
            }
        }
    }
}

impl Fence for SourceFence<'_> {
    type Error = MirrorFault;

    async fn close(&self, epoch: u64) -> Result<(), MirrorFault> {
        match self {
            Self::Etcd(fence) => fence.close(epoch).await,
            Self::Keyspace(_, fence) => fence.close(epoch).await,
        }
    }

    async fn end(&self) -> Result<End, MirrorFault> {
        match self {
            Self::Etcd(fence) => fence.end().await,
            Self::Keyspace(_, fence) => fence.end().await,
        }
    }

    async fn users_revision(&self) -> Result<Option<u64>, MirrorFault> {
        match self {
            Self::Etcd(fence) => fence.users_revision().await,
            Self::Keyspace(pair, _) => Ok(pair.source.protection().await?.map(|it| it.revision)),
        }
    }

    async fn epoch(&self) -> Result<u64, MirrorFault> {
        match self {
            Self::Etcd(fence) => fence.epoch().await,
            Self::Keyspace(_, fence) => fence.epoch().await,
        }
    }

    async fn open(&self, epoch: u64) -> Result<bool, MirrorFault> {
        match self {
            Self::Etcd(fence) => fence.open(epoch).await,
            Self::Keyspace(_, fence) => fence.open(epoch).await,
        }
    }
}
