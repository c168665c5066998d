//! A leader keeps the answers of its sessions within their share, entries in flight included.

use std::time::Duration;

use distribkv_base::ids::{NodeId, Revision, Sequence, SessionId, ShardId};
use distribkv_shard::route::call::{Body, FailureKind, Request};
use distribkv_state::kv::{Answer, Command, Previous, Refusal, RequestId, Write};
use sim::disk::{Crash, Latencies};
use sim::scenario::{LONG, Scenario, replica};

/// More than the share.
const LARGE: usize = 20_000;
const REFUSED: Result<(), FailureKind> = Err(FailureKind::Overloaded);

fn begin() -> Scenario {
    let story = Scenario::prepared_with(3, None, |config| {
        (config.memory_bytes, config.snapshot_bytes_max, config.block_cache_bytes) = (256 << 10, 1 << 20, 1);
    });
    for node in story.cluster.nodes() {
        story.cluster.machine(node).disk().configure(|disk| disk.latencies = Latencies::exactly(5000));
        story.cluster.boot(node);
    }
    story.pass(Duration::from_secs(5));
    story
}

fn leader(story: &Scenario) -> NodeId {
    story.wait(|story| story.leader().is_some());
    story.leader().expect("it was elected")
}

fn call(story: &Scenario, command: Command) -> Result<(Revision, Body), FailureKind> {
    let outcome = story.call(leader(story), Request::Command(command), LONG).expect("it ends");
    outcome.map(|answered| (answered.revision, answered.body)).map_err(|failure| failure.kind)
}

fn run(story: &Scenario, command: Command) -> Result<(), FailureKind> {
    call(story, command).map(drop)
}

/// Returns while the entry is on its way to the disks.
fn propose(story: &Scenario, command: Command) {
    drop(story.cluster.call(leader(story).into(), ShardId(0), Request::Command(command), LONG));
    story.pass(Duration::from_millis(1));
}

fn wait_for_tables(story: &Scenario) {
    // Reports lag behind the replicas.
    story.pass(Duration::from_secs(1));
    let applied = replica(story, leader(story)).expect("it runs").last_index;
    let is_flushed = |node| replica(story, node).is_some_and(|it| it.snapshot_index >= applied);
    story.wait(|story| story.cluster.nodes().into_iter().all(is_flushed));
}

fn open(story: &Scenario) -> SessionId {
    match call(story, Command::OpenSession { ttl_ms: 3_600_000 }) {
        Ok((_, Body::Command(Answer::SessionOpened { session, .. }))) => session,
        other => panic!("{other:?}"),
    }
}

fn write(key: &'static str, bytes: usize, if_mod_revision: Option<Revision>) -> Write {
    Write::Put {
        key: key.into(),
        value: vec![7; bytes].into(),
        if_mod_revision,
        return_previous: Previous::Omit,
    }
}

fn put(key: &'static str, bytes: usize) -> Command {
    Command::Write { id: None, write: write(key, bytes, None) }
}

fn id(session: SessionId, sequence: u64, acknowledged: u64) -> RequestId {
    RequestId { session, sequence: Sequence(sequence), acknowledged: Sequence(acknowledged) }
}

/// It returns the value if the key exists.
fn create(key: &'static str, id: RequestId) -> Command {
    Command::Write { id: Some(id), write: write(key, 1, Some(Revision(0))) }
}

#[test]
fn entries_in_flight_count_and_their_resends_pass() {
    let story = &begin();
    let [first, second] = [(); 2].map(|()| open(story));
    propose(story, put("large", LARGE));
    propose(story, create("large", id(first, 1, 0)));
    assert_eq!(run(story, create("large", id(second, 1, 0))), REFUSED);
    assert_eq!(run(story, create("large", id(first, 1, 0))), Ok(()));
    assert_eq!(run(story, Command::KeepAlive { session: first, acknowledged: Sequence(1) }), Ok(()));
    assert_eq!(run(story, create("large", id(second, 1, 0))), Ok(()));
}

#[test]
fn a_session_is_not_blocked_by_its_own_answers() {
    let story = &begin();
    let session = open(story);
    assert_eq!(run(story, put("large", LARGE)), Ok(()));
    for (sequence, acknowledged, outcome) in [(1, 0, Ok(())), (3, 1, Ok(())), (4, 1, REFUSED), (2, 1, Ok(()))]
    {
        assert_eq!(run(story, create("large", id(session, sequence, acknowledged))), outcome, "{sequence}");
    }
}

#[test]
fn a_new_leader_without_a_cache_refuses_only_large_answers_and_takes_their_acknowledgements() {
    let story = &begin();
    let [idle, busy] = [(); 2].map(|()| open(story));
    assert_eq!(run(story, put("small", 100)), Ok(()));
    let (revision, _) = call(story, put("large", LARGE)).expect("it fits");
    assert_eq!(run(story, create("large", id(idle, 1, 0))), Ok(()));
    wait_for_tables(story);
    let old = leader(story);
    story.cluster.crash(old, Crash::Power);
    story.wait(|story| story.leader().is_some_and(|new| new != old));

    assert_eq!(run(story, create("small", id(busy, 1, 0))), Ok(()));
    assert_eq!(run(story, create("large", id(busy, 2, 1))), REFUSED);
    assert_eq!(
        run(story, create("small", id(busy, 1, 0))),
        Err(FailureKind::Refused(Refusal::SequenceForgotten))
    );
    let holding = Command::Write { id: Some(id(busy, 2, 1)), write: write("large", LARGE, Some(revision)) };
    assert_eq!(run(story, holding), Ok(()));
    assert_eq!(run(story, Command::CloseSession { session: idle }), Ok(()));
    assert_eq!(run(story, create("large", id(busy, 3, 2))), Ok(()));
}

#[test]
fn no_write_of_a_pipeline_overtakes_one_that_waits_for_a_block() {
    let story = &begin();
    let session = open(story);
    let (revision, _) = call(story, put("key", 100)).expect("it fits");
    wait_for_tables(story);
    let first = Command::Write { id: Some(id(session, 1, 0)), write: write("key", 1, Some(revision)) };
    let requests = [first, put("key", 2)].map(|it| (ShardId(0), Request::Command(it)));
    drop(story.cluster.pipeline(leader(story).into(), requests.into(), LONG));
    story.pass(Duration::from_secs(1));
    assert_eq!(call(story, put("key", 3)).expect("it fits").0, Revision(revision.0 + 3));
}
