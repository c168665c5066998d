//! Three nodes with 512 MiB each. One tenant runs each heavy call at its limits, while a neighbour works.
//!
//! `LOAD_PERCENT` scales the keys and the calls, and `LOAD_NODES` sets fewer nodes.

use std::cell::Cell;
use std::time::{Duration, Instant};

use distribkv::wire::etcdserverpb as pb;
use distribkv::wire::v3electionpb::LeaderRequest;
use distribkv::wire::v3lockpb::LockRequest;
use futures_lite::future::or;
use futures_lite::{StreamExt as _, stream};
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use super::tenant::{DEFRAGMENT, RANGE, SNAPSHOT, TXN, Tenant, WATCH, sorted, watch_of, write_and_read};
use crate::long_calls::{all, create};
use crate::processes::cgroup::{Cgroup, Limit};
use crate::processes::etcd::{delete_prefix, get, prefix, put, put_op};
use crate::processes::kvctl::Kvctl;
use crate::processes::wait::{WAIT, Wait};
use crate::processes::{Cluster, Process};

const MEMORY_BYTES: u64 = 512 << 20;
const TINY_KEYS: usize = 500_000;
const LEASE: i64 = 7;
const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
/// The least duration of each kind of load.
const LOAD_TIME: Duration = Duration::from_secs(3);
/// Keyspaces have no limits on CPU time, so the neighbour may be slow. The nodes enforce their own timeouts.
const LONG: Wait = WAIT.within(Duration::from_secs(180)).every_ms(200);
const PAUSE: Duration = Duration::from_millis(200);

fn variable(name: &str, default: u16) -> u16 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn nodes() -> u16 {
    variable("LOAD_NODES", 3)
}

fn scaled(full: usize) -> usize {
    (full * usize::from(variable("LOAD_PERCENT", 100))).div_ceil(100)
}

/// Makes each kind of call once, on new connections.
async fn work(tenant: Tenant) -> Result<(), Status> {
    let (mut kv, mut leases) = (tenant.kv(), LeaseClient::new(tenant.channel()));
    let requests = stream::once(create("k")).chain(stream::pending());
    let mut watch = WatchClient::new(tenant.channel()).watch(requests).await?.into_inner();
    assert!(watch.message().await?.is_some_and(|response| !response.canceled));
    let id = leases.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await?.into_inner().id;
    kv.put(pb::PutRequest { lease: id, ..put("k", vec![7; 100_000]) }).await?;
    assert!(watch.message().await?.is_some_and(|response| !response.events.is_empty()));
    let renewal = leases.lease_keep_alive(stream::once(pb::LeaseKeepAliveRequest { id })).await?;
    assert!(renewal.into_inner().message().await?.is_some_and(|response| response.ttl > 0));
    leases.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await?;
    leases.lease_revoke(pb::LeaseRevokeRequest { id }).await?;
    kv.txn(write_and_read("big/0/1")).await?;
    for range in [prefix("big/"), sorted("big/")] {
        assert_eq!(kv.range(range).await?.into_inner().kvs.len(), 40);
    }
    tenant.snapshot().await.map(drop)
}

struct Trial {
    cluster: Cluster,
    greedy: Tenant,
    /// The neighbour's completed rounds of [`work`].
    rounds: Cell<u16>,
    started: Instant,
}

impl Trial {
    async fn run_neighbour(&self, neighbour: &Tenant) {
        loop {
            let round: JoinSet<_> = (0..nodes()).map(|offset| work(neighbour.at(offset))).collect();
            for outcome in round.join_all().await {
                outcome.expect("no call of the neighbour fails");
            }
            self.rounds.update(|rounds| rounds + 1);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Keeps a load on every node until the neighbour has worked on each. Prints the peaks of their memory.
    async fn hold<T>(&self, name: &str, load: impl Fn(Tenant) -> T) {
        let _open: Vec<_> = (0..nodes()).map(|offset| load(self.greedy.at(offset))).collect();
        let before = self.rounds.get();
        tokio::time::sleep(LOAD_TIME).await;
        LONG.until(name, async || self.rounds.get() > before + 1).await;
        let peaks: Vec<_> = self.cluster.nodes.iter().map(|node| peak_bytes(node.process()) >> 20).collect();
        println!("{:>4} s  {peaks:?} MiB  {name}", self.started.elapsed().as_secs());
    }

    /// Waits until every node has worked off the tenant's earlier calls.
    async fn settle(&self) {
        for offset in 0..nodes() {
            let mut kv = self.greedy.at(offset).kv();
            LONG.until("the tenant is served", async || kv.put(put("k", "v")).await).await;
        }
    }

    async fn compact(&self) {
        self.settle().await;
        let written = self.greedy.kv().put(put("k", "v")).await.expect("within the quota");
        let revision = written.into_inner().header.expect("a header").revision;
        self.greedy.kv().compact(pb::CompactionRequest { revision, physical: false }).await.expect("served");
    }

    async fn write_tiny_keys(&self, lease: i64) {
        self.compact().await;
        let (kv, numbers) = (self.greedy.kv(), Vec::from_iter(0..scaled(TINY_KEYS)));
        let op = |number: &usize| put_op(pb::PutRequest { lease, ..put(&format!("t/{number:x}"), "") });
        for wave in numbers.chunks(16 * 128) {
            let write = |numbers: &[usize]| {
                let (mut kv, success) = (kv.clone(), numbers.iter().map(op).collect());
                async move { kv.txn(pb::TxnRequest { success, ..Default::default() }).await }
            };
            all(wave.chunks(128).map(write)).await;
        }
    }

    /// Removes the tiny keys while they are watched. The call may time out, and still complete.
    async fn remove_tiny_keys<T>(&self, name: &str, removal: impl Future<Output = Result<T, Status>>) {
        self.settle().await;
        let _watchers = self.greedy.unread(2, 10, WATCH, watch_of("t/", true)).join_all().await;
        let observed = LeaderRequest { name: "t".into() };
        let _observers =
            self.greedy.unread(1, 5, "/v3electionpb.Election/Observe", observed).join_all().await;
        if let Err(status) = removal.await {
            assert_eq!(status.code(), Code::Unavailable, "{name}: {status}");
        }
        for offset in 0..nodes() {
            let mut kv = self.greedy.at(offset).kv();
            let count = pb::RangeRequest { count_only: true, ..prefix("t/") };
            LONG.until(name, async || kv.range(count.clone()).await.is_ok_and(|it| it.get_ref().count == 0))
                .await;
        }
        self.hold(name, drop).await;
    }

    async fn large_values(&self) {
        self.greedy.fill(scaled(20)).await;
        let calls = scaled(250);
        self.hold("short reads", |it| it.unread(48, calls, RANGE, get("big/0/0"))).await;
        self.hold("lists", |it| it.unread(8, calls, RANGE, prefix("big/"))).await;
        self.hold("sorted reads", |it| it.unread(4, calls, RANGE, sorted("big/"))).await;
        self.hold("answers to writes", |it| it.unread(2, scaled(50), TXN, write_and_read("big/1"))).await;
        // The branch is not taken, so the quota admits any number of them.
        let upload =
            pb::TxnRequest { failure: vec![put_op(put("k", vec![7; 1_500_000]))], ..Default::default() };
        self.hold("uploads", |it| it.unread(4, scaled(20), TXN, upload.clone())).await;
        self.settle().await;
        self.greedy.kv().delete_range(delete_prefix("big/")).await.expect("it is served");
    }

    async fn tiny_keys(&self) {
        self.write_tiny_keys(0).await;
        let calls = scaled(100);
        self.hold("sorts", |it| it.unread(2, calls, RANGE, sorted("t/"))).await;
        self.hold("hashes", |it| it.unread(2, calls, "/etcdserverpb.Maintenance/HashKV", ())).await;
        let unread = [SNAPSHOT, DEFRAGMENT].map(|path| self.greedy.unread(2, calls, path, ()));
        self.hold("snapshots and merges", |it| it.unread(2, calls, SNAPSHOT, ())).await;
        let mut backup = Kvctl(self.cluster.address(1).into()).command("backup");
        backup.arg(self.cluster.backup_file());
        let mut backup = Process::start(backup);
        LONG.until("the backup", async || backup.has_exited()).await;
        backup.wait_for_exit().await.assert_prints(&["ok bytes="]);
        drop(unread);
        self.remove_tiny_keys("a delete", self.greedy.kv().delete_range(delete_prefix("t/"))).await;
    }

    async fn large_lease(&self) {
        let mut leases = LeaseClient::new(self.greedy.channel());
        leases.lease_grant(pb::LeaseGrantRequest { ttl: 3600, id: LEASE }).await.expect("it is served");
        let watchers = stream::repeat(create(vec![7; 10_000]));
        self.hold("watchers", |it| it.unread_streams(scaled(50), 4, WATCH, &watchers)).await;
        let renewals = stream::iter(vec![pb::LeaseKeepAliveRequest { id: LEASE }; 512]);
        let path = "/etcdserverpb.Lease/LeaseKeepAlive";
        self.hold("renewals", |it| it.unread_streams(4, scaled(50), path, &renewals)).await;
        let lock = LockRequest { name: vec![7; 10_000].into(), lease: 0 };
        self.hold("locks", |it| it.unread(2, scaled(50), "/v3lockpb.Lock/Lock", lock.clone())).await;
        self.write_tiny_keys(LEASE).await;
        let keys = pb::LeaseTimeToLiveRequest { id: LEASE, keys: true };
        let path = "/etcdserverpb.Lease/LeaseTimeToLive";
        self.hold("the keys of a lease", |it| it.unread(2, scaled(100), path, keys)).await;
        self.remove_tiny_keys("a revoke", leases.lease_revoke(pb::LeaseRevokeRequest { id: LEASE })).await;
    }

    async fn many_leases(&self) {
        self.compact().await;
        // Values take half of the quota, which halves the time.
        self.greedy.fill(scaled(32)).await;
        let grant_all = |mut leases: LeaseClient<_>| async move {
            loop {
                match leases.lease_grant(pb::LeaseGrantRequest { ttl: 3600, id: 0 }).await {
                    Err(status) if status.code() != Code::Unavailable => return status,
                    Err(status) => assert!(status.message().starts_with("etcdserver"), "{status}"),
                    Ok(_) => {}
                }
            }
        };
        let clients = std::iter::repeat_n(LeaseClient::new(self.greedy.channel()), 256);
        for refusal in clients.map(grant_all).collect::<JoinSet<_>>().join_all().await {
            assert_eq!(refusal.code(), Code::ResourceExhausted, "{refusal}");
        }
        self.hold("leases", |it| it.unread(2, scaled(100), LEASES, ())).await;
    }

    /// Fills the budgets for clients together, while the leases and a third keyspace's cache keep theirs.
    async fn all_at_once(&self) {
        let large = Tenant::create(&self.cluster, "large", "1GiB").await;
        large.fill(scaled(300)).await;
        let watchers = stream::repeat(create(vec![7; 10_000]));
        let load = |it: Tenant| {
            (
                it.unread(4, scaled(250), RANGE, sorted("big/1")),
                it.unread(8, scaled(250), RANGE, prefix("big/")),
                it.unread(2, scaled(100), LEASES, ()),
                it.unread(2, scaled(100), SNAPSHOT, ()),
                it.unread_streams(scaled(50), 4, WATCH, &watchers),
                it.unread(48, scaled(250), RANGE, get("big/0/0")),
            )
        };
        for _ in 0..3 {
            for offset in 0..nodes() {
                read_each_value(&large.at(offset), scaled(300)).await;
            }
            self.hold("all at once", &load).await;
        }
    }
}

async fn read_each_value(tenant: &Tenant, megabytes: usize) {
    let kv = tenant.kv();
    for part in 0..megabytes {
        let read = |at| {
            let mut kv = kv.clone();
            async move { kv.range(get(&format!("big/{part}/{at}"))).await }
        };
        all((0..40).map(read)).await;
    }
}

/// The highest resident memory of a process. Panics if it has ended.
fn peak_bytes(process: &Process) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.id())).unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("the node runs");
    peak.trim_end_matches("kB").trim().parse::<u64>().expect("a number") << 10
}

#[tokio::test]
#[ignore = "it takes minutes"]
async fn a_tenant_at_its_limits_fails_no_neighbour_and_ends_no_node() {
    let cgroups: Option<Vec<_>> =
        (0..nodes()).map(|_| Cgroup::or_skip(Limit::MemoryBytes, MEMORY_BYTES)).collect();
    let Some(cgroups) = cgroups else { return };
    // The nodes and their clients share the CPUs of one host, which must not cause elections.
    let mut cluster = Cluster::new(nodes().into(), &["--election-timeout-ms", "3000"]);
    cluster
        .start_all_with(|id, command| {
            *command =
                cgroups[id as usize - 1].enclose(command.arg(format!("--keyspace-port-offset={}", id - 1)));
        })
        .await;
    let greedy = Tenant::create(&cluster, "greedy", &format!("{}MiB", 4 + scaled(60))).await;
    let neighbour = Tenant::create(&cluster, "neighbour", "1GiB").await;
    neighbour.fill(1).await;
    let trial = Trial { cluster, greedy, rounds: Cell::new(0), started: Instant::now() };
    let loads = async {
        trial.large_values().await;
        trial.tiny_keys().await;
        trial.large_lease().await;
        trial.many_leases().await;
        trial.all_at_once().await;
    };
    Box::pin(or(loads, trial.run_neighbour(&neighbour))).await;
}
