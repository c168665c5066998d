//! Markers: how far a writer has stored each timeline. One object shows for all idle keyspaces that nothing
//! was missed, and reveals the loss of the newest objects. A writer replaces its marker in every interval.
//!
//! ```text
//! _archive/markers/TIME-WRITER
//! "kvmarker" │ format u32: 1 │ count u32 × { timeline u64 │ revision u64 │ time u64 │ record u64 } │ SHA-256
//! ```
//!
//! Markers show no more than the names of objects do, so they are never encrypted. Some positions may
//! be those of the [native keys](crate::native_age).

use distribkv_base::codec::Sink as _;
use tokio::task::JoinSet;

use crate::error::{ArchiveError, Damage};
use crate::name::{Mark, TimelineId};
use crate::sealed;
use crate::store::Store;
use crate::time::Time;

pub const FOLDER: &str = "_archive/markers";
/// Each run leaves its last marker. Only this many of the newest are read and kept.
pub(crate) const MARKERS_MAX: usize = 32;
const MAGIC: &[u8] = b"kvmarker";
const BYTES_MAX: u64 = 1 << 20;
/// A writer may replace its marker between a listing and the read.
const LISTINGS_MAX: usize = 5;

/// The stored state of one timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub timeline: TimelineId,
    pub mark: Mark,
    /// The time of the last stored record. 0: there is none.
    pub record: Time,
}

#[must_use]
pub fn encode(positions: &[Position]) -> Vec<u8> {
    let mut out = sealed::begin(MAGIC);
    out.list(positions, |out, Position { timeline, mark, record }| {
        for number in [timeline.0, mark.revision, mark.time.0, record.0] {
            out.u64(number);
        }
    });
    sealed::finish(out)
}

/// Decodes a marker without its hash.
///
/// # Errors
/// It is damaged, or has a later format.
pub fn decode_content(content: &[u8]) -> Result<Vec<Position>, Damage> {
    let mut reader = sealed::fields_of(content, MAGIC)?;
    let positions = reader.list(|it| {
        let timeline = TimelineId(it.u64()?);
        Ok(Position {
            timeline,
            mark: Mark { revision: it.u64()?, time: Time(it.u64()?) },
            record: Time(it.u64()?),
        })
    })?;
    reader.end()?;
    let is_valid = positions.iter().all(|it| i64::try_from(it.mark.revision).is_ok());
    if is_valid { Ok(positions) } else { Err(Damage::Invalid("a revision is invalid")) }
}

pub(crate) fn path_of(time: Time, writer: u64) -> String {
    format!("{FOLDER}/{}-{writer:016x}", time.in_name())
}

/// The times and the paths of all markers, the newest first.
pub(crate) async fn list(store: &Store) -> Result<Vec<(Time, String)>, ArchiveError> {
    let mut markers = Vec::new();
    let listing = store.list(FOLDER, |object| {
        if let Some((time, writer)) = object.name.split_once('-')
            && let (Some(time), Ok(_)) = (Time::of_name(time), u64::from_str_radix(writer, 16))
        {
            markers.push((time, format!("{FOLDER}/{}", object.name)));
        }
    });
    listing.await?;
    markers.sort_by(|a, b| b.cmp(a));
    Ok(markers)
}

/// The newest markers of an archive. Read them before any listing, which then has all objects that they name.
#[derive(Debug, Default)]
pub struct Markers {
    positions: Vec<Position>,
    /// The markers that cannot be used. They hold no data, so a restore continues without them.
    pub damaged: Vec<ArchiveError>,
}

impl Markers {
    pub async fn read(store: &Store) -> Result<Self, ArchiveError> {
        let mut markers = Self::default();
        for _ in 0..LISTINGS_MAX {
            let mut reads = JoinSet::new();
            for (_, path) in list(store).await?.into_iter().take(MARKERS_MAX) {
                reads.spawn(read_one(store.clone(), path));
            }
            markers.damaged.clear();
            let mut is_complete = true;
            for read in reads.join_all().await {
                match read {
                    Ok(positions) => markers.positions.extend(positions),
                    Err(ArchiveError::NotFound(_)) => is_complete = false,
                    Err(error @ ArchiveError::Object { .. }) => markers.damaged.push(error),
                    Err(error) => return Err(error),
                }
            }
            if is_complete {
                break;
            }
        }
        Ok(markers)
    }

    pub(crate) fn of(&self, timeline: TimelineId) -> impl Iterator<Item = &Position> {
        self.positions.iter().filter(move |it| it.timeline == timeline)
    }
}

async fn read_one(store: Store, path: String) -> Result<Vec<Position>, ArchiveError> {
    let object = store.get(&path, BYTES_MAX).await?;
    sealed::content_of(&object).and_then(decode_content).map_err(|damage| store.damaged(&path, damage))
}
