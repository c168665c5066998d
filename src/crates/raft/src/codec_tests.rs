//! Tests of the message codec: every message kind, and invalid input.

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};

use crate::codec::DecodeError;
use crate::message::{AppendOutcome, Ballot, Body, Campaign, Entry, Message, QuorumStatus, Willingness};
use crate::{Configuration, Envelope, Member, ReplicaId, Stamp};

fn entry(index: u64, term: u64, data: &'static str) -> Entry {
    Entry { index: Index(index), term: Term(term), data: Bytes::from_static(data.as_bytes()) }
}

/// One body of each kind and detail.
fn bodies() -> Vec<Body> {
    let (last_index, last_term) = (Index(7), Term(3));
    let (prev_index, prev_term, commit) = (Index(4), Term(2), Index(3));
    let rejected = AppendOutcome::Rejected {
        prev_index,
        conflict_index: Index(3),
        conflict_term: Term(1),
        conflict_first: Index(2),
    };
    let accepted = AppendOutcome::Accepted { matched: Index(9) };
    let entries = vec![entry(5, 2, ""), entry(6, 3, "some data")];
    let (willing, draining) = (Willingness::Willing, Willingness::Draining);
    let (short, full) = (Willingness::Short, Willingness::Full);
    let member = |node, id, is_voter| Member { node: NodeId(node), replica: ReplicaId(id), is_voter };
    let (verified, durable) = (Index(5), Index(4));
    vec![
        Body::PreVote { last_index, last_term },
        Body::PreVoteReply { asked: Term(3), ballot: Ballot::Granted },
        Body::PreVoteReply { asked: Term(3), ballot: Ballot::Refused },
        Body::Vote { last_index, last_term, cause: Campaign::Timeout },
        Body::Vote { last_index, last_term, cause: Campaign::Transfer },
        Body::VoteReply { ballot: Ballot::Granted },
        Body::VoteReply { ballot: Ballot::Refused },
        Body::Append { prev_index, prev_term, commit, entries },
        Body::Append { prev_index, prev_term, commit, entries: Vec::new() },
        Body::AppendReply { outcome: accepted, willing },
        Body::AppendReply { outcome: accepted, willing: draining },
        Body::AppendReply { outcome: accepted, willing: short },
        Body::AppendReply { outcome: rejected, willing },
        Body::AppendReply { outcome: rejected, willing: draining },
        Body::Heartbeat { commit, commit_term: Term(2), round: 77 },
        Body::HeartbeatReply { round: 77, verified, durable, willing },
        Body::HeartbeatReply { round: 77, verified, durable, willing: draining },
        Body::HeartbeatReply { round: 77, verified, durable, willing: full },
        Body::TimeoutNow,
        Body::Outdated,
        Body::Snapshot { index: Index(9), term: Term(3) },
        Body::TermAsk { request: 88 },
        Body::TermTold { request: 88 },
        Body::EntriesAsk { commit: Index(3), term_ends: vec![(Index(4), Term(1)), (Index(9), Term(2))] },
        Body::EntriesReply(Box::new(crate::CopiedEntries {
            prev_index: Index(4),
            prev_term: Term(1),
            commit: Index(3),
            end_index: Index(9),
            end_term: Term(6),
            entries: vec![Entry { index: Index(5), term: Term(2), data: Bytes::from_static(b"data") }],
        })),
        Body::Configuration(Box::new(Configuration {
            stamp: Stamp { term: Term(4), version: 6 },
            revision: 9,
            members: vec![member(1, 0, true), member(7, u64::MAX, false)],
        })),
        Body::Replaced { gone: ReplicaId(77) },
    ]
}

fn encoded(body: Body) -> Vec<u8> {
    let mut bytes = Vec::new();
    let (voice, envelope) = (QuorumStatus::Damaged, Envelope::default());
    Message { from: NodeId(1), to: NodeId(2), term: Term(5), voice, envelope, body }.encode(&mut bytes);
    bytes
}

#[test]
fn every_kind_round_trips() {
    for body in bodies() {
        let bytes = encoded(body.clone());
        let message = Message::decode(Bytes::from(bytes.clone())).expect("an encoded message can be decoded");
        assert_eq!(message.body, body);
        assert_eq!((message.from, message.to, message.term), (NodeId(1), NodeId(2), Term(5)));
        assert_eq!(message.voice, QuorumStatus::Damaged);
        assert_eq!(encoded(message.body), bytes, "{body:?} has one encoding");
    }
}

#[test]
fn truncated_and_overlong_messages_are_rejected() {
    for body in bodies() {
        let bytes = encoded(body.clone());
        for len in 0..bytes.len() {
            let cut = Message::decode(Bytes::copy_from_slice(&bytes[..len]));
            assert_eq!(
                cut,
                Err(DecodeError::TooShort),
                "{body:?} of {} bytes, truncated to {len}",
                bytes.len()
            );
        }
        let long = [&bytes[..], &[0]].concat();
        assert_eq!(
            Message::decode(Bytes::from(long)),
            Err(DecodeError::TooLong),
            "{body:?} and one more byte"
        );
    }
}

#[test]
fn changed_bytes_are_rejected_or_preserved() {
    for body in bodies() {
        let bytes = encoded(body);
        for at in 0..bytes.len() {
            for value in [0, 1, 2, 0x7f, 0xff] {
                let mut changed = bytes.clone();
                changed[at] = value;
                let Ok(message) = Message::decode(Bytes::from(changed.clone())) else { continue };
                let mut again = Vec::new();
                message.encode(&mut again);
                assert_eq!(again, changed, "byte {at} is {value}");
            }
        }
    }
}

#[test]
fn format_matches_the_documentation() {
    let bytes = encoded(Body::Append {
        prev_index: Index(4),
        prev_term: Term(2),
        commit: Index(3),
        entries: vec![entry(5, 3, "ab")],
    });
    let head = [5, 0, 1, 0, 1, 0, 0, 0, 2, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(bytes[..20], head);
    assert_eq!(bytes[44..], [1, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, b'a', b'b']);
}

#[test]
fn an_envelope_follows_the_term_unless_it_is_empty() {
    let (plain, mut bytes) = (encoded(Body::Outdated), Vec::new());
    let envelope =
        Envelope { from: ReplicaId(1), to: ReplicaId(2), stamp: Stamp { term: Term(3), version: 4 } };
    let message = Message { envelope, ..Message::decode(plain.clone().into()).expect("it is valid") };
    message.encode(&mut bytes);
    assert_eq!((bytes[3], &bytes[20..]), (1, &[1, 2, 3, 4].map(u64::to_le_bytes).concat()[..]));
    assert_eq!(Message::decode(bytes.clone().into()), Ok(message));
    bytes[20..].fill(0);
    assert_eq!(Message::decode(bytes.into()), Err(DecodeError::ReservedSet));
}

#[test]
fn entry_count_is_checked_against_the_input() {
    let (prev_index, prev_term, commit) = (Index(4), Term(2), Index(3));
    let mut bytes = encoded(Body::Append { prev_index, prev_term, commit, entries: Vec::new() });
    bytes[44..48].copy_from_slice(&1000u32.to_le_bytes());
    assert_eq!(Message::decode(Bytes::from(bytes.clone())), Err(DecodeError::TooShort));
    bytes[44..48].copy_from_slice(&u32::MAX.to_le_bytes());
    assert_eq!(Message::decode(Bytes::from(bytes)), Err(DecodeError::OverLimit));
}

#[test]
fn overflowing_indexes_are_rejected() {
    let mut bytes = encoded(Body::Append {
        prev_index: Index(4),
        prev_term: Term(2),
        commit: Index(3),
        entries: vec![entry(5, 3, "")],
    });
    bytes[20..28].copy_from_slice(&u64::MAX.to_le_bytes());
    assert_eq!(Message::decode(Bytes::from(bytes)), Err(DecodeError::OverLimit));
}

#[test]
fn data_is_not_copied() {
    let body = Body::Append {
        prev_index: Index(4),
        prev_term: Term(2),
        commit: Index(3),
        entries: vec![entry(5, 3, "some data")],
    };
    let bytes = Bytes::from(encoded(body));
    let end = bytes.as_ptr_range().end;
    let message = Message::decode(bytes.clone()).expect("an encoded message can be decoded");
    let Body::Append { entries, .. } = message.body else { panic!("an append was encoded") };
    assert_eq!(entries[0].data.as_ptr_range().end, end);
}
