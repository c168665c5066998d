//! The model of a key that has one call at a time.
//!
//! An answer must fit the last known state. Once the time to live has passed, it may fit an absent key
//! instead, and then the key stays absent until a write creates it.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use distribkv_client::ErrorKind;
use distribkv_client::wire::v1;

use super::call::{Answer, Answered, Call};
use crate::executor::WorldTime;
use crate::marks::{Mark, Marks};

/// The first step of a shard's clock after a write may include this much earlier time.
const CLOCK_STEP_MS_MAX: u64 = 500;
/// The longest value that an Increment accepts.
const INTEGER_BYTES_MAX: usize = 20;

#[derive(Clone, Debug)]
pub(super) struct Key {
    name: Bytes,
    stored: Option<v1::KeyValue>,
    lifetime: Option<Lifetime>,
}

#[derive(Clone, Copy, Debug)]
struct Lifetime {
    /// The start of the write plus its time to live.
    ends_at: WorldTime,
    /// The time to live, or the last reported rest of it.
    remaining_ms: u64,
}

impl Key {
    pub(super) fn absent(name: Bytes) -> Self {
        Self { name, stored: None, lifetime: None }
    }

    pub(super) fn name(&self) -> Bytes {
        self.name.clone()
    }

    pub(super) fn mod_revision(&self) -> u64 {
        self.stored.as_ref().map_or(0, |stored| stored.mod_revision)
    }

    pub(super) fn expires(&self) -> bool {
        self.lifetime.is_some()
    }

    /// Checks the answer to a call that ran during `time`, and applies the call. Returns whether it is the
    /// first one to find the key expired.
    pub(super) fn check(
        &mut self,
        call: &Call,
        answered: &Answered,
        time: Range<WorldTime>,
        marks: &Marks,
    ) -> Result<bool, String> {
        let fault = |what| format!("{what}: {call:?} during {time:?} has {answered:?}, after {self:?}");
        let fitting = |mut key: Self| {
            (key.apply(call, time.start, answered.revision) == answered.answer).then_some(key)
        };
        let live = fitting(self.clone());
        let has_expired = live.is_none();
        let Some(mut next) = live.or_else(|| fitting(Self::absent(self.name()))) else {
            return Err(fault("the answer fits no state of the key"));
        };
        if has_expired && self.lifetime.is_none_or(|lifetime| time.end < lifetime.ends_at) {
            return Err(fault("a key is absent before its time"));
        }
        if let (Some(lifetime), Some(remaining_ms)) = (&mut next.lifetime, answered.remaining_ms) {
            let promised_ms = lifetime.ends_at.0.saturating_sub(time.end.0) / 1000;
            let remaining_ms_min = promised_ms.saturating_sub(CLOCK_STEP_MS_MAX).max(1);
            if !(remaining_ms_min..=lifetime.remaining_ms).contains(&remaining_ms) {
                return Err(fault("the remaining time is wrong"));
            }
            lifetime.remaining_ms = remaining_ms;
        }
        marks.set_if(Mark::ExpiredKeyCreated, has_expired && next.stored.is_some());
        marks.set_if(Mark::IncrementRefused, matches!(answered.answer, Answer::Refused(_)));
        if self.expires() && answered.answer == (Answer::SetTtl { succeeded: true }) {
            marks.set(if next.expires() { Mark::TtlRenewed } else { Mark::TtlRemoved });
        }
        *self = next;
        Ok(has_expired)
    }

    /// Executes a call as if the key had not expired.
    fn apply(&mut self, call: &Call, sent_at: WorldTime, revision: u64) -> Answer {
        let lifetime = |ttl_ms: &Option<u64>| {
            ttl_ms.map(|ms| Lifetime { ends_at: sent_at + Duration::from_millis(ms), remaining_ms: ms })
        };
        let previous = self.stored.clone();
        let exists = previous.is_some();
        match call {
            Call::Get => Answer::Get(previous),
            Call::GetTtl => Answer::GetTtl { found: previous, expires: self.expires() },
            Call::Put { value, ttl_ms, if_mod_revision } => {
                let succeeded = if_mod_revision.is_none_or(|it| it == self.mod_revision());
                if succeeded {
                    self.store(value.clone(), revision);
                    self.lifetime = lifetime(ttl_ms);
                }
                Answer::Write { succeeded, previous }
            }
            Call::Txn { value, then_ttl_ms, otherwise_ttl_ms } => {
                self.store(value.clone(), revision);
                self.lifetime = lifetime(if exists { then_ttl_ms } else { otherwise_ttl_ms });
                Answer::Write { succeeded: exists, previous }
            }
            Call::Append { value } => {
                let value = [previous.unwrap_or_default().value, value.clone()].concat();
                Answer::Append { length: value.len() as u64, version: self.store(value.into(), revision) }
            }
            Call::Increment { amount, ttl_ms } => {
                if !exists {
                    self.lifetime = lifetime(ttl_ms);
                }
                self.increment(*amount, revision).unwrap_or_else(Answer::Refused)
            }
            Call::SetTtl { ttl_ms, if_mod_revision } => {
                let succeeded = exists && if_mod_revision.is_none_or(|it| it == self.mod_revision());
                if succeeded {
                    self.lifetime = lifetime(ttl_ms);
                }
                Answer::SetTtl { succeeded }
            }
            Call::Delete => {
                *self = Self::absent(self.name());
                Answer::Write { succeeded: exists, previous }
            }
        }
    }

    fn increment(&mut self, amount: i64, revision: u64) -> Result<Answer, ErrorKind> {
        let text = self.stored.as_ref().map_or("0".into(), |stored| String::from_utf8_lossy(&stored.value));
        let value = match text.parse::<i64>() {
            Ok(old) if text.len() <= INTEGER_BYTES_MAX => {
                old.checked_add(amount).ok_or(ErrorKind::LimitExceeded)?
            }
            _ => return Err(ErrorKind::NotAnInteger),
        };
        Ok(Answer::Increment { value, version: self.store(value.to_string().into(), revision) })
    }

    /// Returns the new version.
    fn store(&mut self, value: Bytes, revision: u64) -> u64 {
        let created = v1::KeyValue { key: self.name(), create_revision: revision, ..Default::default() };
        let stored = self.stored.get_or_insert(created);
        stored.value = value;
        stored.mod_revision = revision;
        stored.version += 1;
        stored.version
    }
}
