//! The source of a restore: a backup, a snapshot of etcd or an archive, plain or encrypted.
//!
//! | module | content |
//! |---|---|
//! | `input`, `backup_file`, [`spool`] | files and pipes; temporary files |
//! | `filter` | copies a stream without the shards of other nodes |
//! | [`backup`], [`part`] | verifies a backup, and reads its tables |
//! | [`keys`] | the verified keys of one keyspace |
//! | [`archived`] | all keyspaces of an archive at one point, with the catalog and the policy |
//! | [`replayed`], `replay_files`, `joined_file` | moves the native keys of a backup to that point |
//!
//! Invariants:
//! - Everything that a [`Source`] returns is verified.
//! - It writes only temporary files, and holds no values in memory.

pub mod archived;
pub mod backup;
mod backup_file;
mod error;
mod filter;
mod input;
mod joined_file;
pub mod keys;
pub mod part;
mod replay_files;
pub mod replayed;
pub mod spool;

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use distribkv_base::ids::ShardId;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_shard::replay::ReplayLimits;
use distribkv_state::auth::Policy;
use distribkv_state::etcd_snapshot::HashCheck;

use crate::ambiguity::selected_object;
use crate::cluster::{Accounts, ClusterPoint, Omissions};
use crate::encryption::Key;
use crate::error::ArchiveError;
use crate::point::Target;
use crate::replay::fetch;
use crate::store::{OnProgress, Store, is_url};
use crate::timeline::keyspaces_in;
use archived::{ArchivedCluster, fetch_keyspace, floor_of};
use backup::Backup;
pub use backup_file::BackupFile;
pub use error::{BackupFault, SourceError};
use filter::{PartFilter, PlainFile, has_snapshot};
use input::Input;
pub use joined_file::JoinedFile;
use keys::Snapshot;

/// The distance of restored indexes and revisions from the source's: 12 days at a million a second.
pub const AHEAD: u64 = 1 << 40;
/// Why a point of an archive needs `--allow-public`.
pub const MISSING_RECORD: &str = "the archive lacks a change that may have turned on access control";

pub struct Options {
    pub key: Option<Key>,
    /// Whether a snapshot of etcd may lack its SHA-256.
    pub skip_hash_check: bool,
    /// The locked directory for temporary files. `None`: that of the host.
    pub spool_dir: Option<PathBuf>,
    /// Prints warnings and retries.
    pub note: fn(String),
}

/// The keyspace that a restore creates or replaces.
pub struct Wanted<'a> {
    pub name: &'a str,
    /// Whether the source's only keyspace may have another name.
    pub takes_only_one: bool,
    /// If not, an archive's records are not read, and its result has no users.
    pub needs_users: bool,
    /// Whether to refuse a point of an archive that may lack a change of access control. Needs the users.
    pub needs_public_source: bool,
}

/// The hashed shards of a new cluster.
#[derive(Clone, Default)]
pub struct NewShards {
    pub count: u32,
    /// Whether the native keys of an archive may have another number of shards.
    pub may_differ: bool,
    /// Those that this node holds.
    pub held: BTreeSet<ShardId>,
    /// For the replay of their entries.
    pub limits: ReplayLimits,
}

pub struct Source {
    /// Its name in messages.
    name: String,
    place: Place,
    options: Options,
}

enum Place {
    Local(Input),
    Store(Store),
}

enum Found<'a> {
    File(Box<PlainFile>),
    Archive(&'a Store),
}

/// What a new cluster starts with.
pub enum Image {
    Backup(File, Box<Backup>),
    /// Only the keyspace `etcd`.
    Snapshot(Box<Snapshot>),
    Cluster(Box<ArchivedCluster>),
}

/// The point of an archive that an [`Image`] has.
pub struct Chosen {
    /// The revision of `etcd`.
    pub revision: u64,
    /// The flags that select it again.
    pub flags: String,
    /// The keyspaces that are left out because the point has no catalog.
    pub others: Vec<String>,
    /// Whether it has access control off, although a change that the archive lacks may have turned it on.
    pub may_have_lost_protection: bool,
}

impl Source {
    /// Opens a file, a directory, a URL, or `-` for standard input. Reads nothing.
    pub fn open(from: &Path, options: Options) -> Result<Self, SourceError> {
        if is_url(from) || from.is_dir() {
            let store = Store::open(from)?.with_key(options.key.clone()).with_retries(options.note);
            return Ok(Self { name: store.url_of(""), place: Place::Store(store), options });
        }
        let input = Input::open(from)?;
        Ok(Self { name: input.name().into(), place: Place::Local(input), options })
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The source as it is stored, if it is a regular file.
    #[must_use]
    pub fn file(&self) -> Option<&File> {
        match &self.place {
            Place::Local(input) => input.regular(),
            Place::Store(_) => None,
        }
    }

    /// Reads everything for a new cluster with these hashed shards. `on_point` gets the point of an
    /// archive before its download.
    pub async fn cluster(
        &self,
        target: &Target,
        omissions: &Omissions,
        shards: &NewShards,
        on_point: impl FnOnce(&ClusterPoint),
        on_progress: OnProgress<'_>,
    ) -> Result<(Image, Option<Chosen>), SourceError> {
        let store = match self.find(target, omissions, shards, on_progress).await? {
            Found::Archive(store) => store,
            Found::File(plain) if has_snapshot(&plain.file) => {
                return Ok((Image::Snapshot(self.snapshot(plain.file, on_progress)?.into()), None));
            }
            Found::File(plain) => {
                let (file, backup) = plain.verified_backup(on_progress).map_err(|it| it.of(&self.name))?;
                return Ok((Image::Backup(file, backup.into()), None));
            }
        };
        let point = ClusterPoint::find(store, target, omissions).await?;
        on_point(&point);
        let (dir, etcd) = (self.options.spool_dir.as_deref(), &point.etcd);
        let mut others = Vec::new();
        let (is_protected, image) = if let Some(record) = &point.record {
            let cluster = ArchivedCluster::fetch(store, &point, record, shards, dir, on_progress).await?;
            (cluster.policy.is_enabled(), Image::Cluster(cluster.into()))
        } else {
            others = keyspaces_in(store).await?;
            others.retain(|name| *name != etcd.timeline.keyspace && name != DEFAULT_NAME);
            let users = point.accounts.as_ref().map(|it| it.policy.protected_accounts(None));
            let snapshot = fetch_keyspace(store, etcd, users, floor_of(etcd), dir, on_progress).await?;
            (snapshot.contents.policy.is_enabled(), Image::Snapshot(snapshot.into()))
        };
        let may_have_lost_protection = point.may_hide_protection && !is_protected;
        let chosen =
            Chosen { revision: etcd.revision, flags: point.flags(), others, may_have_lost_protection };
        Ok((image, Some(chosen)))
    }

    /// Reads the keys, leases and users of one keyspace. Returns its name too, unless the source has none.
    pub async fn keyspace(
        &self,
        target: &Target,
        wanted: Wanted<'_>,
        on_progress: OnProgress<'_>,
    ) -> Result<(Snapshot, Option<String>), SourceError> {
        let Wanted { name, takes_only_one, needs_users, needs_public_source } = wanted;
        let (dir, note) = (self.options.spool_dir.as_deref(), self.options.note);
        let of_archives = Target { from_keyspace: None, ..target.clone() };
        match self.find(&of_archives, &Omissions::default(), &NewShards::default(), on_progress).await? {
            Found::Archive(store) => {
                let point = target.find(store, name, takes_only_one).await?;
                note(format!("restoring {point}"));
                if let Some(warning) = &point.warning {
                    note(format!("warning: {warning}"));
                }
                let name = Some(point.timeline.keyspace.clone());
                if needs_users {
                    let Accounts { record, may_hide_protection } = Accounts::at(store, &point, None).await?;
                    if may_hide_protection && needs_public_source {
                        return Err(ArchiveError::Settings(format!(
                            "{MISSING_RECORD}, and this cluster has none. Run `kvctl auth enable` first. \
                             --allow-public restores anyway. Nothing was changed"
                        ))
                        .into());
                    }
                    let users = record.map(|it| it.policy.protected_accounts(None));
                    let snapshot =
                        fetch_keyspace(store, &point, users, point.newest, dir, on_progress).await?;
                    return Ok((snapshot, name));
                }
                let file = spool::create(dir)?;
                let mut contents = fetch(store, &point, point.newest, &file, on_progress).await?;
                contents.policy = Policy::default();
                Ok((Snapshot { file, contents }, name))
            }
            Found::File(plain) if has_snapshot(&plain.file) => {
                target.refuse_for_file()?;
                Ok((self.snapshot(plain.file, on_progress)?, None))
            }
            Found::File(plain) => {
                let (file, backup) = plain.backup(on_progress).map_err(|it| it.of(&self.name))?;
                let named = target.from_keyspace.as_deref();
                let name = backup.select(named.unwrap_or(name), takes_only_one && named.is_none());
                let name =
                    name.map_err(|reason| ArchiveError::no_point(format!("{} {reason}", self.name)))?;
                note(format!("restoring keyspace {name} of the backup of {}", backup.time()));
                let snapshot = backup.extract(&file, &self.name, name, spool::create(dir)?, on_progress)?;
                Ok((snapshot, Some(name.into())))
            }
        }
    }

    /// Refuses the flags for archives before a single file is copied.
    async fn find(
        &self,
        target: &Target,
        omissions: &Omissions,
        shards: &NewShards,
        on_progress: OnProgress<'_>,
    ) -> Result<Found<'_>, SourceError> {
        const RULE: &str = "--native-backup, --without-keyspace and --without-native-keys need the URL of an \
                            archive, not a single backup or snapshot";
        let refuse_flags = || {
            target.refuse_for_file()?;
            if *omissions == Omissions::default() { Ok(()) } else { Err(ArchiveError::Settings(RULE.into())) }
        };
        let dir = self.options.spool_dir.as_deref();
        match &self.place {
            Place::Local(input) => {
                refuse_flags()?;
                Ok(Found::File(input.plain(self.options.key.as_ref(), dir, shards)?.into()))
            }
            Place::Store(store) => {
                let Some(length) = selected_object(store).await? else { return Ok(Found::Archive(store)) };
                refuse_flags()?;
                let plain = PartFilter::new(dir, shards)?.download(store, "", length, on_progress).await?;
                Ok(Found::File(plain.into()))
            }
        }
    }

    fn snapshot(&self, file: File, on_progress: OnProgress<'_>) -> Result<Snapshot, SourceError> {
        let check = if self.options.skip_hash_check { HashCheck::Optional } else { HashCheck::Required };
        Snapshot::verify(file, check, on_progress).map_err(|it| SourceError::Snapshot(self.name.clone(), it))
    }
}
