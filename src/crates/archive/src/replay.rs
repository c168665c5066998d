//! Builds the state at a revision: downloads a snapshot to a temporary file, and appends the later changes.
//!
//! [`Contents`] maps each live key to its newest message in that file, so the restores of a snapshot work
//! unchanged. Memory grows with the live keys, not with their values or the events.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;

use aws_lc_rs::digest::{Context, SHA256};
use distribkv_base::ids::Revision;
use distribkv_state::etcd_snapshot::{Contents, HashCheck, SnapshotError, Step};
use distribkv_state::mvcc::LeaseId;

use crate::error::{ArchiveError, Damage};
use crate::events::Events;
use crate::name::{Mark, Name};
use crate::point::Point;
use crate::stage::FenceMark;
use crate::store::{OnProgress, Store};
use crate::timeline::Timeline;

/// The TTL of a lease that had ended before the writer asked for it. Without one its keys would stay forever.
const ENDED_LEASE_TTL: u64 = 60;
/// The objects that are read ahead, and the size from which no further one is.
const READS_MAX: usize = 32;
const READ_BYTES_MAX: u64 = 48 << 20;

/// Builds the state of a point in an empty file. The revision of the result is `floor`, above which the
/// restored keyspace continues. Its hash covers all that the nodes of one restore must agree on.
pub async fn fetch(
    store: &Store,
    point: &Point,
    floor: u64,
    file: &File,
    on_progress: OnProgress<'_>,
) -> Result<Contents, ArchiveError> {
    assert!(floor >= point.revision, "floor {floor} is below revision {}", point.revision);
    let has_earlier = !point.timeline.spans().iter().any(|span| span.start == point.snapshot);
    let mut replay = match Replay::start(store, &point.timeline, point.snapshot, file, on_progress).await {
        Err(ArchiveError::Object { object, damage }) if has_earlier => {
            return Err(ArchiveError::Object { object, damage: Damage::Avoidable(damage.into()) });
        }
        started => started?,
    };
    replay.advance(point.revision, on_progress).await?;
    assert_eq!(replay.revision(), point.revision, "a span has the events of its points");
    let mut contents = replay.finish()?;
    let mut hash = Context::new(&SHA256);
    hash.update(&contents.hash);
    let leases = contents.leases.iter().flat_map(|(id, ttl)| [id.0.cast_unsigned(), *ttl]);
    for number in [point.timeline.id.0, point.revision, floor].into_iter().chain(leases) {
        hash.update(&number.to_le_bytes());
    }
    contents.hash.copy_from_slice(hash.finish().as_ref());
    contents.revision = Revision(floor);
    contents.is_fenced = FenceMark::of(store, &point.timeline.keyspace, point.timeline.id).exists().await?;
    Ok(contents)
}

pub struct Replay<'a> {
    store: &'a Store,
    timeline: &'a Timeline,
    file: &'a File,
    file_bytes: u64,
    contents: Contents,
    /// The live keys that events have put with a lease.
    leased: BTreeMap<Box<[u8]>, Leased>,
}

struct Leased {
    lease: LeaseId,
    /// 0: unknown.
    ttl: u64,
}

impl<'a> Replay<'a> {
    /// Downloads a listed snapshot to an empty file, and verifies it.
    pub async fn start(
        store: &'a Store,
        timeline: &'a Timeline,
        snapshot: Mark,
        file: &'a File,
        on_progress: OnProgress<'_>,
    ) -> Result<Self, ArchiveError> {
        let path = timeline.path_of(Name::Snapshot(snapshot));
        store.download(&path, timeline.snapshots[&snapshot], file, on_progress).await?;
        let file_bytes = file.metadata().map_err(ArchiveError::Spool)?.len();
        let read = |offset: u64, length: usize| -> io::Result<Vec<u8>> {
            let mut bytes = vec![0; file_bytes.saturating_sub(offset).min(length as u64) as usize];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes)
        };
        let on_step = |step: Step| on_progress(&|| step.describe(file_bytes));
        let contents = match Contents::read(&read, file_bytes, HashCheck::Required, on_step) {
            Ok(contents) if contents.revision.0 == snapshot.revision => contents,
            Ok(_) => return Err(store.damaged(&path, Damage::Invalid("its revision differs from its name"))),
            Err(SnapshotError::Read(error)) => return Err(ArchiveError::Spool(error)),
            Err(SnapshotError::NoHash) => return Err(store.damaged(&path, SnapshotError::WrongHash)),
            Err(error) => return Err(store.damaged(&path, error)),
        };
        Ok(Self { store, timeline, file, file_bytes, contents, leased: BTreeMap::new() })
    }

    /// The revision after the last object that was applied without an error.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.contents.revision.0
    }

    /// Applies the events up to a revision, or up to a gap.
    pub async fn advance(&mut self, to: u64, on_progress: OnProgress<'_>) -> Result<(), ArchiveError> {
        let (store, timeline) = (self.store, self.timeline);
        let mut chain = timeline.chain(self.revision(), to).into_iter();
        let mut pending = VecDeque::new();
        let mut pending_bytes = 0;
        loop {
            while pending.len() < READS_MAX
                && pending_bytes < READ_BYTES_MAX
                && let Some(name) = chain.next()
            {
                pending_bytes += timeline.events[&name];
                pending.push_back((name, timeline.start_read(store, name)));
            }
            let Some((name, reading)) = pending.pop_front() else { return Ok(()) };
            pending_bytes -= timeline.events[&name];
            let events = timeline.finish_read(store, name, reading).await?;
            self.file.write_all(&events.changes).map_err(ArchiveError::Spool)?;
            self.apply(&events, to).map_err(|it| store.damaged(&timeline.path_of(Name::Events(name)), it))?;
            self.file_bytes += events.changes.len() as u64;
            on_progress(&|| format!("applied the events up to revision {} of {to}", self.revision()));
        }
    }

    fn apply(&mut self, events: &Events, to: u64) -> Result<(), Damage> {
        let wanted = self.revision() + 1..=to;
        events.visit(|change| {
            let revision = change.revision();
            if !wanted.contains(&revision) {
                return Ok(());
            }
            let kv = change.kv;
            self.leased.remove(&kv.key[..]);
            let must_exist = change.is_delete || kv.version > 1;
            let existed = if change.is_delete {
                self.contents.delete(&kv.key)
            } else {
                if kv.lease != 0 {
                    let ttl = events.leases.get(&kv.lease).copied().unwrap_or(0);
                    self.leased.insert(kv.key[..].into(), Leased { lease: LeaseId(kv.lease), ttl });
                }
                let offset = self.file_bytes + change.message.start as u64;
                self.contents.put(events.changes.slice(change.message), offset)?
            };
            if existed == must_exist { Ok(()) } else { Err(Damage::OtherHistory(revision)) }
        })?;
        self.contents.revision = Revision(events.name.last.min(to));
        Ok(())
    }

    /// Adds the leases of the live keys.
    pub fn finish(mut self) -> Result<Contents, ArchiveError> {
        for Leased { lease, ttl } in self.leased.into_values() {
            let known = self.contents.leases.entry(lease).or_insert(ENDED_LEASE_TTL);
            if ttl > 0 {
                *known = ttl;
            }
        }
        self.contents.check_limits().map_err(|error| self.store.damaged(&self.timeline.keyspace, error))?;
        Ok(self.contents)
    }
}
