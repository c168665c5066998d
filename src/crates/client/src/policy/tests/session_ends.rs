//! Reports of a session's end that may be early, and early acknowledgements.

use super::*;
use crate::policy::Note;

impl Rig {
    /// Has a session whose second write has an unknown outcome.
    fn in_doubt() -> Self {
        let mut rig = Self::opened(Config::default());
        rig.start_for(Kind::Write, SECOND);
        rig.one();
        rig.wait(SECOND);
        assert!(matches!(rig.end(), Err(Error::CheckOutcome { .. })));
        rig
    }

    /// Waits for the next request that is not for the routing table.
    fn next_request(&mut self) -> Sent {
        loop {
            self.wait(100 * SECOND);
            let sent = self.take(|_| true);
            if sent.request != Request::Shards {
                return sent;
            }
            self.answer(&sent, Answer::Table(table(1)));
        }
    }

    fn report_unproven_end(&mut self, sent: &Sent) {
        self.policy.note(sent.attempt, Note::UnprovenEnd);
        self.refuse(sent, Reason::SessionExpired);
    }
}

fn keep_alive(acknowledged: u64) -> Request<u32> {
    Request::KeepAlive { session: SessionId(7), acknowledged: Sequence(acknowledged) }
}

#[test]
fn an_unproven_end_delays_a_write_after_an_unknown_outcome_for_the_time_to_live() {
    let mut rig = Rig::in_doubt();
    rig.start_for(Kind::Write, 100 * SECOND);
    let mut sent = rig.next_request();
    while !matches!(sent.request, Request::Open { .. }) {
        rig.report_unproven_end(&sent);
        sent = rig.next_request();
    }
    assert!((61..63).contains(&rig.now.as_secs()), "{:?}", rig.now);
}

#[test]
fn a_proven_end_or_a_renewal_ends_the_delay() {
    for session in [7, 8] {
        let mut rig = Rig::in_doubt();
        rig.start(Kind::Write);
        let write = rig.next_request();
        rig.report_unproven_end(&write);
        let kept = rig.next_request();
        assert_eq!(kept.request, keep_alive(3));
        if session == 7 {
            rig.answer(&kept, Answer::KeptAlive { ttl: 60 * SECOND });
        } else {
            rig.refuse(&kept, Reason::SessionExpired);
            rig.open(session);
        }
        assert_eq!(rig.next_request().stamp().session, SessionId(session));
    }
}

#[test]
fn an_unproven_end_waits_only_for_the_writes_in_flight() {
    let mut rig = Rig::opened(Config::default());
    let [first, second] = [(); 2].map(|()| (rig.start(Kind::Write), rig.one()).1);
    rig.report_unproven_end(&first);
    assert!(rig.sent.is_empty(), "{:?}", rig.sent);
    rig.report_unproven_end(&second);
    rig.open(8);
    assert_eq!(rig.sent.iter().map(|sent| sent.stamp().session.0).collect::<Vec<_>>(), [8, 8]);
}

#[test]
fn a_session_in_doubt_outlasts_the_deletion_of_its_user() {
    let mut rig = Rig::in_doubt();
    rig.now = 55 * SECOND;
    rig.start(Kind::Write);
    let kept = rig.next_request();
    rig.refuse(&kept, Reason::Invalid);
    assert!(matches!(rig.end(), Err(Error::ChangeRequest { .. })));
    rig.start(Kind::Write);
    assert_eq!(rig.next_request().request, keep_alive(2));
}

#[test]
fn a_large_answer_is_acknowledged_at_once_unless_a_write_follows() {
    for (is_followed, acknowledged, second) in [(false, 2, 0), (true, 3, 20)] {
        let mut rig = Rig::opened(Config::default());
        rig.start(Kind::Write);
        let write = rig.one();
        rig.policy.note(write.attempt, Note::LargeAnswer);
        rig.answer_call(&write, 1);
        if is_followed {
            rig.start(Kind::Write);
            let next = rig.one();
            rig.answer_call(&next, 1);
        }
        rig.ended.clear();
        let kept = rig.next_request();
        assert_eq!((&kept.request, rig.now.as_secs()), (&keep_alive(acknowledged), second));
        rig.answer(&kept, Answer::KeptAlive { ttl: 60 * SECOND });
        rig.next_request();
        assert_eq!(rig.now.as_secs(), second + 20, "the next one is regular");
    }
}
