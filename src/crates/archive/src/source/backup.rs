//! Verifies a file of `kvctl backup`, and takes a keyspace or the policy from it.

use std::collections::BTreeSet;
use std::fs::File;

use distribkv_base::ids::ShardId;
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_base::size::Size;
use distribkv_cluster::members::{Keyspace, Keyspaces};
use distribkv_state::auth::{Head, POLICY_KEY, Policy, part_key};
use distribkv_state::engine::backup::{BackupPart, BackupReader, BackupSummary};
use distribkv_state::engine::table::PAGE_BYTES;
use distribkv_state::etcd_snapshot::Contents;
use distribkv_state::mvcc::Stage;

use super::backup_file::{BackupFile, PIECE_BYTES};
use super::error::{BackupFault, SourceError};
use super::keys::{Packed, Snapshot};
use super::part::OpenPart;
use crate::error::ArchiveError;
use crate::point::some_of;
use crate::store::OnProgress;
use crate::time::Time;

pub struct Backup {
    pub summary: BackupSummary,
    /// Those of all parts, also of the omitted ones.
    pub keyspaces: Keyspaces,
    /// The [warnings](mirror_warning) about its mirrors, once it is verified.
    pub warnings: Vec<String>,
    /// Whether a restore fences any of its keyspaces, once it is verified.
    pub has_fence: bool,
    pub is_finalized: bool,
    /// The native shards whose tables were checksummed, but not copied to the file. The offsets in `summary`
    /// are those of that file.
    pub skipped: BTreeSet<ShardId>,
}

/// What a restore does with a keyspace in this stage, unless it is an ordinary one.
#[must_use]
pub fn mirror_warning(name: &str, stage: Stage) -> Option<String> {
    let effect = match stage {
        Stage::Serving => return None,
        Stage::Loading => "is left out, because it was a mirror whose load was not finished",
        _ => {
            "is fenced, because the other side of its mirror may serve; `kvctl mirror promote --force` \
             opens it"
        }
    };
    Some(format!("keyspace {name} {effect}"))
}

/// The bytes that a copy lacks of a skipped table. It keeps the first page, because the record of restores
/// recognizes a backup by its start.
pub(super) fn skipped_bytes(part: &BackupPart) -> u64 {
    part.length.saturating_sub(PAGE_BYTES as u64)
}

impl Backup {
    /// Verifies every checksum and every block of the tables.
    pub fn verify(from: &dyn BackupFile, on_progress: OnProgress<'_>) -> Result<Self, BackupFault> {
        Self::read(from, on_progress)?.verify_tables(from, on_progress)
    }

    /// Verifies every block of the tables that the file has.
    pub(super) fn verify_tables(
        self,
        from: &dyn BackupFile,
        on_progress: OnProgress<'_>,
    ) -> Result<Self, BackupFault> {
        let (mut warnings, mut has_fence) = (Vec::new(), false);
        let (created, count) = (self.keyspaces.restored_groups(), self.stored_parts().count());
        for (number, part) in self.stored_parts().enumerate() {
            on_progress(&|| format!("verified the tables of {number} of {count} groups"));
            let name = created.get(&part.shard).map(|keyspace| keyspace.name.as_str());
            let stage = self.check(from, part).map_err(|fault| match name {
                Some(name) => BackupFault::InKeyspace(name.into(), fault.into()),
                None => fault,
            })?;
            warnings.extend(mirror_warning(name.unwrap_or(DEFAULT_NAME), stage));
            has_fence |= !matches!(stage, Stage::Serving | Stage::Loading);
        }
        Ok(Self { warnings, has_fence, ..self })
    }

    /// The parts that are not skipped.
    pub fn stored_parts(&self) -> impl Iterator<Item = &BackupPart> {
        self.summary.parts.iter().map(|(part, _)| part).filter(|part| !self.skipped.contains(&part.shard))
    }

    fn check(&self, from: &dyn BackupFile, part: &BackupPart) -> Result<Stage, BackupFault> {
        if self.omits(part.shard) {
            return Ok(Stage::Loading);
        }
        let open = self.open(from, part.shard)?;
        open.check().map(|()| open.mirror_stage())
    }

    /// Whether a group is a keyspace that was a loading mirror.
    #[must_use]
    pub fn omits(&self, group: ShardId) -> bool {
        let mut parts = self.summary.groups().take(1).chain(self.summary.keyspaces());
        parts.any(|part| part.shard == group && part.is_omitted())
    }

    /// Verifies the checksums, but decodes no table.
    pub fn read(from: &dyn BackupFile, on_progress: OnProgress<'_>) -> Result<Self, BackupFault> {
        let (mut reader, mut offset) = (BackupReader::default(), 0);
        loop {
            on_progress(&|| format!("verified {:#}", Size(offset)));
            let piece = from.read_at(offset, PIECE_BYTES).map_err(BackupFault::Read)?;
            if piece.is_empty() {
                return Self::of_reader(reader, BTreeSet::new());
            }
            reader.feed(&piece).map_err(BackupFault::Format)?;
            offset += piece.len() as u64;
        }
    }

    /// Ends a stream, of which the file has everything but the tables of the `skipped` shards.
    pub(super) fn of_reader(reader: BackupReader, skipped: BTreeSet<ShardId>) -> Result<Self, BackupFault> {
        let is_finalized = reader.is_finalized();
        let (mut summary, keyspaces) =
            reader.finish_with_list(Keyspaces::decode).map_err(BackupFault::Format)?;
        let mut missing = 0;
        for (part, offset) in &mut summary.parts {
            *offset -= missing;
            if skipped.contains(&part.shard) {
                missing += skipped_bytes(part);
            }
        }
        Ok(Self { summary, keyspaces, warnings: Vec::new(), has_fence: false, is_finalized, skipped })
    }

    #[must_use]
    pub fn time(&self) -> Time {
        Time(self.summary.header.made_ms)
    }

    #[must_use]
    pub fn native_keys(&self) -> u64 {
        self.summary.shards().map(|part| part.keys).sum()
    }

    /// The name and the part of each keyspace, `etcd` first. Format 1 has none.
    pub fn named_parts(&self) -> impl Iterator<Item = (&str, &BackupPart)> {
        let created = self.keyspaces.restored_groups().into_values().map(|it| it.name.as_str());
        [DEFAULT_NAME].into_iter().zip(self.summary.groups()).chain(created.zip(self.summary.keyspaces()))
    }

    pub fn open<'a>(&'a self, from: &'a dyn BackupFile, group: ShardId) -> Result<OpenPart<'a>, BackupFault> {
        assert!(!self.skipped.contains(&group), "the table of shard {group} was not copied");
        let found = self.summary.parts.binary_search_by_key(&group, |(part, _)| part.shard);
        let (part, at) = &self.summary.parts[found.map_err(|_| BackupFault::WrongTable(group))?];
        OpenPart::open(from, part, *at, self.summary.header.shards)
    }

    pub fn policy(&self, from: &dyn BackupFile) -> Result<Policy, BackupFault> {
        let Some(system) = self.summary.groups().nth(1) else { return Ok(Policy::default()) };
        let system = self.open(from, system.shard)?;
        let Some(stored) = system.get(POLICY_KEY)? else { return Ok(Policy::default()) };
        let mut head = Head::decode(&stored).map_err(|_| BackupFault::Policy)?;
        while let Some(wanted) = head.wanted() {
            for keyspace in wanted {
                let part = system.get(part_key(keyspace))?.ok_or(BackupFault::Policy)?;
                head.add(keyspace, &part).map_err(|_| BackupFault::Policy)?;
            }
        }
        Ok(head.finish())
    }

    /// The name of the keyspace to restore. The error continues the name of the file.
    pub(super) fn select(&self, wanted: &str, takes_only_one: bool) -> Result<&str, String> {
        let parts: Vec<_> = self.named_parts().collect();
        let reason = match (parts.iter().find(|(name, _)| *name == wanted), &parts[..]) {
            (Some((name, part)), _) if part.is_omitted() => {
                format!("no keys of {name}, because that was a mirror whose load was not finished")
            }
            (Some((name, _)), _) => return Ok(name),
            (None, [(name, part)]) if takes_only_one && part.keys > 0 => return Ok(name),
            (None, []) => "only native keys, which `kvserver restore` restores".into(),
            (None, _) => {
                let names: Vec<_> = parts.iter().map(|(name, _)| name.to_string()).collect();
                format!("no keyspace {wanted}: pass --from-keyspace with one of {}", some_of(&names))
            }
        };
        Err(format!("is a backup of a whole cluster, and has {reason}"))
    }

    /// Copies the live keys of a [selected](Self::select) keyspace to an empty file.
    pub(super) fn extract(
        &self,
        from: &File,
        source: &str,
        name: &str,
        spool: File,
        on_progress: OnProgress<'_>,
    ) -> Result<Snapshot, SourceError> {
        let failed = |fault: BackupFault| fault.of(source);
        let (_, part) = self.named_parts().find(|(it, _)| *it == name).expect("it was selected");
        let keyspace = self.keyspaces.named(name);
        let revision = part.revision.max(keyspace.map(Keyspace::highest_start).unwrap_or_default());
        let mut open = self.open(from, part.shard).map_err(failed)?;
        let is_fenced = open.mirror_stage() != Stage::Serving;
        let (leases, keys) = open.scan().map_err(failed)?;
        let packed = Packed::append(&spool, keys.map(|kv| kv.map_err(failed)), on_progress)?;
        let mut contents = Contents::without_keys(revision, leases);
        contents.is_fenced = is_fenced;
        packed.add_to(&mut contents, &spool).map_err(ArchiveError::Spool)?;
        if contents.key_count() != part.keys {
            return Err(failed(BackupFault::WrongTable(part.shard)));
        }
        contents.policy = self.policy(from).map_err(failed)?.protected_accounts(keyspace.map(|it| it.id));
        Ok(Snapshot { file: spool, contents })
    }
}
