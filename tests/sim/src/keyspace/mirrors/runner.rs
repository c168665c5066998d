//! Loads the mirror and keeps it equal to the source, in whichever direction the last switch has left.

use std::collections::{BTreeMap, BTreeSet};

use distribkv_archive::mirroring::{self, Conflict, Pages, Peer as _, Session};
use distribkv_base::ids::Revision;
use distribkv_state::mvcc::{
    EventsQuery, KeyRange, KeyValue, LeaseId, MirrorStatus, Position, Refusal, Stage, Step,
};

use super::actor::{ALL_BYTES, Actor, Fault, Remote, View};
use crate::keyspace::clients::{self, TTL};
use crate::keyspace::context::Client;
use crate::marks::Mark;

const ATTEMPT_MS_MAX: u64 = 2500;
/// The pages of events after which a runner starts again from the mirror's status.
const PAGES_MAX: usize = 20;

/// Follows without an end. It sometimes stalls, so that the source's compactions overtake it.
pub(super) async fn run(client: Client) {
    let actor = Actor::new(client);
    loop {
        actor.pause(if actor.fails(10) { 1200 } else { 30 }).await;
        actor.attempt(ATTEMPT_MS_MAX, step(&actor)).await;
    }
}

/// A second runner, which starts from time to time.
pub(super) async fn interfere(client: Client) {
    let actor = Actor::new(client);
    while !actor.record().is_stopping {
        actor.pause(2000).await;
        actor.attempt(actor.below(500), step(&actor)).await;
    }
}

async fn step(actor: &Actor) -> Result<(), Fault> {
    let view = actor.look().await?;
    let (target, source) = (actor.remote(view.side), actor.remote(view.side.other()));
    let runner = Runner { actor, session: target.session(&view.mirror), source };
    match view.mirror.mirror.stage {
        Stage::Fenced if view.source.mirror.stage == Stage::Serving => {
            runner.session.send(Step::Follow { address: String::new() }).await
        }
        Stage::Fenced => Ok(()),
        Stage::Serving | Stage::Loading => runner.load(&view.mirror).await,
        Stage::Following if actor.fails(12) => runner.load(&view.mirror).await,
        stage => {
            // A new load waits for the end of a fence.
            if runner.follow(&view).await? == End::Gap && stage == Stage::Following {
                let status = target.status(None).await?;
                if status.mirror.epoch != runner.session.epoch {
                    return Err(Fault::Ended);
                }
                runner.load(&status).await?;
                actor.context.cluster.marks().set(Mark::MirrorReloaded);
            }
            Ok(())
        }
    }
}

#[derive(PartialEq, Eq)]
enum End {
    Resume,
    Gap,
}

/// The work of a runner in one epoch.
struct Runner<'a> {
    actor: &'a Actor,
    session: Session<'a, Remote<'a>>,
    source: Remote<'a>,
}

impl Runner<'_> {
    async fn load(mut self, before: &MirrorStatus) -> Result<(), Fault> {
        let actor = self.actor;
        let snapshot = Snapshot::take(&self.source).await?;
        let base = snapshot.revision;
        if before.mirror.stage != Stage::Serving {
            self.check_reload(&snapshot, before).await?;
        }
        // A load discards the history, of which the mirror may have the last copy.
        while actor.record().archived < base {
            actor.pause(20).await;
        }
        actor.record().expect_compaction(base);
        self.session.raise(Step::Begin { base, address: String::new(), complete_ms: 0 }).await?;
        actor.record().pair.base = base;
        if actor.fails(4) {
            actor.pause(300).await;
            let archived = actor.record().archived;
            clients::compact(&mut actor.client(), archived).await;
        }
        let planted = actor.context.cluster.config().planted;
        if actor.fails(3) {
            let ms_max = actor.below(20);
            actor.attempt(ms_max, mirroring::load(&self.session, &snapshot, planted)).await;
        }
        mirroring::load(&self.session, &snapshot, planted).await?;
        self.session.send(Step::Follow { address: String::new() }).await?;
        actor.context.cluster.marks().set(Mark::MirrorLoaded);
        Ok(())
    }

    /// The load continues after a justified refusal, as with `--reload`.
    ///
    /// For the former source, a forced promotion is a restore of its new source: that has older keys, higher
    /// revisions and no history.
    async fn check_reload(&self, snapshot: &Snapshot, before: &MirrorStatus) -> Result<(), Fault> {
        let mut jumps = self.actor.record().pair.jumps.clone();
        jumps.retain(|jump| before.revision < jump.to && jump.to <= snapshot.revision);
        let is_restored = !jumps.is_empty();
        let is_accepted = match mirroring::check_reload(&self.session, snapshot, Some(before)).await {
            Err(Fault::Conflict(Conflict::Diverged(_))) if is_restored => false,
            unconfirmed => unconfirmed?.is_none(),
        };
        if !is_restored {
            return Ok(());
        }
        let keys = self.session.peer.page(KeyRange::all().key, ALL_BYTES).await?.kvs;
        // The other runner may have loaded or replayed more since the check.
        let is_lost = |revision| revision <= before.revision && jumps.iter().any(|it| it.discards(revision));
        let (record, marks) = (&mut *self.actor.record(), self.actor.context.cluster.marks());
        match keys.iter().find(|kv| is_lost(kv.mod_revision)) {
            Some(kv) if is_accepted => {
                record.violations.push(format!("a load may replace the only copy of {kv:?}"));
            }
            Some(_) if before.mirror.stage == Stage::Loading => marks.set(Mark::LoadingMirrorKeptLostPuts),
            Some(_) => marks.set(Mark::MirrorKeptLostPuts),
            None => {}
        }
        Ok(())
    }

    /// Begins with the mirror's newest revision, so that the mirror compares its changes.
    async fn follow(&self, view: &View) -> Result<End, Fault> {
        let mut applied = view.mirror.revision;
        let mut first = if view.source.mirror.base == applied { applied.next() } else { applied };
        for _ in 0..PAGES_MAX {
            let Some(changes) = self.changes(first).await? else { return Ok(End::Gap) };
            if let Some(last) = changes.last().map(|kv| kv.mod_revision) {
                if last > applied.next() && self.actor.fails(4) {
                    self.replay_with_gap(&changes, applied.next()).await?;
                }
                self.session.send(self.replay_of(changes).await?).await?;
                applied = last;
            } else if first > applied {
                break;
            }
            first = applied.next();
            if self.actor.fails(6) {
                self.copy_leases_and_compaction().await?;
            }
        }
        Ok(End::Resume)
    }

    /// The changes of a few whole revisions. `None`: the first is compacted.
    async fn changes(&self, first: Revision) -> Result<Option<Vec<KeyValue>>, Fault> {
        let query = EventsQuery {
            from: Position { revision: first, sub: 0 },
            keys: KeyRange::all(),
            wants_previous: false,
            is_live: false,
            bytes_max: ALL_BYTES,
        };
        let Some(page) = self.source.events(query).await? else { return Ok(None) };
        let end = page.next.revision.min(Revision(first.0 + 1 + self.actor.below(12)));
        Ok(Some(page.events.into_iter().map(|event| event.kv).filter(|kv| kv.mod_revision < end).collect()))
    }

    async fn replay_of(&self, changes: Vec<KeyValue>) -> Result<Step, Fault> {
        let ids: Vec<_> = leases_of(&changes).into_iter().collect();
        let live = if ids.is_empty() { Vec::new() } else { self.source.status(Some(ids)).await?.leases };
        Ok(Step::Replay { leases: with_ended(&changes, live), changes, written_ms: 0 })
    }

    /// Leaves out a revision, as a faulty source would. The mirror may have it from the other runner.
    async fn replay_with_gap(&self, changes: &[KeyValue], omitted: Revision) -> Result<(), Fault> {
        let later = changes.iter().filter(|kv| kv.mod_revision > omitted).cloned().collect();
        match self.session.try_send(self.replay_of(later).await?).await? {
            Ok(()) | Err(Refusal::FutureRevision) => Ok(()),
            Err(refusal) => Err(Conflict::Refused(refusal).into()),
        }
    }

    async fn copy_leases_and_compaction(&self) -> Result<(), Fault> {
        let mirror = self.session.peer.status(None).await?;
        let source = self.source.status(None).await?;
        // A fence sets the leases itself.
        if mirror.mirror.stage == Stage::Following {
            self.session.set_leases(&mirror.leases, &source.leases).await?;
        }
        if mirror.compacted < source.compacted && source.compacted <= mirror.revision {
            // The other runner may have been faster.
            self.session.try_send(Step::Compact(source.compacted)).await?.ok();
        }
        self.session.send(Step::Report { source_revision: source.revision, complete_ms: 0 }).await
    }
}

fn leases_of(keys: &[KeyValue]) -> BTreeSet<LeaseId> {
    keys.iter().map(|kv| kv.lease).filter(|lease| *lease != LeaseId::NONE).collect()
}

/// Adds the leases of these keys that have ended before their lookup.
fn with_ended(keys: &[KeyValue], live: Vec<(LeaseId, u64)>) -> Vec<(LeaseId, u64)> {
    let mut leases: BTreeMap<_, _> = leases_of(keys).into_iter().map(|lease| (lease, TTL)).collect();
    leases.extend(live);
    leases.into_iter().collect()
}

pub(super) struct Snapshot {
    pub(super) revision: Revision,
    keys: Vec<KeyValue>,
    leases: Vec<(LeaseId, u64)>,
}

impl Snapshot {
    pub(super) async fn take(of: &Remote<'_>) -> Result<Self, Fault> {
        let page = of.page(KeyRange::all().key, ALL_BYTES).await?;
        let leases = with_ended(&page.kvs, of.status(None).await?.leases);
        Ok(Self { revision: page.revision, keys: page.kvs, leases })
    }
}

impl mirroring::Snapshot for Snapshot {
    type Error = Fault;

    fn leases(&self) -> Vec<(LeaseId, u64)> {
        self.leases.clone()
    }

    fn pages(&self, _is_comparison: bool) -> impl Pages<Error = Fault> {
        SnapshotPages(self.keys.chunks(3))
    }
}

struct SnapshotPages<'a>(std::slice::Chunks<'a, KeyValue>);

impl Pages for SnapshotPages<'_> {
    type Error = Fault;

    async fn next_page(&mut self) -> Result<Vec<KeyValue>, Fault> {
        Ok(self.0.next().unwrap_or_default().to_vec())
    }
}
