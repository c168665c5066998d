//! Dropped connections, names with several addresses, slow lookups, short deadlines, and the log.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};

use super::{Shared, Twist, address, black_hole, connect, dead_address, seen, start_node, twist, with};
use crate::clerk::{Clerk, Writes};
use crate::error::Error;
use crate::gate::Scope;
use crate::identity::GRACE_TIME;
use crate::tracker::lock;
use crate::wire::v1;

/// The duration and the result of the lookup of each name.
static NAMES: Mutex<BTreeMap<String, (Duration, Vec<SocketAddr>)>> = Mutex::new(BTreeMap::new());

/// The resolver of all unit tests.
pub(crate) async fn lookup_host(name: &str) -> io::Result<impl Iterator<Item = SocketAddr>> {
    let (delay, sockets) = lock(&NAMES).get(name).cloned().ok_or(io::ErrorKind::NotFound)?;
    sleep(delay).await;
    Ok(sockets.into_iter())
}

fn register(name: &str, delay: Duration, addresses: &[String]) {
    let sockets = addresses.iter().map(|it| it.parse().expect("an IP address")).collect();
    lock(&NAMES).insert(name.to_owned(), (delay, sockets));
}

/// A TCP proxy in front of a fake node.
struct Nat {
    address: String,
    backend: Mutex<String>,
    connections: AtomicUsize,
    /// The number of its first connections that carry no bytes.
    frozen: watch::Sender<usize>,
}

impl Nat {
    async fn start(node: &Shared) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("some port is free");
        let own = listener.local_addr().expect("it is bound").to_string();
        let (connections, frozen) = Default::default();
        let nat = Arc::new(Self { address: own, backend: Mutex::default(), connections, frozen });
        nat.lead_to(node);
        let accepting = Arc::clone(&nat);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&accepting).relay(client));
            }
        });
        nat
    }

    fn lead_to(&self, node: &Shared) {
        *lock(&self.backend) = address(node);
        with(node, |node| node.advertised = Some(self.address.clone()));
    }

    async fn relay(self: Arc<Self>, mut client: TcpStream) -> io::Result<()> {
        let (number, backend) =
            (self.connections.fetch_add(1, Ordering::SeqCst), lock(&self.backend).clone());
        let (mut node, mut frozen) = (TcpStream::connect(backend).await?, self.frozen.subscribe());
        let mut copy = std::pin::pin!(tokio::io::copy_bidirectional(&mut client, &mut node));
        loop {
            let is_open = number >= *frozen.borrow_and_update();
            tokio::select! {
                biased;
                _ = frozen.changed() => {}
                ended = &mut copy, if is_open => return ended.map(drop),
            }
        }
    }

    fn freeze(&self) {
        self.frozen.send_replace(self.connections.load(Ordering::SeqCst));
    }
}

/// One call of each kind that waits in its own way.
async fn call(clerk: &Clerk, kind: usize) -> Result<(), Error> {
    match kind {
        0 => clerk.get("k").await.map(drop),
        1 => clerk.put("k", "v").await.map(drop),
        2 => clerk.with_writes(Writes::Unstamped).put("k", "v").await.map(drop),
        3 => clerk.keyspace().get("k").await.map(drop),
        4 => clerk.keyspace().put("k", "v").await.map(drop),
        _ => clerk.status_at(&clerk.endpoints()[0]).await.map(drop),
    }
}

/// Runs a test for all kinds of [`call`] side by side.
async fn for_each_kind<T>(test: impl AsyncFn(usize) -> T) -> [T; 6] {
    let run = |kind| Box::pin(test(kind));
    tokio::join!(run(0), run(1), run(2), run(3), run(4), run(5)).into()
}

/// Repeats a failed test if the host has stalled meanwhile, which may use up an attempt.
async fn despite_stalls<F: Future<Output = ()> + 'static>(test: impl Fn() -> F) {
    const TICK: Duration = Duration::from_millis(5);
    let tasks = LocalSet::new();
    for repeats in 0.. {
        let (running, mut has_stalled) = (tasks.spawn_local(test()), false);
        while !running.is_finished() {
            let began = Instant::now();
            tasks.run_until(sleep(TICK)).await;
            has_stalled |= began.elapsed() > 3 * TICK;
        }
        let Err(failure) = running.await else { return };
        assert!(has_stalled && repeats < 4, "{failure}");
    }
}

async fn first_calls(name: &str) -> [Result<(), Error>; 6] {
    for_each_kind(async |kind| call(&Clerk::connect([name]).expect("an endpoint"), kind).await).await
}

#[tokio::test]
async fn calls_succeed_after_a_nat_has_dropped_all_idle_connections() {
    despite_stalls(|| async {
        let results = for_each_kind(async |kind| {
            let node = start_node().await;
            let nats = [Nat::start(&node).await, Nat::start(&node).await, Nat::start(&node).await];
            let clerk = Clerk::connect(nats.iter().map(|nat| &nat.address)).expect("endpoints");
            clerk.put("k", "v").await.expect("a put");
            clerk.health("").await;
            sleep(Duration::from_millis(1100)).await;
            for nat in &nats {
                nat.freeze();
            }
            // Keepalive pings would end the connections just within the default timeout.
            call(&clerk.with_timeout(Duration::from_secs(8)), kind).await
        })
        .await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    })
    .await;
}

#[tokio::test]
async fn an_old_connection_that_answers_again_prevents_an_adoption() {
    let (own, foreign) = (start_node().await, start_node().await);
    with(&foreign, |node| node.cluster = 1);
    let nat = Nat::start(&own).await;
    let clerk = connect(&[&nat.address]);
    clerk.put("k", "v").await.expect("a put");
    nat.lead_to(&foreign);
    nat.freeze();
    tokio::spawn(async move {
        while seen(&foreign, "Identify") == 0 {
            sleep(Duration::from_millis(10)).await;
        }
        sleep(Duration::from_millis(300)).await;
        nat.frozen.send_replace(0);
    });
    assert!(clerk.get("k").await.expect("a get").kv.is_some(), "the foreign cluster has answered");
}

#[tokio::test]
async fn a_closed_address_of_a_name_delays_an_adoption() {
    let (own, foreign) = (start_node().await, start_node().await);
    with(&foreign, |node| node.cluster = 1);
    with(&own, |node| node.advertised = Some("mixed.test:1".to_owned()));
    register("mixed.test:1", Duration::ZERO, &[address(&own)]);
    let clerk = connect(&["mixed.test:1"]);
    clerk.put("k", "v").await.expect("a put");
    let closed = TcpSocket::new_v4().expect("a socket");
    closed.bind(([127, 0, 0, 1], 0).into()).expect("some port is free");
    let addresses = [address(&foreign), closed.local_addr().expect("it is bound").to_string()];
    register("mixed.test:1", Duration::ZERO, &addresses);
    let (_, link) = clerk.channels.with_link("mixed.test:1", Scope::Cluster, None).expect("an endpoint");
    link.discard(&link.connection().await.expect("it is open"));
    let began = Instant::now();
    assert_eq!(clerk.get("k").await.expect("the old cluster stays away").kv, None);
    assert!(began.elapsed() >= GRACE_TIME, "adopted after {:?}", began.elapsed());
}

#[tokio::test]
async fn a_short_attempt_does_not_race_its_timeout_for_a_late_lookup() {
    register("late.test:1", Duration::MAX, &[]);
    let clerk = connect(&["late.test:1"]);
    let (_, link) = clerk.channels.with_link("late.test:1", Scope::Cluster, None).expect("an endpoint");
    link.wait_for_dial(Duration::from_millis(100)).await.expect_err("the lookup hangs");
    tokio::select! {
        biased;
        result = link.wait_for_dial(Duration::from_millis(20)) => assert!(result.is_err()),
        () = async {} => panic!("it waits"),
    }
}

#[tokio::test]
async fn a_name_leads_to_its_only_address_that_answers() {
    despite_stalls(|| async {
        let frozen = TcpListener::bind("127.0.0.1:0").await.expect("some port is free");
        let (hole, _waiting) = black_hole().await;
        let [first, second] = [&frozen, &hole].map(|it| it.local_addr().expect("it is bound").to_string());
        let addresses = [first, second, dead_address().await, address(&start_node().await)];
        register("all.test:1", Duration::ZERO, &addresses);
        let results = first_calls("all.test:1").await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    })
    .await;
}

#[tokio::test]
async fn a_lookup_may_take_longer_than_an_attempt() {
    despite_stalls(|| async {
        register("slow.test:1", Duration::from_millis(2500), &[address(&start_node().await)]);
        let results = first_calls("slow.test:1").await;
        assert!(results.iter().all(Result::is_ok), "{results:?}");
    })
    .await;
}

#[tokio::test]
async fn a_lookup_that_hangs_or_fails_is_named_in_the_error() {
    despite_stalls(|| async {
        register("hanging.test:1", Duration::MAX, &[]);
        let errors_at = async |name| {
            let clerk = connect(&[name]).with_timeout(Duration::from_secs(2));
            for result in for_each_kind(async |kind| call(&clerk, kind).await).await {
                let text = result.expect_err("the name has no address").to_string();
                assert!(
                    text.starts_with("not executed") && text.contains(&format!("lookup of {name}")),
                    "{text}"
                );
            }
        };
        tokio::join!(errors_at("hanging.test:1"), errors_at("unknown.test:1"));
    })
    .await;
}

#[tokio::test]
async fn a_scan_with_a_short_deadline_keeps_its_node_and_its_connection() {
    despite_stalls(|| async {
        let (leader, follower) = (start_node().await, start_node().await);
        with(&leader, |node| node.peers = vec![address(&follower)]);
        let clerk = connect(&[&address(&leader)]);
        clerk.put("k", "v").await.expect("a put");
        for millis in [60, 300] {
            twist(&leader, "Scan", Twist::Ignore);
            let request = v1::ScanRequest { start: "{t}a".into(), end: "{t}b".into(), ..Default::default() };
            let mut scan = clerk.with_timeout(Duration::from_millis(millis)).scan(request);
            scan.next().await.expect_err("the node does not answer");
            sleep(Duration::from_millis(20)).await;
            clerk.get("k").await.expect("a get");
        }
        assert_eq!(seen(&follower, "Get"), 0);
        with(&leader, |node| assert_eq!(node.clients["Get"], node.clients["Put"]));
    })
    .await;
}

#[tokio::test]
async fn the_log_has_retries_lost_nodes_and_adoptions_but_no_data() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let writer = Arc::new(file.reopen().expect("it exists"));
    let log = tracing_subscriber::fmt().with_env_filter("distribkv::client=debug").with_ansi(false);
    // With a subscriber for one thread, the other tests could cache that an event is disabled.
    log.with_writer(writer).init();
    let (node, next) = (start_node().await, start_node().await);
    with(&next, |node| node.cluster = 1);
    let nat = Nat::start(&node).await;
    let clerk = connect(&[&nat.address]);
    let error = v1::Error { message: "secret".into(), ..Default::default() };
    twist(&node, "Put", Twist::Trailer(14, prost::Message::encode_to_vec(&error)));
    twist(&node, "etcd", Twist::Proxy(14));
    clerk.put("secret", "secret").await.expect("a put");
    clerk.keyspace().get("secret").await.expect("a get");
    nat.lead_to(&next);
    nat.freeze();
    assert_eq!(clerk.get("secret").await.expect("the old cluster stays silent").kv, None);

    let (text, endpoint) = (std::fs::read_to_string(file).expect("it exists"), &nat.address);
    for line in [
        format!("retrying endpoint={endpoint:?} method=\"KV.Put\" shard=0 code=Unavailable"),
        format!("retrying endpoint={endpoint:?} method=\"Range\""),
        format!("node lost endpoint={endpoint:?}"),
        "adopted a new cluster".to_owned(),
    ] {
        assert!(text.contains(&line), "{line} is not in {text}");
    }
    assert!(!text.contains("secret"), "{text}");
}
