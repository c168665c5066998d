//! Restores the times of claims with the product's search and replay.

use std::io::Write as _;
use std::sync::Arc;

use distribkv_archive::log::point::{LogPoint, Search};
use distribkv_archive::marker::Markers;
use distribkv_archive::source::backup::Backup;
use distribkv_archive::source::replayed::LogReplay;
use distribkv_shard::replay::ReplayLimits;
use futures_lite::future::block_on;

use super::{Base, Claim, Shared};
use crate::marks::Mark;

/// The claims that are replayed. The points of all are checked.
const REPLAYS: usize = 4;

pub(super) fn check_claims(shared: &Shared) -> Result<(), String> {
    let (claims, markers) = (shared.claims.borrow(), Markers::default());
    let step = claims.len() / REPLAYS + 1;
    for (number, claim) in claims.iter().rev().enumerate() {
        let Claim { base, time, .. } = claim;
        let search =
            Search { objects: &shared.objects, markers: &markers, time: base.time, indexes: &base.indexes };
        let find = || block_on(search.at(*time)).map_err(|error| format!("no point at {time:?}: {error}"));
        let point = find()?;
        check_point(shared, claim, &point)?;
        if number % step != 0 || point.offsets().iter().all(|it| *it == 0) {
            continue;
        }
        let pinned = block_on(search.pinned(&point.offsets())).map_err(|error| format!("a pin: {error}"))?;
        replay(shared, base, &pinned)?;
        shared.cluster.marks().set(Mark::ArchiveReplayed);
        shared.objects.changes_digests.set(number == 0);
        if number == 0 && replay(shared, base, &find()?).is_ok() {
            return Err("a restore succeeds although its mark has another digest".into());
        }
        shared.objects.changes_digests.set(false);
    }
    Ok(())
}

fn check_point(shared: &Shared, claim: &Claim, point: &LogPoint) -> Result<(), String> {
    let at = claim.shard.0 as usize;
    let index = claim.base.indexes[at] + point.offsets()[at];
    // A search ends at the first later object. That of another writer may precede a few earlier marks.
    let claimed = if shared.archivers == 1 { claim.covered } else { claim.base.time };
    let covered = claimed.max(point.0[at].covered);
    let least = shared.applied.borrow().range(..=covered).map(|(_, it)| it[at]).max().unwrap_or(0);
    if (least..=claim.applied).contains(&index) {
        return Ok(());
    }
    Err(format!("{:?} at {:?} needs an entry from {least} to {}", point.0[at], claim.time, claim.applied))
}

fn replay(shared: &Shared, base: &Base, point: &LogPoint) -> Result<(), String> {
    let mut file = tempfile::tempfile().expect("a temporary file");
    file.write_all(&base.file).expect("room for a small backup");
    let mut backup = Backup::read(&file, &mut |_| {}).expect("a backup is whole");
    let limits = ReplayLimits {
        memtable_bytes_max: [200, 2000, 1 << 20][shared.below(3) as usize],
        cache_bytes_max: [0, 1 << 20][shared.below(2) as usize],
        value_bytes_min: [8, 512][shared.below(2) as usize],
    };
    let (objects, planted) = (&shared.objects, shared.cluster.config().planted);
    let replay = LogReplay { objects, name: "base", file: Arc::new(file), spool_dir: None, limits, planted };
    let file = block_on(replay.advance(&mut backup, point, &mut |_| {})).map_err(|it| it.to_string())?;
    shared.cluster.check_parts(&backup, &file)
}
