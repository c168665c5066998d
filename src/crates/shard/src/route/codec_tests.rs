//! Tests of the parcel codec: every parcel kind, and invalid input.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{CoreId, Index, NodeId, Revision, Sequence, SessionId, ShardId, Term};
use distribkv_base::level::Level;
use distribkv_cluster::hint::{Hint, HintKind, Round};
use distribkv_cluster::members::placement::{Announcement, Fault, FaultKind, Health, LedShard, Site};
use distribkv_cluster::members::{GroupReport, Votes};
use distribkv_raft as raft;
use distribkv_state::kv;

use super::call::{Answered, Body, Consistency, Failure, FailureKind, Request, Witnessed};
use super::codec::DecodeError;
use super::parcel::{
    Call, CallId, DIGESTS_MAX, Digest, DigestReport, Order, PART_BYTES_MAX, Parcel, Rebuild, Reply, TableAsk,
    TableName, TablePart,
};
use super::sign::{Hearsay, Sign, Version};

const ID: CallId = CallId { node: NodeId(3), incarnation: 1 << 40, core: CoreId(7), number: 259 };

/// The offset of the first field after the kind and the id.
const ID_END: usize = 1 + 24;

fn hearsay() -> Parcel {
    let fault = Fault { group: ShardId(1), node: NodeId(2), kind: FaultKind::Silent, since: 3 };
    let (cut_from, settled) = (vec![NodeId(4)], vec![(ShardId(5), 6)]);
    let health = Health { cut_from, stalled_at: Some(7), faults: vec![fault], settled, ..Health::default() };
    let site = Site { zone: String::new(), lanes: 1, is_spread: false };
    let announcement =
        Announcement { health: Some(health), ..Announcement::new(site, 8, 9, Vec::new()) }.into();
    Parcel::Hearsay(Hearsay { from: NodeId(1), about: NodeId(3), version: Version::default(), announcement })
}

fn sign(has_content: bool) -> Parcel {
    let site = Site { zone: "eu-1a".into(), lanes: 4, is_spread: true };
    let leads = vec![LedShard { shard: ShardId(3), term: Term(4), is_handed_over: true, bytes: 5 }; 2];
    Parcel::Sign(Sign {
        from: NodeId(2),
        version: Version { incarnation: 6, number: 7 },
        received: Version { incarnation: 8, number: 9 },
        announcement: has_content.then(|| {
            Announcement {
                unheard: vec![NodeId(4)],
                arrival: Some(12),
                ..Announcement::new(site, 10, 11, leads)
            }
            .into()
        }),
    })
}

fn call(request: Request) -> Call {
    let remaining = Duration::from_micros(1_500_000);
    Call { id: ID, shard: ShardId(5), term: Some(Term(9)), remaining, order: None, request }
}

fn put() -> Request {
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from_static(b"vw"));
    let return_previous = kv::Previous::Omit;
    let write = kv::Write::Put { key, value, if_mod_revision: None, return_previous };
    let (session, sequence, acknowledged) = (SessionId(5), Sequence(2), Sequence(1));
    let id = kv::RequestId { session, sequence, acknowledged };
    Request::Command(kv::Command::Write { id: Some(id), write })
}

fn get(consistency: Consistency) -> Request {
    Request::Query { query: kv::Query::Get { key: Bytes::from_static(b"k") }, consistency }
}

fn answered(body: Body) -> Parcel {
    let (node, shard, term, revision) = (NodeId(2), ShardId(5), Term(9), Revision(77));
    Parcel::Reply(Reply { id: ID, outcome: Ok(Answered { node, shard, term, revision, body }) })
}

fn failed(kind: FailureKind) -> Parcel {
    let (leader, retry_after) = (Some(NodeId(2)), Some(Duration::from_millis(5)));
    Parcel::Reply(Reply { id: ID, outcome: Err(Failure { kind, leader, retry_after }) })
}

fn hint(kind: HintKind) -> Parcel {
    Parcel::Hint(Hint { shard: ShardId(3), from: NodeId(2), kind })
}

/// All kinds of failures.
fn kinds() -> [FailureKind; 11] {
    [
        FailureKind::NotProposed,
        FailureKind::NoLeader,
        FailureKind::DeadlineExceeded,
        FailureKind::OutcomeUnknown,
        FailureKind::Overloaded,
        FailureKind::ShuttingDown,
        FailureKind::Damaged,
        FailureKind::TransferFailed,
        FailureKind::Refused(kv::Refusal::SessionExpired),
        FailureKind::DiskFull { free: 5, needed: u64::MAX },
        FailureKind::QuorumDiskFull,
    ]
}

/// The calls and replies of the etcd keyspace that cross a link.
fn etcd_parcels() -> impl Iterator<Item = Parcel> {
    use distribkv_state::mvcc::{Answer, Command, LeaseId, Refusal};

    use crate::route::etcd::{self, LeaseTime, Question};
    let lease = LeaseId(-7);
    let questions = [
        Question::ReadIndex,
        Question::KeepAlive(lease),
        Question::TimeToLive(lease),
        Question::Leases,
        Question::KeepHistory(Revision(3)),
    ];
    let change = etcd::Request::Change(Command::Grant { lease, ttl: 5 });
    let requests = questions.into_iter().map(etcd::Request::Leader).chain([change]);
    let bodies = [
        etcd::Body::Changed { index: Index(4), outcome: Ok(Answer::Done) },
        etcd::Body::Changed { index: Index(4), outcome: Err(Refusal::LeaseExists) },
        etcd::Body::ReadIndex(Index(9)),
        etcd::Body::Lease(None),
        etcd::Body::Leases(vec![lease]),
        etcd::Body::Lease(Some(LeaseTime { granted: 5, remaining: 3 })),
    ];
    let calls = requests.map(|request| Parcel::Call(call(Request::Ordered(Box::new(request)))));
    calls.chain(bodies.map(|body| answered(Body::Ordered(Box::new(body)))))
}

/// One parcel of each kind and detail.
fn parcels() -> Vec<Parcel> {
    let order = Some(Order { stream: 11, epoch: 2, position: 0 });
    let mut parcels = vec![
        heartbeat(),
        Parcel::Call(call(put())),
        Parcel::Call(Call { order, ..call(put()) }),
        Parcel::Call(call(get(Consistency::Linearizable))),
        Parcel::Call(Call { term: None, ..call(get(Consistency::Stale)) }),
        Parcel::Call(call(Request::Transfer { to: Some(NodeId(3)) })),
        Parcel::Call(call(Request::Transfer { to: None })),
        answered(Body::Query(kv::QueryAnswer::Get(None))),
        answered(Body::Command(kv::Answer::SessionClosed)),
        answered(Body::Transferred { leader: NodeId(3) }),
        answered(Body::Members(GroupReport {
            settled: 1,
            ready: vec![NodeId(2)],
            votes: Some(Votes { voters: vec![NodeId(3)], fit: vec![NodeId(4)] }),
        })),
        Parcel::Reply(Reply { id: ID, outcome: Err(Failure::of(FailureKind::NoLeader)) }),
        Parcel::TableAsk(TableAsk {
            shard: ShardId(1),
            node: NodeId(2),
            core: CoreId(3),
            number: 4,
            generation: 5,
            index_min: Index(77),
            offset: 4096,
        }),
        Parcel::Digests(DigestReport { shard: ShardId(1), node: NodeId(2), digests: Vec::new() }),
        Parcel::Digests(DigestReport {
            shard: ShardId(1),
            node: NodeId(2),
            digests: vec![Digest { index: Index(3), digest: 4 }; DIGESTS_MAX],
        }),
        sign(false),
        sign(true),
        hearsay(),
        Parcel::ApplyLag(super::parcel::ApplyLag {
            shard: ShardId(3),
            from: NodeId(2),
            lag: Duration::from_millis(250),
        }),
        Parcel::LeaseTimes(super::parcel::LeaseTimes {
            shard: ShardId(8),
            from: NodeId(2),
            term: Term(3),
            remaining: vec![(distribkv_state::mvcc::LeaseId(-4), Duration::from_micros(5)); 2],
        }),
        Parcel::Rebuild(Rebuild { shard: ShardId(1), from: NodeId(2), index: Index(3), digest: 4 }),
        Parcel::TablePart(TablePart {
            shard: ShardId(1),
            core: CoreId(3),
            number: 4,
            named: TableName {
                generation: 5,
                index: Index(6),
                term: Term(7),
                bytes: 8192,
                footer_checksum: u64::MAX,
            },
            offset: 4096,
            data: Bytes::new(),
        }),
    ];
    parcels.extend(kinds().map(failed));
    parcels.extend(etcd_parcels());
    parcels.extend(super::export::tests::parcels().chain(super::wait::tests::parcels()));
    parcels.extend(hints().into_iter().chain(finalized_parcels()));
    parcels
}

fn heartbeat() -> Parcel {
    let body = raft::Body::Heartbeat { commit: Index(3), commit_term: Term(2), round: 77 };
    let message = raft::Message {
        from: NodeId(1),
        to: NodeId(2),
        term: Term(5),
        voice: raft::QuorumStatus::Whole,
        envelope: <_>::default(),
        body,
    };
    Parcel::Raft { shard: ShardId(6), message }
}

/// The calls and replies that only a finalized node sends.
fn finalized_parcels() -> impl Iterator<Item = Parcel> {
    let Request::Command(kv::Command::Write { id, write }) = put() else { panic!("it is a write") };
    let writes = kv::Writes::from_iter([write.clone(), write]);
    let command = kv::Command::Batch { id, writes: writes.clone() };
    let get = kv::Query::Get { key: "k".into() };
    let query = kv::Query::Batch(kv::Reads([get.clone(), kv::Query::Txn(kv::ReadTxn::default())].into()));
    let mut state = kv::KvState::new(kv::Config::new(ShardId(5), kv::Limits::DEFAULT));
    let unstamped = kv::Command::Batch { id: None, writes };
    let written = state.apply(Index(1), &unstamped, &kv::Base::default()).expect("it needs no session");
    let (_, read) = state.query(&query, &kv::Base::default()).expect("it is small");
    let requests = [
        Request::Command(command),
        Request::Query { query, consistency: Consistency::Linearizable },
        Request::Witnessed(Witnessed::Term),
        Request::Witnessed(Witnessed::Read(Term(8), get)),
    ];
    let replies = [Body::Command(written.answer), Body::Query(read)].map(answered);
    requests.into_iter().map(call).map(Parcel::Call).chain(replies)
}

fn hints() -> Vec<Parcel> {
    vec![
        hint(HintKind::Sleep { round: Round { term: Term(3), number: 4 }, commit: Index(5) }),
        hint(HintKind::Asleep(Round { term: Term(3), number: 4 })),
        hint(HintKind::Wake { silence: Duration::from_millis(350) }),
        hint(HintKind::DeferCommits),
        hint(HintKind::Finalized(Level::SHARD_BATCHES)),
        hint(HintKind::Finalized(Level::LATEST)),
        hint(HintKind::Ping(3)),
        hint(HintKind::Pong(3)),
        hint(HintKind::AnnounceCommits),
        hint(HintKind::Alive { incarnation: 6 }),
    ]
}

fn encoded(parcel: &Parcel) -> Vec<u8> {
    let mut bytes = Vec::new();
    parcel.encode(&mut bytes);
    bytes
}

fn decoded(bytes: &[u8]) -> Result<Parcel, DecodeError> {
    Parcel::decode(Bytes::copy_from_slice(bytes))
}

#[test]
fn every_kind_round_trips() {
    for parcel in parcels() {
        assert_eq!(decoded(&encoded(&parcel)).as_ref(), Ok(&parcel));
    }
}

#[test]
fn truncated_and_overlong_parcels_are_rejected() {
    for parcel in parcels() {
        let bytes = encoded(&parcel);
        for len in 0..bytes.len() {
            let cut = decoded(&bytes[..len]);
            assert!(cut.is_err(), "{parcel:?} of {} bytes, truncated to {len}: {cut:?}", bytes.len());
        }
        let long = decoded(&[&bytes[..], &[0]].concat());
        assert!(long.as_ref().is_err(), "{parcel:?} and one more byte: {long:?}");
        assert!(long.is_err_and(|error| !error.to_string().is_empty()), "every error has a message");
    }
}

#[test]
fn table_parts_are_whole_blocks_of_limited_size() {
    let Some(Parcel::TablePart(part)) = parcels().into_iter().find(|of| matches!(of, Parcel::TablePart(_)))
    else {
        panic!("the list has every kind");
    };
    for (bytes, fits) in [(4096, true), (4097, false), (PART_BYTES_MAX, true), (PART_BYTES_MAX + 4096, false)]
    {
        let parcel = Parcel::TablePart(TablePart { data: vec![7; bytes].into(), ..part.clone() });
        assert_eq!(decoded(&encoded(&parcel)).is_ok_and(|back| back == parcel), fits, "{bytes} bytes");
    }
}

#[test]
fn changed_bytes_are_rejected_or_preserved() {
    for parcel in parcels() {
        let bytes = encoded(&parcel);
        for at in 0..bytes.len() {
            for value in [0, 1, 2, 9, 0x7f, 0xff] {
                let mut changed = bytes.clone();
                changed[at] = value;
                let Ok(other) = decoded(&changed) else { continue };
                assert_eq!(encoded(&other), changed, "{parcel:?}: byte {at} is {value}");
            }
        }
    }
}

#[test]
fn format_matches_the_documentation() {
    let id = [3, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 7, 0, 0, 0, 3, 1, 0, 0, 0, 0, 0, 0];
    let order = Some(Order { stream: 11, epoch: 2, position: 1 });
    let bytes = encoded(&Parcel::Call(Call { order, ..call(Request::Transfer { to: None }) }));
    assert_eq!((bytes[0], &bytes[1..ID_END]), (2, &id[..]));
    let remaining = [0x60, 0xE3, 0x16, 0, 0, 0, 0, 0];
    let head = [&[5, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0][..], &remaining[..], &[1][..]].concat();
    assert_eq!(bytes[ID_END..ID_END + 21], head);
    let order = [11, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(bytes[ID_END + 21..ID_END + 45], order);
    assert_eq!(bytes[ID_END + 45..], [3, 0, 0, 0, 0]);

    let bytes = encoded(&failed(FailureKind::Overloaded));
    assert_eq!((bytes[0], &bytes[1..ID_END]), (3, &id[..]));
    assert_eq!(bytes[ID_END..], [1, 5, 2, 0, 0, 0, 0x88, 0x13, 0, 0, 0, 0, 0, 0]);
}

#[test]
fn unknown_values_are_reported_with_their_field() {
    let unknown = |field, value| Err(DecodeError::Unknown { field, value });
    assert_eq!(decoded(&[]), Err(DecodeError::Short));
    assert_eq!(decoded(&[8]), unknown("kind", 8));
    let reply = encoded(&failed(FailureKind::NoLeader));
    let query = encoded(&Parcel::Call(call(get(Consistency::Stale))));
    let body = encoded(&answered(Body::Transferred { leader: NodeId(3) }));
    let (outcome_at, order_at, body_at) = (ID_END, ID_END + 20, ID_END + 25);
    let changes = [
        (&reply, outcome_at, "outcome"),
        (&reply, outcome_at + 1, "failure"),
        (&query, order_at, "order"),
        (&query, order_at + 1, "request"),
        (&query, order_at + 2, "consistency"),
        (&body, body_at, "body"),
    ];
    for (bytes, at, field) in changes {
        let mut bytes = bytes.clone();
        bytes[at] = 200;
        assert_eq!(decoded(&bytes), unknown(field, 200));
    }
}

#[test]
fn overlong_durations_are_clamped() {
    let whole = Parcel::Call(Call { remaining: Duration::MAX, ..call(get(Consistency::Stale)) });
    let Ok(Parcel::Call(back)) = decoded(&encoded(&whole)) else { panic!("a call was encoded") };
    assert_eq!(back.remaining, Duration::from_micros(u64::MAX));
}

#[test]
fn data_is_not_copied() {
    let bytes = Bytes::from(encoded(&Parcel::Call(call(put()))));
    let whole = bytes.as_ptr_range();
    let Ok(Parcel::Call(Call { request: Request::Command(command), .. })) = Parcel::decode(bytes) else {
        panic!("a command was encoded")
    };
    let kv::Command::Write { write: kv::Write::Put { value, .. }, .. } = command else {
        panic!("it was a put")
    };
    assert!(whole.contains(&value.as_ptr()), "the value was copied");
}

#[test]
fn only_long_appends_keep_the_input_buffer() {
    for (length, is_kept) in [(100, false), (100 << 10, true)] {
        let Parcel::Raft { shard, mut message } = parcels().remove(0) else { panic!("Raft comes first") };
        let entries = vec![raft::Entry { index: Index(4), term: Term(5), data: vec![7; length].into() }];
        let (prev_index, prev_term, commit) = (Index(3), Term(2), Index(3));
        message.body = raft::Body::Append { prev_index, prev_term, commit, entries };
        let parcel = Parcel::Raft { shard, message };
        let input = Bytes::from(encoded(&parcel));
        let received = Parcel::decode(input.clone());
        assert_eq!(!input.is_unique(), is_kept, "an entry of {length} bytes");
        assert_eq!(received, Ok(parcel));
    }
}

#[test]
fn reports_round_trip_up_to_their_limit() {
    use super::parcel::{Report, SUMMARY_BYTES_MAX};
    for length in [0, 1, SUMMARY_BYTES_MAX, SUMMARY_BYTES_MAX + 1] {
        let summary = (length > 0).then(|| vec![b' '; length].into());
        let parcel = Parcel::Report(Report { from: NodeId(1), core: CoreId(2), number: 3, summary });
        let mut encoded = Vec::new();
        parcel.encode(&mut encoded);
        assert!((0..17).all(|end| Parcel::decode(encoded[..end].to_vec().into()).is_err()));
        assert_eq!(Parcel::decode(encoded.into()).ok(), (length <= SUMMARY_BYTES_MAX).then_some(parcel));
    }
}
