//! Mirrors: a random source is loaded and replayed between flushes, spills and restarts; and the stages.

use bytes::Bytes;
use distribkv_base::ids::Revision;
use distribkv_base::planted::Planted;

use super::generate::Generator;
use super::replica::{Loaded, Replica};
use crate::mvcc::*;

const SOURCE: u64 = 77;

fn status(replica: &mut Replica) -> MirrorStatus {
    let Ok(Answer::Mirror(status)) = replica.query(&Query::Mirror(MirrorQuery::Status(None))) else {
        panic!("a status is served in any stage")
    };
    assert_eq!(MirrorStatus::decode(status.encode().into()).as_ref(), Ok(&*status));
    *status
}

/// The command as it comes from the log.
fn command_in(epoch: u64, token: u64, step: Step) -> Command {
    let (command, mut bytes) =
        (Command::Mirror(MirrorCommand { source: SOURCE, epoch, token, step }.into()), vec![]);
    command.encode(&mut bytes);
    assert_eq!(bytes.len(), command.encoded_len());
    assert!(Command::decode(Bytes::copy_from_slice(&bytes[..bytes.len() - 1])).is_err());
    assert_eq!(Command::decode(bytes.into()).as_ref(), Ok(&command));
    command
}

fn send(replica: &mut Replica, step: Step) -> Result<(), Refusal> {
    let (epoch, digest) = (status(replica).mirror.epoch, replica.state.digest());
    let outcome = replica.apply(&command_in(epoch, epoch + 100, step)).map(drop);
    assert!(outcome.is_ok() || replica.state.digest() == digest, "a refusal changes nothing");
    outcome
}

fn keys_at(replica: &mut Replica, revision: Revision) -> Result<Vec<KeyValue>, Refusal> {
    let range = Range { keys: KeyRange::all(), revision: Some(revision), ..Range::default() };
    let Answer::Op(OpResult::Range(ranged)) =
        replica.query(&Query::Range { range, bytes_max: usize::MAX })?
    else {
        panic!("it is a range")
    };
    assert_eq!(ranged.count, ranged.kvs.len() as u64);
    Ok(ranged.kvs)
}

fn events_from(replica: &mut Replica, revision: Revision) -> Result<Vec<Event>, Refusal> {
    let (from, keys) = (Position { revision, sub: 0 }, KeyRange::all());
    let query = EventsQuery { from, keys, wants_previous: false, is_live: false, bytes_max: usize::MAX };
    let Answer::Events(page) = replica.query(&Query::Events(query))? else { panic!("it is a page") };
    Ok(page.events)
}

fn begin(base: u64) -> Step {
    Step::Begin { base: Revision(base), address: "a:1".into(), complete_ms: 1 }
}

fn follow() -> Step {
    Step::Follow { address: "a:1".into() }
}

struct World {
    random: Generator,
    source: Replica,
    mirror: Replica,
    /// It gets the mirror's commands, but never writes a table.
    unmerged: Replica,
    loads: usize,
    /// The steps that ended between two revisions of one command, or within one.
    pauses: usize,
}

impl World {
    fn send(&mut self, step: Step) {
        let epoch = status(&mut self.unmerged).mirror.epoch;
        let (command, loaded) = (command_in(epoch, epoch + 100, step), &mut Loaded::default());
        let outcome = loop {
            assert_eq!(self.mirror.state.digest(), self.unmerged.state.digest());
            let is_applying = self.mirror.state.is_applying();
            self.pauses += usize::from(is_applying);
            match self.random.below(20) {
                0..4 if is_applying => self.mirror.freeze_spill(),
                0 => self.mirror.freeze_flush(),
                1 | 4 => self.mirror.install(),
                _ => {}
            }
            if let Some(outcome) = self.mirror.step(&command, loaded) {
                break outcome;
            }
        };
        assert_eq!(
            (outcome, self.unmerged.apply(&command)),
            (Ok(Answer::Done), Ok(Answer::Done)),
            "{command:?}"
        );
        if self.random.one_in(10) {
            self.mirror.merge(self.random.one_in(3));
            self.mirror.reopen();
            self.mirror.state.shrink(self.random.pick(&[0, 5000, 1 << 20]), self.random.pick(&[0, 1 << 20]));
        }
    }

    fn leases(&self) -> Vec<(LeaseId, u64)> {
        self.source.state.leases().map(|(lease, ttl)| (lease, ttl + 1)).collect()
    }

    fn load(&mut self) {
        let (base, before) = (self.source.state.revision(), self.mirror.state.revision());
        let old = keys_at(&mut self.mirror, before).expect("it serves");
        let mut keys = keys_at(&mut self.source, base).expect("it serves");
        let is_deleted = |kv: &KeyValue| keys.iter().all(|other| other.key != kv.key);
        let deleted: Vec<_> = old.into_iter().filter(is_deleted).collect();
        keys.extend(deleted.into_iter().map(|kv| KeyValue { key: kv.key, ..KeyValue::default() }));
        keys.sort_by(|a, b| a.key.cmp(&b.key));
        self.send(begin(base.0));
        self.send(Step::Leases(self.leases()));
        for batch in keys.chunks(5).chain(keys.chunks(7).take(1)) {
            self.send(Step::Load(batch.into()));
            assert_eq!(keys_at(&mut self.mirror, base), Err(Refusal::Mirror));
        }
        self.send(follow());
        self.loads += 1;
    }

    fn catch_up(&mut self) {
        let (newest, first) = (self.mirror.state.revision(), self.source.state.compacted());
        if newest < first {
            return self.load();
        }
        let from = first.max(Revision(newest.0.saturating_sub(self.random.below(3))));
        let events = events_from(&mut self.source, from).expect("it is not compacted");
        let changes: Vec<_> = events.into_iter().map(|event| event.kv).collect();
        let ids: std::collections::BTreeSet<_> = changes.iter().map(|kv| kv.lease).collect();
        let leases = ids.into_iter().filter(|id| *id != LeaseId::NONE).map(|id| (id, 60)).collect();
        self.send(Step::Replay { changes, leases, written_ms: 5 });
        if first > self.mirror.state.compacted() {
            self.send(Step::Compact(first));
        }
    }

    fn compare(&mut self) {
        let MirrorStatus { mirror, revision, compacted, .. } = status(&mut self.mirror);
        assert_eq!(revision, self.source.state.revision());
        let oldest = compacted.max(self.source.state.compacted()).0.max(1);
        let at = Revision(oldest + self.random.below(revision.0 - oldest + 1));
        assert_eq!(keys_at(&mut self.mirror, at), keys_at(&mut self.source, at));
        let expected = match at == mirror.base && at > Revision(1) {
            true => Err(Refusal::Compacted { compacted: at.next() }),
            false => events_from(&mut self.source, at),
        };
        assert_eq!(events_from(&mut self.mirror, at), expected);
    }
}

#[test]
fn a_mirror_equals_its_source_at_each_revision() {
    let (mut reloads, mut pauses) = (0, 0);
    for seed in 0..30 {
        println!("seed {seed}");
        let [source, mirror, unmerged] = [(); 3].map(|()| Replica::new(Planted::NONE));
        let mut world = World { random: Generator::new(seed), source, mirror, unmerged, loads: 0, pauses: 0 };
        world.mirror.files.value_bytes_min = world.random.pick(&[None, Some(9), Some(100)]);
        for round in 0..40 {
            for _ in 0..world.random.below(16) {
                drop(world.source.apply(&world.random.command()));
                world.random.newest = world.source.state.revision();
            }
            if round == 0 {
                world.load()
            } else {
                world.catch_up()
            }
            world.compare();
        }
        // The leases have their keys.
        world.send(Step::Promote { skipped: 9 });
        for (lease, _) in world.leases() {
            let revoke = Command::Revoke { lease };
            drop((world.source.apply(&revoke), world.mirror.apply(&revoke)));
        }
        let [ours, theirs] =
            [&mut world.mirror, &mut world.source].map(|it| keys_at(it, it.state.revision()));
        assert_eq!(ours, theirs);
        world.mirror.merge(true);
        (reloads, pauses) = (reloads + world.loads - 1, pauses + world.pauses);
    }
    assert!(reloads > 10 && pauses > 100, "{reloads} reloads, {pauses} pauses");
}

fn version(key: &'static str, [created, modified, version]: [u64; 3]) -> KeyValue {
    let (create_revision, mod_revision) = (Revision(created), Revision(modified));
    KeyValue {
        key: key.into(),
        value: "v".into(),
        create_revision,
        mod_revision,
        version,
        lease: LeaseId::NONE,
    }
}

fn replay(changes: &[KeyValue]) -> Step {
    Step::Replay { changes: changes.into(), leases: Vec::new(), written_ms: 1 }
}

/// A mirror at revision 5 with the key `a`.
fn following() -> Replica {
    let mut mirror = Replica::new(Planted::NONE);
    for step in [begin(5), Step::Load(vec![version("a", [2, 5, 3])]), follow()] {
        assert_eq!(send(&mut mirror, step), Ok(()));
    }
    mirror
}

#[test]
fn revisions_that_do_not_fit_are_refused() {
    let mismatch = |revision| Refusal::Mismatch { revision: Revision(revision) };
    let fitting = version("a", [2, 6, 4]);
    for (changes, refusal) in [
        (vec![version("b", [7, 7, 1])], Refusal::FutureRevision),
        (vec![fitting.clone(), version("b", [8, 8, 1])], Refusal::FutureRevision),
        (vec![fitting.clone(), version("a", [2, 6, 5])], Refusal::DuplicateKey),
        (vec![fitting.clone(), version("a", [2, 7, 4])], mismatch(7)),
        (vec![version("a", [6, 6, 1])], mismatch(6)),
        (vec![version("b", [2, 6, 2])], mismatch(6)),
        (vec![version("b", [0, 6, 0])], mismatch(6)),
        (vec![KeyValue { value: "w".into(), ..version("a", [2, 5, 3]) }, fitting.clone()], mismatch(5)),
        (vec![KeyValue { lease: LeaseId(3), ..fitting.clone() }], Refusal::LeaseNotFound),
    ] {
        assert_eq!(send(&mut following(), replay(&changes)), Err(refusal), "{changes:?}");
    }
}

#[test]
fn only_a_sealed_mirror_continues_the_revisions() {
    let (mut mirror, leases) = (following(), vec![(LeaseId(3), 9)]);
    let seal = |revision| Step::Seal {
        revision: Revision(revision),
        lease_digest: MirrorStatus::digest_of(&leases),
    };
    let (promote, grant) = (Step::Promote { skipped: 0 }, Command::Grant { lease: LeaseId(4), ttl: 5 });
    for (step, is_accepted, stage) in [
        (begin(5), false, Stage::Following),
        (seal(5), false, Stage::Following),
        (Step::Fence, true, Stage::Fencing),
        (seal(5), false, Stage::Fencing),
        (Step::Leases(leases.clone()), true, Stage::Fencing),
        (seal(6), false, Stage::Fencing),
        (seal(5), true, Stage::Sealed),
        (Step::Leases(vec![(LeaseId(3), 0)]), false, Stage::Sealed),
        (replay(&[version("a", [2, 5, 3])]), true, Stage::Sealed),
        (replay(&[version("a", [2, 6, 4])]), true, Stage::Fencing),
        (promote.clone(), false, Stage::Fencing),
        (seal(6), true, Stage::Sealed),
        (Step::Report { source_revision: Revision(7), complete_ms: 1 }, true, Stage::Fencing),
        (seal(6), true, Stage::Sealed),
    ] {
        assert_eq!(send(&mut mirror, step.clone()).is_ok(), is_accepted, "{step:?}");
        mirror.merge(false);
        mirror.reopen();
        assert_eq!(status(&mut mirror).mirror.stage, stage, "{step:?}");
        assert_eq!(mirror.apply(&grant), Err(Refusal::Mirror));
    }
    let epoch = status(&mut mirror).mirror.epoch;
    assert_eq!(mirror.apply(&command_in(epoch - 1, 1, promote.clone())), Err(Refusal::Mirror));
    // Its sender may repeat it, but another one has lost the race.
    for (token, outcome) in [(1, Ok(Answer::Done)), (1, Ok(Answer::Done)), (2, Err(Refusal::Mirror))] {
        assert_eq!(mirror.apply(&command_in(epoch, token, promote.clone())), outcome);
    }
    assert_eq!((mirror.state.revision(), mirror.apply(&grant)), (Revision(6), Ok(Answer::Done)));
    for step in [Step::Fence, begin(9), replay(&[version("a", [2, 7, 5])]), Step::Promote { skipped: 9 }] {
        assert_eq!(send(&mut mirror, step), Err(Refusal::Mirror));
    }
}
