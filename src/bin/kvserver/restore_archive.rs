//! Downloads the source of `kvserver restore`: one object, or a point of an archive.

use std::fs::File;
use std::path::Path;

use distribkv::host::exit::Exit;
use distribkv_archive::point::{Point, Target, some_of};
use distribkv_archive::replay::fetch;
use distribkv_archive::store::Store;
use distribkv_archive::timeline::keyspaces_in;
use distribkv_archive::{ArchiveError, Damage};
use distribkv_base::keyspace::DEFAULT_NAME;
use distribkv_edge::etcd_snapshot::Contents;

use crate::event::Event;
use crate::output;
use crate::restore_input::create_unnamed;
use crate::restore_progress::Progress;

/// The newest revision of an archive is rounded up to a multiple of this. So all nodes get the same state,
/// even if the archive grows between their restores.
const FLOOR_STEP: u64 = 1 << 32;

/// The verified state of a point.
pub struct Fetched {
    pub point: Point,
    pub contents: Contents,
    /// The further keyspaces of the archive.
    others: Vec<String>,
}

/// Returns a temporary file on the volume of `dir`. Without a point, it is a copy of one object.
pub fn download(store: &Store, target: &Target, dir: &Path) -> Result<(File, Option<Fetched>), Exit> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|source| Exit::Io { what: "starting the download".into(), source })?;
    let progress = Progress::start();
    let on_progress = &mut |line: &dyn Fn() -> String| progress.report(line);
    let downloaded = runtime.block_on(async {
        let file = create_unnamed(dir).map_err(ArchiveError::Spool)?;
        if let Some(length) = store.length_as_object().await? {
            target.refuse_for_file()?;
            store.download("", length, &file, on_progress).await?;
            return Ok((file, None));
        }
        let point = target.find(store, DEFAULT_NAME, true).await?;
        let text = format!("kvserver restore: restoring {point}");
        output::stdout().last_line(Event::info("point_chosen", &text).with("revision", point.revision));
        let floor = (point.newest + 1).next_multiple_of(FLOOR_STEP);
        let mut others = keyspaces_in(store).await?;
        others.retain(|name| *name != point.timeline.keyspace);
        let contents = fetch(store, &point, floor, &file, on_progress).await?;
        Ok((file, Some(Fetched { point, contents, others })))
    });
    // A pending name lookup would delay the exit.
    runtime.shutdown_background();
    downloaded.map_err(exit_of)
}

impl Fetched {
    /// What the operator has to check, after the restore of one of this many nodes.
    pub fn notes(&self, target: &Target, nodes: usize, attempt: Option<u64>) -> Vec<String> {
        let mut notes = Vec::from_iter(self.point.warning.iter().map(|it| format!("warning: {it}")));
        if nodes > 1 {
            let flag = match target.to_time {
                Some(time) => format!("--to-time {time}"),
                None => format!("--to-revision {}", self.point.revision),
            };
            notes.push(format!("note: restore every node with {flag}, before any of them starts"));
        }
        if !self.others.is_empty() {
            notes.push(format!(
                "note: when the cluster serves, `kvctl keyspace restore` restores the archive's further \
                 keyspaces: {}",
                some_of(&self.others)
            ));
        }
        if attempt.is_none() {
            let text = "note: if clients have used an earlier restore that the archive has no timeline of, \
                        their revisions go back: then restore every node with --attempt 2 or higher";
            notes.push(text.into());
        }
        notes
    }
}

pub fn exit_of(error: ArchiveError) -> Exit {
    let code = match error {
        ArchiveError::Store(_) | ArchiveError::NotFound(_) | ArchiveError::Spool(_) => 1,
        ArchiveError::Settings(_) | ArchiveError::NoPoint(_) => 2,
        ArchiveError::Object { damage: Damage::Format(_), .. } => 16,
        ArchiveError::Object { .. } => 17,
    };
    Exit::Message { code, text: format!("{}. Nothing was restored", error.to_string().trim_end_matches('.')) }
}
