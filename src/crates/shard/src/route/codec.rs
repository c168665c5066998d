//! The wire format of parcels: little-endian, with fixed widths.
//!
//! ```text
//! parcel   kind u8                 1 raft, 2 call, 3 reply, 4 table ask, 5 table part, 6 digests, 7 rebuild,
//!                                  32 report, 33 lease times, 34 apply lag, 35 catalog of members: JSON…,
//!                                  36 hint: see `hint`, 37 sign and 38 hearsay: see `sign`
//!                                  40 export: see `export`, 41 wait: see `wait`
//! raft     shard u32 | message…                                     in the format of raft's codec
//! call     id | shard u32 | term u64 (0: none) | remaining_us u64
//!          | ordered u8 (0, 1) [ stream u64 | epoch u64 | position u64 ]
//!          | request u8  1 query: consistency u8 (0 linearizable, 1 stale) | query…
//!                        2 command: command…
//!                        3 transfer: to u32 (0: the best follower)
//!                        4 change of the etcd keyspace: command…
//!                        5 read index   6 keep alive: lease i64   7 time to live: lease i64   8 leases
//!                        9 keep history: revision u64   10 members
//!                        11 term of a witness   12 witnessed read: term u64 | query…
//!                        13 (level 3) log: see `log`
//! reply    id | outcome u8
//!            0 answered: node u32 | shard u32 | term u64 | revision u64
//!                | body u8  1 query answer…  2 command answer…  3 transferred: leader u32
//!                           4 changed: index u64 | outcome…  5 read index: index u64
//!                           6 no such lease  7 lease: granted u64 | remaining u64
//!                           8 leases: count u64 | lease i64…
//!                           9 members: settled u64 | count u64 | ready node u32…
//!                           10 (level 3): as 9 | count u32 | voter u32… | count u32 | fit node u32…
//!                           11 (level 3) log: see `log`
//!            1 failed: kind u8 | leader u32 (0: unknown) | retry_after_us u64 (0: unknown)
//!                | refusal… (only kind 9) | free u64 | needed u64 (only kind 10)
//! ask      shard u32 | node u32 | core u32 | number u64 | generation u64 | index_min u64 | offset u64
//! part     shard u32 | core u32 | number u64 | name | offset u64 | whole blocks of 4096 bytes…
//! name     generation u64 | index u64 | term u64 | bytes u64 | footer checksum u64
//! digests  shard u32 | node u32 | count u8 | count × { index u64 | digest u64 }
//! rebuild  shard u32 | from u32 | index u64 | digest u64
//! leases   shard u32 | from u32 | term u64 | count u32 | count × { lease i64 | remaining_us u64 }
//! report   from u32 | core u32 | number u64 | JSON…                 empty in a request
//! id       node u32 | incarnation u64 | core u32 | number u64
//! ```
//!
//! The last field of a parcel extends to its end, so that values are slices of the input buffer and need no
//! copy. Lengths are checked before memory is allocated. Parcels have no checksum of their own, because the
//! link's frame has one.

use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{CoreId, Index, NodeId, Revision, ShardId, Term};
use distribkv_base::level::Level;
use distribkv_cluster::members::{Catalog, GroupReport, Votes};
use distribkv_raft as raft;
use distribkv_state::kv;
use distribkv_state::mvcc::{self, LeaseId};

use crate::route::call::{Answered, Body, Consistency, Failure, FailureKind, Request, Witnessed};
use crate::route::etcd::{self, LeaseTime, Question};
use crate::route::export::Export;
pub use crate::route::fields::DecodeError;
use distribkv_cluster::hint::{Hint, HintKind, Round};

use crate::route::fields::{Reader, put_fields, put_nodes, take_nodes};
use crate::route::log::{LogAnswer, LogRequest};
use crate::route::parcel::{
    ApplyLag, Call, CallId, DIGESTS_MAX, Digest, DigestReport, LEASE_TIMES_MAX, LeaseTimes, Order,
    PART_BLOCK_BYTES, PART_BYTES_MAX, Parcel, Rebuild, Reply, Report, SUMMARY_BYTES_MAX, TableAsk, TableName,
    TablePart,
};
use crate::route::sign::{Hearsay, Sign};
use crate::route::wait::WaitMessage;

/// A shorter Raft message is copied. A quiet group caches its entries for days, and as slices each of them
/// would keep a whole input buffer of the link, which no budget counts.
const SLICED_BYTES_MIN: usize = 64 << 10;

const RAFT: u8 = 1;
const CALL: u8 = 2;
const REPLY: u8 = 3;
const TABLE_ASK: u8 = 4;
const TABLE_PART: u8 = 5;
const DIGESTS: u8 = 6;
const REBUILD: u8 = 7;
const REPORT: u8 = 32;
const LEASE_TIMES: u8 = 33;
const APPLY_LAG: u8 = 34;
const MEMBERS: u8 = 35;
const HINT: u8 = 36;
const SIGN: u8 = 37;
const HEARSAY: u8 = 38;
const EXPORT: u8 = 40;
const WAIT: u8 = 41;

impl Parcel {
    /// Appends the encoded parcel to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Raft { shard, message } => {
                out.push(RAFT);
                out.extend_from_slice(&shard.0.to_le_bytes());
                message.encode(out);
            }
            Self::Call(call) => encode_call(call, out),
            Self::Reply(reply) => encode_reply(reply, out),
            Self::TableAsk(ask) => encode_ask(ask, out),
            Self::TablePart(part) => encode_part(part, out),
            Self::Digests(message) => encode_digests(message, out),
            Self::Rebuild(message) => encode_rebuild(message, out),
            Self::ApplyLag(ApplyLag { shard, from, lag }) => {
                out.push(APPLY_LAG);
                out.extend_from_slice(&shard.0.to_le_bytes());
                out.extend_from_slice(&from.0.to_le_bytes());
                out.extend_from_slice(&micros(*lag).to_le_bytes());
            }
            Self::LeaseTimes(times) => encode_lease_times(times, out),
            Self::Members(catalog) => {
                out.push(MEMBERS);
                out.append(&mut catalog.encode());
            }
            Self::Sign(sign) => {
                out.push(SIGN);
                sign.encode(out);
            }
            Self::Hearsay(hearsay) => {
                out.push(HEARSAY);
                hearsay.encode(out);
            }
            Self::Hint(hint) => encode_hint(hint, out),
            Self::Export(export) => {
                out.push(EXPORT);
                export.encode(out);
            }
            Self::Wait(message) => {
                out.push(WAIT);
                message.encode(out);
            }
            Self::Report(report) => encode_report(report, out),
        }
    }

    /// Decodes a parcel that fills the whole buffer.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        match reader.u8()? {
            RAFT => {
                let shard = ShardId(reader.u32()?);
                let rest = reader.into_rest();
                let rest = if rest.len() < SLICED_BYTES_MIN { Bytes::copy_from_slice(&rest) } else { rest };
                Ok(Self::Raft { shard, message: raft::Message::decode(rest)? })
            }
            CALL => Ok(Self::Call(decode_call(reader)?)),
            REPLY => Ok(Self::Reply(decode_reply(reader)?)),
            TABLE_ASK => Ok(Self::TableAsk(decode_ask(reader)?)),
            TABLE_PART => Ok(Self::TablePart(decode_part(reader)?)),
            DIGESTS => Ok(Self::Digests(decode_digests(reader)?)),
            REBUILD => Ok(Self::Rebuild(decode_rebuild(reader)?)),
            LEASE_TIMES => Ok(Self::LeaseTimes(decode_lease_times(reader)?)),
            APPLY_LAG => Ok(Self::ApplyLag(decode_apply_lag(reader)?)),
            SIGN => Ok(Self::Sign(Sign::decode(reader)?)),
            HEARSAY => Ok(Self::Hearsay(Hearsay::decode(reader)?)),
            HINT => Ok(Self::Hint(decode_hint(reader)?)),
            EXPORT => Ok(Self::Export(Export::decode(reader)?)),
            WAIT => Ok(Self::Wait(WaitMessage::decode(reader)?)),
            REPORT => Ok(Self::Report(decode_report(reader)?)),
            MEMBERS => match Catalog::decode(&reader.into_rest()) {
                Some(catalog) => Ok(Self::Members(catalog.into())),
                None => Err(unknown("catalog", MEMBERS)),
            },
            kind => Err(unknown("kind", kind)),
        }
    }
}

fn encode_ask(ask: &TableAsk, out: &mut Vec<u8>) {
    out.push(TABLE_ASK);
    for field in [ask.shard.0, ask.node.0, ask.core.0] {
        out.extend_from_slice(&field.to_le_bytes());
    }
    for field in [ask.number, ask.generation, ask.index_min.0, ask.offset] {
        out.extend_from_slice(&field.to_le_bytes());
    }
}

fn decode_ask(mut reader: Reader) -> Result<TableAsk, DecodeError> {
    let ask = TableAsk {
        shard: ShardId(reader.u32()?),
        node: NodeId(reader.u32()?),
        core: CoreId(reader.u32()?),
        number: reader.u64()?,
        generation: reader.u64()?,
        index_min: Index(reader.u64()?),
        offset: reader.u64()?,
    };
    reader.end()?;
    Ok(ask)
}

fn encode_digests(message: &DigestReport, out: &mut Vec<u8>) {
    let count = message.digests.len();
    assert!(count <= DIGESTS_MAX, "{count} digests exceed the maximum of {DIGESTS_MAX}");
    out.push(DIGESTS);
    out.extend_from_slice(&message.shard.0.to_le_bytes());
    out.extend_from_slice(&message.node.0.to_le_bytes());
    out.push(u8::try_from(count).expect("DIGESTS_MAX fits into a u8"));
    for Digest { index, digest } in &message.digests {
        out.extend_from_slice(&index.0.to_le_bytes());
        out.extend_from_slice(&digest.to_le_bytes());
    }
}

fn decode_digests(mut reader: Reader) -> Result<DigestReport, DecodeError> {
    let shard = ShardId(reader.u32()?);
    let node = NodeId(reader.u32()?);
    let count = reader.u8()?;
    if usize::from(count) > DIGESTS_MAX {
        return Err(unknown("count of digests", count));
    }
    let mut digests = Vec::with_capacity(usize::from(count));
    for _ in 0..count {
        let index = Index(reader.u64()?);
        let digest = reader.u64()?;
        digests.push(Digest { index, digest });
    }
    reader.end()?;
    Ok(DigestReport { shard, node, digests })
}

fn encode_rebuild(message: &Rebuild, out: &mut Vec<u8>) {
    out.push(REBUILD);
    out.extend_from_slice(&message.shard.0.to_le_bytes());
    out.extend_from_slice(&message.from.0.to_le_bytes());
    out.extend_from_slice(&message.index.0.to_le_bytes());
    out.extend_from_slice(&message.digest.to_le_bytes());
}

fn decode_rebuild(mut reader: Reader) -> Result<Rebuild, DecodeError> {
    let message = Rebuild {
        shard: ShardId(reader.u32()?),
        from: NodeId(reader.u32()?),
        index: Index(reader.u64()?),
        digest: reader.u64()?,
    };
    reader.end()?;
    Ok(message)
}

fn encode_lease_times(times: &LeaseTimes, out: &mut Vec<u8>) {
    let count = u32::try_from(times.remaining.len()).expect("at most LEASE_TIMES_MAX");
    out.push(LEASE_TIMES);
    out.extend_from_slice(&times.shard.0.to_le_bytes());
    out.extend_from_slice(&times.from.0.to_le_bytes());
    out.extend_from_slice(&times.term.0.to_le_bytes());
    out.extend_from_slice(&count.to_le_bytes());
    for (lease, remaining) in &times.remaining {
        out.extend_from_slice(&lease.0.to_le_bytes());
        out.extend_from_slice(&micros(*remaining).to_le_bytes());
    }
}

fn decode_lease_times(mut reader: Reader) -> Result<LeaseTimes, DecodeError> {
    let shard = ShardId(reader.u32()?);
    let from = NodeId(reader.u32()?);
    let term = Term(reader.u64()?);
    let count = reader.u32()?;
    if count as usize > LEASE_TIMES_MAX {
        return Err(DecodeError::Unknown { field: "count of leases", value: count.into() });
    }
    let mut remaining = Vec::new();
    for _ in 0..count {
        let lease = LeaseId(reader.u64()?.cast_signed());
        remaining.push((lease, Duration::from_micros(reader.u64()?)));
    }
    reader.end()?;
    Ok(LeaseTimes { shard, from, term, remaining })
}

fn decode_apply_lag(mut reader: Reader) -> Result<ApplyLag, DecodeError> {
    let shard = ShardId(reader.u32()?);
    let from = NodeId(reader.u32()?);
    let lag = Duration::from_micros(reader.u64()?);
    reader.end()?;
    Ok(ApplyLag { shard, from, lag })
}

fn encode_hint(hint: &Hint, out: &mut Vec<u8>) {
    let (kind, fields): (u8, &[u64]) = match hint.kind {
        HintKind::Sleep { round, commit } => (1, &[round.term.0, round.number, commit.0]),
        HintKind::Asleep(round) => (2, &[round.term.0, round.number]),
        HintKind::Wake { silence } => (3, &[micros(silence)]),
        HintKind::DeferCommits => (4, &[]),
        HintKind::AnnounceCommits => (5, &[]),
        HintKind::Finalized(Level::SHARD_BATCHES) => (7, &[]),
        HintKind::Finalized(level) => (8, &[level.number().into()]),
        HintKind::Ping(number) => (9, &[number]),
        HintKind::Pong(number) => (10, &[number]),
        HintKind::Alive { incarnation } => (6, &[incarnation]),
    };
    out.push(HINT);
    out.extend_from_slice(&hint.shard.0.to_le_bytes());
    out.extend_from_slice(&hint.from.0.to_le_bytes());
    out.push(kind);
    for field in fields {
        out.extend_from_slice(&field.to_le_bytes());
    }
}

fn decode_hint(mut reader: Reader) -> Result<Hint, DecodeError> {
    let shard = ShardId(reader.u32()?);
    let from = NodeId(reader.u32()?);
    let round = |reader: &mut Reader| -> Result<Round, DecodeError> {
        Ok(Round { term: Term(reader.u64()?), number: reader.u64()? })
    };
    let kind = match reader.u8()? {
        1 => HintKind::Sleep { round: round(&mut reader)?, commit: Index(reader.u64()?) },
        2 => HintKind::Asleep(round(&mut reader)?),
        3 => HintKind::Wake { silence: Duration::from_micros(reader.u64()?) },
        4 => HintKind::DeferCommits,
        5 => HintKind::AnnounceCommits,
        6 => HintKind::Alive { incarnation: reader.u64()? },
        7 => HintKind::Finalized(Level::SHARD_BATCHES),
        8 => {
            let number = u8::try_from(reader.u64()?).unwrap_or(u8::MAX);
            let level = Level::new(number).filter(|level| *level > Level::SHARD_BATCHES);
            HintKind::Finalized(level.ok_or_else(|| unknown("level of finalization", number))?)
        }
        9 => HintKind::Ping(reader.u64()?),
        10 => HintKind::Pong(reader.u64()?),
        kind => return Err(unknown("kind of hint", kind)),
    };
    reader.end()?;
    Ok(Hint { shard, from, kind })
}

fn encode_report(report: &Report, out: &mut Vec<u8>) {
    out.push(REPORT);
    out.extend_from_slice(&report.from.0.to_le_bytes());
    out.extend_from_slice(&report.core.0.to_le_bytes());
    out.extend_from_slice(&report.number.to_le_bytes());
    out.extend_from_slice(report.summary.as_deref().unwrap_or_default());
}

fn decode_report(mut reader: Reader) -> Result<Report, DecodeError> {
    let from = NodeId(reader.u32()?);
    let core = CoreId(reader.u32()?);
    let number = reader.u64()?;
    let bytes = reader.into_rest();
    if bytes.len() > SUMMARY_BYTES_MAX {
        return Err(DecodeError::Long { bytes: bytes.len() - SUMMARY_BYTES_MAX });
    }
    Ok(Report { from, core, number, summary: Some(bytes).filter(|json| !json.is_empty()) })
}

fn encode_part(part: &TablePart, out: &mut Vec<u8>) {
    let TableName { generation, index, term, bytes, footer_checksum } = part.named;
    out.push(TABLE_PART);
    out.extend_from_slice(&part.shard.0.to_le_bytes());
    out.extend_from_slice(&part.core.0.to_le_bytes());
    for field in [part.number, generation, index.0, term.0, bytes, footer_checksum, part.offset] {
        out.extend_from_slice(&field.to_le_bytes());
    }
    out.extend_from_slice(&part.data);
}

fn decode_part(mut reader: Reader) -> Result<TablePart, DecodeError> {
    let shard = ShardId(reader.u32()?);
    let core = CoreId(reader.u32()?);
    let number = reader.u64()?;
    let named = TableName {
        generation: reader.u64()?,
        index: Index(reader.u64()?),
        term: Term(reader.u64()?),
        bytes: reader.u64()?,
        footer_checksum: reader.u64()?,
    };
    let offset = reader.u64()?;
    let bytes = reader.into_rest();
    if bytes.len() > PART_BYTES_MAX || !bytes.len().is_multiple_of(PART_BLOCK_BYTES) {
        return Err(DecodeError::Unknown { field: "length of a part", value: bytes.len() as u64 });
    }
    Ok(TablePart { shard, core, number, named, offset, data: bytes })
}

fn encode_call(call: &Call, out: &mut Vec<u8>) {
    out.push(CALL);
    encode_id(&call.id, out);
    out.extend_from_slice(&call.shard.0.to_le_bytes());
    out.extend_from_slice(&call.term.map_or(0, |term| term.0).to_le_bytes());
    out.extend_from_slice(&micros(call.remaining).to_le_bytes());
    match &call.order {
        None => out.push(0),
        Some(order) => {
            out.push(1);
            out.extend_from_slice(&order.stream.to_le_bytes());
            out.extend_from_slice(&order.epoch.to_le_bytes());
            out.extend_from_slice(&order.position.to_le_bytes());
        }
    }
    match &call.request {
        Request::Query { query, consistency } => {
            out.extend_from_slice(&[1, u8::from(*consistency == Consistency::Stale)]);
            query.encode(out);
        }
        Request::Command(command) => {
            out.push(2);
            command.encode(out);
        }
        Request::Transfer { to } => {
            out.push(3);
            out.extend_from_slice(&node_or_zero(*to).to_le_bytes());
        }
        Request::Ordered(request) => encode_etcd_request(request, out),
        Request::Members => out.push(10),
        Request::Log(request) => {
            out.push(13);
            request.encode(out);
        }
        Request::Witnessed(Witnessed::Term) => out.push(11),
        Request::Witnessed(Witnessed::Read(term, query)) => {
            out.push(12);
            out.extend_from_slice(&term.0.to_le_bytes());
            query.encode(out);
        }
    }
}

fn decode_call(mut reader: Reader) -> Result<Call, DecodeError> {
    let id = decode_id(&mut reader)?;
    let shard = ShardId(reader.u32()?);
    let term = Some(reader.u64()?).filter(|term| *term != 0).map(Term);
    let remaining = Duration::from_micros(reader.u64()?);
    let order = match reader.u8()? {
        0 => None,
        1 => Some(Order { stream: reader.u64()?, epoch: reader.u64()?, position: reader.u64()? }),
        other => return Err(unknown("order", other)),
    };
    let request = match reader.u8()? {
        1 => {
            let consistency = match reader.u8()? {
                0 => Consistency::Linearizable,
                1 => Consistency::Stale,
                other => return Err(unknown("consistency", other)),
            };
            Request::Query { query: kv::Query::decode(reader.into_rest())?, consistency }
        }
        2 => Request::Command(kv::Command::decode(reader.into_rest())?),
        3 => {
            let to = some_node(reader.u32()?);
            reader.end()?;
            Request::Transfer { to }
        }
        10 => reader.end().map(|()| Request::Members)?,
        11 => reader.end().map(|()| Request::Witnessed(Witnessed::Term))?,
        12 => {
            Request::Witnessed(Witnessed::Read(Term(reader.u64()?), kv::Query::decode(reader.into_rest())?))
        }
        13 => Request::Log(LogRequest::decode(reader)?),
        kind => Request::Ordered(Box::new(decode_etcd_request(kind, reader)?)),
    };
    Ok(Call { id, shard, term, remaining, order, request })
}

fn encode_reply(reply: &Reply, out: &mut Vec<u8>) {
    out.push(REPLY);
    encode_id(&reply.id, out);
    match &reply.outcome {
        Ok(answered) => {
            out.push(0);
            out.extend_from_slice(&answered.node.0.to_le_bytes());
            out.extend_from_slice(&answered.shard.0.to_le_bytes());
            out.extend_from_slice(&answered.term.0.to_le_bytes());
            out.extend_from_slice(&answered.revision.0.to_le_bytes());
            encode_body(&answered.body, out);
        }
        Err(failure) => {
            out.extend_from_slice(&[1, failure_code(failure.kind)]);
            out.extend_from_slice(&node_or_zero(failure.leader).to_le_bytes());
            out.extend_from_slice(&failure.retry_after.map_or(0, micros).to_le_bytes());
            if let FailureKind::Refused(refusal) = failure.kind {
                refusal.encode(out);
            }
            if let FailureKind::DiskFull { free, needed } = failure.kind {
                out.extend_from_slice(&free.to_le_bytes());
                out.extend_from_slice(&needed.to_le_bytes());
            }
        }
    }
}

fn encode_body(body: &Body, out: &mut Vec<u8>) {
    match body {
        Body::Query(answer) => {
            out.push(1);
            answer.encode(out);
        }
        Body::Command(answer) => {
            out.push(2);
            answer.encode(out);
        }
        Body::Transferred { leader } => {
            out.push(3);
            out.extend_from_slice(&leader.0.to_le_bytes());
        }
        Body::Ordered(body) => encode_etcd_body(body, out),
        Body::Log(answer) => {
            out.push(11);
            answer.encode(out);
        }
        Body::Members(GroupReport { settled, ready, votes }) => {
            put_fields(9 + u8::from(votes.is_some()), &[*settled, ready.len() as u64], out);
            out.extend(ready.iter().flat_map(|node| node.0.to_le_bytes()));
            for nodes in votes.iter().flat_map(|votes| [&votes.voters, &votes.fit]) {
                put_nodes(nodes, out);
            }
        }
    }
}

fn decode_reply(mut reader: Reader) -> Result<Reply, DecodeError> {
    let id = decode_id(&mut reader)?;
    let outcome = match reader.u8()? {
        0 => Ok(Answered {
            node: NodeId(reader.u32()?),
            shard: ShardId(reader.u32()?),
            term: Term(reader.u64()?),
            revision: Revision(reader.u64()?),
            body: decode_body(reader)?,
        }),
        1 => Err(decode_failure(reader)?),
        other => return Err(unknown("outcome", other)),
    };
    Ok(Reply { id, outcome })
}

fn decode_body(mut reader: Reader) -> Result<Body, DecodeError> {
    match reader.u8()? {
        1 => Ok(Body::Query(kv::QueryAnswer::decode(reader.into_rest())?)),
        2 => Ok(Body::Command(kv::Answer::decode(reader.into_rest())?)),
        3 => {
            let leader = NodeId(reader.u32()?);
            reader.end()?;
            Ok(Body::Transferred { leader })
        }
        kind @ (9 | 10) => {
            let settled = reader.u64()?;
            let ready = (0..reader.u64()?).map(|_| reader.u32().map(NodeId)).collect::<Result<_, _>>()?;
            let votes = match kind {
                9 => None,
                _ => Some(Votes { voters: take_nodes(&mut reader)?, fit: take_nodes(&mut reader)? }),
            };
            reader.end().map(|()| Body::Members(GroupReport { settled, ready, votes }))
        }
        11 => Ok(Body::Log(LogAnswer::decode(reader)?)),
        kind => Ok(Body::Ordered(Box::new(decode_etcd_body(kind, reader)?))),
    }
}

fn encode_etcd_request(request: &etcd::Request, out: &mut Vec<u8>) {
    match request {
        etcd::Request::Change(command) => {
            out.push(4);
            command.encode(out);
        }
        etcd::Request::Leader(Question::ReadIndex) => out.push(5),
        etcd::Request::Leader(Question::KeepAlive(id)) => put_fields(6, &[id.0.cast_unsigned()], out),
        etcd::Request::Leader(Question::TimeToLive(id)) => put_fields(7, &[id.0.cast_unsigned()], out),
        etcd::Request::Leader(Question::Leases) => out.push(8),
        etcd::Request::Leader(Question::KeepHistory(revision)) => put_fields(9, &[revision.0], out),
        etcd::Request::Read { .. } => unreachable!("a read of the etcd keyspace stays on its node"),
    }
}

fn decode_etcd_request(kind: u8, mut reader: Reader) -> Result<etcd::Request, DecodeError> {
    let question = match kind {
        4 => return Ok(etcd::Request::Change(mvcc::Command::decode(reader.into_rest())?)),
        5 => Question::ReadIndex,
        6 => Question::KeepAlive(LeaseId(reader.u64()?.cast_signed())),
        7 => Question::TimeToLive(LeaseId(reader.u64()?.cast_signed())),
        8 => Question::Leases,
        9 => Question::KeepHistory(Revision(reader.u64()?)),
        other => return Err(unknown("request", other)),
    };
    reader.end()?;
    Ok(etcd::Request::Leader(question))
}

fn encode_etcd_body(body: &etcd::Body, out: &mut Vec<u8>) {
    match body {
        etcd::Body::Changed { index, outcome } => {
            put_fields(4, &[index.0], out);
            mvcc::encode_outcome(outcome, out);
        }
        etcd::Body::ReadIndex(index) => put_fields(5, &[index.0], out),
        etcd::Body::Lease(None) => out.push(6),
        etcd::Body::Lease(Some(time)) => put_fields(7, &[time.granted, time.remaining], out),
        etcd::Body::Leases(leases) => {
            put_fields(8, &[leases.len() as u64], out);
            out.extend(leases.iter().flat_map(|lease| lease.0.to_le_bytes()));
        }
        etcd::Body::Read(_) => unreachable!("a read of the etcd keyspace stays on its node"),
    }
}

fn decode_etcd_body(kind: u8, mut reader: Reader) -> Result<etcd::Body, DecodeError> {
    let body = match kind {
        4 => {
            let index = Index(reader.u64()?);
            return Ok(etcd::Body::Changed { index, outcome: mvcc::decode_outcome(reader.into_rest())? });
        }
        5 => etcd::Body::ReadIndex(Index(reader.u64()?)),
        6 => etcd::Body::Lease(None),
        7 => {
            let granted = reader.u64()?;
            let remaining = reader.u64()?;
            etcd::Body::Lease(Some(LeaseTime { granted, remaining }))
        }
        8 => {
            let leases = (0..reader.u64()?).map(|_| reader.u64().map(|id| LeaseId(id.cast_signed())));
            etcd::Body::Leases(leases.collect::<Result<_, _>>()?)
        }
        other => return Err(unknown("body", other)),
    };
    reader.end()?;
    Ok(body)
}

const REFUSED: u8 = 9;
const DISK_FULL: u8 = 10;
const QUORUM_DISK_FULL: u8 = 11;

fn failure_code(kind: FailureKind) -> u8 {
    match kind {
        FailureKind::NotProposed => 1,
        FailureKind::NoLeader => 2,
        FailureKind::DeadlineExceeded => 3,
        FailureKind::OutcomeUnknown => 4,
        FailureKind::Overloaded => 5,
        FailureKind::ShuttingDown => 6,
        FailureKind::Damaged => 7,
        FailureKind::TransferFailed => 8,
        FailureKind::Refused(_) => REFUSED,
        FailureKind::DiskFull { .. } => DISK_FULL,
        FailureKind::QuorumDiskFull => QUORUM_DISK_FULL,
    }
}

fn decode_failure(mut reader: Reader) -> Result<Failure, DecodeError> {
    let code = reader.u8()?;
    let leader = some_node(reader.u32()?);
    let retry_after = Some(reader.u64()?).filter(|us| *us != 0).map(Duration::from_micros);
    let kind = match code {
        1 => FailureKind::NotProposed,
        2 => FailureKind::NoLeader,
        3 => FailureKind::DeadlineExceeded,
        4 => FailureKind::OutcomeUnknown,
        5 => FailureKind::Overloaded,
        6 => FailureKind::ShuttingDown,
        7 => FailureKind::Damaged,
        8 => FailureKind::TransferFailed,
        REFUSED => FailureKind::Refused(kv::Refusal::decode(reader.take(reader.remaining())?)?),
        DISK_FULL => FailureKind::DiskFull { free: reader.u64()?, needed: reader.u64()? },
        QUORUM_DISK_FULL => FailureKind::QuorumDiskFull,
        other => return Err(unknown("failure", other)),
    };
    reader.end()?;
    Ok(Failure { kind, leader, retry_after })
}

fn encode_id(id: &CallId, out: &mut Vec<u8>) {
    out.extend_from_slice(&id.node.0.to_le_bytes());
    out.extend_from_slice(&id.incarnation.to_le_bytes());
    out.extend_from_slice(&id.core.0.to_le_bytes());
    out.extend_from_slice(&id.number.to_le_bytes());
}

fn decode_id(reader: &mut Reader) -> Result<CallId, DecodeError> {
    Ok(CallId {
        node: NodeId(reader.u32()?),
        incarnation: reader.u64()?,
        core: CoreId(reader.u32()?),
        number: reader.u64()?,
    })
}

fn unknown(field: &'static str, value: u8) -> DecodeError {
    DecodeError::Unknown { field, value: u64::from(value) }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn node_or_zero(node: Option<NodeId>) -> u32 {
    node.map_or(0, |node| node.0)
}

fn some_node(number: u32) -> Option<NodeId> {
    Some(NodeId(number)).filter(|node| node.0 != 0)
}
