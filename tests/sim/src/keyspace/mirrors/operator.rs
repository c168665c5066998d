//! Creates the second keyspace, and then switches between the two sides, or undoes a switch half way.

use distribkv_archive::mirroring::{self, KeyspaceFence, Peer as _};
use distribkv_base::ids::Revision;
use distribkv_cluster::members::{Keyspace, KeyspaceChange, NewGroup};
use distribkv_state::mvcc::{Stage, Step};
use futures_lite::future::zip;

use super::actor::{Actor, Fault, Remote, View};
use super::restore::restore_source;
use crate::cluster::AdminStep;
use crate::keyspace::context::Client;
use crate::keyspace::pair::{Jump, Side};
use crate::marks::Mark;

const NAME: &str = "mirror";
const ATTEMPT_MS_MAX: u64 = 900;

/// Switches often. In every third run, it also forces promotions and restores the source.
pub(super) async fn operate(client: Client) {
    let actor = Actor::new(client);
    actor.record().writers += 1;
    create(&actor).await;
    let may_force = actor.below(3) == 0;
    while !actor.record().is_stopping {
        actor.pause(900).await;
        let result = match actor.below(5) {
            0 if may_force => actor.alone(stop_source_and_promote(&actor)).await,
            1 if may_force => restore_source(&actor).await,
            _ => {
                switch(&actor).await;
                continue;
            }
        };
        actor.has_succeeded(result);
    }
    settle(&actor).await;
}

/// A second operator, who knows nothing of the first.
pub(super) async fn interfere(client: Client) {
    let actor = Actor::new(client);
    actor.record().writers += 1;
    while !actor.record().is_stopping {
        // The other's switch takes only milliseconds, so it is met by watching for it.
        let side = actor.record().pair.serving.other();
        let epoch = actor.record().pair.epochs[side as usize];
        while actor.record().pair.epochs[side as usize] == epoch && !actor.record().is_stopping {
            actor.pause(20).await;
        }
        match actor.below(8) {
            0 => switch(&actor).await,
            1 => _ = actor.attempt(ATTEMPT_MS_MAX, unfence(&actor)).await,
            2 => _ = actor.attempt(ATTEMPT_MS_MAX, promote(&actor)).await,
            _ => {}
        }
    }
    settle(&actor).await;
}

async fn create(actor: &Actor) {
    let change = KeyspaceChange::Create(NewGroup { request: 1, id: 1, settings: <_>::default() });
    loop {
        actor.pause(60).await;
        let at = actor.client().any_core();
        let created = actor.context.cluster.administer(at, NAME, AdminStep::Change(change.clone()));
        if let Some(Ok(catalog)) = created.await {
            actor.record().pair.group = catalog.keyspaces().named(NAME).and_then(Keyspace::served_group);
            return;
        }
    }
}

/// Removes any fence, and waits for a mirror that follows. So each run has a load.
async fn settle(actor: &Actor) {
    let settled = || async {
        let View { mirror, source, .. } = actor.look().await?;
        if (mirror.mirror.stage, source.mirror.stage) == (Stage::Following, Stage::Serving) {
            return Ok(());
        }
        unfence(actor).await?;
        Err(Fault::Ended)
    };
    while !actor.attempt(ATTEMPT_MS_MAX, settled()).await {
        actor.pause(200).await;
    }
    actor.record().writers -= 1;
}

async fn switch(actor: &Actor) {
    let is_sealed = actor.attempt(ATTEMPT_MS_MAX, fence(actor)).await;
    let promoting = actor.attempt(ATTEMPT_MS_MAX, promote(actor));
    let unfencing = actor.attempt(ATTEMPT_MS_MAX, unfence(actor));
    match actor.below(8) {
        0 => {}
        1 | 2 if is_sealed => _ = zip(promoting, unfencing).await,
        3.. if is_sealed => _ = promoting.await,
        _ => _ = unfencing.await,
    }
}

/// Reads both sides. A mirror that does not follow leaves nothing to do.
async fn look_at_follower(actor: &Actor) -> Result<View, Fault> {
    let view = actor.look().await?;
    if view.mirror.mirror.stage.follows() { Ok(view) } else { Err(Fault::Ended) }
}

fn fence_of<'a>(source: &'a Remote<'a>, mirror: Side) -> KeyspaceFence<'a, Remote<'a>> {
    KeyspaceFence { source, mirror_id: mirror.id(), mirror_address: String::new() }
}

async fn fence(actor: &Actor) -> Result<(), Fault> {
    let View { side, mirror, .. } = look_at_follower(actor).await?;
    let (target, source) = (actor.remote(side), actor.remote(side.other()));
    let planted = actor.context.cluster.config().planted;
    mirroring::fence(target.session(&mirror), &fence_of(&source, side), planted).await.map(drop)
}

async fn unfence(actor: &Actor) -> Result<(), Fault> {
    let side = look_at_follower(actor).await?.side;
    let (target, source) = (actor.remote(side), actor.remote(side.other()));
    let planted = actor.context.cluster.config().planted;
    mirroring::unfence(&target, side.other().id(), &fence_of(&source, side), planted).await?;
    actor.context.cluster.marks().set(Mark::MirrorUnfenced);
    Ok(())
}

/// Unlike kvctl, it relies on the seal alone. A seal that it can use has held while the source was read.
async fn promote(actor: &Actor) -> Result<(), Fault> {
    let View { side, mirror, source } = look_at_follower(actor).await?;
    let is_sealed = mirror.mirror.stage == Stage::Sealed;
    actor.pause(10).await;
    actor.remote(side).session(&mirror).send(Step::Promote { skipped: 0 }).await?;
    let record = &mut *actor.record();
    let is_equal = (mirror.revision, &mirror.leases) == (source.revision, &source.leases);
    if is_sealed && !(is_equal && source.mirror.stage == Stage::Fenced) {
        record.violations.push(format!("{mirror:?} was promoted, and its source was {source:?}"));
    }
    record.pair.serving = side;
    let marks = actor.context.cluster.marks();
    marks.set(Mark::MirrorPromoted);
    marks.set_if(Mark::MirrorPromotedThrice, marks.count(Mark::MirrorPromoted) == 3);
    marks.set_if(Mark::MirrorReturned, mirror.mirror.loads == 0);
    Ok(())
}

/// Stops the source a little after its runners, and promotes the mirror without its last writes.
async fn stop_source_and_promote(actor: &Actor) -> Result<(), Fault> {
    let View { side, mirror, source: before } = look_at_follower(actor).await?;
    // After a jump, the mirror has discarded writes until its next load.
    if mirror.revision < actor.record().pair.jumped_to() {
        return Err(Fault::Ended);
    }
    let (target, source) = (actor.remote(side), actor.remote(side.other()));
    actor.pause(300).await;
    source.session(&before).send(Step::Close { address: String::new() }).await?;
    let lost = source.status(None).await?.revision;
    while actor.record().archived < lost {
        actor.pause(20).await;
    }
    let skipped = lost.0.saturating_sub(mirror.revision.0) + 2;
    actor.record().expect_compaction(Revision(lost.0 + skipped));
    target.session(&mirror).send(Step::Promote { skipped }).await?;
    // No client compacts beyond the archive, so this is still the revision of the promotion.
    let to = target.status(None).await?.compacted;
    let record = &mut *actor.record();
    if to <= lost {
        record.violations.push(format!("a forced promotion reuses the source's revisions up to {lost}"));
        return Err(Fault::Ended);
    }
    record.pair.jumps.push(Jump { kept: Revision(to.0 - skipped), lost, to });
    (record.archived, record.pair.serving) = (to, side);
    actor.context.cluster.marks().set(Mark::MirrorForced);
    Ok(())
}
