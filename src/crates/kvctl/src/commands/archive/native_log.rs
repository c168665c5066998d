//! The bases of the native keys with the entries after each, for `list` and `verify`.

use std::fs::File;
use std::sync::Arc;

use distribkv_archive::ArchiveError;
use distribkv_archive::log::listing::Break;
use distribkv_archive::log::objects::{LogObjects as _, StoredLog};
use distribkv_archive::log::point::{Reach, Search};
use distribkv_archive::marker::Markers;
use distribkv_archive::name::TimelineId;
use distribkv_archive::native_backups::{NativeBackup, NativeBackups};
use distribkv_archive::source::SourceError;
use distribkv_archive::source::backup::Backup;
use distribkv_archive::source::replayed::LogReplay;
use distribkv_archive::store::{OnProgress, Store};
use distribkv_archive::time::Time;
use distribkv_base::planted::Planted;

/// A base, and each shard's entries up to the next one.
pub struct Continued<'a> {
    pub backup: &'a NativeBackup,
    shards: Vec<Reach>,
}

/// The result, the URL and the detail of a line of `verify`.
type Finding = (&'static str, String, String);

pub async fn continued_bases<'a>(
    store: &Store,
    timeline: TimelineId,
    backups: &'a NativeBackups,
    markers: &Markers,
) -> Result<Vec<Continued<'a>>, ArchiveError> {
    if backups.all.is_empty() {
        return Ok(Vec::new());
    }
    let objects = &StoredLog { store, timeline };
    let (records, mut continued) = (objects.bases().await?, Vec::new());
    let bases: Vec<_> = backups.all.iter().filter_map(|it| Some((it, it.indexes_in(&records)?))).collect();
    for (at, (backup, indexes)) in bases.iter().enumerate() {
        let next = bases.get(at + 1).map(|(next, indexes)| (next.time, &indexes[..]));
        let shards = Search { objects, markers, time: backup.time, indexes }.reaches(next).await?;
        continued.push(Continued { backup, shards });
    }
    Ok(continued)
}

impl Continued<'_> {
    /// The time up to which all shards can be restored.
    pub fn time(&self) -> Time {
        self.shards.iter().map(|it| it.time).min().unwrap_or_default()
    }

    pub fn bytes(&self) -> u64 {
        self.shards.iter().map(|it| it.bytes).sum()
    }

    /// Replays the entries on the verified `file`. Unless it `is_retained`, later ones may have expired.
    pub async fn verify(
        &self,
        log: StoredLog<'_>,
        file: File,
        is_retained: bool,
        on_progress: OnProgress<'_>,
    ) -> Result<Vec<Finding>, ArchiveError> {
        let (name, mut findings) = (&log.store.url_of(&self.backup.path), Vec::new());
        let backup =
            Backup::read(&file, on_progress).map_err(|it| ArchiveError::Spool(std::io::Error::other(it)))?;
        let (file, limits) = (Arc::new(file), Default::default());
        let replay = LogReplay { objects: &log, name, file, spool_dir: None, limits, planted: Planted::NONE };
        for Reach { shard, base, objects, time, end, .. } in &self.shards {
            match replay.verify(&backup, *shard, *base, objects, on_progress).await {
                Ok(()) => {}
                Err(SourceError::Archive(ArchiveError::Object { object, damage })) => {
                    findings.push(("damaged", object, damage.to_string()));
                }
                // Entries expire only after their base.
                Err(SourceError::Archive(ArchiveError::NotFound(object))) => {
                    match log.store.stat(&self.backup.path).await {
                        Err(ArchiveError::NotFound(_)) => return Ok(Vec::new()),
                        _ => findings.push((
                            "damaged",
                            object,
                            "it was listed, but the store does not find it".into(),
                        )),
                    }
                }
                Err(SourceError::Archive(error)) if !matches!(error, ArchiveError::NoPoint(_)) => {
                    return Err(error);
                }
                Err(error) => findings.push(("damaged", name.clone(), error.to_string())),
            }
            let detail = match end.as_ref().filter(|_| is_retained) {
                Some(Break::Gap(gap)) => {
                    format!("it has a gap from entry {} to {} ({time} to {})", gap.first, gap.last, gap.time)
                }
                Some(Break::Lost(lost)) => {
                    format!("it has lost the entries {} to {}, after {time}", lost.start(), lost.end())
                }
                None => continue,
            };
            findings.push(("gap", log.url_of(*shard), detail));
        }
        let objects: usize = self.shards.iter().map(|it| it.objects.len()).sum();
        if findings.is_empty() && objects > 0 {
            findings.push((
                "ok",
                name.clone(),
                format!("{objects} objects with entries continue it, up to {}", self.time()),
            ));
        }
        Ok(findings)
    }
}
