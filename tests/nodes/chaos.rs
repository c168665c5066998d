//! Twenty rounds of `kill -9` and restart under load, alternating between random nodes and leaders: no
//! acknowledged write is lost and none is applied twice. The test also measures how long each shard
//! acknowledges no writes, seen from outside and by callers of the Clerk.
//! A second test audits a fleet of clients while nodes are killed and stopped.
//!
//! They take some minutes and therefore run only on request:
//! `cargo test --release --test nodes chaos:: -- --ignored --nocapture`. Times are printed, never asserted.

use std::time::{Duration, Instant};

use distribkv::client::Clerk;
use distribkv::wire::v1;
use v1::kv_client::KvClient;

use crate::processes::load::Load;
use crate::processes::loadgen::{AuditedLoad, audit_of, result_of};
use crate::processes::wait::WAIT;
use crate::processes::{Cluster, SHARDS, key_of, put, within};

const ROUNDS: u32 = 20;
/// The default election timeout.
const ELECTION: Duration = Duration::from_millis(1000);
/// The timeout of one probe.
const PROBE_MAX: Duration = Duration::from_millis(150);

#[ignore = "takes some minutes"]
#[tokio::test]
async fn no_acknowledged_write_is_lost_in_twenty_kills_under_load() {
    tokio::task::LocalSet::new().run_until(rounds()).await;
}

async fn rounds() {
    let mut cluster = Cluster::new(3, &[]);
    cluster.start_all().await;
    let load = Load::start(cluster.addresses(), 8);
    let clerk = Clerk::connect(cluster.addresses()).expect("well-formed addresses");
    let mut chance = Chance::new();
    let (mut outages, mut clerk_outages) = (Vec::new(), Vec::new());
    for round in 1..=ROUNDS {
        load.wait_for_writes(500).await;
        let leaders = cluster.leaders(chance.below(3) + 1).await;
        let (how, victim) = match round % 2 {
            0 => ("a random node", chance.below(3) + 1),
            _ => ("a leader", leaders[chance.below(SHARDS) as usize]),
        };
        let led: Vec<u32> = (0..SHARDS).filter(|shard| leaders[*shard as usize] == victim).collect();
        let survivor = victim % 3 + 1;
        cluster.kill(victim);
        let killed = Instant::now();
        let through_clerk = (0..SHARDS).map(|shard| put_through(clerk.clone(), shard, killed));
        let through_clerk: Vec<_> = through_clerk.map(tokio::task::spawn_local).collect();
        let kv = cluster.node(survivor).kv();
        let probes = (0..SHARDS).map(|shard| probe(kv.clone(), shard, killed));
        let slowest = slowest_of(probes.map(tokio::task::spawn_local).collect()).await;
        let clerk_slowest = slowest_of(through_clerk).await;
        println!(
            "round {round}: {how}, node {victim}, leader of {} shards: all shards acknowledge again after \
             {slowest:?}, to the Clerk after {clerk_slowest:?}",
            led.len()
        );
        if !led.is_empty() {
            outages.push(slowest);
            clerk_outages.push(clerk_slowest);
        }
        load.wait_for_writes(500).await;
        cluster.start_ready(&[victim]).await;
    }
    let tally = load.stop_and_check().await;
    cluster.wait_until_converged().await;
    println!("{tally:?}: no write lost, none applied twice; all replicas are equal");
    assert_eq!(tally.not_executed, 0, "the Clerk retries until a write is executed");
    clerk.close().await;
    report("probes", outages);
    report("Clerk callers", clerk_outages);
}

#[ignore = "takes a minute"]
#[tokio::test]
async fn an_audited_fleet_with_tls_and_a_login_survives_kills_and_stops() {
    for target in ["clerk", "kv"] {
        let mut cluster = Cluster::elastic_with_tls(3, &[]).await;
        let ca = cluster.dir().join("ca.crt").display().to_string();
        let flags = format!(
            "--target {target} --clients 64 --in-flight 64 --workload mixed:50 --keys 1000 \
             --user root:secret --cacert"
        );
        let load = AuditedLoad::start(&cluster.endpoints(), flags.split(' ').chain([ca.as_str()])).await;
        for victim in 1..=3 {
            cluster.kill(victim);
            load.wait_for_operations().await;
            cluster.start_ready(&[victim]).await;
            load.wait_for_operations().await;

            // The restarted node is now needed for a quorum, and the clients have to connect to it again.
            let stopped = cluster.node(victim % 3 + 1).process();
            stopped.signal("STOP");
            tokio::time::sleep(2 * ELECTION).await;
            load.wait_for_operations().await;
            stopped.signal("CONT");
            load.wait_for_operations().await;
        }
        let exit = load.stop_and_check().await;
        let result = result_of(&exit);
        assert_eq!(result["settings"]["clients"], 64, "{}", exit.output);
        assert_eq!(result["connections_down"], 0, "{}", exit.output);
        println!("{target}: errors {}, audit {}", result["errors_by_kind"], audit_of(&exit));
    }
}

async fn slowest_of(shards: Vec<tokio::task::JoinHandle<Duration>>) -> Duration {
    let mut slowest = Duration::ZERO;
    for shard in shards {
        slowest = slowest.max(shard.await.expect("no probe panics"));
    }
    slowest
}

/// Writes through the Clerk from the moment of the kill; returns the time from the kill to the
/// acknowledgement.
async fn put_through(clerk: Clerk, shard: u32, killed: Instant) -> Duration {
    clerk.put(key_of(shard, "clerk/"), "c").await.expect("the Clerk retries until the write is executed");
    killed.elapsed()
}

/// Returns the time from the kill until the shard acknowledges a probe that was sent after it.
async fn probe(mut kv: KvClient<tonic::transport::Channel>, shard: u32, killed: Instant) -> Duration {
    let key = key_of(shard, "probe/");
    let write = async || kv.put(within(PROBE_MAX, put(&key, "p"))).await;
    WAIT.every_ms(3).until(&format!("shard {shard} acknowledges a write"), write).await;
    killed.elapsed()
}

fn report(seen_by: &str, mut outages: Vec<Duration>) {
    outages.sort();
    let in_elections = |time: Duration| time.as_secs_f64() / ELECTION.as_secs_f64();
    let (median, most) = (outages[outages.len() / 2], outages[outages.len() - 1]);
    println!(
        "{} leaders killed; {seen_by} see all shards acknowledge after: median {median:?} ({:.2} T), at \
         most {most:?} ({:.2} T); targets: 1.5 T and 3 T",
        outages.len(),
        in_elections(median),
        in_elections(most)
    );
}

/// A random number generator that selects the victims. It is seeded with the time, so every run differs.
struct Chance(u64);

impl Chance {
    fn new() -> Self {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        Self(now.expect("the clock is set").as_nanos() as u64 | 1)
    }

    fn below(&mut self, end: u32) -> u32 {
        // Marsaglia's xorshift.
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 33) as u32 % end
    }
}
