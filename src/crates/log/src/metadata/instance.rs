//! A data directory's record of the [`Instance`] of its cluster: the payload of a [`TwoCopyFile`]. Earlier
//! versions ignore the file.
//!
//! ```text
//! payload:  0           8         16      32
//!           ├ directory ┼ cluster ┼ state ┤
//! state:    kind 8, id 8. Kinds: 1 unused, 2 awaited, 3 upgraded, with the id 0; 4 private, 5 public
//! ```
//!
//! Invariants:
//! - A directory stores only a committed instance, and never changes it.
//! - The file is durable before the directory may vote. So one that may vote without it is an upgraded one.
//!
//! Why a crash is safe: the system group has the instance, so a node that lost it learns it again.

use std::path::Path;

use distribkv_base::codec::SliceReader;
use distribkv_base::ids::{ClusterId, DirectoryId, Instance};
use distribkv_env::Env;

use super::two_copy_file::{Copies, TwoCopyFile, TwoCopyKind};
use crate::error::{LogFailure, OpenError};

const LOG_TARGET: &str = "distribkv::log::instance";

/// A node's knowledge of the instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum InstanceState {
    /// Neither this directory nor a peer that it has met has served a client of etcd's API.
    Unused,
    /// Clients may have seen an id of the cluster, and this node does not know which one.
    #[default]
    Awaited,
    /// The directory has served with an earlier version, so clients keep seeing the cluster id.
    Upgraded,
    /// The system group has committed this instance.
    Known(Instance),
}

impl InstanceState {
    /// The size of an encoded state.
    pub const BYTES: usize = 16;

    #[must_use]
    pub fn known(self) -> Option<Instance> {
        if let Self::Known(instance) = self { Some(instance) } else { None }
    }

    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        let words = match self {
            Self::Unused => [1, 0],
            Self::Awaited => [2, 0],
            Self::Upgraded => [3, 0],
            Self::Known(Instance { id, is_public }) => [if is_public { 5 } else { 4 }, id],
        };
        words.map(u64::to_le_bytes).concat()
    }

    /// `None`: the bytes are invalid.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = SliceReader::new(bytes);
        let state = match (fields.u64().ok()?, fields.u64().ok()?) {
            (1, 0) => Self::Unused,
            (2, 0) => Self::Awaited,
            (3, 0) => Self::Upgraded,
            (kind @ (4 | 5), id @ 1..) => Self::Known(Instance { id, is_public: kind == 5 }),
            _ => return None,
        };
        fields.end().is_ok().then_some(state)
    }
}

/// The contents of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InstanceRecord {
    pub directory: DirectoryId,
    pub cluster: ClusterId,
    pub state: InstanceState,
}

impl InstanceRecord {
    /// Whether the file belongs to this directory. A start ignores any other.
    #[must_use]
    pub fn belongs_to(&self, directory: DirectoryId, cluster: ClusterId) -> bool {
        self.directory == directory && self.cluster == cluster
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [&self.directory.0.to_le_bytes()[..], &self.cluster.0.to_le_bytes(), &self.state.encode()].concat()
    }

    /// `None`: the payload is invalid.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let mut fields = SliceReader::new(payload);
        let directory = DirectoryId(fields.u64().ok()?);
        let cluster = ClusterId(fields.u64().ok()?);
        let state = InstanceState::decode(fields.take(fields.remaining()).ok()?)?;
        Some(Self { directory, cluster, state })
    }
}

/// The record and its files. Changes are made in memory, and are durable after [`Self::save`].
#[derive(Debug)]
pub struct InstanceStore<E: Env> {
    file: TwoCopyFile<E>,
    record: InstanceRecord,
    exists: bool,
    is_saved: bool,
    /// Whether a failed write was logged.
    has_warned: bool,
}

impl<E: Env> InstanceStore<E> {
    /// Reads the file. The next [`Self::save`] replaces one that is damaged or of another directory.
    pub(crate) async fn open(
        env: E,
        dir: &Path,
        directory: DirectoryId,
        cluster: ClusterId,
        is_entitled: bool,
    ) -> Result<Self, OpenError> {
        let kind = TwoCopyKind::Instance;
        let (file, payload, report) = match TwoCopyFile::open(env.clone(), dir, kind, Copies::Both).await {
            Ok((file, payload, report)) => (file, payload, Some(report)),
            Err(OpenError::Damaged(damage)) => {
                tracing::warn!(target: LOG_TARGET, %damage, "the instance is lost: asking the cluster");
                (TwoCopyFile::replacing(env, dir, kind), None, None)
            }
            Err(error) => return Err(error),
        };
        let exists = report.is_none_or(|report| !report.is_missing());
        let found = payload
            .as_deref()
            .and_then(InstanceRecord::decode)
            .filter(|it| it.belongs_to(directory, cluster));
        let state = match found {
            Some(found) => found.state,
            None if !is_entitled => InstanceState::Unused,
            None if exists => InstanceState::Awaited,
            None => InstanceState::Upgraded,
        };
        let is_saved = !exists || (found.is_some() && report.is_some_and(|report| report.agree()));
        let record = InstanceRecord { directory, cluster, state };
        Ok(Self { file, record, exists, is_saved, has_warned: false })
    }

    /// The state, unsaved changes included.
    #[must_use]
    pub fn get(&self) -> InstanceState {
        self.record.state
    }

    /// Whether all changes are durable.
    #[must_use]
    pub fn is_saved(&self) -> bool {
        self.is_saved
    }

    /// Sets the state.
    ///
    /// # Panics
    /// It would replace a known instance.
    pub fn set(&mut self, state: InstanceState) {
        let before = std::mem::replace(&mut self.record.state, state);
        assert!(before == state || before.known().is_none(), "{before:?} is replaced by {state:?}");
        self.is_saved &= before == state;
    }

    /// Makes the file durable, even if the state has not changed.
    pub async fn create(&mut self) -> Result<(), LogFailure> {
        if !(self.exists && self.is_saved) {
            self.file.write(&self.record.encode(), Copies::Both).await?;
            self.exists = true;
            self.is_saved = true;
        }
        Ok(())
    }

    /// Writes the changes, if there are any. A lack of space or of file descriptors is not an error:
    /// [`Self::is_saved`] stays false, and the caller retries later.
    pub async fn save(&mut self) -> Result<(), LogFailure> {
        if self.is_saved {
            return Ok(());
        }
        match self.create().await {
            Err(failure) if failure.is_retried() => {
                if !std::mem::replace(&mut self.has_warned, true) {
                    tracing::warn!(target: LOG_TARGET, %failure, "cannot store the instance, retrying");
                }
                Ok(())
            }
            written => written,
        }
    }

    /// Verifies both copies, and rewrites them if one is bad.
    pub(crate) async fn scrub(&mut self) -> Result<(), LogFailure> {
        if self.exists && self.is_saved {
            self.file.scrub(&self.record.encode(), Copies::Both).await?;
        }
        Ok(())
    }
}
