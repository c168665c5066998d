//! Restores the source of a mirror, as `etcdutl snapshot restore --bump-revision --mark-compacted` does.
//!
//! The source keeps its cluster id. It gets the keys and leases of a backup, a higher revision and no
//! history. Its mirror is not informed, and may have the only copy of the later writes.

use distribkv_archive::mirroring::{self, Peer as _};
use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;
use distribkv_state::mvcc::{MirrorStatus, Stage, Step};

use super::actor::{Actor, Fault, Remote, View};
use super::runner::Snapshot;
use crate::keyspace::pair::Jump;
use crate::marks::Mark;

/// The reads of the mirror's stage while a restore waits for a load.
const POLLS_MAX: usize = 100;

pub(super) async fn restore_source(actor: &Actor) -> Result<(), Fault> {
    let View { side, source: before, .. } = actor.look().await?;
    let (mirror, source) = (actor.remote(side), actor.remote(side.other()));
    if before.mirror.stage != Stage::Serving {
        return Ok(());
    }
    let backup = Snapshot::take(&source).await?;
    actor.pause(600).await;
    // Every second restore tries to interrupt a load.
    for _ in 0..POLLS_MAX * actor.below(2) as usize {
        if mirror.status(Some(Vec::new())).await?.mirror.stage == Stage::Loading {
            break;
        }
        actor.pause(30).await;
    }
    actor
        .alone(async {
            match mirror.status(None).await?.mirror.stage {
                Stage::Loading | Stage::Following => replace(actor, &source, &before, &backup).await,
                _ => Ok(()),
            }
        })
        .await
}

/// The commands of a mirror are the only ones that set the versions of keys. The first one is refused if the
/// source has been fenced since `before`.
async fn replace(
    actor: &Actor,
    source: &Remote<'_>,
    before: &MirrorStatus,
    backup: &Snapshot,
) -> Result<(), Fault> {
    let mut session = source.session(before);
    session.raise(Step::Close { address: String::new() }).await?;
    let lost = source.status(None).await?.revision;
    while actor.record().archived < lost {
        actor.pause(20).await;
    }
    let to = Revision(lost.0 + 2);
    actor.record().expect_compaction(to);
    session.raise(Step::Begin { base: to, address: String::new(), complete_ms: 0 }).await?;
    actor.record().pair.jumps.push(Jump { kept: backup.revision, lost, to });
    actor.record().archived = to;
    mirroring::load(&session, backup, Planted::NONE).await?;
    session.send(Step::Follow { address: String::new() }).await?;
    session.raise(Step::Fence).await?;
    let lease_digest = MirrorStatus::digest_of(&source.status(None).await?.leases);
    session.send(Step::Seal { revision: to, lease_digest }).await?;
    session.send(Step::Promote { skipped: 0 }).await?;
    actor.context.cluster.marks().set(Mark::MirrorSourceRestored);
    Ok(())
}
