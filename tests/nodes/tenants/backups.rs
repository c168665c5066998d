//! Backups, restores, recovery and inspection of a cluster with created keyspaces.

use std::fs;
use std::path::{Path, PathBuf};

use distribkv::wire::{etcdserverpb as pb, v1};
use distribkv_edge::connection::accept;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tonic::transport::Channel;
use v1::change_keyspace_request::{BeginRestore, Change, Delete, FinishRestore, Plain};

use crate::processes::etcd::{prefix, put};
use crate::processes::stored::noise;
use crate::processes::tools::{backup_format, fixture};
use crate::processes::wait::{observe, wait_until};
use crate::processes::{Cluster, Exit, Process, QUICK_FLAGS, WAIT_MAX, free_port};

const AHEAD: i64 = 1 << 40;
const QUOTA: u64 = 50 << 20;
const CALL_RATE: u64 = 1_000_000;
const LEASE: i64 = 7;

/// The keyspaces of a cluster, through one of its nodes.
#[derive(Clone, Copy)]
struct At<'a>(&'a Cluster, u32);

impl At<'_> {
    async fn change(self, name: &str, port: Option<u16>, change: Change) -> v1::KeyspaceInfo {
        let settings = port.map(|port| v1::KeyspaceSettings {
            port: Some(port.into()),
            quota_bytes: Some(QUOTA),
            retention: None,
        });
        let request_id = if matches!(change, Change::Create(_)) { 1 } else { 2 };
        let request =
            v1::ChangeKeyspaceRequest { name: name.into(), settings, request_id, change: Some(change) };
        let changed = self.0.node(self.1).maintenance().change_keyspace(request).await;
        changed.expect(name).into_inner().keyspace.unwrap_or_default()
    }

    async fn list(self) -> v1::ListKeyspacesResponse {
        let request = v1::ListKeyspacesRequest { linearizable: true, ..Default::default() };
        let listed = self.0.node(self.1).maintenance().list_keyspaces(request).await;
        listed.expect("the node serves").into_inner()
    }

    async fn find(self, name: &str) -> Option<v1::KeyspaceInfo> {
        self.list().await.keyspaces.into_iter().find(|keyspace| keyspace.name == name)
    }

    /// Connects to the port of a keyspace, and waits until it serves.
    async fn connect(self, name: &str) -> Channel {
        let port = self.find(name).await.and_then(|it| it.settings?.port).expect(name);
        let endpoint = Channel::from_shared(format!("http://127.0.0.{}:{port}", self.1)).expect("a URL");
        let channel = endpoint.timeout(WAIT_MAX).connect_lazy();
        wait_until(name, async || KvClient::new(channel.clone()).range(prefix("/")).await).await;
        channel
    }

    async fn create(self, name: &str, keys: &[&str]) {
        self.change(name, Some(free_port()), Change::Create(Plain {})).await;
        for key in keys {
            self.put(name, put(key, name)).await;
        }
    }

    async fn put(self, name: &str, request: pb::PutRequest) {
        KvClient::new(self.connect(name).await).put(request).await.expect(name);
    }

    async fn delete(self, name: &str) {
        let id = self.find(name).await.expect(name).id;
        self.change(name, None, Change::Delete(Delete { id, force: false })).await;
        wait_until("the deletion", async || self.find(name).await.is_none()).await;
    }

    /// Begins a restore with the key `/new`, and returns its group.
    async fn stage(self, name: &str) -> u32 {
        let begin = Change::BeginRestore(BeginRestore { revision: 5, replace: true });
        let group = self.change(name, None, begin).await.staged_group;
        let key = v1::import_keys_request::Key {
            key: "/new".into(),
            value: name.to_owned().into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            lease: 0,
        };
        let import = v1::ImportKeysRequest { name: name.into(), group, leases: Vec::new(), keys: vec![key] };
        self.0.node(self.1).maintenance().import_keys(import).await.expect(name);
        group
    }

    async fn switch(self, name: &str, group: u32) {
        let finish = FinishRestore { group, keys: 1, ..Default::default() };
        self.change(name, None, Change::FinishRestore(finish)).await;
        wait_until("the switch", async || {
            observe(self.find(name).await.expect(name).group, |it| *it == group)
        })
        .await;
    }

    /// Asserts the keys of a keyspace, whose values are its name. Returns its revision.
    async fn assert_keys(self, name: &str, keys: &[&str]) -> i64 {
        let found =
            KvClient::new(self.connect(name).await).range(prefix("/")).await.expect(name).into_inner();
        assert_eq!(Vec::from_iter(found.kvs.iter().map(|kv| kv.key.clone())), keys, "{name}");
        assert!(found.kvs.iter().all(|kv| kv.value == name), "{found:?}");
        found.header.expect("a header").revision
    }

    /// Creates keyspaces with all kinds of history, partly in tables and partly in the log.
    async fn fill(self) {
        self.create("gone", &["/gone"]).await;
        self.create("plain", &["/flushed"]).await;
        self.create("replaced", &["/old"]).await;
        self.0.kvctl("snapshot").await.assert_prints(&[]);
        self.create("empty", &[]).await;
        let plain = self.connect("plain").await;
        let grant = pb::LeaseGrantRequest { ttl: 600, id: LEASE };
        LeaseClient::new(plain.clone()).lease_grant(grant).await.expect("a new lease");
        self.put("plain", pb::PutRequest { lease: LEASE, ..put("/leased", "plain") }).await;
        let user =
            pb::AuthUserAddRequest { name: "ann".into(), password: "secret".into(), ..Default::default() };
        AuthClient::new(plain).user_add(user).await.expect("a new user");
        self.switch("replaced", self.stage("replaced").await).await;
        self.stage("unfinished").await;
        self.delete("gone").await;
        self.change("kv.example", None, Change::SetDomain(Plain {})).await;
    }

    /// Asserts the content that [`Self::fill`] has written, after this number of restores.
    async fn assert_filled(self, restores: i64) {
        assert_eq!(self.assert_keys("empty", &[]).await / AHEAD, restores);
        assert_eq!(self.assert_keys("plain", &["/flushed", "/leased"]).await / AHEAD, restores);
        assert_eq!(self.assert_keys("replaced", &["/new"]).await / (AHEAD / 64), restores * 64 + 1);
        let plain = self.connect("plain").await;
        let lease = pb::LeaseTimeToLiveRequest { id: LEASE, keys: true };
        let lease = LeaseClient::new(plain.clone()).lease_time_to_live(lease).await.expect("it serves");
        assert_eq!(lease.into_inner().keys, ["/leased"]);
        let users = AuthClient::new(plain).user_list(pb::AuthUserListRequest {}).await.expect("it serves");
        assert_eq!(users.into_inner().users, ["ann"]);
    }
}

/// Kills a cluster, and prepares another one in its directory, with other ports.
fn refound(cluster: &mut Cluster, nodes: u32) {
    cluster.found(nodes);
    for node in &mut cluster.nodes {
        node.data_dir.set_file_name(&node.address);
    }
}

async fn restore(cluster: &Cluster, id: u32, from: &Path, more: &str) -> Exit {
    let mut command = cluster.restore_command(id, more);
    command.arg(if from.is_dir() { "--from-data-dir" } else { "--from" }).arg(from);
    Process::run(command).await
}

async fn back_up(cluster: &Cluster, printed: &[&str]) -> PathBuf {
    cluster.kvctl("backup all.backup").await.assert_prints(printed);
    let file = cluster.dir().join("all.backup");
    assert_eq!(backup_format(&file), 4);
    file
}

#[tokio::test]
async fn a_backup_restores_all_keyspaces_and_nodes_are_recovered_and_replaced_afterwards() {
    let mut cluster = Cluster::elastic(2).await;
    At(&cluster, 1).fill().await;
    let mut listed = At(&cluster, 1).list().await;
    listed.keyspaces.retain(|keyspace| keyspace.name != "unfinished");
    let file = back_up(&cluster, &["empty", "plain", "replaced", "keyspace unfinished is left out"]).await;

    refound(&mut cluster, 3);
    for id in 1..=3 {
        restore(&cluster, id, &file, "").await.assert_prints(&["3 further keyspaces: 3 keys", "unfinished"]);
    }
    cluster.verify(1).assert_prints(&["clean"]);
    cluster.start_ready(&[1, 2, 3]).await;
    assert_eq!(At(&cluster, 1).list().await, listed);
    At(&cluster, 2).assert_filled(1).await;
    At(&cluster, 1).create("gone", &["/again"]).await;

    cluster.wipe(3);
    cluster.start(3);
    let refusal = cluster.exit_of(3).await.output;
    cluster.start_with(
        3,
        refusal.split_whitespace().find(|word| word.starts_with("--recover=")).expect(&refusal),
    );
    cluster.wait_until_ready(3).await;
    At(&cluster, 3).assert_filled(1).await;

    let id = cluster.prepare();
    let replace = format!("member replace 1 n{id} --peer-urls {}", cluster.address(id));
    cluster.kvctl(&replace).await.assert_prints(&[]);
    cluster.start_ready(&[id]).await;
    cluster.exit_of(1).await;
    // The recovered node and the new one are a quorum of every group.
    cluster.terminate(2).await;
    At(&cluster, id).assert_filled(1).await;
    At(&cluster, id).assert_keys("gone", &["/again"]).await;
}

#[tokio::test]
async fn keyspaces_follow_another_number_of_shards() {
    let mut cluster = Cluster::elastic(1).await;
    At(&cluster, 1).fill().await;
    let large = noise(1, 5000);
    cluster.kvctl(&format!("--keyspace etcd put large {large}")).await.assert_prints(&[]);
    let settings = async |cluster: &Cluster| {
        let listed = At(cluster, 1).list().await.keyspaces.into_iter();
        Vec::from_iter(listed.filter(|it| it.name != "unfinished").map(|it| (it.name, it.id, it.settings)))
    };
    let before = settings(&cluster).await;
    for (restores, shards) in [(1, 11), (2, 3)] {
        let file = back_up(&cluster, &[]).await;
        refound(&mut cluster, 1);
        cluster.node_mut(1).flags = format!("--shards {shards}");
        restore(&cluster, 1, &file, "--redistribute --attempt 1").await.assert_prints(&[]);
        fs::remove_file(file).expect("it exists");
        cluster.verify(1).assert_prints(&["clean"]);
        cluster.start_ready(&[1]).await;
        assert_eq!(settings(&cluster).await, before);
        At(&cluster, 1).assert_filled(restores).await;
        cluster.kvctl("--keyspace etcd get large").await.assert_prints(&[&large]);
        At(&cluster, 1).create("gone", &["/again"]).await;
        At(&cluster, 1).delete("gone").await;
    }
}

#[tokio::test]
async fn a_survivor_is_inspected_and_restored_with_all_keyspaces() {
    let mut cluster = Cluster::elastic(2).await;
    At(&cluster, 2).fill().await;
    cluster.kill(2);
    cluster.verify(2).assert_prints(&["clean"]);
    let dump = cluster.dump_group(2, "plain").await;
    dump.assert_prints(&["state=serving", "group=plain", "\"/flushed\"", "\"/leased\""]);
    assert!(!dump.output.contains("/old"), "{}", dump.output);
    cluster.dump_group(2, 10).await.assert_prints(&["\"/gone\"", "group=(deleted)"]);
    cluster.dump_group(2, "gone").await.assert_error(2, &["no such keyspace"]);

    let survivor = cluster.node(2).data_dir.clone();
    refound(&mut cluster, 1);
    // With another number of lanes.
    cluster.flags.push("--cores=2".into());
    let restored = restore(&cluster, 1, &survivor, "").await;
    restored.assert_prints(&["keyspace plain: ", "keyspace unfinished is left out", "8 shards, 3 keys"]);
    cluster.start_ready(&[1]).await;
    At(&cluster, 1).assert_filled(1).await;
    cluster.kill(1);
    cluster.start_with(1, "--force-new-cluster");
    cluster.wait_until_ready(1).await;
    At(&cluster, 1).assert_filled(2).await;

    cluster.kill(1);
    let damaged = cluster.node(1).data_dir.clone();
    let dump = cluster.dump_group(1, "plain").await.output;
    let table = dump.split_once("table file=").and_then(|(_, rest)| rest.split(' ').next()).expect(&dump);
    fs::remove_file(damaged.join(table)).expect("the table exists");
    let verified = cluster.verify(1);
    assert!(verified.code == Some(4) && verified.output.contains("is keyspace plain"), "{verified:?}");
    refound(&mut cluster, 1);
    restore(&cluster, 1, &damaged, "").await.assert_error(17, &["keyspace plain", "--skip-damaged"]);
}

#[tokio::test]
async fn the_system_group_replaces_an_outdated_or_lost_catalog_of_a_survivor() {
    let mut cluster = Cluster::elastic(1).await;
    let survivor = cluster.node(1).data_dir.clone();
    let copies = ["members-a", "members-b"].map(|name| survivor.join(name));
    At(&cluster, 1).create("gone", &["/gone"]).await;
    At(&cluster, 1).create("replaced", &["/old"]).await;
    let group = At(&cluster, 1).stage("replaced").await;
    let outdated = fs::read(&copies[0]).expect("the catalog is stored");
    At(&cluster, 1).switch("replaced", group).await;
    At(&cluster, 1).delete("gone").await;
    cluster.kvctl("snapshot").await.assert_prints(&[]);

    for is_lost in [false, true] {
        refound(&mut cluster, 1);
        for copy in &copies {
            fs::write(copy, if is_lost { &[][..] } else { &outdated }).expect("writable");
        }
        if is_lost {
            restore(&cluster, 1, &survivor, "").await.assert_error(17, &["members-a", "--skip-damaged"]);
        }
        restore(&cluster, 1, &survivor, if is_lost { "--skip-damaged" } else { "" }).await.assert_prints(&[]);
        cluster.start_ready(&[1]).await;
        assert_eq!(At(&cluster, 1).find("gone").await, None);
        At(&cluster, 1).assert_keys("replaced", &["/new"]).await;
    }
}

#[tokio::test]
async fn a_deletion_during_a_backup_fails_it_with_the_name_of_the_keyspace() {
    let cluster = Cluster::elastic(1).await;
    At(&cluster, 1).create("late", &["/key"]).await;
    // Flow control stops the backup in the hashed shards while it is not read.
    let node = cluster.node(1);
    for number in 0..8 {
        let value = noise(number, 1_000_000);
        node.kv().put(crate::processes::put(&number.to_string(), value)).await.expect("the node serves");
    }
    let mut stream = node.maintenance().backup(v1::BackupRequest {}).await.expect("it begins").into_inner();
    stream.message().await.expect("the header");
    At(&cluster, 1).delete("late").await;
    let status = loop {
        match stream.message().await {
            Ok(chunk) => assert!(chunk.is_some(), "the backup is complete"),
            Err(status) => break status,
        }
    };
    assert!(status.message().starts_with("keyspace late: it was deleted or replaced"), "{status}");
    back_up(&cluster, &[]).await;
}

/// The fixture is of a cluster with one shard. Its keyspace `kept` has the key `/key`, and no port.
#[tokio::test]
async fn members_with_the_settings_of_etcd_keep_their_names_and_urls_after_a_restore() {
    let mut cluster = Cluster::new_elastic(2, &QUICK_FLAGS);
    let file = cluster.backup_file();
    fs::copy(fixture("backup-3"), &file).expect("the fixture exists");
    let urls = [1, 2].map(|id| format!("http://127.0.0.{id}:{}", free_port()));
    for (id, url) in (1..).zip(&urls) {
        let flags = format!(
            "--shards 1 --name m{id} --initial-cluster m1={},m2={} --listen-peer-urls {url} \
             --initial-advertise-peer-urls {url} --listen-client-urls http://{}",
            urls[0],
            urls[1],
            cluster.address(id)
        );
        cluster.set_membership(id, flags);
        restore(&cluster, id, &file, "").await.assert_prints(&["1 further keyspaces: 1 keys"]);
    }
    cluster.start_ready(&[1, 2]).await;
    At(&cluster, 1).change("kept", Some(free_port()), Change::Update(Plain {})).await;
    At(&cluster, 2).assert_keys("kept", &["/key"]).await;
    cluster.kill(1);
    let members = [1, 2].map(|id| format!("name=\"m{id}\" peer_urls=\"{}\"", urls[id - 1]));
    cluster.dump_group(1, "kept").await.assert_prints(&[&members[0], &members[1], "format=6"]);

    cluster.start_with(1, "--force-new-cluster");
    cluster.wait_until_ready(1).await;
    At(&cluster, 1).assert_keys("kept", &["/key"]).await;
}

#[tokio::test]
async fn a_restore_takes_only_free_ports_or_leaves_them_out() {
    let mut cluster = Cluster::elastic(1).await;
    At(&cluster, 1).create("blue", &["/a"]).await;
    let limits =
        v1::RateLimits { calls_per_second: Some(CALL_RATE), bytes_per_second: None, weight: Some(250) };
    let request = v1::SetRateLimitsRequest { keyspace: "blue".into(), limits: Some(limits) };
    cluster.node(1).maintenance().set_rate_limits(request).await.expect("blue exists");
    let settings_in = async |cluster: &Cluster| {
        At(cluster, 1).find("blue").await.and_then(|it| it.settings).expect("it has settings")
    };
    let port = settings_in(&cluster).await.port();
    let occupy = || accept::bind("127.0.0.1", port as u16, 1).expect("its node has stopped");
    let sources = [back_up(&cluster, &[]).await, cluster.node(1).data_dir.clone()];
    for source in &sources {
        refound(&mut cluster, 1);
        let original = occupy();
        let refused = restore(&cluster, 1, source, "--attempt 1").await;
        refused.assert_error(2, &["keyspace blue, is in use", "--without-ports", "Nothing was restored"]);
        assert!(!cluster.node(1).data_dir.exists());
        drop(original);
        let with_ports = restore(&cluster, 1, source, "--attempt 1").await;
        with_ports.assert_prints(&[]);
        let original = occupy();
        for flags in ["--dry-run", ""] {
            cluster.start_with(1, flags);
            cluster.exit_of(1).await.assert_error(2, &["keyspace blue, is in use"]);
        }
        drop(original);
        fs::remove_dir_all(&cluster.node(1).data_dir).expect("it was restored");
        let without = restore(&cluster, 1, source, "--attempt 1 --without-ports").await;
        without.assert_prints(&[]);
        // Nodes with different catalogs must not form one cluster.
        let id_of = |exit: &Exit| Some(exit.output.split_once("restored: cluster ")?.1[..16].to_owned());
        assert_ne!(id_of(&with_ports), id_of(&without));
        cluster.start_ready(&[1]).await;
        let settings = settings_in(&cluster).await;
        assert_eq!((settings.port(), settings.quota_bytes), (0, Some(QUOTA)));
        let kept = cluster.node(1).maintenance().list_rate_limits(v1::ListRateLimitsRequest {}).await;
        assert_eq!(kept.expect("the node serves").into_inner().keyspaces["blue"], limits);
    }
}
