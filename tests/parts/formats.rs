//! The formats on disk and on links are stable: data written by earlier versions can be read, and the same
//! contents encode to the same bytes. `UPDATE_FIXTURES=1` rewrites the fixtures after an intended change of a
//! format.
//!
//! | fixture | contents |
//! |---|---|
//! | `directory-1` | a data directory: identity, manifest, segments with batches, a table |
//! | `directory-1.dump` | the output of `kvserver dump` for it |
//! | `directory-2` | the same directory with its starts and reach marks, still of version 1 |
//! | `directory-3` | the same directory of version 2 |
//! | `directory-4` | the same directory as the current version writes it, of version 4 |
//! | `directory-5` | the same directory after a change of the members, of version 5 |
//! | `directory-7` | a spread directory with four lanes for two shards, of version 7 |
//! | `directory-16` | a finalized directory with a batch and its stored answer, of version 16 |
//! | `directory-16-level-2` | a directory of level 2, with a placement and the start of an epoch |
//! | `manifest-2` | a manifest with the mark of a shard |
//! | `backup-4` | a backup of the first shard of that directory |
//! | `commands-expiry`, `table-expiry` | the entries of keys that expire, and the table with their result |
//! | `link-1` | the first bytes of a link in both directions, and frames with a parcel of each kind |
//! | `link-1.14` | a frame with the parcels that only a finalized node sends |
//! | `link-1.15` | a frame with the hints of a finalization to level 2 |
//! | `link-1.15-sign` | a frame with a sign of life and its announcement |
//! | `link-1.16` | a frame with the health of a node, as hearsay, and the votes of a group |
//!
//! (`table-1`, a single table, is read by the tests of the state machine. `backup-1` to `backup-4` and
//! `backup-4-level-2` are restored by the tests with processes. `events-1` and `archive-entries-1`, a whole
//! archive, are read by those of archives.)

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use distribkv::host::frame;
use distribkv::inspect::{Selection, dump, verify};
use distribkv::kv::backup::{BackupHeader, BackupPart, BackupReader, BackupWriter};
use distribkv_base::ids::{ClusterId, CoreId, DirectoryId, Index, LaneId, NodeId, Revision, ShardId, Term};
use distribkv_base::level::Level;
use distribkv_cluster::admission::{self, HELLO_BYTES, Hello, VERDICT_BYTES, Verdict};
use distribkv_cluster::hint::{Hint, HintKind};
use distribkv_cluster::members::placement::{Announcement, Fault, FaultKind, Health, LedShard, Site};
use distribkv_cluster::members::{GroupReport, Votes};
use distribkv_cluster::place::Layout;
use distribkv_log::{Identity, PeerDirectory, RecoveredAt};
use distribkv_raft::{self as raft, Entry, HardState, QuorumStatus, Standing};
use distribkv_shard::route::call::{Answered, Body, Consistency, Failure, FailureKind, Request, Witnessed};
use distribkv_shard::route::parcel::{
    Call, CallId, Digest, DigestReport, Parcel, Rebuild, Reply, TableAsk, TableName, TablePart,
};
use distribkv_shard::route::sign::{Hearsay, Sign, Version};
use distribkv_shard::route::wait::{Origin, WaitKind, WaitMessage, Wake};
use distribkv_state::kv::{self, Command, KvState, Limits, Query};

use crate::directory::{
    Directory, SHARDS, SPREAD_GROUPS, batch_commands, commands, directory_of_level_2, directory_with_members,
    finalized_directory, membership, new_directory, open_identity, open_lane, open_lane_of, open_table,
    placed_directory, spread_directory, table,
};
use crate::kv_tables::{base_of, base_of_query};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)
}

fn is_update() -> bool {
    std::env::var_os("UPDATE_FIXTURES").is_some()
}

/// Reads a fixture, and asserts that it has these bytes.
fn matching_fixture(name: &str, written: &[u8]) -> Vec<u8> {
    if is_update() {
        std::fs::write(fixture(name), written).expect("the fixture can be written");
    }
    let kept = std::fs::read(fixture(name)).expect("the fixture exists");
    assert!(kept == written, "the encoding differs from the fixture {name}");
    kept
}

fn dumped(directory: &Directory) -> String {
    let mut text = String::new();
    let selection = Selection { values: true, ..Selection::default() };
    let result = dump(directory, selection, &mut |fact| {
        text.push_str(&format!("{fact}\n"));
        Ok(())
    });
    result.expect("the directory can be read");
    text
}

#[test]
fn a_new_directory_equals_the_newest_fixture() {
    for (created, name) in [
        (new_directory(3), "directory-4"),
        (directory_with_members(), "directory-5"),
        (spread_directory(), "directory-7"),
        (finalized_directory(), "directory-16"),
        (directory_of_level_2(), "directory-16-level-2"),
    ] {
        if is_update() {
            created.write(&fixture(name));
        }
        let kept = Directory::read(&fixture(name));
        assert_eq!(created.0.keys().collect::<Vec<_>>(), kept.0.keys().collect::<Vec<_>>());
        for (file, bytes) in &kept.0 {
            assert!(created.0[file] == *bytes, "{file} differs from the fixture {name}");
        }
    }
}

#[test]
fn a_directory_with_members_can_be_verified_and_opened() {
    let kept = Directory::read(&fixture("directory-5"));
    let report = verify(&kept).expect("the directory can be read");
    assert!(report.findings.is_empty() && dumped(&kept).contains("https://host:4"), "{report:?}");
    let env = kept.env();
    assert!(open_identity(&env, 3).expect("the identity is intact").has_members());
    let (_, recovery) = open_lane(&env).expect("the lane is intact");
    assert_eq!(recovery.shards[&SHARDS[0]].membership, Some(membership()));
}

#[test]
fn a_directory_with_a_mark_can_be_verified_dumped_and_opened() {
    let directory = placed_directory();
    matching_fixture("manifest-2", &directory.0["lane-0/manifest-a"]);
    let report = verify(&directory).expect("the directory can be read");
    assert!(report.code() == 0 && report.counts.keys == 0, "{report:?}");
    assert_eq!(dumped(&directory).lines().filter(|line| line.starts_with("mark ")).count(), 1);
    let (_, recovery) = open_lane(&directory.env()).expect("the lane is intact");
    let returned = &recovery.shards[&SHARDS[0]];
    assert_eq!((returned.last_index, returned.released, &returned.membership), (Index(1), None, &None));
}

#[test]
fn a_spread_directory_has_each_group_where_its_layout_expects_it() {
    let kept = Directory::read(&fixture("directory-7"));
    let report = verify(&kept).expect("the directory can be read");
    assert!(report.findings.is_empty() && dumped(&kept).contains(" format=7"), "{report:?}");
    let env = kept.env();
    let Identity { nodes, shards, lanes, is_spread, .. } = open_identity(&env, 3).expect("it is intact");
    let layout = Layout { nodes, shards, lanes, is_spread, cores: 1 };
    for (lane, groups) in (0..).map(LaneId).zip(SPREAD_GROUPS) {
        let (_, recovery) = open_lane_of(&env, lane).expect("the lane is intact");
        let found: Vec<_> = recovery.shards.keys().map(|group| group.0).collect();
        assert_eq!(found, groups, "lane {lane}");
        assert!(layout.groups_in(lane).eq(recovery.shards.into_keys()), "lane {lane}");
    }
}

#[test]
fn a_directory_of_version_1_can_be_dumped_and_verified() {
    let kept = Directory::read(&fixture("directory-1"));
    if is_update() {
        std::fs::write(fixture("directory-1.dump"), dumped(&kept)).expect("the fixture can be written");
    }
    let dump = std::fs::read_to_string(fixture("directory-1.dump")).expect("the fixture exists");
    assert_eq!(dumped(&kept), dump);
    let report = verify(&kept).expect("the directory can be read");
    assert!(report.findings.is_empty() && report.code() == 0, "{report:?}");
}

#[test]
fn later_versions_of_a_small_directory_change_only_its_identity() {
    for (name, has_groups) in [("directory-2", false), ("directory-3", true)] {
        let (old, new) = (Directory::read(&fixture(name)), new_directory(3));
        let changed: Vec<_> = old.0.keys().filter(|name| old.0[*name] != new.0[*name]).collect();
        assert_eq!(changed, ["identity-a", "identity-b"]);
        let identity = open_identity(&old.env(), 3).expect("the identity is intact");
        assert!(
            identity.has_additional_groups() == has_groups && identity.upgraded.is_empty(),
            "{identity:?}"
        );
    }
}

#[test]
fn a_directory_of_version_1_can_be_opened() {
    let env = Directory::read(&fixture("directory-1")).env();
    let identity = open_identity(&env, 3).expect("the identity is intact");
    assert_eq!(
        (identity.node, identity.lanes, identity.format, identity.ancestors.latest()),
        (NodeId(1), 1, 1, 1)
    );
    let noted =
        |directory| PeerDirectory { directory: DirectoryId(directory), recovered_at: RecoveredAt::NEVER };
    let noted = BTreeMap::from([(NodeId(2), noted(102)), (NodeId(3), noted(103))]);
    assert_eq!((identity.entitled, identity.peers), (true, noted));

    let (lane, recovery) = open_lane(&env).expect("the lane is intact");
    assert_eq!((recovery.cut, recovery.manifest.agree()), (None, true));
    let [first, second] = SHARDS.map(|shard| recovery.shards[&shard].clone());
    let held = HardState { term: Term(2), vote: Some(NodeId(1)), commit: Index(5) };
    assert_eq!((first.hard_state, first.released), (held, Some((Index(2), Term(1)))));
    assert_eq!((second.released, second.last_index), (Some((Index(9), Term(2))), Index(9)));
    assert_eq!(second.standing, Some(Standing::Forgetful { episode: 7, told: Some(Term(2)) }));
    let reader = lane.clone();
    let entries = env.run(async move { reader.read(SHARDS[0], Index(3), Index(6), usize::MAX).await });
    let found: Vec<Command> = entries
        .expect("the entries can be read")
        .into_iter()
        .map(|entry| Command::decode(entry.data).expect("the entry is a command"))
        .collect();
    assert_eq!(found, commands()[2..]);

    let named = recovery.tables[&SHARDS[0]];
    assert_eq!((named.index, named.term, recovery.tables.len()), (Index(4), Term(2), 2));
    let table = open_table(&env, SHARDS[0], named);
    let config = kv::Config::new(SHARDS[0], Limits::DEFAULT);
    let state = KvState::from_table(config, table.index, &table.sessions).expect("the table is intact");
    assert_eq!(state.applied(), Index(4));
    assert_eq!(state.table().map(|table| table.meta().sums.keys), Some(3));
}

#[test]
fn a_finalized_directory_can_be_verified_and_opened() {
    let kept = Directory::read(&fixture("directory-16"));
    let (report, text) = (verify(&kept).expect("the directory can be read"), dumped(&kept));
    assert!(report.findings.is_empty(), "{report:?}");
    assert!(text.contains("format=16 features=shard-batches") && text.contains("batch writes=4"), "{text}");
    let env = kept.env();
    open_identity(&env, 3).expect("the identity is intact");
    let (_, recovery) = open_lane(&env).expect("the lane is intact");
    let table = open_table(&env, SHARDS[0], recovery.tables[&SHARDS[0]]);
    let config = kv::Config::new(SHARDS[0], Limits::DEFAULT);
    let state = KvState::from_table(config, table.index, &table.sessions).expect("the table is intact");
    assert_eq!((state.applied(), state.revision()), (Index(2), Revision(5)));
}

#[test]
fn a_directory_of_level_2_can_be_verified_and_opened() {
    let kept = Directory::read(&fixture("directory-16-level-2"));
    let (report, text) = (verify(&kept).expect("the directory can be read"), dumped(&kept));
    assert_eq!(report.code(), 0, "{report:?}");
    assert!(text.contains("ordered-session-ends,placement") && text.contains("enter-epoch"), "{text}");
    let env = kept.env();
    open_identity(&env, 3).expect("the identity is intact");
    let (_, recovery) = open_lane(&env).expect("the lane is intact");
    assert_eq!(recovery.shards[&SHARDS[0]].last_index, Index(2));
}

#[test]
fn a_backup_of_format_4_can_be_read_and_written() {
    let (cluster, node, shard) = (ClusterId(77), NodeId(1), SHARDS[0]);
    let header = BackupHeader { cluster, shards: 1, has_groups: false, nodes: 3, node, made_ms: 1 << 40 };
    let (named, table) = table(shard, &batch_commands());
    let sums = open_table(&finalized_directory().env(), shard, named).index.meta().sums;
    let (index, term, length, bytes) = (named.index, named.term, named.bytes, sums.bytes);
    let part = BackupPart { shard, revision: Revision(5), index, term, length, keys: 3, bytes };
    let (mut writer, mut written) = BackupWriter::with_features(&header, 0, Vec::new(), true);
    written.extend(writer.begin_part(&part));
    written.extend_from_slice(&table);
    written.extend(writer.pass_table(&table).expect("the whole table was passed"));
    written.extend(writer.finish());
    let mut reader = BackupReader::default();
    reader.feed(&matching_fixture("backup-4", &written)).expect("the backup is valid");
    assert!(reader.is_finalized());
    assert_eq!(reader.finish().expect("the backup is complete").header, header);
}

#[test]
fn the_entries_and_the_table_of_expiring_keys_can_be_read_and_written() {
    let (key, value) = ("a".into(), "b".into());
    let write = kv::Write::Put { key, value, if_mod_revision: None, return_previous: kv::Previous::Omit };
    let changes = [
        kv::Change::Expiring { write, ttl_ms: vec![1] },
        kv::Change::Increment { key: "count".into(), amount: -2, ttl_ms: 3 },
        kv::Change::SetTtl { key: "count".into(), ttl_ms: 9000, if_mod_revision: Some(Revision(3)) },
    ];
    let commands = [
        Command::Batch { id: None, writes: kv::Writes(changes.into()) },
        Command::Advance { ms: 400 },
        Command::Advance { ms: 600 },
        Command::Free { keys: vec!["a".into(), "count".into()] },
    ];
    let (config, mut written) = (kv::Config::new(SHARDS[0], Limits::DEFAULT), Vec::new());
    let mut state = KvState::new(config);
    for (index, command) in (1..).zip(&commands) {
        command.encode(&mut written);
        state.apply(Index(index), command, &kv::Base::default()).expect("it is valid").encode(&mut written);
    }
    matching_fixture("commands-expiry", &written);
    drop(state.freeze(Term(2), Bytes::new()));
    let file = crate::kv_tables::File::merge(&mut state, None, 7).expect("the totals agree");
    matching_fixture("table-expiry", file.bytes());
    let state = file.state(config).expect("the table is intact");
    let query = Query::Ttl { key: "count".into(), part: kv::ScanKeys::Whole };
    let answer = state.query(&query, &base_of_query(&state, Some(&file), &query));
    assert!(
        matches!(answer, Ok((Revision(5), kv::QueryAnswer::Ttl { ttl_ms: Some(8100), .. }))),
        "{answer:?}"
    );
    assert_eq!((state.keys(), state.expiring_keys()), (1, 1));
}

// ---- links ----

fn hello() -> Hello {
    Hello {
        format: 1,
        minor: 0,
        predecessor: 0,
        node: NodeId(2),
        core: CoreId(1),
        nodes: 3,
        cluster: ClusterId(77),
        directory: DirectoryId(102),
        settings: 0x5e77,
        incarnation: 4,
        recovered_at: RecoveredAt(9),
        standing: admission::Standing::Entitled,
    }
}

fn parcels() -> Vec<Parcel> {
    let id = CallId { node: NodeId(2), incarnation: 4, core: CoreId(1), number: 9 };
    let entries = vec![Entry { index: Index(6), term: Term(3), data: Bytes::from_static(b"\x01data") }];
    let body = raft::Body::Append { prev_index: Index(5), prev_term: Term(2), commit: Index(4), entries };
    let message = raft::Message {
        from: NodeId(2),
        to: NodeId(1),
        term: Term(3),
        voice: QuorumStatus::Whole,
        envelope: <_>::default(),
        body,
    };
    let query = Query::Get { key: Bytes::from_static(b"k") };
    let named =
        TableName { generation: 0x5a17, index: Index(4), term: Term(2), bytes: 8192, footer_checksum: 11 };
    let (shard, core) = (ShardId(1), CoreId(1));
    let request = Request::Query { query, consistency: Consistency::Linearizable };
    vec![
        Parcel::Raft { shard, message },
        Parcel::Call(Call {
            id,
            shard,
            term: Some(Term(3)),
            remaining: Duration::from_millis(250),
            order: None,
            request,
        }),
        Parcel::Reply(Reply { id, outcome: Err(Failure::of(FailureKind::NoLeader)) }),
        Parcel::TableAsk(TableAsk {
            shard,
            node: NodeId(2),
            core,
            number: 1,
            generation: 0x5a17,
            index_min: Index(3),
            offset: 0,
        }),
        Parcel::Digests(DigestReport {
            shard,
            node: NodeId(2),
            digests: vec![Digest { index: Index(3), digest: 4 }],
        }),
        Parcel::Rebuild(Rebuild { shard, from: NodeId(2), index: Index(3), digest: 4 }),
        Parcel::TablePart(TablePart {
            shard,
            core,
            number: 1,
            named,
            offset: 4096,
            data: Bytes::from_static(&[7; 4096]),
        }),
    ]
}

#[test]
fn a_link_of_version_1_can_be_read_and_written() {
    let mut written = frame::MAGIC.to_vec();
    written.extend_from_slice(&hello().encode());
    written.extend_from_slice(&Verdict::Welcome(hello()).encode());
    frame::encode(&mut std::iter::empty(), &mut written);
    frame::encode(&mut parcels().into_iter(), &mut written);
    let kept = matching_fixture("link-1", &written);
    let mut rest = BytesMut::from(&kept[..]);
    assert_eq!(rest.split_to(8), &b"DKVLINK1"[..]);
    let bytes: [u8; HELLO_BYTES] = rest.split_to(HELLO_BYTES)[..].try_into().expect("the length is correct");
    assert_eq!(Hello::decode(&bytes), hello());
    let bytes: [u8; VERDICT_BYTES] =
        rest.split_to(VERDICT_BYTES)[..].try_into().expect("the length is correct");
    assert_eq!(Verdict::decode(&bytes), Some(Verdict::Welcome(hello())));
    assert_eq!(frame::decode(&mut rest), Ok(Some(Vec::new())), "an empty frame is a keepalive");
    assert_eq!(frame::decode(&mut rest), Ok(Some(parcels())));
    assert!(rest.is_empty());
}

fn finalized_parcels() -> Vec<Parcel> {
    let (shard, node, term) = (SHARDS[0], NodeId(2), Term(3));
    let mut state = KvState::new(kv::Config::new(shard, Limits::DEFAULT));
    let [open, batch] = batch_commands();
    state.apply(Index(1), &open, &base_of(&state, None, &open)).expect("the session opens");
    let written = state.apply(Index(2), &batch, &base_of(&state, None, &batch)).expect("the batch is valid");
    let get = Query::Get { key: "a".into() };
    let txn = Query::Txn(kv::ReadTxn { then: vec!["log".into(), "none".into()], ..<_>::default() });
    let query = Query::Batch(kv::Reads([get.clone(), txn].into()));
    let (revision, read) = state.query(&query, &base_of_query(&state, None, &query)).expect("it is valid");

    let id = CallId { node, incarnation: 4, core: CoreId(1), number: 9 };
    let remaining = Duration::from_millis(250);
    let call = |request| Parcel::Call(Call { id, shard, term: Some(term), remaining, order: None, request });
    let reply =
        |body| Parcel::Reply(Reply { id, outcome: Ok(Answered { node, shard, term, revision, body }) });
    vec![
        Parcel::Hint(Hint { shard, from: node, kind: HintKind::Finalized(Level::SHARD_BATCHES) }),
        call(Request::Command(batch)),
        reply(Body::Command(written.answer)),
        call(Request::Query { query, consistency: Consistency::Linearizable }),
        reply(Body::Query(read)),
        call(Request::Witnessed(Witnessed::Term)),
        call(Request::Witnessed(Witnessed::Read(term, get))),
    ]
}

#[test]
fn the_parcels_of_a_finalized_node_can_be_read_and_written() {
    let mut written = Vec::new();
    frame::encode(&mut finalized_parcels().into_iter(), &mut written);
    let mut kept = BytesMut::from(&matching_fixture("link-1.14", &written)[..]);
    assert_eq!(frame::decode(&mut kept), Ok(Some(finalized_parcels())));
}

#[test]
fn a_sign_of_life_can_be_read_and_written() {
    let site = Site { zone: "a".into(), lanes: 7, is_spread: true };
    let leads = vec![LedShard { shard: ShardId(10), term: Term(11), is_handed_over: true, bytes: 12 }];
    let sign = Parcel::Sign(Sign {
        from: NodeId(2),
        version: Version { incarnation: 3, number: 4 },
        received: Version { incarnation: 5, number: 6 },
        announcement: Some(Announcement::new(site, 8, 9, leads).into()),
    });
    let mut written = Vec::new();
    frame::encode(&mut [sign.clone()].into_iter(), &mut written);
    let mut kept = BytesMut::from(&matching_fixture("link-1.15-sign", &written)[..]);
    assert_eq!(frame::decode(&mut kept), Ok(Some(vec![sign])));
}

#[test]
fn the_parcels_of_level_3_can_be_read_and_written() {
    let (node, shard) = (NodeId(2), SHARDS[0]);
    let kinds = [FaultKind::NoVote, FaultKind::NeedsTable, FaultKind::Stuck, FaultKind::Silent];
    let health = Health {
        cut_from: vec![NodeId(3)],
        stalled_at: Some(4),
        copied: 5,
        is_copying: true,
        faults: kinds.map(|kind| Fault { group: ShardId(6), node: NodeId(7), kind, since: 8 }).into(),
        settled: vec![(ShardId(9), 10)],
    };
    let site = Site { zone: "a".into(), lanes: 11, is_spread: true };
    let announcement = Announcement { health: Some(health), ..Announcement::new(site, 12, 13, Vec::new()) };
    let version = Version { incarnation: 14, number: 15 };
    let votes = Some(Votes { voters: vec![NodeId(16)], fit: vec![NodeId(17)] });
    let body = Body::Members(GroupReport { settled: 18, ready: vec![NodeId(19)], votes });
    let id = CallId { node, incarnation: 4, core: CoreId(1), number: 9 };
    let parcels = vec![
        Parcel::Hearsay(Hearsay { from: node, about: NodeId(1), version, announcement: announcement.into() }),
        Parcel::Reply(Reply {
            id,
            outcome: Ok(Answered { node, shard, term: Term(2), revision: Revision(0), body }),
        }),
    ];
    let mut written = Vec::new();
    frame::encode(&mut parcels.clone().into_iter(), &mut written);
    let mut kept = BytesMut::from(&matching_fixture("link-1.16", &written)[..]);
    assert_eq!(frame::decode(&mut kept), Ok(Some(parcels)));
}

#[test]
fn the_parcels_of_waits_can_be_read_and_written() {
    let origin = Origin { node: NodeId(2), incarnation: 3, core: CoreId(4) };
    let add = WaitKind::Add { number: 5, key: "key".into(), mod_revision: Revision(6) };
    let wakes = [Wake::Changed, Wake::Lost, Wake::Full].map(|cause| WaitKind::Wake(cause, vec![5, 7]));
    let kinds = [add, WaitKind::Remove(5), WaitKind::Keep(vec![5])].into_iter().chain(wakes);
    let parcel = |kind| Parcel::Wait(WaitMessage { from: NodeId(8), shard: SHARDS[0], origin, kind });
    let (parcels, mut written) = (Vec::from_iter(kinds.map(parcel)), Vec::new());
    frame::encode(&mut parcels.clone().into_iter(), &mut written);
    let mut kept = BytesMut::from(&matching_fixture("link-1.16-waits", &written)[..]);
    assert_eq!(frame::decode(&mut kept), Ok(Some(parcels)));
}

#[test]
fn the_hints_of_a_finalization_can_be_read_and_written() {
    let hints = [HintKind::Ping(3), HintKind::Pong(3), HintKind::Finalized(Level::ORDERED_SESSION_ENDS)]
        .map(|kind| Parcel::Hint(Hint { shard: SHARDS[0], from: NodeId(2), kind }));
    let mut written = Vec::new();
    frame::encode(&mut hints.clone().into_iter(), &mut written);
    let mut kept = BytesMut::from(&matching_fixture("link-1.15", &written)[..]);
    assert_eq!(frame::decode(&mut kept), Ok(Some(hints.into())));
}
