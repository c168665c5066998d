//! The encoding of sessions. A table stores them in one section, so that retries remain safe after a restart.
//!
//! ```text
//! sessions   format: u8, 1 │ count: u32 │ session …
//!
//! session    id: u64 │ ttl_ms: u64 │ last_active: u64 │ acknowledged: u64 │ answers: list
//!
//! answer     sequence: u64 │ request_hash: u64 │ outcome: blob, see the codec of answers
//! ```
//!
//! Ids and sequences are strictly ascending. Digests and byte counts are not stored, because they can be
//! computed.
//!
//! No session has the id 0. A record with that id holds the shard's epoch: its id in `ttl_ms`, and its
//! revision in `last_active`. So archivers that know no epochs still verify the digest of a backup.
//!
//! The invariants of the [parent module](super) apply with one exception: decoded outcomes copy their bytes.
//! A stored answer may live as long as its session, and a slice would pin the whole section.

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader, Sink};
use distribkv_base::ids::{Index, Sequence, SessionId};

use super::{FORMAT, answer, put_outcome};
use crate::kv::answer::{Applied, Refusal};

/// The encoded fields of a session.
pub(in crate::kv) struct SessionImage {
    pub(in crate::kv) id: SessionId,
    pub(in crate::kv) ttl_ms: u64,
    pub(in crate::kv) last_active: Index,
    pub(in crate::kv) acknowledged: Sequence,
    pub(in crate::kv) answers: Vec<SessionAnswer>,
}

/// A stored answer of a session.
pub(in crate::kv) struct SessionAnswer {
    pub(in crate::kv) sequence: Sequence,
    pub(in crate::kv) request_hash: u64,
    pub(in crate::kv) outcome: Result<Applied, Refusal>,
}

/// Encodes the format version and the number of sessions.
pub(in crate::kv) fn put_sessions_header(count: usize, sink: &mut impl Sink) {
    sink.u8(FORMAT);
    sink.count(count);
}

/// Encodes a session.
pub(in crate::kv) fn put_session(session: &SessionImage, sink: &mut impl Sink) {
    sink.u64(session.id.0);
    sink.u64(session.ttl_ms);
    sink.u64(session.last_active.0);
    sink.u64(session.acknowledged.0);
    sink.list(&session.answers, |sink, answer| {
        sink.u64(answer.sequence.0);
        sink.u64(answer.request_hash);
        let mut outcome = Vec::new();
        put_outcome(&answer.outcome, &mut outcome);
        sink.blob(&outcome);
    });
}

/// Decodes the sessions section and passes each session to `keep`.
pub(in crate::kv) fn take_sessions(
    bytes: Bytes,
    mut keep: impl FnMut(SessionImage),
) -> Result<(), DecodeError> {
    let mut reader = Reader::new(bytes);
    let format = reader.u8()?;
    if format != FORMAT {
        return Err(DecodeError::Format(format));
    }
    let count = reader.u32()?;
    let mut last = None;
    for _ in 0..count {
        let session = take_session(&mut reader)?;
        if last.is_some_and(|last| last >= session.id) {
            return Err(DecodeError::Unordered { what: "session", number: session.id.0 });
        }
        last = Some(session.id);
        keep(session);
    }
    reader.end()
}

fn take_session(reader: &mut Reader) -> Result<SessionImage, DecodeError> {
    let id = SessionId(reader.u64()?);
    let ttl_ms = reader.u64()?;
    let last_active = Index(reader.u64()?);
    let acknowledged = Sequence(reader.u64()?);
    let answers = reader.list(take_answer)?;
    let mut last = acknowledged;
    for answer in &answers {
        if answer.sequence <= last {
            return Err(DecodeError::Unordered { what: "stored answer", number: answer.sequence.0 });
        }
        last = answer.sequence;
    }
    Ok(SessionImage { id, ttl_ms, last_active, acknowledged, answers })
}

fn take_answer(reader: &mut Reader) -> Result<SessionAnswer, DecodeError> {
    let sequence = Sequence(reader.u64()?);
    let request_hash = reader.u64()?;
    let mut own = Reader::new(Bytes::copy_from_slice(&reader.blob()?));
    let outcome = answer::take_outcome(&mut own)?;
    own.end()?;
    Ok(SessionAnswer { sequence, request_hash, outcome })
}
