//! Replays archived entries on the shards of a backup. The result reads like a backup of a later time.
//!
//! Invariant: a shard gets the position and the digest of its mark, or the replay fails.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;

use distribkv_base::ids::{Index, ShardId};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_raft::Entry;
use distribkv_shard::replay::{Replay, ReplayLimits};
use distribkv_shard::route::log::LogPosition;
use distribkv_state::engine::backup::BackupPart;
use distribkv_state::kv;
use distribkv_state::machine::GroupState;
use futures_util::{StreamExt as _, stream};

use super::backup::Backup;
use super::error::{BackupFault, SourceError};
use super::joined_file::JoinedFile;
use super::replay_files::SpoolFiles;
use crate::error::{ArchiveError, Damage};
use crate::log::entries::{Entries, LogMark};
use crate::log::name::LogName;
use crate::log::objects::{LogObjects, REQUESTS_MAX};
use crate::log::point::{LogPoint, ShardPoint};
use crate::store::OnProgress;

/// The entries that are decoded at a time.
const ENTRIES_MAX: usize = 4096;

/// A base, with all that its replay needs.
pub struct LogReplay<'a, O> {
    pub objects: &'a O,
    /// The name of the base in messages.
    pub name: &'a str,
    pub file: Arc<File>,
    pub spool_dir: Option<&'a Path>,
    pub limits: ReplayLimits,
    pub planted: Planted,
}

/// A shard during its replay.
struct Replaying<'a> {
    replay: Replay<SpoolFiles<'a>>,
    /// The last mark whose state it had, and the first one whose state it did not have.
    matched: Option<LogMark>,
    mismatched: Option<LogName>,
}

impl<O: LogObjects> LogReplay<'_, O> {
    /// Moves a verified backup to a point. Skipped shards only get their new numbers.
    pub async fn advance(
        &self,
        backup: &mut Backup,
        point: &LogPoint,
        on_progress: OnProgress<'_>,
    ) -> Result<JoinedFile, SourceError> {
        let mut file = JoinedFile::new(Arc::clone(&self.file)).map_err(ArchiveError::Spool)?;
        if point.0.len() != backup.summary.header.shards as usize {
            let text = format!(
                "{} has lost the entries of a shard",
                self.objects.url_of(ShardId(point.0.len() as u32))
            );
            return Err(ArchiveError::no_point(text).into());
        }
        for ShardPoint { shard, base, mark, objects, .. } in &point.0 {
            let Some(mark) = mark else { continue };
            let (old, mut offset) = backup.summary.parts[shard.0 as usize];
            let LogPosition { index, term, revision, keys, .. } = mark.position;
            let mut part = BackupPart { index, term, revision, keys, ..old };
            if !backup.skipped.contains(shard) {
                let mut replaying = self.replay(backup, *shard, *base, objects, index.0, on_progress).await?;
                if position_of(&replaying.replay) != mark.position
                    && !self.planted.is(PlantedBug::DigestNotCompared)
                {
                    let last = *objects.last().expect("the mark follows the base");
                    return Err(self.mismatch(*shard, last, replaying.matched).into());
                }
                replaying.replay.flush().await?;
                let (tables, state) = (&replaying.replay.tables, replaying.replay.state());
                offset = file.length();
                tables.files.append_part(state.tables(), tables.values(), &mut file)?;
                part = BackupPart { length: file.length() - offset, bytes: state.bytes(), ..part };
            }
            backup.summary.parts[shard.0 as usize] = (part, offset);
        }
        Ok(file)
    }

    /// Replays whole objects on a shard, and compares the state with each of their marks.
    pub async fn verify(
        &self,
        backup: &Backup,
        shard: ShardId,
        base: u64,
        objects: &[LogName],
        on_progress: OnProgress<'_>,
    ) -> Result<(), SourceError> {
        let Some(last) = objects.last() else { return Ok(()) };
        let Replaying { matched, mismatched, .. } =
            self.replay(backup, shard, base, objects, last.last, on_progress).await?;
        mismatched.map_or(Ok(()), |name| {
            Err(self.mismatch(shard, name, matched.filter(|it| it.index() < name.last)).into())
        })
    }

    async fn replay(
        &self,
        backup: &Backup,
        shard: ShardId,
        base: u64,
        objects: &[LogName],
        to: u64,
        on_progress: OnProgress<'_>,
    ) -> Result<Replaying<'_>, SourceError> {
        let opened = backup.open(&*self.file, shard).map_err(|fault| fault.of(self.name))?;
        let (mut state, values, offsets) = opened.into_files();
        let GroupState::Kv(native) = &mut state else {
            return Err(BackupFault::WrongTable(shard).of(self.name));
        };
        if native.applied() != Index(base) {
            let text =
                format!("{} does not have shard {shard} at entry {base}, as its record says", self.name);
            return Err(ArchiveError::no_point(text).into());
        }
        if self.planted.is(PlantedBug::ElapsedBeforeReplay) {
            native.skip_time(1000);
        }
        let files = SpoolFiles::new(self.name, shard, &self.file, offsets, self.spool_dir);
        let mut replay =
            Replay::new(kv::Config::new(shard, kv::Limits::DEFAULT), state, values, files, self.limits);
        if self.planted.is(PlantedBug::SessionsDroppedBeforeReplay) {
            replay.sessions_lost = Index(base);
        }
        let mut replaying = Replaying { replay, matched: None, mismatched: None };
        let get = async |name: &LogName| (*name, self.objects.get(shard, *name).await);
        let mut downloads = stream::iter(objects).map(get).buffered(REQUESTS_MAX);
        while let Some((name, object)) = downloads.next().await {
            let applied = replaying.replay.state().applied().0;
            on_progress(&|| format!("shard {shard}: replayed {} of {} entries", applied - base, to - base));
            let mut entries = self.objects.decode(shard, name, &object?)?;
            if self.planted.is(PlantedBug::OverlapAppliedTwice) {
                (entries.name.first, entries.name.last) = (applied + 1, applied + 1 + name.last - name.first);
            }
            replaying.apply(&entries, to).await?;
        }
        Ok(replaying)
    }

    fn mismatch(&self, shard: ShardId, name: LogName, matched: Option<LogMark>) -> ArchiveError {
        let advice =
            matched.map_or("No mark after the backup matches: pass --native-backup".into(), |mark| {
                format!("The last mark that matches is entry {}: pass --to-time {}", mark.index(), mark.time)
            });
        self.objects.damaged(shard, name, Damage::OtherState(advice))
    }
}

impl Replaying<'_> {
    /// Applies the new entries of an object up to an index, and compares the state at its marks.
    async fn apply(&mut self, object: &Entries, to: u64) -> Result<(), SourceError> {
        let applied = self.replay.state().applied().0;
        let mut entries = object.iter().skip_while(|it| it.index.0 <= applied).peekable();
        let marks = object.marks.iter().filter(|it| (applied..=to).contains(&it.index()));
        for mark in marks.map(Some).chain([None]) {
            let last = mark.map_or(to, LogMark::index);
            while entries.peek().is_some_and(|it| it.index.0 <= last) {
                let some = std::iter::from_fn(|| entries.next_if(|it| it.index.0 <= last)).take(ENTRIES_MAX);
                self.replay.apply(&some.collect::<Vec<Entry>>()).await?;
            }
            match mark {
                Some(mark) if mark.position == position_of(&self.replay) => self.matched = Some(*mark),
                Some(_) => self.mismatched = self.mismatched.or(Some(object.name)),
                None => {}
            }
        }
        Ok(())
    }
}

fn position_of(replay: &Replay<SpoolFiles<'_>>) -> LogPosition {
    let (state, term) = (replay.state(), replay.term);
    LogPosition {
        index: state.applied(),
        term,
        revision: state.revision(),
        digest: state.digest(),
        keys: state.keys(),
    }
}
