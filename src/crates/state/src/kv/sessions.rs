//! Sessions make a client's retries exactly-once. All decisions are made when an entry is applied.
//!
//! ```text
//!   sequence     1 … acknowledged │ acknowledged + 1 … acknowledged + max      │ above
//!   stored       (pruned)         │ return the stored outcome, or refuse the   │ (never)
//!                                 │ request if it is a different one: reused   │
//!   not stored   forgotten        │ apply and store, in any order of arrival   │ too many unacknowledged
//! ```
//!
//! A session stores the first outcome of each request: the answer with its revision, or a refusal that
//! depended on the state (an Append above the size limit). Such a refusal must be repeated for a resend. The
//! client was informed that the request was not executed, so a delayed copy must not be executed later. A
//! refusal by the window of sequences is not stored, because the same request may be valid later.
//!
//! Every entry that names a live session counts as activity of its client, even if the request is refused.
//!
//! Invariants:
//! - `acknowledged` never decreases, and no answer at or below it is stored.
//! - A session stores at most `session_unacknowledged_max` answers. It accepts no new request once its
//!   answers have `session_answer_bytes_max` bytes, or those of all sessions have `sessions_answer_bytes_max`
//!   bytes.
//! - `digest` and `answer_bytes` match the sessions after every operation.
//!
//! Freezing copies no sessions ([`Sessions::frozen`]). They are shared, and a shared session is copied when
//! an entry changes it.
//!
//! Sessions do not read a clock. The leader times them by the activity that [`Sessions::iter`] returns, and
//! proposes to expire idle ones.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Sink};
use distribkv_base::ids::{Index, Sequence, SessionId};
use distribkv_base::planted::PlantedBug;

use super::answer::{Answer, Applied, Refusal};
use super::check;
use super::codec::{SessionAnswer, SessionImage, outcome_len, put_outcome, take_sessions};
use super::command::{RequestId, SessionEpoch, Write, Writes, session_id};
use crate::body::Body;
use crate::config::Config;
use crate::engine::digest::{self, Hasher, Kind};

/// The accounted size of a stored answer in addition to its encoded length.
const STORED_OVERHEAD_BYTES: usize = 64;
/// The id under which a table stores the epoch among the sessions.
const EPOCH_RECORD: SessionId = SessionId(0);

/// The outcome of a request. Resends get the same one.
pub(super) type Outcome = Result<Applied, Refusal>;

/// The total sizes of stored answers, by the size of each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AnswerBytes {
    pub short: usize,
    pub medium: usize,
    pub long: usize,
}

impl AnswerBytes {
    pub const SHORT_MAX: usize = 4 << 10;
    pub const MEDIUM_MAX: usize = 320 << 10;

    /// Counts an answer of this size.
    pub fn add(&mut self, bytes: usize) {
        *self.total_for(bytes) += bytes;
    }

    /// Reverts [`Self::add`].
    pub fn remove(&mut self, bytes: usize) {
        *self.total_for(bytes) -= bytes;
    }

    #[must_use]
    pub fn total(self) -> usize {
        self.short + self.medium + self.long
    }

    fn total_for(&mut self, bytes: usize) -> &mut usize {
        if bytes <= Self::SHORT_MAX {
            &mut self.short
        } else if bytes <= Self::MEDIUM_MAX {
            &mut self.medium
        } else {
            &mut self.long
        }
    }
}

/// The sessions of a shard.
pub(super) struct Sessions {
    config: Config,
    /// `None` until access control is first enabled.
    epoch: Option<SessionEpoch>,
    table: BTreeMap<SessionId, Rc<Session>>,
    answer_bytes: AnswerBytes,
    digest: u64,
}

/// The sessions at the index of a freeze.
pub(super) type FrozenSessions = Vec<(SessionId, Rc<Session>)>;

/// The state of one session.
#[derive(Clone)]
pub(super) struct Session {
    ttl_ms: u64,
    last_active: Index,
    acknowledged: Sequence,
    answers: BTreeMap<Sequence, StoredAnswer>,
    answer_bytes: usize,
    /// The hash of the session without its answers.
    digest: u64,
}

#[derive(Clone)]
struct StoredAnswer {
    request_hash: u64,
    outcome: Outcome,
    bytes: usize,
    digest: u64,
}

/// How to handle a request.
pub(super) enum Admission {
    /// New: apply it and [`store`](Sessions::store) the outcome.
    Fresh,
    /// Already applied with this outcome.
    Stored(Outcome),
    /// Refused without being applied.
    Refused(Refusal),
}

impl Sessions {
    /// No sessions.
    pub(super) fn new(config: Config) -> Self {
        Self { config, epoch: None, table: BTreeMap::new(), answer_bytes: AnswerBytes::default(), digest: 0 }
    }

    /// Decodes the sessions section of a table.
    pub(super) fn decode(config: Config, bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut sessions = Self::new(config);
        take_sessions(bytes.clone(), |image| sessions.restore(image))?;
        Ok(sessions)
    }

    /// The current sessions, shared until they change.
    pub(super) fn frozen(&self) -> FrozenSessions {
        let epoch = self.epoch.map(|epoch| (EPOCH_RECORD, Rc::new(Session::of_epoch(epoch))));
        epoch.into_iter().chain(self.table.iter().map(|(id, session)| (*id, Rc::clone(session)))).collect()
    }

    /// The sessions: id, ttl in milliseconds, and the last entry that used the session.
    pub(super) fn iter(&self) -> impl Iterator<Item = (SessionId, u64, Index)> + '_ {
        self.table.iter().map(|(id, session)| (*id, session.ttl_ms, session.last_active))
    }

    pub(super) fn answer_bytes(&self) -> AnswerBytes {
        self.answer_bytes
    }

    /// The same without the answers of a session up to a sequence.
    pub(super) fn answer_bytes_without(&self, id: SessionId, last: Sequence) -> AnswerBytes {
        let mut bytes = self.answer_bytes;
        for (_, stored) in self.table.get(&id).into_iter().flat_map(|it| it.answers.range(..=last)) {
            bytes.remove(stored.bytes);
        }
        bytes
    }

    /// Whether a request has a live session that has neither stored nor dropped its answer.
    pub(super) fn is_new(&self, id: RequestId) -> bool {
        let session = self.table.get(&id.session);
        session.is_some_and(|it| id.sequence > it.acknowledged && !it.answers.contains_key(&id.sequence))
    }

    pub(super) fn len(&self) -> usize {
        self.table.len()
    }

    /// The wrapping sum of the hashes of the epoch, all sessions and their answers.
    pub(super) fn digest(&self) -> u64 {
        self.digest.wrapping_add(self.epoch.map_or(0, |epoch| Session::of_epoch(epoch).digest))
    }

    /// Ends all sessions if the epoch is a later one. Returns whether it is.
    pub(super) fn enter(&mut self, epoch: SessionEpoch) -> bool {
        let is_later = self.epoch.is_none_or(|own| own.id != epoch.id && own.revision < epoch.revision);
        if is_later {
            *self = Self { epoch: Some(epoch), ..Self::new(self.config) };
        }
        is_later
    }

    /// Opens a session whose id is derived from the entry's `index`.
    pub(super) fn open(&mut self, index: Index, ttl_ms: u64) -> Result<Answer, Refusal> {
        let limits = &self.config.limits;
        check::check_ttl(limits, ttl_ms)?;
        if self.table.len() >= limits.sessions_max {
            return Err(Refusal::TooManySessions);
        }
        let ttl_ms = if ttl_ms == 0 { limits.session_ttl_ms_default } else { ttl_ms };
        let id = session_id(self.config.shard, index);
        let session = Session::new(id, ttl_ms, index);
        self.digest = self.digest.wrapping_add(session.digest);
        let before = self.table.insert(id, Rc::new(session));
        assert!(before.is_none(), "session {id} was opened twice");
        assert!(self.table.len() <= limits.sessions_max, "{} sessions are open", self.table.len());
        Ok(Answer::SessionOpened { session: id, ttl_ms })
    }

    /// Records activity of the client, and drops the answers that it acknowledges.
    pub(super) fn keep_alive(
        &mut self,
        index: Index,
        id: SessionId,
        acknowledged: Sequence,
    ) -> Result<Answer, Refusal> {
        self.touch(index, id, acknowledged)?;
        let ttl_ms = self.table.get(&id).map_or(0, |session| session.ttl_ms);
        Ok(Answer::KeptAlive { ttl_ms })
    }

    /// Closes a session at the request of its client.
    pub(super) fn close(&mut self, id: SessionId) -> Result<Answer, Refusal> {
        self.remove(id)?;
        Ok(Answer::SessionClosed)
    }

    /// Ends a session, unless an entry after `last_active` used it.
    pub(super) fn expire(&mut self, id: SessionId, last_active: Index) -> Result<Answer, Refusal> {
        let session = self.table.get(&id).ok_or(Refusal::SessionExpired)?;
        if self.config.planted.is(PlantedBug::ExpiryByClock) {
            return self.remove(id).map(|()| Answer::Expired);
        }
        if session.last_active != last_active {
            return Ok(Answer::NotExpired);
        }
        self.remove(id)?;
        Ok(Answer::Expired)
    }

    /// Drops all sessions: a planted bug, see [`KvState::restarted`](super::KvState::restarted).
    pub(super) fn clear(&mut self) {
        *self = Self::new(self.config);
    }

    /// Decides how to handle the request in the entry at `index`.
    pub(super) fn admit(&mut self, index: Index, id: RequestId, request_hash: u64) -> Admission {
        let stored = self.stored(id);
        if let Err(refusal) = self.touch(index, id.session, id.acknowledged) {
            return Admission::Refused(refusal);
        }
        let Some((hash, outcome)) = stored else {
            return self.window_refusal(id).map_or(Admission::Fresh, Admission::Refused);
        };
        if self.config.planted.is(PlantedBug::HashIgnored) {
            return Admission::Stored(outcome);
        }
        if self.config.planted.is(PlantedBug::SequenceReusedApplied) && hash != request_hash {
            self.forget(id);
            return Admission::Fresh;
        }
        if hash != request_hash {
            return Admission::Refused(Refusal::SequenceReused);
        }
        Admission::Stored(outcome)
    }

    /// Drops the answer to a request. Only a planted bug does that.
    fn forget(&mut self, id: RequestId) {
        let Some(session) = self.table.get_mut(&id.session).map(Rc::make_mut) else { return };
        let Some(stored) = session.answers.remove(&id.sequence) else { return };
        session.answer_bytes -= stored.bytes;
        self.answer_bytes.remove(stored.bytes);
        self.digest = self.digest.wrapping_sub(stored.digest);
    }

    /// Stores the outcome of an [`Admission::Fresh`] request for its resends.
    pub(super) fn store(&mut self, id: RequestId, request_hash: u64, outcome: &Outcome) {
        if self.config.planted.is(PlantedBug::AnswerNotStored) {
            return;
        }
        if self.config.planted.is(PlantedBug::RefusalNotStored) && outcome.is_err() {
            return;
        }
        let Some(session) = self.table.get_mut(&id.session).map(Rc::make_mut) else {
            panic!("session {} admitted a request and does not exist", id.session);
        };
        let answer = SessionAnswer { sequence: id.sequence, request_hash, outcome: outcome.clone() };
        let stored = StoredAnswer::new(id.session, answer);
        session.answer_bytes += stored.bytes;
        self.answer_bytes.add(stored.bytes);
        self.digest = self.digest.wrapping_add(stored.digest);
        let before = session.answers.insert(id.sequence, stored);
        assert!(before.is_none(), "session {} stored sequence {} twice", id.session, id.sequence);
        if self.config.planted.is(PlantedBug::WindowIgnored) {
            return;
        }
        if self.config.planted.is(PlantedBug::ForgottenReapplied) {
            return;
        }
        let count = session.answers.len() as u64;
        let count_max = self.config.limits.session_unacknowledged_max;
        assert!(count <= count_max, "session {} stores {count} answers", id.session);
    }

    /// Restores a decoded session.
    fn restore(&mut self, image: SessionImage) {
        let SessionImage { id, ttl_ms, last_active, acknowledged, answers } = image;
        if id == EPOCH_RECORD {
            self.epoch = Some(SessionEpoch { id: ttl_ms, revision: last_active.0 });
            return;
        }
        let answers: BTreeMap<Sequence, StoredAnswer> =
            answers.into_iter().map(|answer| (answer.sequence, StoredAnswer::new(id, answer))).collect();
        let answer_bytes = answers.values().map(|stored| stored.bytes).sum();
        let mut session = Session { ttl_ms, last_active, acknowledged, answers, answer_bytes, digest: 0 };
        self.digest = self.digest.wrapping_add(session.rehash(id));
        for stored in session.answers.values() {
            self.digest = self.digest.wrapping_add(stored.digest);
            self.answer_bytes.add(stored.bytes);
        }
        self.table.insert(id, Rc::new(session));
    }

    /// The stored hash and outcome of a request.
    fn stored(&self, id: RequestId) -> Option<(u64, Outcome)> {
        let stored = self.table.get(&id.session)?.answers.get(&id.sequence)?;
        Some((stored.request_hash, stored.outcome.clone()))
    }

    /// The reason to refuse a new request, if there is one.
    fn window_refusal(&self, id: RequestId) -> Option<Refusal> {
        let limits = &self.config.limits;
        let session = self.table.get(&id.session)?;
        if self.config.planted.is(PlantedBug::ForgottenReapplied) && id.sequence <= session.acknowledged {
            return None;
        }
        if id.sequence <= session.acknowledged {
            return Some(Refusal::SequenceForgotten);
        }
        let mut is_beyond = id.sequence.0 - session.acknowledged.0 > limits.session_unacknowledged_max;
        if self.config.planted.is(PlantedBug::WindowIgnored) {
            is_beyond = false;
        }
        if is_beyond || session.answer_bytes >= limits.session_answer_bytes_max {
            return Some(Refusal::TooManyUnacknowledged);
        }
        (self.answer_bytes.total() >= limits.sessions_answer_bytes_max).then_some(Refusal::TooManyAnswers)
    }

    /// Records activity in the entry at `index`, and drops the answers that the client acknowledges.
    fn touch(&mut self, index: Index, id: SessionId, acknowledged: Sequence) -> Result<(), Refusal> {
        let session = Rc::make_mut(self.table.get_mut(&id).ok_or(Refusal::SessionExpired)?);
        assert!(index > session.last_active, "entry {index} uses {id} after {}", session.last_active);
        session.last_active = index;
        session.acknowledged = session.acknowledged.max(acknowledged);
        if self.config.planted.is(PlantedBug::AcknowledgedShrinks) {
            session.acknowledged = acknowledged;
        }
        while let Some(first) = session.answers.first_entry() {
            if *first.key() > session.acknowledged {
                break;
            }
            let stored = first.remove();
            session.answer_bytes -= stored.bytes;
            self.answer_bytes.remove(stored.bytes);
            self.digest = self.digest.wrapping_sub(stored.digest);
        }
        let is_empty = session.answers.is_empty();
        assert!(!is_empty || session.answer_bytes == 0, "{} bytes without answers", session.answer_bytes);
        self.digest = self.digest.wrapping_add(session.rehash(id));
        Ok(())
    }

    fn remove(&mut self, id: SessionId) -> Result<(), Refusal> {
        let session = self.table.remove(&id).ok_or(Refusal::SessionExpired)?;
        self.digest = self.digest.wrapping_sub(session.digest);
        for stored in session.answers.values() {
            self.digest = self.digest.wrapping_sub(stored.digest);
            self.answer_bytes.remove(stored.bytes);
        }
        let (bytes, digest) = (self.answer_bytes.total(), self.digest);
        let is_empty = self.table.is_empty();
        assert!(!is_empty || (bytes == 0 && digest == 0), "no session, {bytes} bytes, digest {digest}");
        Ok(())
    }
}

impl Session {
    fn new(id: SessionId, ttl_ms: u64, last_active: Index) -> Self {
        let acknowledged = Sequence(0);
        let digest = digest::of_session(id, ttl_ms, last_active, acknowledged);
        Self { ttl_ms, last_active, acknowledged, answers: BTreeMap::new(), answer_bytes: 0, digest }
    }

    fn of_epoch(epoch: SessionEpoch) -> Self {
        Self::new(EPOCH_RECORD, epoch.id, Index(epoch.revision))
    }

    /// The session in the form that is encoded.
    pub(super) fn image(&self, id: SessionId) -> SessionImage {
        let answers = self.answers.iter().map(|(sequence, stored)| SessionAnswer {
            sequence: *sequence,
            request_hash: stored.request_hash,
            outcome: stored.outcome.clone(),
        });
        SessionImage {
            id,
            ttl_ms: self.ttl_ms,
            last_active: self.last_active,
            acknowledged: self.acknowledged,
            answers: answers.collect(),
        }
    }

    /// Recomputes the hash of the session without its answers. Returns the change of the digest.
    fn rehash(&mut self, id: SessionId) -> u64 {
        let digest = digest::of_session(id, self.ttl_ms, self.last_active, self.acknowledged);
        let before = std::mem::replace(&mut self.digest, digest);
        self.digest.wrapping_sub(before)
    }
}

impl StoredAnswer {
    fn new(session: SessionId, answer: SessionAnswer) -> Self {
        let SessionAnswer { sequence, request_hash, outcome } = answer;
        let mut hasher = Hasher::new(Kind::StoredAnswer);
        hasher.u64(session.0);
        hasher.u64(sequence.0);
        hasher.u64(request_hash);
        put_outcome(&outcome, &mut hasher);
        let bytes = outcome_len(&outcome) + STORED_OVERHEAD_BYTES;
        Self { request_hash, outcome, bytes, digest: hasher.digest() }
    }
}

impl Write {
    /// The hash of a request without its id. It distinguishes a resend from a reused sequence.
    pub(super) fn request_hash(&self) -> u64 {
        let mut hasher = Hasher::new(Kind::Request);
        self.put(&mut hasher);
        hasher.digest()
    }
}

impl Writes {
    /// Like [`Write::request_hash`].
    pub(super) fn request_hash(&self) -> u64 {
        let mut hasher = Hasher::new(Kind::Batch);
        self.put(&mut hasher);
        hasher.digest()
    }
}
