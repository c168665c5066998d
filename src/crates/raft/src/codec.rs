//! The wire format of a message: little-endian, with fixed widths.
//!
//! ```text
//!  0        1        2        3        4        8        12       20
//!  | kind u8| detail | status | flag u8| from   | to     | term   | envelope, if the flag is 1 | body by
//! kind
//!  |        | u8     | u8     |        | u32    | u32    | u64    |
//!
//!  envelope: from u64, to u64, term u64, version u64; omitted if all are 0
//!
//!  kind                 detail                    body
//!  1 PreVote            0                         last_index u64, last_term u64
//!  2 PreVoteReply       0 refused, 1 granted      asked u64
//!  3 Vote               0 timeout, 1 transfer     last_index u64, last_term u64
//!  4 VoteReply          0 refused, 1 granted      -
//!  5 Append             0                         prev_index u64, prev_term u64, commit u64, count u32,
//!                                                 count × { term u64, len u32, len bytes }
//!  6 accepted append    0 to 3: willingness       matched u64
//!  7 rejected append    0 to 3: willingness       prev_index u64, conflict_index u64, conflict_term u64,
//!                                                 conflict_first u64
//!  8 Heartbeat          0                         commit u64, commit_term u64, round u64
//!  9 HeartbeatReply     0 to 3: willingness       round u64, verified u64, durable u64
//! 10 TimeoutNow         0                         -
//! 11 Outdated           0                         -
//! 12 Snapshot           0                         index u64, term u64
//! 13 TermAsk            0                         request u64
//! 14 TermTold           0                         request u64
//! 15 EntriesAsk         0                         commit u64, count u32, count × { index u64, term u64 }
//! 16 EntriesReply       0                         end_index u64, end_term u64, then the body of an Append
//! 17 Configuration      0                         term u64, version u64, revision u64, count u32,
//!                                                 count × { node u32, replica u64, 0 learner or 1 voter u8 }
//! 18 Replaced           0                         gone u64
//!
//! status (a `QuorumStatus`): 0 whole, 1 damaged, 2 healing, 3 forgetful
//! willingness: 0 willing, 1 draining, 2 short, 3 full
//! ```
//!
//! An entry's index is not sent: the first entry follows `prev_index`, and the others are consecutive.
//! Messages are never stored on disk, so a crash cannot truncate one. The link that carries them adds a
//! length, a checksum and a format version.
//!
//! Invariants:
//! - Each message has exactly one encoding, and decoding restores it.
//! - Lengths are checked against the available bytes before memory is allocated.
//! - The data of decoded entries are slices of the input buffer. They are not copied, and keep the buffer
//!   alive.
//!
//! Out of scope: whether a message is valid in the Raft protocol. [`crate::Raft::step`] checks that.

use bytes::Bytes;
use distribkv_base::codec::{self, FormatError};
use distribkv_base::ids::{Index, NodeId, Term};

use crate::configuration::{Configuration, MEMBERS_MAX, Member, Membership, ReplicaId, Stamp};
use crate::message::{
    APPEND_ENTRIES_MAX, AppendOutcome, Ballot, Body, Campaign, CopiedEntries, ENTRY_BYTES_MAX, Entry,
    Envelope, Message, QuorumStatus, TERM_ENDS_MAX, Willingness,
};

/// The maximum size of a message: an append with one entry of the maximum size.
pub const MESSAGE_BYTES_MAX: usize = ENTRY_BYTES_MAX + 4096;

/// The encoded size of an entry without its data.
const ENTRY_HEADER_BYTES: usize = 12;

const PRE_VOTE: u8 = 1;
const PRE_VOTE_REPLY: u8 = 2;
const VOTE: u8 = 3;
const VOTE_REPLY: u8 = 4;
const APPEND: u8 = 5;
const APPEND_ACCEPTED: u8 = 6;
const APPEND_REJECTED: u8 = 7;
const HEARTBEAT: u8 = 8;
const HEARTBEAT_REPLY: u8 = 9;
const TIMEOUT_NOW: u8 = 10;
const OUTDATED: u8 = 11;
const SNAPSHOT: u8 = 12;
const TERM_ASK: u8 = 13;
const TERM_TOLD: u8 = 14;
const ENTRIES_ASK: u8 = 15;
const ENTRIES_REPLY: u8 = 16;
const CONFIGURATION: u8 = 17;
const REPLACED: u8 = 18;

/// Why a message cannot be decoded. The peer or the connection is faulty.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("truncated message")]
    TooShort,
    #[error("trailing bytes after the message")]
    TooLong,
    #[error("unknown message kind {0}")]
    KindUnknown(u8),
    #[error("invalid detail {0} for this message kind")]
    DetailUnknown(u8),
    #[error("unknown quorum status {0}")]
    VoiceUnknown(u8),
    #[error("reserved bytes are not zero")]
    ReservedSet,
    /// A limit is exceeded, or an index overflows.
    #[error("message exceeds a limit")]
    OverLimit,
}

impl FormatError for DecodeError {
    fn from_reader(error: codec::DecodeError) -> Self {
        if matches!(error, codec::DecodeError::Trailing { .. }) { Self::TooLong } else { Self::TooShort }
    }
}

type Reader = codec::Reader<Bytes, DecodeError>;

impl Message {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let (kind, detail) = head(&self.body);
        let has_envelope = self.envelope != Envelope::default();
        out.extend_from_slice(&[kind, detail, quorum_status_code(self.voice), has_envelope.into()]);
        out.extend_from_slice(&self.from.0.to_le_bytes());
        out.extend_from_slice(&self.to.0.to_le_bytes());
        put(out, &[self.term.0]);
        if has_envelope {
            let Envelope { from, to, stamp } = self.envelope;
            put(out, &[from.0, to.0, stamp.term.0, stamp.version]);
        }
        match &self.body {
            Body::PreVote { last_index, last_term } | Body::Vote { last_index, last_term, cause: _ } => {
                put(out, &[last_index.0, last_term.0]);
            }
            Body::PreVoteReply { asked, ballot: _ } => put(out, &[asked.0]),
            Body::VoteReply { ballot: _ } | Body::TimeoutNow | Body::Outdated => {}
            Body::Append { prev_index, prev_term, commit, entries } => {
                put(out, &[prev_index.0, prev_term.0, commit.0]);
                encode_entries(entries, out);
            }
            Body::AppendReply { outcome, willing: _ } => encode_outcome(outcome, out),
            Body::Heartbeat { commit, commit_term, round } => put(out, &[commit.0, commit_term.0, *round]),
            Body::HeartbeatReply { round, verified, durable, willing: _ } => {
                put(out, &[*round, verified.0, durable.0]);
            }
            Body::Snapshot { index, term } => put(out, &[index.0, term.0]),
            Body::TermAsk { request } | Body::TermTold { request } => put(out, &[*request]),
            Body::EntriesAsk { commit, term_ends } => {
                put(out, &[commit.0]);
                out.extend_from_slice(&length(term_ends.len()));
                for (index, term) in term_ends.iter() {
                    put(out, &[index.0, term.0]);
                }
            }
            Body::EntriesReply(copied) => {
                let CopiedEntries { prev_index, prev_term, commit, end_index, end_term, entries } = &**copied;
                put(out, &[end_index.0, end_term.0, prev_index.0, prev_term.0, commit.0]);
                encode_entries(entries, out);
            }
            Body::Configuration(configuration) => encode_configuration(configuration, out),
            Body::Replaced { gone } => put(out, &[gone.0]),
        }
    }

    /// Decodes a message that fills the whole buffer.
    ///
    /// # Errors
    /// The bytes are not a valid message.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        if bytes.len() > MESSAGE_BYTES_MAX {
            return Err(DecodeError::OverLimit);
        }
        let mut reader = Reader::new(bytes);
        let kind = reader.u8()?;
        let detail = reader.u8()?;
        let status = quorum_status_of(reader.u8()?)?;
        let has_envelope = two(reader.u8()?, false, true).map_err(|_| DecodeError::ReservedSet)?;
        let from = NodeId(reader.u32()?);
        let to = NodeId(reader.u32()?);
        let term = Term(reader.u64()?);
        let envelope = if has_envelope { decode_envelope(&mut reader)? } else { Envelope::default() };
        let body = decode_body(kind, detail, &mut reader)?;
        reader.end()?;
        Ok(Self { from, to, term, voice: status, envelope, body })
    }
}

/// The kind and detail bytes of a body.
fn head(body: &Body) -> (u8, u8) {
    match body {
        Body::PreVote { .. } => (PRE_VOTE, 0),
        Body::PreVoteReply { ballot, .. } => (PRE_VOTE_REPLY, ballot_code(*ballot)),
        Body::Vote { cause: Campaign::Timeout, .. } => (VOTE, 0),
        Body::Vote { cause: Campaign::Transfer, .. } => (VOTE, 1),
        Body::VoteReply { ballot } => (VOTE_REPLY, ballot_code(*ballot)),
        Body::Append { .. } => (APPEND, 0),
        Body::AppendReply { outcome: AppendOutcome::Accepted { .. }, willing } => {
            (APPEND_ACCEPTED, willing_code(*willing))
        }
        Body::AppendReply { outcome: AppendOutcome::Rejected { .. }, willing } => {
            (APPEND_REJECTED, willing_code(*willing))
        }
        Body::Heartbeat { .. } => (HEARTBEAT, 0),
        Body::HeartbeatReply { willing, .. } => (HEARTBEAT_REPLY, willing_code(*willing)),
        Body::TimeoutNow => (TIMEOUT_NOW, 0),
        Body::Outdated => (OUTDATED, 0),
        Body::Snapshot { .. } => (SNAPSHOT, 0),
        Body::TermAsk { .. } => (TERM_ASK, 0),
        Body::TermTold { .. } => (TERM_TOLD, 0),
        Body::EntriesAsk { .. } => (ENTRIES_ASK, 0),
        Body::EntriesReply(_) => (ENTRIES_REPLY, 0),
        Body::Configuration(_) => (CONFIGURATION, 0),
        Body::Replaced { .. } => (REPLACED, 0),
    }
}

fn quorum_status_code(status: QuorumStatus) -> u8 {
    match status {
        QuorumStatus::Whole => 0,
        QuorumStatus::Damaged => 1,
        QuorumStatus::Healing => 2,
        QuorumStatus::Forgetful => 3,
    }
}

fn quorum_status_of(code: u8) -> Result<QuorumStatus, DecodeError> {
    match code {
        0 => Ok(QuorumStatus::Whole),
        1 => Ok(QuorumStatus::Damaged),
        2 => Ok(QuorumStatus::Healing),
        3 => Ok(QuorumStatus::Forgetful),
        unknown => Err(DecodeError::VoiceUnknown(unknown)),
    }
}

fn ballot_code(ballot: Ballot) -> u8 {
    match ballot {
        Ballot::Refused => 0,
        Ballot::Granted => 1,
    }
}

fn willing_code(willing: Willingness) -> u8 {
    match willing {
        Willingness::Willing => 0,
        Willingness::Draining => 1,
        Willingness::Short => 2,
        Willingness::Full => 3,
    }
}

fn willing_of(code: u8) -> Result<Willingness, DecodeError> {
    match code {
        0 => Ok(Willingness::Willing),
        1 => Ok(Willingness::Draining),
        2 => Ok(Willingness::Short),
        3 => Ok(Willingness::Full),
        unknown => Err(DecodeError::DetailUnknown(unknown)),
    }
}

fn put(out: &mut Vec<u8>, numbers: &[u64]) {
    for number in numbers {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

fn encode_entries(entries: &[Entry], out: &mut Vec<u8>) {
    assert!(entries.len() <= APPEND_ENTRIES_MAX, "{} entries in one append", entries.len());
    let bytes: usize = entries.iter().map(|entry| ENTRY_HEADER_BYTES + entry.data.len()).sum();
    out.reserve(4 + bytes);
    out.extend_from_slice(&length(entries.len()));
    for entry in entries {
        assert!(
            entry.data.len() <= ENTRY_BYTES_MAX,
            "entry {} of {} bytes is too large",
            entry.index,
            entry.data.len()
        );
        put(out, &[entry.term.0]);
        out.extend_from_slice(&length(entry.data.len()));
        out.extend_from_slice(&entry.data);
    }
}

/// Encodes a length that the caller has checked.
fn length(value: usize) -> [u8; 4] {
    u32::try_from(value).unwrap_or(u32::MAX).to_le_bytes()
}

fn encode_outcome(outcome: &AppendOutcome, out: &mut Vec<u8>) {
    match outcome {
        AppendOutcome::Accepted { matched } => put(out, &[matched.0]),
        AppendOutcome::Rejected { prev_index, conflict_index, conflict_term, conflict_first } => {
            put(out, &[prev_index.0, conflict_index.0, conflict_term.0, conflict_first.0]);
        }
    }
}

impl Membership {
    /// The size of the largest record.
    pub const BYTES_MAX: usize = 36 + 13 * MEMBERS_MAX;

    /// Encodes the record: the replica id, and the configuration as in a message.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = self.replica.0.to_le_bytes().to_vec();
        encode_configuration(&self.configuration, &mut out);
        out.into()
    }

    /// Decodes a record.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let replica = ReplicaId(reader.u64()?);
        let configuration = decode_configuration(&mut reader)?;
        reader.end()?;
        Ok(Self { replica, configuration })
    }
}

fn encode_configuration(Configuration { stamp, revision, members }: &Configuration, out: &mut Vec<u8>) {
    put(out, &[stamp.term.0, stamp.version, *revision]);
    out.extend_from_slice(&length(members.len()));
    for member in members {
        out.extend_from_slice(&member.node.0.to_le_bytes());
        put(out, &[member.replica.0]);
        out.push(member.is_voter.into());
    }
}

fn decode_envelope(reader: &mut Reader) -> Result<Envelope, DecodeError> {
    let from = ReplicaId(reader.u64()?);
    let to = ReplicaId(reader.u64()?);
    let envelope = Envelope { from, to, stamp: Stamp { term: Term(reader.u64()?), version: reader.u64()? } };
    if envelope == Envelope::default() { Err(DecodeError::ReservedSet) } else { Ok(envelope) }
}

fn decode_configuration(reader: &mut Reader) -> Result<Configuration, DecodeError> {
    let stamp = Stamp { term: Term(reader.u64()?), version: reader.u64()? };
    let revision = reader.u64()?;
    let count = reader.u32()?;
    if count as usize > MEMBERS_MAX {
        return Err(DecodeError::OverLimit);
    }
    let member = |_| {
        let node = NodeId(reader.u32()?);
        let replica = ReplicaId(reader.u64()?);
        Ok(Member { node, replica, is_voter: two(reader.u8()?, false, true)? })
    };
    let members = (0..count).map(member).collect::<Result<_, _>>()?;
    Ok(Configuration { stamp, revision, members })
}

fn decode_body(kind: u8, detail: u8, reader: &mut Reader) -> Result<Body, DecodeError> {
    let willing = || willing_of(detail);
    let ballot = || two(detail, Ballot::Refused, Ballot::Granted);
    let none = || if detail == 0 { Ok(()) } else { Err(DecodeError::DetailUnknown(detail)) };
    Ok(match kind {
        PRE_VOTE => none()
            .and(Ok(Body::PreVote { last_index: Index(reader.u64()?), last_term: Term(reader.u64()?) }))?,
        PRE_VOTE_REPLY => Body::PreVoteReply { ballot: ballot()?, asked: Term(reader.u64()?) },
        VOTE => Body::Vote {
            cause: two(detail, Campaign::Timeout, Campaign::Transfer)?,
            last_index: Index(reader.u64()?),
            last_term: Term(reader.u64()?),
        },
        VOTE_REPLY => Body::VoteReply { ballot: ballot()? },
        APPEND => none().and(decode_append(reader))?,
        APPEND_ACCEPTED => Body::AppendReply {
            willing: willing()?,
            outcome: AppendOutcome::Accepted { matched: Index(reader.u64()?) },
        },
        APPEND_REJECTED => Body::AppendReply { willing: willing()?, outcome: decode_rejected(reader)? },
        HEARTBEAT => {
            none()?;
            let commit = Index(reader.u64()?);
            let commit_term = Term(reader.u64()?);
            let round = reader.u64()?;
            Body::Heartbeat { commit, commit_term, round }
        }
        HEARTBEAT_REPLY => Body::HeartbeatReply {
            willing: willing()?,
            round: reader.u64()?,
            verified: Index(reader.u64()?),
            durable: Index(reader.u64()?),
        },
        TIMEOUT_NOW => none().and(Ok(Body::TimeoutNow))?,
        OUTDATED => none().and(Ok(Body::Outdated))?,
        SNAPSHOT => {
            none().and(Ok(Body::Snapshot { index: Index(reader.u64()?), term: Term(reader.u64()?) }))?
        }
        TERM_ASK => none().and(Ok(Body::TermAsk { request: reader.u64()? }))?,
        TERM_TOLD => none().and(Ok(Body::TermTold { request: reader.u64()? }))?,
        ENTRIES_ASK => none().and(decode_entries_ask(reader))?,
        ENTRIES_REPLY => none().and(decode_entries_reply(reader))?,
        CONFIGURATION => Body::Configuration(Box::new(none().and(decode_configuration(reader))?)),
        REPLACED => none().and(Ok(Body::Replaced { gone: ReplicaId(reader.u64()?) }))?,
        unknown => return Err(DecodeError::KindUnknown(unknown)),
    })
}

/// Decodes a detail with two values.
fn two<T>(detail: u8, zero: T, one: T) -> Result<T, DecodeError> {
    match detail {
        0 => Ok(zero),
        1 => Ok(one),
        unknown => Err(DecodeError::DetailUnknown(unknown)),
    }
}

fn decode_rejected(reader: &mut Reader) -> Result<AppendOutcome, DecodeError> {
    Ok(AppendOutcome::Rejected {
        prev_index: Index(reader.u64()?),
        conflict_index: Index(reader.u64()?),
        conflict_term: Term(reader.u64()?),
        conflict_first: Index(reader.u64()?),
    })
}

fn decode_append(reader: &mut Reader) -> Result<Body, DecodeError> {
    let prev_index = Index(reader.u64()?);
    let prev_term = Term(reader.u64()?);
    let commit = Index(reader.u64()?);
    Ok(Body::Append { prev_index, prev_term, commit, entries: decode_entries(reader, prev_index)? })
}

fn decode_entries_ask(reader: &mut Reader) -> Result<Body, DecodeError> {
    let commit = Index(reader.u64()?);
    let count = reader.u32()?;
    if count as usize > TERM_ENDS_MAX {
        return Err(DecodeError::OverLimit);
    }
    let term_ends =
        (0..count).map(|_| Ok((Index(reader.u64()?), Term(reader.u64()?)))).collect::<Result<_, _>>()?;
    Ok(Body::EntriesAsk { commit, term_ends })
}

fn decode_entries_reply(reader: &mut Reader) -> Result<Body, DecodeError> {
    let end_index = Index(reader.u64()?);
    let end_term = Term(reader.u64()?);
    let prev_index = Index(reader.u64()?);
    let prev_term = Term(reader.u64()?);
    let commit = Index(reader.u64()?);
    let entries = decode_entries(reader, prev_index)?;
    let copied = CopiedEntries { prev_index, prev_term, commit, end_index, end_term, entries };
    Ok(Body::EntriesReply(Box::new(copied)))
}

fn decode_entries(reader: &mut Reader, prev_index: Index) -> Result<Vec<Entry>, DecodeError> {
    let count = usize::try_from(reader.u32()?).map_err(|_| DecodeError::OverLimit)?;
    if count > APPEND_ENTRIES_MAX {
        return Err(DecodeError::OverLimit);
    }
    reader.need(count * ENTRY_HEADER_BYTES)?;
    let mut entries = Vec::with_capacity(count);
    let mut index = prev_index;
    for _ in 0..count {
        index = Index(index.0.checked_add(1).ok_or(DecodeError::OverLimit)?);
        let term = Term(reader.u64()?);
        let len = reader.u32()? as usize;
        if len > ENTRY_BYTES_MAX {
            return Err(DecodeError::OverLimit);
        }
        entries.push(Entry { index, term, data: reader.take(len)? });
    }
    Ok(entries)
}
