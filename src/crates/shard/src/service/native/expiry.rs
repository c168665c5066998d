//! Session expiry: the leader's clock decides when a session has exceeded its time to live.
//!
//! The state machine reads no clock. The leader records when it first saw the last activity of each session.
//! If that activity does not change for the whole time to live, it proposes `Expire { session,
//! last_active_index }`, which applies only if the session is still untouched. A new leader restarts the time
//! of every session, so a session may live longer than its time to live, never shorter. Time in which this
//! process was stopped does not count: requests that clients sent meanwhile are still unread.

use std::collections::BTreeMap;
use std::time::Duration;

use distribkv_base::ids::{Index, SessionId};
use distribkv_env::Instant;
use distribkv_raft::Raft;
use distribkv_state::kv::{self, Command};

/// The interval between two checks of the sessions. A session may live longer by this and one tick.
const CHECK_EVERY: Duration = Duration::from_millis(250);

/// The ages of a shard's sessions, kept by its leader.
#[derive(Default)]
pub(crate) struct SessionClock {
    seen: BTreeMap<SessionId, Seen>,
    checked_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Seen {
    last_active: Index,
    since: Instant,
    is_proposed: bool,
}

impl SessionClock {
    /// Restarts the time of every session.
    pub(crate) fn restart(&mut self) {
        self.seen.clear();
        self.checked_at = None;
    }

    /// Proposes to expire the inactive sessions. Only leaders call this.
    pub(crate) fn expire(&mut self, state: &kv::KvState, raft: &mut Raft, now: Instant) {
        let sessions =
            state.sessions().map(|(session, ttl_ms, last)| (session, Duration::from_millis(ttl_ms), last));
        for (session, last_active_index) in self.expired(sessions, now) {
            let mut data = Vec::new();
            Command::Expire { session, last_active_index }.encode(&mut data);
            if raft.propose(data.into()).is_err() {
                // Leadership is being transferred, or the log is full: try again with the next check.
                self.not_proposed(session);
            }
        }
    }

    fn not_proposed(&mut self, session: SessionId) {
        if let Some(seen) = self.seen.get_mut(&session) {
            seen.is_proposed = false;
        }
    }

    /// The sessions that have been inactive for their whole time to live. Each is returned once.
    fn expired(
        &mut self,
        sessions: impl Iterator<Item = (SessionId, Duration, Index)>,
        now: Instant,
    ) -> Vec<(SessionId, Index)> {
        let since_check = self.checked_at.map_or(CHECK_EVERY, |at| now.since(at));
        if since_check < CHECK_EVERY {
            return Vec::new();
        }
        self.checked_at = Some(now);
        // While the process was stopped it could not receive requests, so that time is not inactivity.
        let stopped = since_check.saturating_sub(2 * CHECK_EVERY);
        let mut seen = BTreeMap::new();
        let mut expired = Vec::new();
        for (session, ttl, last_active) in sessions {
            let fresh = Seen { last_active, since: now, is_proposed: false };
            let mut entry = match self.seen.get(&session) {
                Some(entry) if entry.last_active == last_active => {
                    Seen { since: entry.since + stopped, ..*entry }
                }
                Some(_) | None => fresh,
            };
            if now.since(entry.since) >= ttl && !entry.is_proposed {
                entry.is_proposed = true;
                expired.push((session, last_active));
            }
            seen.insert(session, entry);
        }
        self.seen = seen;
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(1);

    type Expired = Vec<(SessionId, Index)>;

    /// Checks every 250 ms from `from` until just before `until`, in milliseconds.
    fn check(clock: &mut SessionClock, last: u64, from: u64, until: u64) -> Expired {
        let session = || std::iter::once((SessionId(1), TTL, Index(last)));
        let times = (from..until).step_by(250);
        times.flat_map(|ms| clock.expired(session(), Instant(ms * 1000))).collect()
    }

    #[test]
    fn an_inactive_session_expires_once_after_its_time_to_live() {
        let mut clock = SessionClock::default();
        assert_eq!(check(&mut clock, 1, 0, 1000), []);
        assert_eq!(check(&mut clock, 2, 1000, 2000), [], "it was active");
        assert_eq!(check(&mut clock, 2, 2000, 2001), [(SessionId(1), Index(2))]);
        assert_eq!(check(&mut clock, 2, 2250, 9000), [], "already proposed");
        clock.not_proposed(SessionId(1));
        assert_eq!(check(&mut clock, 2, 9000, 9001), [(SessionId(1), Index(2))], "its time does not restart");
    }

    #[test]
    fn the_time_of_a_stopped_process_does_not_count_as_inactivity() {
        let mut clock = SessionClock::default();
        assert_eq!(check(&mut clock, 1, 0, 500), []);
        assert_eq!(check(&mut clock, 1, 5250, 5500), [], "the process was stopped for 5 s");
        assert_eq!(check(&mut clock, 1, 5500, 5750), [(SessionId(1), Index(1))]);
    }

    #[test]
    fn a_new_leader_restarts_the_time() {
        let mut clock = SessionClock::default();
        assert_eq!(check(&mut clock, 1, 0, 1000), []);
        clock.restart();
        assert_eq!(check(&mut clock, 1, 1500, 2500), []);
        assert_eq!(check(&mut clock, 1, 2500, 2501), [(SessionId(1), Index(1))]);
    }
}
