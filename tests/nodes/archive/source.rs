//! A keyspace with random changes, the Range of each of its revisions, and the commands for its archive.
//!
//! Commands run in the directory of the cluster, where the URL is `archive`. The test's own calls block,
//! which compiles faster than nested futures.

use std::collections::BTreeMap;
use std::path::PathBuf;

use distribkv::client::Error;
use distribkv::client::keyspace::Keyspace;
use distribkv::wire::etcdserverpb::{self as pb, request_op::Request};
use distribkv::wire::mvccpb::KeyValue;
use distribkv_archive::name::Mark;
use distribkv_archive::store::Store;
use distribkv_archive::time::Time;
use distribkv_archive::timeline::Timeline;
use tokio::runtime::Runtime;
use xxhash_rust::xxh3::xxh3_64;

use super::site::new_runtime;
use crate::processes::etcd::{self, delete_prefix, put, put_op, txn_of};
use crate::processes::wait::wait_until;
use crate::processes::{Cluster, Exit, KVSERVER, Process, die_with_parent_flag, free_port};

pub const QUICK: &str = "--interval 20ms";
/// After its start, a writer with these flags uploads only when it stops.
pub const SLOW: &str = "--interval 1h";
pub const SNAPSHOT: &str = "stored a snapshot";
pub const CONTINUES: &str = "continues after revision";

pub struct Source {
    pub cluster: Cluster,
    pub name: &'static str,
    pub keys: Keyspace,
    /// The Range of each revision.
    pub states: BTreeMap<u64, Vec<KeyValue>>,
    /// Times, each with a revision that was read after it.
    pub readings: Vec<Mark>,
    pub runtime: Runtime,
    leases: Vec<i64>,
    random: u64,
}

fn connect(runtime: &Runtime, addresses: Vec<String>, name: &str) -> Keyspace {
    let _context = runtime.enter();
    etcd::keyspace(addresses, name)
}

#[track_caller]
pub fn assert_exit(exit: Exit, code: i32, text: &str) -> String {
    assert!(exit.code == Some(code) && exit.output.contains(text), "expected {code}, {text:?}: {exit:?}");
    exit.output
}

pub fn word_after<'a>(output: &'a str, text: &str) -> &'a str {
    output.split_once(text).and_then(|(_, rest)| rest.split([' ', ',', '\n']).next()).expect(output)
}

impl Source {
    pub fn start(nodes: u32, name: &'static str) -> Self {
        let (runtime, mut cluster) = (new_runtime(), Cluster::new_quick(nodes));
        cluster.flags.push("--shards=1".into());
        cluster.kvctl_flags.clear();
        let keys = connect(&runtime, cluster.addresses(), name);
        let random = std::env::var("SEED").map_or(Time::now().0, |it| it.parse().expect("a number"));
        println!("SEED={random}");
        let (states, readings, leases) = Default::default();
        let mut source = Self { cluster, name, keys, states, readings, runtime, leases, random };
        source.start_nodes();
        if name != "etcd" {
            source.kvctl(&format!("keyspace create {name}"), 0, "");
        }
        source.begin_history();
        source
    }

    pub fn start_nodes(&mut self) {
        self.runtime.block_on(self.cluster.start_all());
    }

    pub fn keyspace(&self, name: &str) -> Keyspace {
        connect(&self.runtime, self.cluster.addresses(), name)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.cluster.dir().join(name)
    }

    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.random = xxh3_64(&self.random.to_le_bytes());
        low + self.random % (high - low + 1)
    }

    /// The current revision, and all keys at `revision`, or the current ones for 0.
    pub fn range(&self, keys: &Keyspace, revision: u64) -> (u64, Vec<KeyValue>) {
        let (key, range_end, revision) = ("\0".into(), "\0".into(), revision.cast_signed());
        let range = keys.range(pb::RangeRequest { key, range_end, revision, ..Default::default() });
        let answer = self.runtime.block_on(range).expect("a Range");
        (answer.header.expect("a header").revision.cast_unsigned(), answer.kvs)
    }

    /// Connects again, and records from the current revision on.
    pub fn begin_history(&mut self) {
        self.keys = self.keyspace(self.name);
        let (revision, state) = self.range(&self.keys, 0);
        self.states.retain(|known, _| *known < revision);
        self.states.insert(revision, state);
        self.leases.clear();
    }

    /// Records the new revisions, and returns the last.
    pub fn record(&mut self) -> u64 {
        let time = Time::now();
        let (revision, _) = self.range(&self.keys, 0);
        self.readings.push(Mark { revision, time });
        for new in self.states.last_key_value().expect("the first revision").0 + 1..=revision {
            self.states.insert(new, self.range(&self.keys, new).1);
        }
        revision
    }

    /// Makes random changes for at least this many revisions, and returns the last.
    pub fn write(&mut self, revisions: u64) -> u64 {
        let wanted = self.record() + revisions;
        loop {
            let result = self.change();
            assert!(matches!(result, Ok(()) | Err(Error::CheckOutcome { .. })), "{result:?}");
            let revision = self.record();
            if revision >= wanted {
                return revision;
            }
        }
    }

    fn change(&mut self) -> Result<(), Error> {
        let folder = self.between(0, 7);
        let [key, other] = [folder, folder + 1].map(|it| format!("{it}/{}", self.between(0, 3)));
        let length = [0, 1, 1, 10, 1000][self.between(0, 4) as usize];
        let value = self.random.to_le_bytes().repeat(length);
        let lease = self.leases.last().map_or(0, |it| *it) * self.between(0, 1).cast_signed();
        let set = |key: &str| put_op(pb::PutRequest { lease, ..put(key, &value) });
        let delete = |keys| pb::RequestOp { request: Some(Request::RequestDeleteRange(delete_prefix(keys))) };
        let ops = match self.between(0, 11) {
            0 | 1 => return self.put_leased(&key, 600).map(|lease| self.leases.push(lease)),
            2 if let Some(lease) = self.leases.pop() => return self.revoke(lease),
            3 => vec![delete(&key[..2])],
            // Only deletes may touch a key twice.
            4 => vec![delete(&key), set(&other), delete(&key[..2])],
            5..=7 => vec![set(&other), set(&key)],
            _ => return self.put(&key, &value, lease),
        };
        self.runtime.block_on(self.keys.txn(txn_of(ops, 2))).map(drop)
    }

    pub fn put(&self, key: &str, value: &[u8], lease: i64) -> Result<(), Error> {
        self.runtime.block_on(self.keys.put_with(pb::PutRequest { lease, ..put(key, value) })).map(drop)
    }

    /// Returns the new lease.
    pub fn put_leased(&self, key: &str, ttl: i64) -> Result<i64, Error> {
        let lease = self.runtime.block_on(self.keys.grant(ttl))?.id;
        self.put(key, b"leased", lease).map(|()| lease)
    }

    pub fn revoke(&self, lease: i64) -> Result<(), Error> {
        self.runtime.block_on(self.keys.revoke(lease)).map(drop)
    }

    pub fn compact(&mut self) {
        let revision = self.record().cast_signed();
        let compact = || self.runtime.block_on(self.keys.compact(revision));
        // An election may leave the outcome unknown.
        if compact().is_err()
            && let Err(error) = compact()
        {
            assert!(error.to_string().contains("compacted"), "{error}");
        }
    }

    pub fn exit_of(&self, mut process: Process) -> Exit {
        self.runtime.block_on(process.wait_for_exit())
    }

    pub fn wait_for(&self, process: &Process, text: &str) -> String {
        self.runtime.block_on(process.wait_for_line(text))
    }

    /// The entries of a folder, in order.
    pub fn files(&self, folder: &str) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.path(folder)).into_iter().flatten().flatten();
        let mut files = Vec::from_iter(entries.map(|it| it.path()));
        files.retain(|it| !it.to_string_lossy().contains('#'));
        files.sort();
        files
    }

    /// Returns the output of a command, which must exit with this code and print this text.
    #[track_caller]
    pub fn kvctl(&self, line: &str, code: i32, text: &str) -> String {
        assert_exit(self.exit_of(self.cluster.start_kvctl(line)), code, text)
    }

    /// Starts a writer, and waits until it logs a text.
    pub fn writer(&self, flags: &str, text: &str) -> Process {
        let writer =
            self.cluster.start_kvctl(&format!("archive run archive --keyspace {} {flags}", self.name));
        self.wait_for(&writer, text);
        writer
    }

    #[track_caller]
    pub fn stop(&self, writer: Process) -> String {
        writer.signal("TERM");
        assert_exit(self.exit_of(writer), 0, "stopped")
    }

    /// Waits until the archive can restore the current revision by time. Returns its timeline and its mark.
    pub fn archived(&mut self) -> (Timeline, Mark) {
        let revision = self.record();
        let store = Store::open(&self.path("archive")).expect("the writer has created it");
        let find = async || {
            let timeline = Timeline::list_all(&store, self.name).await.ok()?.pop()?;
            let span = timeline.spans().pop().filter(|it| it.end.revision >= revision)?;
            let newest = timeline.events.keys().max_by_key(|it| it.time)?;
            let mark = timeline.read(&store, *newest).await.ok()?.marks.pop()?;
            let mark = Mark { time: mark.time.max(span.start.time), ..mark };
            (mark.revision == span.end.revision).then_some((timeline, mark))
        };
        let found = async || find().await.ok_or_else(|| self.files("archive"));
        let found = self.runtime.block_on(wait_until(&format!("revision {revision} is archived"), found));
        self.record();
        found
    }

    /// Restores into the keyspace `copy`.
    #[track_caller]
    pub fn restore(&self, flags: &str, code: i32, text: &str) -> String {
        let line =
            format!("keyspace restore copy archive --replace --yes --from-keyspace {} {flags}", self.name);
        self.kvctl(&line, code, text)
    }

    #[track_caller]
    pub fn assert_restores(&self, revision: u64) {
        self.restore(&format!("--to-revision {revision}"), 0, "");
        assert_eq!(self.range(&self.keyspace("copy"), 0).1, self.states[&revision], "revision {revision}");
    }

    fn spawn_kvserver(&self, line: &str) -> Process {
        let mut command = self.cluster.tool(KVSERVER);
        command.args(line.split_whitespace()).args(["--profile=dev", "--shards=1", "--data-dir=restored"]);
        command.arg(die_with_parent_flag());
        Process::start(command)
    }

    /// Replaces the directory `restored`.
    pub fn restore_node(&self, flags: &str) -> Exit {
        // It is missing the first time.
        let _ = std::fs::remove_dir_all(self.path("restored"));
        self.exit_of(self.spawn_kvserver(&format!("restore --from archive {flags}")))
    }

    /// Restores and starts a single node. Also returns the output of the restore.
    pub fn restored_node(&self, flags: &str) -> (Process, Keyspace, String) {
        let address = format!("127.0.0.1:{}", free_port());
        let node = format!("--id 1 --peers {address}");
        let output = assert_exit(self.restore_node(&format!("{node} {flags}")), 0, "restored");
        let process = self.spawn_kvserver(&node);
        self.wait_for(&process, "kvserver ready:");
        (process, connect(&self.runtime, vec![address], "etcd"), output)
    }
}
