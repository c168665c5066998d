//! Tests of the network: order, loss, duplicates, partitions and bounds.

use std::collections::BTreeSet;

use super::*;
use crate::executor::{World, WorldConfig};

const ONE: Endpoint = Endpoint { node: NodeId(1), core: CoreId(0) };
const TWO: Endpoint = Endpoint { node: NodeId(2), core: CoreId(0) };

struct Bench {
    world: World,
    network: Network<Vec<u8>>,
    inboxes: [Inbox<Vec<u8>>; 2],
}

impl Bench {
    fn new(seed: u64, config: NetworkConfig) -> Self {
        let world = World::new(WorldConfig::seeded(seed));
        let network = Network::new(&world, config);
        let inboxes = [ONE, TWO].map(|endpoint| {
            world.start(endpoint.node);
            network.attach(endpoint)
        });
        Self { world, network, inboxes }
    }

    fn send(&self, from: Endpoint, to: Endpoint, numbers: std::ops::Range<u8>) {
        for number in numbers {
            self.network.send(from, to, vec![number]);
        }
    }

    /// The payloads delivered to an inbox within some milliseconds.
    fn delivered(&self, at: usize, millis: u64) -> Vec<u8> {
        self.world.run_for(Duration::from_millis(millis));
        std::iter::from_fn(|| self.inboxes[at].try_receive()).map(|packet| packet.payload[0]).collect()
    }
}

fn link(config: LinkConfig) -> NetworkConfig {
    NetworkConfig { link: config, ..NetworkConfig::reliable(0, 0) }
}

#[test]
fn packets_are_reordered_except_on_a_fifo_link() {
    let bench = Bench::new(1, NetworkConfig::reliable(100, 1000));
    bench.send(ONE, TWO, 0..50);
    let mut delivered = bench.delivered(1, 2);
    assert_ne!(delivered, (0..50).collect::<Vec<_>>());
    delivered.sort_unstable();
    assert_eq!(delivered, (0..50).collect::<Vec<_>>());

    let fifo =
        LinkConfig { order: LinkOrder::Fifo, duplicate: Chance::ALWAYS, ..LinkConfig::reliable(100, 1000) };
    let bench = Bench::new(1, link(fifo));
    bench.send(ONE, TWO, 0..50);
    assert_eq!(bench.delivered(1, 2), (0..50).collect::<Vec<_>>());
}

#[test]
fn packets_are_lost_duplicated_and_late_with_the_set_probability() {
    let config = LinkConfig {
        loss: Chance::per_mille(200),
        duplicate: Chance::per_mille(300),
        duplicate_us_max: 50_000,
        late: Chance::per_mille(100),
        late_us_max: 100_000,
        ..LinkConfig::reliable(100, 1000)
    };
    let bench = Bench::new(3, link(config));
    for _ in 0..10 {
        bench.send(ONE, TWO, 0..100);
    }
    let early = bench.delivered(1, 1).len();
    let all = early + bench.delivered(1, 200).len();
    let counts = bench.network.counts();
    assert_eq!((counts.sent, counts.delivered), (1000, all as u64));
    assert_eq!(counts.sent + counts.duplicated, counts.delivered + counts.lost);
    assert!((150..250).contains(&counts.lost), "{counts:?}");
    assert!((180..300).contains(&counts.duplicated), "{counts:?}");
    assert!((650..780).contains(&early), "{early} of {all} delivered within the normal delay");
}

#[test]
fn a_partition_cuts_both_directions_and_a_cut_link_one() {
    let bench = Bench::new(1, NetworkConfig::reliable(100, 100));
    // This packet is in flight when the link is cut.
    bench.send(ONE, TWO, 0..1);
    bench.network.partition(&[ONE.node], &[TWO.node]);
    bench.send(ONE, TWO, 1..2);
    bench.send(TWO, ONE, 2..3);
    assert_eq!((bench.delivered(0, 1), bench.delivered(1, 1)), (vec![], vec![]));
    bench.network.set_state(TWO.node, ONE.node, LinkState::Open);
    bench.send(ONE, TWO, 3..4);
    bench.send(TWO, ONE, 4..5);
    assert_eq!((bench.delivered(0, 1), bench.delivered(1, 1)), (vec![4], vec![]));
    bench.network.heal();
    bench.send(ONE, TWO, 5..6);
    assert_eq!(bench.delivered(1, 1), [5]);
    assert_eq!(bench.network.counts().lost, 4);
}

#[test]
fn a_held_link_delivers_its_packets_when_it_is_opened() {
    let bench = Bench::new(1, NetworkConfig::reliable(100, 100));
    bench.network.set_state(ONE.node, TWO.node, LinkState::Held);
    bench.send(ONE, TWO, 0..3);
    assert!(bench.delivered(1, 50).is_empty());
    bench.network.heal();
    assert_eq!(bench.delivered(1, 0), [0, 1, 2]);
}

#[test]
fn packets_in_flight_and_inboxes_are_bounded() {
    let config = NetworkConfig { in_flight_max: 10, inbox_max: 5, ..NetworkConfig::reliable(10, 10) };
    let bench = Bench::new(1, config);
    bench.send(ONE, TWO, 0..20);
    assert_eq!(bench.delivered(1, 1), [0, 1, 2, 3, 4]);
    assert_eq!(bench.network.counts().dropped, 15);
    bench.send(ONE, TWO, 0..2);
    assert_eq!(bench.delivered(1, 1), [0, 1], "there is room again");
}

#[test]
fn an_ended_process_sends_nothing_and_the_next_one_receives() {
    let bench = Bench::new(1, NetworkConfig::reliable(100, 100));
    bench.send(ONE, TWO, 0..1);
    bench.world.crash(TWO.node);
    bench.network.detach(TWO.node);
    bench.send(TWO, ONE, 1..2);
    assert_eq!((bench.delivered(0, 1), bench.delivered(1, 1)), (vec![], vec![]));
    bench.send(ONE, TWO, 2..3);
    bench.world.start(TWO.node);
    let inbox = bench.network.attach(TWO);
    bench.world.run_for(Duration::from_millis(1));
    assert_eq!(inbox.try_receive().map(|packet| packet.payload), Some(vec![2]));
}

#[test]
fn a_packet_wakes_its_receiver() {
    let bench = Bench::new(1, NetworkConfig::reliable(100, 100));
    let [_, inbox] = bench.inboxes;
    let Some(process) = bench.world.process_of(TWO.node) else { panic!("node 2 is running") };
    bench.network.send(ONE, TWO, vec![7]);
    let received = bench.world.run(process, Duration::from_secs(1), async move { inbox.receive().await });
    assert_eq!(received.map(|packet| (packet.from, packet.payload)), Ok((ONE, vec![7])));
}

#[test]
fn equal_seeds_deliver_the_same_packets() {
    let delivered = |seed| {
        let config = LinkConfig {
            loss: Chance::per_mille(200),
            duplicate: Chance::per_mille(300),
            ..LinkConfig::reliable(1, 900)
        };
        let bench = Bench::new(seed, link(config));
        bench.send(ONE, TWO, 0..50);
        (bench.delivered(1, 10), bench.world.trace().hash())
    };
    for seed in 0..10 {
        assert_eq!(delivered(seed), delivered(seed), "seed {seed}");
    }
    assert_eq!((0..10).map(delivered).collect::<BTreeSet<_>>().len(), 10);
}
