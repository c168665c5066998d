//! Reads and leases on a leader whose state machine is busy.

use std::time::Duration;

use distribkv_cluster::place::GroupKind;
use distribkv_env::ring::RingEnv;
use distribkv_state::mvcc::{KeyRange, LeaseId, Put, Query, Range};

use super::*;
use crate::replica::start::{Recovered, ReplicaStart, StartTable};
use crate::route::call;
use crate::route::etcd::{Body, LeaseTime};
use crate::route::groups::Group;
use crate::route::parcel::{CallId, Parcel};
use crate::service::streams::Streams;
use crate::storage::budget::{GroupMemory, MemoryBudget};
use crate::storage::files::cache::{BlockCache, Pinned, SharedCache};
use crate::storage::group::Blocks;
use crate::turn::{Output, Turn};

const SHARD: ShardId = ShardId(1);
const LEASE: LeaseId = LeaseId(7);
const NOW: Instant = Instant(0);

/// The leader of a cluster of one node. It applies entries only on request.
struct Leader {
    config: Config,
    raft: Raft,
    streams: Streams,
    storage: (SharedCache, GroupMemory),
    etcd: Etcd,
    out: Output,
}

impl Blocks for (SharedCache, GroupMemory) {
    fn cache(&self) -> &SharedCache {
        &self.0
    }

    fn memory(&self) -> &GroupMemory {
        &self.1
    }

    fn value_file_bytes(&self) -> u64 {
        0
    }
}

impl Leader {
    fn serve(&mut self, step: impl FnOnce(&mut Etcd, &mut Context<'_, '_>)) {
        let Self { config, raft, streams, storage, etcd, out } = self;
        let turn = &mut Turn { config, now: NOW, random: 0, gives_verdicts: false, out, watch: None };
        step(
            etcd,
            &mut Context { shard: SHARD, raft, streams, pace: &mut Default::default(), storage, turn },
        );
    }

    fn with_lease() -> Self {
        let config = Config::for_tests(1);
        let start =
            ReplicaStart::<RingEnv> { shard: SHARD, recovered: <_>::default(), table: StartTable::None };
        let group = Group {
            since: 0,
            kind: GroupKind::Etcd,
            name: "etcd".into(),
            lane: <_>::default(),
            created: None,
        };
        let Recovered { raft, .. } = start.recover(&config, &group, 0).expect("an empty log is valid");
        let etcd = Etcd::new(mvcc::MvccState::new(config.machine(SHARD)), SHARD, &config, NOW);
        let streams = Streams::new(1);
        let storage = (BlockCache::new(1 << 20), GroupMemory::new(&MemoryBudget::default()));
        let mut leader = Self { config, raft, streams, storage, etcd, out: Output::default() };
        for _ in 0..200 {
            leader.raft.tick(0);
            leader.drive();
        }
        leader.etcd.state.apply_noop(Index(1));
        let grant = Command::Grant { lease: LEASE, ttl: 9 };
        leader.commit(&grant);
        leader.apply();
        leader
    }

    /// Runs a turn, and returns its answers.
    fn drive(&mut self) -> Vec<Body> {
        while self.raft.has_ready() {
            let ready = self.raft.ready();
            self.serve(|etcd, cx| etcd.confirmed(&ready.reads, &ready.reads_lost, cx));
            if let Some(persist) = ready.persist {
                self.raft.persisted(persist.completion());
            }
        }
        self.serve(Etcd::advance);
        self.serve(|etcd, cx| _ = etcd.run_reads(Cost::MAX, cx));
        let body = |(_, parcel)| {
            let Parcel::Reply(reply) = parcel else { panic!("not a reply") };
            let call::Body::Ordered(body) = reply.outcome.expect("no call fails").body else {
                panic!("a native reply")
            };
            *body
        };
        self.out.parcels.drain(..).map(body).collect()
    }

    fn commit(&mut self, command: &Command) {
        propose(command, &mut self.raft).expect("the replica leads");
        self.etcd.proposed(command, &self.raft);
        self.drive();
    }

    /// Applies the next entry.
    fn apply(&mut self) {
        self.serve(|etcd, cx| {
            let entry = cx.raft.cached(etcd.state.applied().next()).expect("the entry is recent");
            while let Ok(ApplyStep::Again) = etcd.apply(entry, false, &mut cx.blocks(&Pinned::default()), NOW)
            {
            }
        });
    }

    fn caller(&self) -> Caller {
        let id = CallId { node: self.config.node(), incarnation: 1, core: self.config.core(), number: 1 };
        Caller { id, stream: None, may_resend: false, deadline: NOW + Duration::from_secs(5) }
    }

    fn request(&mut self, request: Request) {
        let caller = self.caller();
        self.serve(|etcd, cx| etcd.read(caller, request, cx));
    }

    fn keep_alive(&mut self) -> Vec<Body> {
        self.request(Request::Leader(Question::KeepAlive(LEASE)));
        self.drive()
    }

    fn read(&mut self, keys: KeyRange) {
        let query = Query::Range { range: Range { keys, ..Range::default() }, bytes_max: usize::MAX };

        self.request(Request::Read { query, after: After::Applied(Index(0)) });
    }
}

fn large_put(key: u8) -> Command {
    let (key, value) = (vec![key].into(), Some(vec![0; 1 << 20].into()));
    Command::Put(Put { key, value, lease: Some(LeaseId::NONE), wants_previous: false })
}

#[test]
fn a_keep_alive_does_not_wait_for_unrelated_entries() {
    let mut leader = Leader::with_lease();
    leader.commit(&large_put(1));
    assert_eq!(leader.keep_alive(), [Body::Lease(Some(LeaseTime { granted: 9, remaining: 9 }))]);
}

#[test]
fn a_keep_alive_waits_for_a_revoke_with_limits() {
    let mut leader = Leader::with_lease();
    leader.commit(&Command::Revoke { lease: LEASE }.with_limits(mvcc::Limits::default()));
    assert!(leader.keep_alive().is_empty());
}

#[test]
fn a_keep_alive_waits_for_a_revoke_even_after_a_repair() {
    let (mut leader, revoke) = (Leader::with_lease(), Command::Revoke { lease: LEASE });
    leader.commit(&revoke);
    leader.etcd.leases.stop();
    leader.drive();
    assert_eq!(leader.etcd.leases.pending_revoke(LEASE), Some(Index(3)));
    assert!(leader.keep_alive().is_empty());
    leader.apply();
    assert_eq!(leader.drive(), [Body::Lease(None)]);
}

#[test]
fn long_scans_block_no_short_one_and_end_when_they_are_cancelled() {
    let mut leader = Leader::with_lease();
    for command in (1..=16).map(large_put) {
        leader.commit(&command);
        leader.apply();
    }
    (0..300).for_each(|_| leader.read(KeyRange::all()));
    leader.read(KeyRange { key: vec![250].into(), end: vec![251].into() });
    let counts = (0..310).flat_map(|_| leader.drive()).map(|body| match body {
        Body::Read(Ok(mvcc::Answer::Op(mvcc::OpResult::Range(ranged)))) => ranged.count,
        other => panic!("{other:?}"),
    });
    let (short, long): (Vec<_>, Vec<_>) = counts.partition(|count| *count == 0);
    assert_eq!(short.len(), 1);
    assert!((1..30).contains(&long.len()), "only the oldest scans have ended: {long:?}");
    leader.etcd.cancel_read(leader.caller().id);
    assert!(leader.drive().is_empty() && !leader.etcd.has_work());
}

#[test]
fn a_check_of_a_lease_overtakes_a_full_queue_of_scans() {
    let mut leader = Leader::with_lease();
    for command in [1, 2].map(large_put) {
        leader.commit(&command);
        leader.apply();
    }
    (0..leader.config.limits.reads_pending_max).for_each(|_| leader.read(KeyRange::all()));
    let query = Query::CheckLeases { leases: vec![LEASE], permitted: mvcc::KeySet::default() };

    leader.request(Request::Read { query, after: After::Applied(Index(0)) });
    assert_eq!(leader.drive(), [Body::Read(Ok(mvcc::Answer::Done))]);
}

#[test]
fn a_short_read_overtakes_long_ones() {
    let mut leader = Leader::with_lease();
    for command in [1, 2].map(large_put) {
        leader.commit(&command);
        leader.apply();
    }
    (0..300).for_each(|_| leader.read(KeyRange::all()));
    leader.read(KeyRange::single("missing".into()));
    assert_eq!(leader.drive().len(), 1);
    assert_eq!((0..1000).map(|_| leader.drive().len()).sum::<usize>(), 300);
    assert!(!leader.etcd.has_work());
}
