//! Links between nodes over in-memory pipes, with admission: accepted and refused hellos, replaced links and
//! timeouts.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use distribkv::host::link::{
    HANDSHAKES_MAX, LinkEnd, LinkStatus, Links, Outgoing, keep_outgoing, serve_incoming,
};
use distribkv::host::open::{NodeConfig, open_core, open_identity};
use distribkv_base::ids::{CoreId, DirectoryId, Instance, NodeId};
use distribkv_cluster::admission::{
    Admission, AdmissionConfig, Decision, Hello, Introduction, LinkPlace, Refusal, Rejection, Standing,
    Verdict,
};
use distribkv_cluster::config::{Cluster, Node, Settings};
use distribkv_env::Env;
use distribkv_env::signal::Signal;
use distribkv_log::metadata::instance::InstanceState;
use distribkv_log::metadata::starts::Ancestors;
use sim::disk::DiskConfig;
use sim::env::{Machine, SimEnv};
use sim::executor::{Process, World, WorldConfig};
use tokio::io::{AsyncWriteExt as _, DuplexStream};

const LONG: Duration = Duration::from_secs(60);
const ELECTION: Duration = Duration::from_millis(1000);
/// The capacity of a pipe.
const PIPE_BYTES: usize = 1 << 16;
const REFUSAL: Refusal = Refusal {
    rejection: Rejection::Directory { noted: DirectoryId(1), theirs: DirectoryId(2) },
    standing: Standing::Entitled,
    settings: None,
};

/// The result of the receiving end of a link, once it has ended.
type Ended = Rc<RefCell<Option<Result<(), LinkEnd>>>>;

/// One node of a cluster of three, with only its links and its admission.
struct Scene {
    world: World,
    group: Process,
    env: SimEnv,
    links: Links<SimEnv>,
    admission: Admission<SimEnv>,
    own: Hello,
}

impl Scene {
    fn of(id: u32) -> Self {
        let world = World::new(WorldConfig::seeded(u64::from(id)));
        let machine = Machine::new(&world.handle(), NodeId(id), DiskConfig::default());
        machine.disk().prepare_dir(&PathBuf::from("/data"));
        let group = machine.boot();
        let env = machine.env(CoreId(0));
        let settings = Settings {
            cluster: Cluster {
                peers: vec!["a:1".into(), "b:1".into(), "c:1".into()],
                shards: 1,
                ..Cluster::default()
            },
            node: Node { id, data_dir: Some("/data/dir".into()), ..Node::default() },
        };
        let opening = env.clone();
        let opened = world.run(group, LONG, async move {
            let node = NodeConfig::new(settings, 1);
            let (store, identity) = open_identity(&opening, &node).await.expect("the directory is new");
            let core = open_core(&opening, &node, &identity, CoreId(0)).await;
            (
                Hello::of(&identity),
                Admission::new(store, AdmissionConfig::default()),
                core.expect("the node is new").0,
            )
        });
        let (own, admission, runner) = opened.expect("the node opens in time");
        admission.lanes_are_open();
        let (running, links) = (admission.clone(), Links::new(env.clone(), runner, ELECTION));
        env.spawn(async move {
            let _ = running.run().await;
        });
        Self { world, group, env, links, admission, own }
    }

    /// The hello of another node.
    fn hello_of(&self, node: u32, core: u32, incarnation: u64) -> Hello {
        let directory = DirectoryId(u64::from(node) * 100);
        Hello {
            node: NodeId(node),
            core: CoreId(core),
            directory,
            incarnation,
            predecessor: incarnation - 1,
            ..self.own
        }
    }

    fn run<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> T {
        self.world.run(self.group, LONG, work).expect("the task completes in time")
    }

    fn admit(&self, hello: Hello, core: u32, number: u64) -> Decision {
        let place = LinkPlace { core: CoreId(core), number };
        self.run(self.admission.admit(hello, place)).expect("admission answers")
    }

    /// Starts the receiving end of a link. Returns the sending end, and the result once there is one.
    fn serve(
        &self,
        judge: impl AsyncFn(Hello) -> Option<Verdict> + 'static,
        closed: Signal,
    ) -> (DuplexStream, Ended) {
        let (theirs, ours) = tokio::io::duplex(PIPE_BYTES);
        let (links, ended) = (self.links.clone(), Ended::default());
        let result = Rc::clone(&ended);
        self.env.spawn(async move {
            let end = serve_incoming(&links, ours, judge, &closed).await;
            *result.borrow_mut() = Some(end);
        });
        (theirs, ended)
    }
}

fn is_timed_out(end: &Option<Result<(), LinkEnd>>) -> bool {
    matches!(end, Some(Err(LinkEnd::Io(error))) if error.kind() == std::io::ErrorKind::TimedOut)
}

async fn never(_: Hello) -> Option<Verdict> {
    std::future::pending().await
}

async fn say(mut stream: DuplexStream, hello: Hello) -> DuplexStream {
    stream.write_all(b"DKVLINK1").await.expect("the pipe has space");
    stream.write_all(&hello.encode()).await.expect("the pipe has space");
    stream.write_all(&introduction(7)).await.expect("the pipe has space");
    stream
}

#[test]
fn admission_closes_the_older_link_of_a_core_on_any_core() {
    let scene = Scene::of(1);
    let place = |core, number| LinkPlace { core: CoreId(core), number };
    assert_eq!(scene.admit(scene.hello_of(2, 0, 7), 0, 1).closes, []);
    assert_eq!(scene.admit(scene.hello_of(2, 1, 7), 1, 1).closes, []);
    let second = scene.admit(scene.hello_of(2, 0, 7), 1, 2);
    assert_eq!((second.verdict, second.closes), (Verdict::Welcome(scene.own), vec![place(0, 1)]));
    let restarted = scene.admit(scene.hello_of(2, 1, 8), 0, 2);
    assert_eq!(restarted.closes, [place(1, 2), place(1, 1)]);
    let late = scene.admit(scene.hello_of(2, 0, 7), 0, 3);
    let Verdict::Rejected(refusal) = late.verdict else {
        panic!("an older incarnation is accepted: {late:?}")
    };
    assert_eq!(refusal.rejection, Rejection::Incarnation { newest: 8, theirs: 7 });
    assert_eq!(late.closes, [], "a refused hello must not close a link");
}

#[test]
fn a_start_must_name_the_recorded_one_and_an_older_version_is_refused() {
    let scene = Scene::of(1);
    let steps = [
        (14, 5, 0, true),
        (14, 4, 0, false),
        (14, 20, 4, false),
        (14, 20, 5, true),
        (14, 20, 0, true),
        (14, 21, 5, false),
        // The refusal of an older version does not record its start.
        (13, 30, 20, false),
        (0, 30, 0, false),
        (15, 40, 20, true),
        (14, 50, 40, true),
    ];
    for (minor, start, predecessor, is_accepted) in steps {
        let hello = Hello { minor, predecessor, ..scene.hello_of(2, 0, start) };
        let in_welcome = scene.run(scene.admission.welcomed(hello)).expect("admission answers");
        for verdict in [in_welcome, scene.admit(hello, 0, 1).verdict] {
            assert_eq!(matches!(verdict, Verdict::Welcome(_)), is_accepted, "{hello:?}");
        }
    }
}

#[test]
fn a_welcome_from_another_directory_is_rejected_and_not_counted() {
    let scene = Scene::of(1);
    let noted = scene.hello_of(2, 0, 1);
    assert!(matches!(scene.admit(noted, 0, 1).verdict, Verdict::Welcome(_)));
    let other = Hello { directory: DirectoryId(999), ..noted };
    let verdict = scene.run(scene.admission.welcomed(other)).expect("admission answers");
    let Verdict::Rejected(refusal) = verdict else {
        panic!("another directory than the recorded one is accepted")
    };
    let found = Rejection::Directory { noted: noted.directory, theirs: DirectoryId(999) };
    assert_eq!(refusal.rejection, found);
    scene.run(scene.admission.welcomed(scene.hello_of(3, 0, 1))).expect("admission answers");
    assert!(!scene.admission.is_entitled(), "one of two peers is not sufficient");
    scene.run(scene.admission.welcomed(noted)).expect("admission answers");
    let entitled = scene.admission.entitled();
    scene.run(async move { entitled.wait().await });
}

#[test]
fn a_link_to_a_node_with_another_directory_is_refused_and_reported() {
    let (scene, heard) = (Scene::of(1), Rc::new(RefCell::new(Vec::new())));
    let other = Hello { directory: DirectoryId(999), ..scene.hello_of(2, 0, 1) };
    scene.admit(scene.hello_of(2, 0, 1), 0, 1);
    let (links, admission) = (scene.links.clone(), scene.admission.clone());
    let serving = scene.links.clone();
    let connect = async move || {
        let (ours, theirs) = tokio::io::duplex(PIPE_BYTES);
        let serving = serving.clone();
        let env = serving.env.clone();
        env.spawn(async move {
            let judge = async |_| Some(Verdict::Welcome(other));
            let _ = serve_incoming(&serving, theirs, judge, &Signal::default()).await;
        });
        Ok(ours)
    };
    let welcomed = async move |by| admission.welcomed(by).await;
    let news = Rc::clone(&heard);
    let report = move |heard| news.borrow_mut().push(heard);
    let own = scene.own;
    scene.env.spawn(keep_outgoing(
        links,
        Outgoing {
            to: NodeId(2),
            hello: move || own,
            ancestors: Ancestors::default(),
            waiting: Signal::default(),
        },
        connect,
        welcomed,
        report,
    ));
    scene.world.run_for(Duration::from_secs(2));
    let found = Rejection::Directory { noted: DirectoryId(200), theirs: DirectoryId(999) };
    assert!(heard.borrow().len() > 1, "the node must retry");
    assert!(heard.borrow().iter().all(|news| *news == LinkStatus::PeerRefused(found)), "{heard:?}");
}

/// The peers keep reconnecting, which proves nothing about the nodes that their names lead to.
#[test]
fn only_the_refusals_of_peers_end_a_voter() {
    for are_strangers in [true, false] {
        let scene = Scene::of(1);
        let peers = [2, 3].map(|node| scene.hello_of(node, 0, 1));
        for peer in peers {
            scene.run(scene.admission.welcomed(peer)).expect("admission answers");
        }
        for number in 2..4 {
            scene.world.run_for(ELECTION);
            for peer in peers {
                scene.admit(peer, peer.node.0, number);
            }
        }
        let report = if are_strangers { Admission::refused_by_stranger } else { Admission::refused };
        peers.iter().for_each(|peer| report(&scene.admission, peer.node, REFUSAL));
        let answer = scene.world.run(scene.group, LONG, scene.admission.welcomed(peers[0]));
        assert_eq!(answer.into_iter().flatten().count(), usize::from(are_strangers));
    }
}

fn introduction(instance: u64) -> Vec<u8> {
    let state = InstanceState::Known(Instance { id: instance, is_public: true });
    Introduction { directory: DirectoryId(200), state }.encode()
}

/// The status of a link from a node of instance 7 to one that answers with these bytes.
fn status_after(answer: impl Fn(&Scene) -> Vec<u8>) -> LinkStatus {
    let scene = Scene::of(1);
    scene.links.runner.node_instance().learn(Instance { id: 7, is_public: false });
    let (answer, own, far_ends) = (answer(&scene), scene.own, RefCell::new(Vec::new()));
    let connect = async move || {
        let (ours, mut theirs) = tokio::io::duplex(PIPE_BYTES);
        theirs.write_all(&answer).await?;
        far_ends.borrow_mut().push(theirs);
        Ok(ours)
    };
    let (ancestors, waiting) = Default::default();
    let outgoing = Outgoing { to: NodeId(2), hello: move || own, ancestors, waiting };
    let last = Rc::new(Cell::new(None));
    let reported = Rc::clone(&last);
    let welcomed = async move |_| Some(Verdict::Welcome(own));
    let report = move |status| reported.set(Some(status));
    scene.env.spawn(keep_outgoing(scene.links.clone(), outgoing, connect, welcomed, report));
    scene.world.run_for(ELECTION);
    last.take().expect("the handshake has ended")
}

#[test]
fn a_verdict_is_weighed_by_the_introduction_before_it() {
    let of = |instance| [&b"DKVI"[..], &introduction(instance)].concat();
    let conflict = LinkStatus::PeerRefused(Rejection::Instance { ours: 7, theirs: 8 });
    for (start, if_refused, if_welcomed) in [
        (of(7), LinkStatus::Refused(REFUSAL), LinkStatus::Up),
        (of(8), LinkStatus::RefusedByStranger(REFUSAL), conflict),
        (Vec::new(), LinkStatus::RefusedByStranger(REFUSAL), LinkStatus::Up),
    ] {
        let answer = |verdict: Verdict| [&start[..], &verdict.encode()].concat();
        assert_eq!(status_after(|_| answer(Verdict::Rejected(REFUSAL))), if_refused);
        assert_eq!(status_after(|scene| answer(Verdict::Welcome(scene.hello_of(2, 0, 1)))), if_welcomed);
    }
}

#[test]
fn a_founder_that_was_never_met_is_refused_for_its_instance() {
    let scene = Scene::of(1);
    scene.links.runner.node_instance().learn(Instance { id: 8, is_public: true });
    let (stream, ended) = scene.serve(never, Signal::default());
    let _stream = scene.run(say(stream, scene.hello_of(2, 0, 1)));
    scene.world.run_for(ELECTION);
    let end = ended.take();
    assert!(matches!(end, Some(Err(LinkEnd::PeerRefused(Rejection::Instance { .. })))), "{end:?}");
}

#[test]
fn a_link_ends_when_the_node_learns_another_instance() {
    for id in [7, 8] {
        let scene = Scene::of(1);
        let own = scene.own;
        let (stream, ended) = scene.serve(async move |_| Some(Verdict::Welcome(own)), Signal::default());
        let mut stream = scene.run(say(stream, scene.hello_of(2, 0, 1)));
        scene.world.run_for(ELECTION);
        scene.links.runner.node_instance().learn(Instance { id, is_public: true });
        let _stream = scene.run(async move { stream.write_all(&[0]).await.map(|()| stream) });
        scene.world.run_for(ELECTION);
        assert_eq!(ended.borrow().is_some(), id == 8);
    }
}

#[test]
fn an_introduction_has_one_encoding() {
    let mut random = World::new(WorldConfig::seeded(1)).random(0);
    let mut valid = 0;
    for _ in 0..2000 {
        let mut bytes = [(); 4].map(|()| random.below(7).to_le_bytes()).concat();
        bytes.truncate([Introduction::BYTES, random.index(33)][random.index(2)]);
        if let Some(read) = Introduction::decode(&bytes) {
            assert_eq!(read.encode(), bytes);
            assert!(read.state.known().is_none_or(|instance| instance.id != 0));
            valid += 1;
        }
    }
    assert!(valid > 100, "{valid}");
}

#[test]
fn a_hello_without_a_verdict_times_out() {
    let scene = Scene::of(1);
    let (stream, ended) = scene.serve(never, Signal::default());
    let _stream = scene.run(say(stream, scene.hello_of(2, 0, 1)));
    scene.world.run_for(ELECTION);
    assert!(ended.borrow().is_none(), "admission may take one election timeout");
    scene.world.run_for(ELECTION * 3);
    assert!(is_timed_out(&ended.borrow()), "{:?}", ended.borrow());
}

#[test]
fn the_number_of_simultaneous_handshakes_is_limited() {
    let scene = Scene::of(1);
    let asked = Rc::new(Cell::new(0));
    let counting = {
        let asked = Rc::clone(&asked);
        async move |hello| {
            asked.set(asked.get() + 1);
            never(hello).await
        }
    };
    let start = || scene.serve(counting.clone(), Signal::default());
    let served: Vec<_> = (0..HANDSHAKES_MAX + 20).map(|_| start()).collect();
    let mut streams = Vec::new();
    let mut ends = Vec::new();
    for (stream, ended) in served {
        // A refused link does not read.
        streams.push(scene.run(async move {
            let mut stream = stream;
            let _ = stream.write_all(b"DKVLINK1").await;
            stream
        }));
        ends.push(ended);
    }
    scene.world.run_for(Duration::from_millis(1));
    let over = ends.iter().filter(|ended| ended.borrow().is_some()).count();
    assert_eq!(over, 20, "links over the limit must be closed at once");
    scene.world.run_for(ELECTION * 4);
    assert!(ends.iter().all(|ended| ended.borrow().is_some()), "the other links must time out");
    let (stream, ended) = scene.serve(counting.clone(), Signal::default());
    let _stream = scene.run(say(stream, scene.hello_of(2, 0, 1)));
    scene.world.run_for(Duration::from_millis(1));
    assert!(ended.borrow().is_none(), "a new handshake must be accepted");
    assert_eq!(asked.get(), 1);
}

#[test]
fn a_link_ends_when_a_newer_one_replaces_it() {
    let scene = Scene::of(1);
    let (closed, own) = (Signal::default(), scene.own);
    let (stream, ended) = scene.serve(async move |_| Some(Verdict::Welcome(own)), closed.clone());
    let _stream = scene.run(say(stream, scene.hello_of(2, 0, 1)));
    scene.world.run_for(Duration::from_millis(10));
    assert!(ended.borrow().is_none(), "the link must stay open: {:?}", ended.borrow());
    closed.raise();
    scene.world.run_for(Duration::from_millis(10));
    assert!(matches!(*ended.borrow(), Some(Ok(()))), "{:?}", ended.borrow());
}
