//! A small data directory, created in memory by the product's own code: an identity, a lane that was opened
//! twice and holds entries of two shards, and a table of each shard.
//!
//! The same code always creates the same bytes, so that the directory can be stored as a fixture and
//! compared.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{ClusterId, DirectoryId, Index, LaneId, NodeId, Sequence, ShardId, Term};
use distribkv_base::level::Level;
use distribkv_base::planted::Planted;
use distribkv_cluster::config::Cluster;
use distribkv_cluster::members::{Add, Catalog, Change};
use distribkv_env::{Env, File as _, OpenMode};
use distribkv_log::metadata::identity::FreshIdentity;
use distribkv_log::{
    Append, Identity, IdentityConfig, IdentityStore, Lane, LaneConfig, OnDamage, OpenError, PeerDirectory,
    RecoveredAt, Recovery, TableRef, table_name,
};
use distribkv_raft::{Configuration, Entry, HardState, Member, Membership, ReplicaId, Stamp, Standing};
use distribkv_shard::tables::OpenTable;
use distribkv_state::kv::{self, Command, KvState, Limits, Previous, RequestId, Write, session_id};

use crate::kv_tables::{self, base_of};
use crate::log_mem::MemEnv;
pub use crate::targets::Directory;

/// The size of a block.
pub const BLOCK: usize = 4096;
/// The path of the lane.
pub const LANE_DIR: &str = "/lane-0";
/// The salt of the tables, which is also their generation.
pub const SALT: u64 = 0x5a17;
/// The shards in the lane.
pub const SHARDS: [ShardId; 2] = [ShardId(0), ShardId(1)];

impl Directory {
    /// The files of an environment.
    pub fn of(env: &MemEnv) -> Self {
        let name = |path: &PathBuf| path.to_string_lossy().trim_start_matches('/').to_owned();
        Self(env.files().iter().map(|(path, bytes)| (name(path), bytes.clone())).collect())
    }

    /// The files of a directory on disk.
    pub fn read(root: &Path) -> Self {
        let mut files = BTreeMap::new();
        let mut dirs = vec![String::new()];
        while let Some(dir) = dirs.pop() {
            let entries = std::fs::read_dir(root.join(&dir)).expect("the directory can be read");
            for entry in entries.map(|entry| entry.expect("the entry can be read")) {
                let name = entry.file_name().into_string().expect("names are ASCII");
                let name = if dir.is_empty() { name } else { format!("{dir}/{name}") };
                match entry.path().is_dir() {
                    true => dirs.push(name),
                    false => {
                        drop(files.insert(name, std::fs::read(entry.path()).expect("the file can be read")))
                    }
                }
            }
        }
        Self(files)
    }

    /// Writes the files to a directory on disk.
    pub fn write(&self, root: &Path) {
        for (name, bytes) in &self.0 {
            let path = root.join(name);
            std::fs::create_dir_all(path.parent().expect("the path has a parent"))
                .expect("the directory can be created");
            std::fs::write(path, bytes).expect("the file can be written");
        }
    }

    /// The contents of a file, for changes.
    pub fn file(&mut self, name: &str) -> &mut Vec<u8> {
        self.0.get_mut(name).unwrap_or_else(|| panic!("there is no {name}"))
    }

    /// The name of the first shard's table.
    pub fn table(&self) -> String {
        let mut names = self.0.keys().filter(|name| name.contains("/table-"));
        names.next().expect("the directory has a table").clone()
    }
}

/// The settings of the lane: a segment has a header and three blocks.
pub fn lane_config() -> LaneConfig {
    LaneConfig {
        lane: LaneId(0),
        segment_bytes: 4 * BLOCK as u64,
        batch_bytes_max: 2 * BLOCK,
        batch_delay: Duration::ZERO,
        queue_bytes_max: 1 << 20,
        seal_after: Duration::from_millis(10),
        was_there: false,
        damage: OnDamage::Stop,
        planted: Planted::NONE,
    }
}

/// The settings with which a node starts in the directory, in a cluster of `nodes` nodes.
pub fn fresh(nodes: u32) -> IdentityConfig {
    IdentityConfig {
        node: NodeId(1),
        cluster: ClusterId(77),
        nodes,
        shards: 2,
        lanes: 1,
        cluster_hash: 0x5e77,
        recovery: None,
    }
}

/// The commands in the log of the first shard.
pub fn commands() -> Vec<Command> {
    let put = |key: &'static str, value: &'static str| Write::Put {
        key: key.into(),
        value: value.into(),
        if_mod_revision: None,
        return_previous: Previous::Omit,
    };
    let id = RequestId {
        session: session_id(SHARDS[0], Index(1)),
        sequence: Sequence(1),
        acknowledged: Sequence(0),
    };
    let append = Write::Append { key: "log".into(), value: "appended".into(), if_mod_revision: None };
    vec![
        Command::OpenSession { ttl_ms: 5000 },
        Command::Write { id: Some(id), write: append },
        Command::Write { id: None, write: put("a", "1") },
        Command::Write { id: None, write: put("b\n", "") },
        Command::Write { id: None, write: put("a", "2") },
        Command::Expire { session: id.session, last_active_index: Index(1) },
    ]
}

fn encoded(command: &Command) -> Bytes {
    let mut bytes = Vec::new();
    command.encode(&mut bytes);
    bytes.into()
}

fn entries(shard: ShardId, indexes: std::ops::RangeInclusive<u64>) -> Vec<Entry> {
    let data = |index: u64| {
        let command = commands().into_iter().nth(index as usize - 1);
        if shard == SHARDS[0] {
            command.map(|command| encoded(&command)).unwrap_or_default()
        } else {
            Bytes::new()
        }
    };
    indexes.map(|index| Entry { index: Index(index), term: Term(1 + index / 4), data: data(index) }).collect()
}

/// A table of the state after these commands.
pub fn table(shard: ShardId, commands: &[Command]) -> (TableRef, Vec<u8>) {
    let mut state = KvState::new(kv::Config::new(shard, Limits::DEFAULT));
    for (index, command) in (1..).zip(commands) {
        let base = base_of(&state, None, command);
        state.apply(Index(index), command, &base).expect("the commands are valid");
    }
    let _frozen = state.freeze(Term(2), Bytes::from_static(&[1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0]));
    let file = kv_tables::File::merge(&mut state, None, SALT).expect("the frozen state can be merged");
    let bytes = file.bytes().to_vec();
    let checksum = bytes[bytes.len() - BLOCK..].first_chunk().expect("a page has eight bytes");
    let named = TableRef {
        generation: SALT,
        index: state.applied(),
        term: Term(2),
        bytes: bytes.len() as u64,
        footer_checksum: u64::from_le_bytes(*checksum),
    };
    (named, bytes)
}

/// Creates the directory of a node in a cluster of `nodes` nodes.
pub fn new_directory(nodes: u32) -> Directory {
    let env = MemEnv::default();
    let its = env.clone();
    env.run(async move {
        let opened = IdentityStore::open_or_create(its, Path::new("/"), fresh(nodes)).await;
        let (mut store, _) = opened.expect("the directory is new");
        for node in (2..=nodes).map(NodeId) {
            let noted = PeerDirectory {
                directory: DirectoryId(100 + u64::from(node.0)),
                recovered_at: RecoveredAt::NEVER,
            };
            store.record_peer(node, noted).await.expect("the peer is recorded");
        }
        store.entitle().await.expect("the identity is written");
    });
    let lane = begin(&env);
    append(&env, &lane, Append { entries: entries(SHARDS[0], 1..=3), ..of(SHARDS[0], 1) });
    append(&env, &lane, Append { entries: entries(SHARDS[1], 1..=1), ..of(SHARDS[1], 1) });
    append(&env, &lane, Append { entries: entries(SHARDS[0], 4..=5), ..of(SHARDS[0], 4) });
    switch(&env, &lane, SHARDS[0], &commands()[..4]);
    assert_eq!(lane.release(SHARDS[0], Index(2), Term(1)), Ok(()));
    end(&env, &lane);
    let lane = begin(&env);
    switch(&env, &lane, SHARDS[1], &vec![commands().swap_remove(4); 9]);
    let standing = Some(Standing::Forgetful { episode: 7, told: Some(Term(2)) });
    append(&env, &lane, Append { standing, restart: Some((Index(9), Term(2))), ..of(SHARDS[1], 0) });
    append(&env, &lane, Append { entries: entries(SHARDS[0], 6..=6), ..of(SHARDS[0], 5) });
    end(&env, &lane);
    Directory::of(&env)
}

/// The directory of a node of three, after a fourth member was added.
pub fn directory_with_members() -> Directory {
    let env = new_directory(3).env();
    let peers = (1..=3).map(|node| format!("host:{node}")).collect();
    let founders = Catalog::founding(ClusterId(77), &Cluster { peers, shards: 2, ..Cluster::default() });
    let add = Add { name: "new".into(), peer_urls: vec!["https://host:4".into()], ..Add::default() };
    let (its, catalog) = (env.clone(), founders.changed(&Change::Add(add), &[]).expect("valid"));
    env.run(async move {
        let opened = IdentityStore::open_or_create(its, Path::new("/"), fresh(3)).await;
        let (mut store, _) = opened.expect("the directory is intact");
        store.set_members(catalog.encode(), &catalog.directories()).await.expect("the files are written");
    });
    let lane = begin(&env);
    append(&env, &lane, Append { membership: Some(Box::new(membership())), ..of(SHARDS[0], 5) });
    end(&env, &lane);
    Directory::of(&env)
}

/// The groups in each lane of [`spread_directory`].
pub const SPREAD_GROUPS: [&[u32]; 4] = [&[0], &[1], &[2, 3], &[]];

/// A spread directory with more lanes than shards, in which each group has voted.
pub fn spread_directory() -> Directory {
    let env = MemEnv::default();
    let (its, config) =
        (env.clone(), FreshIdentity { config: IdentityConfig { lanes: 4, ..fresh(3) }, is_spread: true });
    env.run(async move {
        let opened = IdentityStore::open_or_create(its, Path::new("/"), config).await;
        opened.expect("the directory is new").0.entitle().await.expect("the identity is written");
    });
    for (id, groups) in (0..).zip(SPREAD_GROUPS) {
        let (lane, _) = open_lane_of(&env, LaneId(id)).expect("the lane is new");
        env.spawn(lane.clone().run());
        env.settle();
        for group in groups {
            append(&env, &lane, of(ShardId(*group), 0));
        }
        end(&env, &lane);
    }
    Directory::of(&env)
}

/// Opens a session, and sends all writes of [`commands`] as one batch.
pub fn batch_commands() -> [Command; 2] {
    let commands = commands();
    let Command::Write { id, .. } = commands[1] else { unreachable!("the second command is a write") };
    let write_of =
        |it: &Command| if let Command::Write { write, .. } = it { Some(write.clone()) } else { None };
    let writes = commands.iter().filter_map(write_of).collect();
    [commands[0].clone(), Command::Batch { id, writes }]
}

/// A finalized directory with a batch in its log, and the stored answer in a table.
pub fn finalized_directory() -> Directory {
    let env = MemEnv::default();
    let its = env.clone();
    env.run(async move {
        let opened = IdentityStore::open_or_create(its, Path::new("/"), fresh(3)).await;
        let (mut store, _) = opened.expect("the directory is new");
        store.entitle().await.expect("the identity is written");
        store.finalize().await.expect("the identity is written");
    });
    let lane = begin(&env);
    let entry = |(index, command)| Entry { index: Index(index), term: Term(2), data: encoded(&command) };
    let entries = (1..).zip(batch_commands()).map(entry).collect();
    append(&env, &lane, Append { entries, ..of(SHARDS[0], 2) });
    append(&env, &lane, of(SHARDS[1], 0));
    switch(&env, &lane, SHARDS[0], &batch_commands());
    end(&env, &lane);
    Directory::of(&env)
}

/// [`directory_with_members`], after the first shard has returned. The second has left, but has no mark yet.
pub fn placed_directory() -> Directory {
    let env = directory_with_members().env();
    let its = env.clone();
    env.run(async move {
        let opened = IdentityStore::open_or_create(its, Path::new("/"), fresh(3)).await;
        let (mut store, _) = opened.expect("the directory is intact");
        let mut json: serde_json::Value =
            serde_json::from_slice(store.members().expect("it has members")).expect("they are JSON");
        let row =
            |node, since| serde_json::json!({ "revision": 5, "wanted": [{ "node": node, "since": since }] });
        (json["format"], json["revision"]) = (3.into(), 5.into());
        json["placement"] = serde_json::json!({
            "replicas": "three", "is_paused": false, "awaits_members": false, "sites": {},
            "rows": [row(1, 5), row(2, 0), row(1, 0)],
        });
        let catalog = Catalog::decode(json.to_string().as_bytes()).expect("it is valid");
        store.set_members(catalog.encode(), &catalog.directories()).await.expect("the files are written");
    });
    let lane = begin(&env);
    append(&env, &lane, Append { entries: entries(SHARDS[0], 7..=7), ..of(SHARDS[0], 5) });
    assert_eq!(env.run(lane.mark_shard(SHARDS[0], 5)), Some(()));
    append(&env, &lane, Append { entries: entries(SHARDS[0], 1..=1), ..of(SHARDS[0], 0) });
    end(&env, &lane);
    Directory::of(&env)
}

/// [`placed_directory`] at level 2, after the first shard has entered an epoch of sessions.
pub fn directory_of_level_2() -> Directory {
    let env = placed_directory().env();
    let its = env.clone();
    env.run(async move {
        let opened = IdentityStore::open_or_create(its, Path::new("/"), fresh(3)).await;
        let (mut store, _) = opened.expect("the directory is intact");
        store.raise_level(Level::PLACEMENT).await.expect("the identity is written");
    });
    let lane = begin(&env);
    let data = encoded(&Command::EnterEpoch(kv::SessionEpoch { id: 0xe90c, revision: 3 }));
    let entries = vec![Entry { index: Index(2), term: Term(2), data }];
    append(&env, &lane, Append { entries, ..of(SHARDS[0], 0) });
    end(&env, &lane);
    Directory::of(&env)
}

/// The membership of the first shard in [`directory_with_members`].
pub fn membership() -> Membership {
    let mut configuration = Configuration::founding(&[1, 2, 3].map(NodeId));
    configuration.members.push(Member { node: NodeId(4), replica: ReplicaId(0x4444), is_voter: false });
    (configuration.stamp, configuration.revision) = (Stamp { term: Term(2), version: 3 }, 1);
    Membership { replica: ReplicaId(0), configuration }
}

fn of(shard: ShardId, commit: u64) -> Append {
    let hard_state = HardState { term: Term(2), vote: Some(NodeId(1)), commit: Index(commit) };
    Append { shard, number: 1, hard_state: Some(hard_state), ..Append::default() }
}

fn begin(env: &MemEnv) -> Lane<MemEnv> {
    let (lane, _) = open_lane(env).expect("nothing is damaged");
    env.spawn(lane.clone().run());
    env.settle();
    lane
}

fn append(env: &MemEnv, lane: &Lane<MemEnv>, append: Append) {
    assert_eq!(lane.append(append), Ok(()));
    env.settle();
    assert_eq!(lane.completions().len(), 1, "every write completes at once in memory");
}

/// Writes a table, and makes the manifest name it.
fn switch(env: &MemEnv, lane: &Lane<MemEnv>, shard: ShardId, commands: &[Command]) {
    let (its, lane, (named, bytes)) = (env.clone(), lane.clone(), table(shard, commands));
    env.run(async move {
        let path = Path::new(LANE_DIR).join(table_name(shard, named.generation));
        let file = its.open(&path, OpenMode::Create).await.expect("the file is new");
        file.write_at(Rc::new(bytes), 0).await.expect("the file can be written");
        assert!(lane.switch_table(shard, named).await.is_some(), "the lane runs");
    });
}

fn end(env: &MemEnv, lane: &Lane<MemEnv>) {
    env.pass(12);
    lane.close();
    env.pass(2);
    env.kill();
}

/// Opens the lane of a directory as a node does.
pub fn open_lane(env: &MemEnv) -> Result<(Lane<MemEnv>, Recovery), OpenError> {
    open_lane_of(env, LaneId(0))
}

/// Opens one of several lanes.
pub fn open_lane_of(env: &MemEnv, lane: LaneId) -> Result<(Lane<MemEnv>, Recovery), OpenError> {
    let (its, dir) = (env.clone(), PathBuf::from(format!("/lane-{lane}")));
    env.run(async move { Lane::open(its, &dir, LaneConfig { lane, ..lane_config() }).await })
}

/// Opens the identity of a directory as a node in a cluster of `nodes` nodes does.
pub fn open_identity(env: &MemEnv, nodes: u32) -> Result<Identity, OpenError> {
    let its = env.clone();
    let opened =
        env.run(async move { IdentityStore::open_or_create(its, Path::new("/"), fresh(nodes)).await });
    opened.map(|(_, identity)| identity)
}

/// Opens a table of a directory as a node does.
pub fn open_table(env: &MemEnv, shard: ShardId, named: TableRef) -> OpenTable<MemEnv> {
    let its = env.clone();
    let opened = env.run(async move {
        distribkv_shard::tables::open_table(&its, Path::new(LANE_DIR), shard, &named).await
    });
    opened.unwrap_or_else(|error| panic!("the table does not open: {error}"))
}
