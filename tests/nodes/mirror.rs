//! `kvctl mirror` between keyspaces of distribKV. `tests/clients` has the moves from etcd.

use std::process::Command;

use distribkv::client::keyspace::{KeyRange, Keyspace};
use distribkv::client::wire::etcdserverpb as pb;
use distribkv::client::{Clerk, Options, Security};
use futures_lite::future::{or, zip};
use serde_json::Value;

use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Exit, Process, WAIT_MAX, obeying_signals};

/// A keyspace of a cluster.
#[derive(Clone)]
struct Side {
    endpoints: String,
    name: &'static str,
    /// Further flags of kvctl.
    flags: &'static str,
}

impl Side {
    fn etcd(cluster: &Cluster) -> Self {
        Self { endpoints: cluster.addresses().join(","), name: "etcd", flags: "" }
    }

    async fn created(cluster: &Cluster, name: &'static str) -> Self {
        Self::etcd(cluster).succeed(&format!("keyspace create {name}")).await;
        Self { name, ..Self::etcd(cluster) }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = obeying_signals(env!("CARGO_BIN_EXE_kvctl"));
        command.args(["--endpoints", &self.endpoints, "--keyspace", self.name, "--timeout", "30s"]);
        command.args(self.flags.split_whitespace().chain(line.split_whitespace()));
        command
    }

    async fn kvctl(&self, line: &str) -> Exit {
        Process::start(self.command(line)).wait_for_exit().await
    }

    async fn succeed(&self, line: &str) -> String {
        let exit = self.kvctl(line).await;
        assert_eq!(exit.code, Some(0), "{line}: {}", exit.output);
        exit.output
    }

    async fn refuse(&self, line: &str, code: i32, text: &str) {
        let exit = self.kvctl(line).await;
        assert!(exit.code == Some(code) && exit.output.contains(text), "{line}: {exit:?}");
    }

    /// The arguments that name it as a source.
    fn as_source(&self) -> String {
        format!(
            "{} --source-keyspace {} {}",
            self.endpoints,
            self.name,
            self.flags.replace("--", "--source-")
        )
    }

    fn client(&self) -> Keyspace {
        let options = Options { timeout: WAIT_MAX, ..Options::default() };
        let security = Security::default().with_keyspace(self.name);
        Clerk::connect_secure(self.endpoints.split(','), options, security).expect("endpoints").keyspace()
    }

    async fn status(&self) -> Value {
        serde_json::from_str(&self.succeed("--output json mirror status").await).expect("an object")
    }

    /// Starts `run`, and waits until the mirror has reached the source.
    async fn follow(&self, source: &Self) -> Process {
        self.follow_with(source, "").await
    }

    async fn follow_with(&self, source: &Self, flags: &str) -> Process {
        let run = Process::start(self.command(&format!("mirror run {} {flags}", source.as_source())));
        run.wait_for_line("following the source").await;
        self.catch_up(source).await;
        run
    }

    async fn catch_up(&self, source: &Self) {
        let wanted = source.status().await["revision"].as_u64();
        wait_until("the mirror catches up", async || {
            let status = self.status().await;
            status["stage"] == "following" && status["revision"].as_u64() >= wanted
        })
        .await;
    }

    /// On a slow host, the mirror may lag for a moment.
    async fn fence(&self, source: &Self) {
        wait_until("the mirror is sealed", async || {
            let exit = self.kvctl(&format!("mirror fence --yes {}", source.as_source())).await;
            assert!(matches!(exit.code, Some(0 | 3)), "{exit:?}");
            exit.code == Some(0)
        })
        .await;
    }

    async fn take_over(&self, source: &Self, mut run: Process) {
        self.fence(source).await;
        self.succeed(&format!("mirror promote {}", source.as_source())).await;
        let exit = run.wait_for_exit().await;
        assert!(exit.code == Some(0) && exit.output.contains("promoted"), "{exit:?}");
    }
}

async fn put(keyspace: &Keyspace, key: &str) -> i64 {
    keyspace.put(key, "v").await.expect("a put").header.expect("a header").revision
}

/// Puts keys until one fails. Each attempt is short, because a fenced keyspace lets it wait.
async fn write_until_refused(side: &Side, prefix: &str) -> Vec<(String, i64)> {
    let security = Security::default().with_keyspace(side.name);
    let options = Options { timeout: std::time::Duration::from_secs(1), ..Options::default() };
    let keyspace =
        Clerk::connect_secure(side.endpoints.split(','), options, security).expect("endpoints").keyspace();
    let mut written = Vec::new();
    for number in 0.. {
        let key = format!("{prefix}{number}");
        match keyspace.put(&*key, "v").await {
            Ok(response) => written.push((key, response.header.expect("a header").revision)),
            Err(_) if side.status().await["stage"] != "serving" => break,
            Err(_) => {}
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    written
}

#[tokio::test]
async fn a_tenant_moves_to_another_cluster_and_back_beside_its_neighbours() {
    let (first, second) = (Cluster::quick(1).await, Cluster::quick(3).await);
    let (blue, green) = (Side::created(&first, "blue").await, Side::created(&second, "green").await);
    let neighbours = [Side::created(&first, "red").await.client(), Side::etcd(&second).client()];
    let neighbours = async {
        loop {
            for neighbour in &neighbours {
                put(neighbour, "k").await;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    or(neighbours, async {
        let (held, idle) = (blue.client().grant(600).await.expect("a lease").id, 77);
        let locked = pb::PutRequest { key: "lock".into(), lease: held, ..Default::default() };
        let start =
            blue.client().put_with(locked).await.expect("a put").header.expect("a header").revision + 1;
        let run = green.follow(&blue).await;
        blue.client().grant_with(pb::LeaseGrantRequest { id: idle, ttl: 900 }).await.expect("a lease");
        let (mut written, ()) = zip(write_until_refused(&blue, "a"), green.take_over(&blue, run)).await;
        written.push(("between".into(), put(&green.client(), "between").await));
        let run = blue.follow(&green).await;
        assert!(blue.succeed(&format!("mirror verify {}", green.as_source())).await.starts_with("ok"));
        written.extend(zip(write_until_refused(&green, "b"), blue.take_over(&green, run)).await.0);
        assert_eq!(
            (&blue.status().await["loads"], &green.status().await["stage"]),
            (&0.into(), &"fenced".into())
        );
        let KeyRange { key, range_end } = KeyRange::of_prefix(b"");
        let request = pb::WatchCreateRequest { key, range_end, start_revision: start, ..Default::default() };
        let (mut watcher, mut seen) = (blue.client().watch(request).await.expect("a watch"), Vec::new());
        let last = put(&blue.client(), "last").await;
        while watcher.next_revision() <= last {
            let changed = watcher.next().await.expect("events").into_iter().filter_map(|event| event.kv);
            seen.extend(changed.map(|kv| (String::from_utf8_lossy(&kv.key).into_owned(), kv.mod_revision)));
        }
        assert!(seen.iter().map(|(_, revision)| *revision).eq(start..=last), "{seen:?}");
        assert!(written.iter().all(|write| seen.contains(write)), "{written:?} {seen:?}");
        assert_eq!(blue.client().renew(idle).await.ok(), Some(900));
        blue.client().revoke(held).await.expect("the lease has moved twice");
        assert!(blue.client().get("lock").await.expect("a get").kvs.is_empty());
    })
    .await;
}

#[tokio::test]
async fn a_mirror_serves_only_stale_reads_and_refuses_mistakes() {
    let cluster = Cluster::quick(1).await;
    let [source, other, mirror] = [
        Side::etcd(&cluster),
        Side::created(&cluster, "other").await,
        Side::created(&cluster, "mirror").await,
    ];
    let (from, wrong) = (source.as_source(), other.as_source());
    for side in [&source, &other] {
        side.succeed("put k 1").await;
    }
    other.refuse(&format!("mirror run {from}"), 2, "in use at revision 2").await;
    other.refuse(&format!("mirror run {wrong}"), 2, "leads to the target itself").await;
    other.refuse(&format!("mirror fence --yes {from}"), 2, "is no mirror").await;
    let run = mirror.follow(&source).await;
    assert_eq!(mirror.succeed("get k --stale").await, "1");
    for line in ["put k 2", "get k"] {
        let mut command = obeying_signals(env!("CARGO_BIN_EXE_kvctl"));
        command
            .args(["--endpoints", &mirror.endpoints, "--keyspace=mirror", "--timeout=300ms"])
            .args(line.split(' '));
        assert!(matches!(Process::start(command).wait_for_exit().await.code, Some(3 | 4)), "{line}");
    }
    for command in ["run", "verify", "fence --yes", "unfence"] {
        mirror.refuse(&format!("mirror {command} {wrong}"), 2, "but the mirror follows").await;
    }
    mirror.refuse(&format!("mirror fence {from}"), 2, "pass --yes").await;
    mirror.refuse(&format!("mirror promote {from}"), 2, "the mirror is following").await;
    mirror.fence(&source).await;
    assert!(mirror.status().await["next"].as_str().is_some_and(|next| next.contains("mirror promote")));
    mirror.succeed(&format!("mirror unfence {from}")).await;
    drop(run);
    source.succeed("put k 3").await;
    mirror.refuse(&format!("mirror fence --yes {from}"), 3, "lags (revisions: 1,").await;
    assert_eq!(
        (&source.status().await["stage"], &*mirror.succeed("get k --stale").await),
        (&"serving".into(), "1")
    );
}

#[tokio::test]
async fn a_compaction_causes_a_load_and_a_forced_promotion_jumps() {
    let cluster = Cluster::quick(1).await;
    let (source, mirror) = (Side::created(&cluster, "source").await, Side::etcd(&cluster));
    for line in ["put gone 1", "put changed 1", "put kept 1"] {
        source.succeed(line).await;
    }
    drop(mirror.follow(&source).await);
    for line in ["delete gone", "put changed 2", "put new 1", "compact 7"] {
        source.succeed(line).await;
    }
    let run = mirror.follow(&source).await;
    run.wait_for_line("beginning load 2").await;
    assert_eq!(mirror.succeed("scan --stale").await, "changed\t2\nkept\t1\nnew\t1");
    for line in ["put new 2", "put new 3"] {
        source.succeed(line).await;
    }
    mirror.catch_up(&source).await;
    source.succeed("compact 9").await;
    wait_until("the mirror compacts", async || mirror.status().await["compacted"] == 9).await;
    drop(run);
    source.succeed("put lost 1").await;
    let output = mirror.succeed("mirror promote --force").await;
    assert!(output.contains("its last write, revision 9, is"), "{output}");
    assert!(put(&mirror.client(), "k").await > 1 << 32);
}

#[tokio::test]
async fn users_arrive_and_only_operators_use_mirrors() {
    let (first, second) = (Cluster::quick(1).await, Cluster::quick(1).await);
    let (source, mirror) = (Side::created(&first, "blue").await, Side::etcd(&second));
    let enable = async |side: &Side, password: &str| {
        for line in [&format!("user add root:{password}"), "user grant-role root root", "auth enable"] {
            side.succeed(line).await;
        }
    };
    enable(&Side::etcd(&first), "one").await;
    let source = Side { flags: "--user root:one", ..source };
    for line in ["put k 1", "user add ann:pw", "user grant-role ann root"] {
        source.succeed(line).await;
    }
    Side { flags: "--user ann:pw", ..source.clone() }.refuse("mirror status", 2, "root").await;
    mirror.refuse(&format!("mirror run {}", source.as_source()), 2, "--allow-public").await;
    enable(&mirror, "two").await;
    let mirror = Side { flags: "--user root:two", ..mirror };
    // As an operator, ann could use each of these.
    let (line, native) =
        (format!("mirror run {}", source.as_source()), Side { name: "native", ..mirror.clone() });
    for (side, add, remove) in
        [(&native, "put k 1", "delete k"), (&mirror, "keyspace create red", "keyspace delete red --yes")]
    {
        side.succeed(add).await;
        mirror.refuse(&line, 2, "\"ann\" has the role root").await;
        side.succeed(remove).await;
    }
    mirror.succeed("user add bob:pw").await;
    mirror.refuse(&line, 2, "has the user \"bob\"").await;
    mirror.succeed("user grant-role bob root").await;
    mirror.refuse(&line, 2, "--allow-operators").await;
    assert_eq!(mirror.status().await["stage"], "serving");
    let run = mirror.follow_with(&source, "--allow-operators").await;
    assert_eq!(Side { flags: "--user ann:pw", ..mirror.clone() }.succeed("get k --stale").await, "1");
    for line in ["user delete ann", "user add cy:pw"] {
        source.succeed(line).await;
    }
    mirror.take_over(&source, run).await;
    assert_eq!(
        mirror.succeed("user list").await.split_whitespace().collect::<Vec<_>>(),
        ["bob", "cy", "root"]
    );
}
