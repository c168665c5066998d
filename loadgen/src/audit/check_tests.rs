//! Tests the check with small histories: one per kind of violation, and some that must pass.

use crate::audit::check::Checker;
use crate::audit::event::{
    Event, Handover, NEVER_NS, ObservedValue, Outcome, Piece, Position, Request, Tail,
};
use crate::audit::mark::Placed;
use crate::audit::rules::Rules;
use crate::audit::verdict::Verdict;
use crate::audit::violation::ViolationKind;

/// Length of every piece, in bytes.
const SIZE: u32 = 20;

fn at(revision: u64) -> Position {
    Position { shard: 2, revision }
}

fn piece(mark: u64) -> Piece {
    Piece { mark, size: SIZE, crc: mark as u32 }
}

/// A value of `pieces` pieces, the last one with this mark.
fn value(mod_revision: u64, version: u64, mark: u64, pieces: u32) -> Option<ObservedValue> {
    let tail = Tail { mark, offset: (pieces - 1) * SIZE, crc: mark as u32 };
    let create_revision = if version == 1 { mod_revision } else { 1 };
    Some(ObservedValue {
        mod_revision,
        create_revision,
        version,
        length: pieces * SIZE,
        crc: 9,
        last: Some(tail),
    })
}

/// A value from before the run.
fn unmarked_value(mod_revision: u64) -> Option<ObservedValue> {
    Some(ObservedValue {
        mod_revision,
        create_revision: mod_revision,
        version: 1,
        length: 5,
        crc: 1,
        last: None,
    })
}

/// Builds a history operation by operation. Each operation takes 10 ns.
#[derive(Default)]
struct Builder {
    rules: Rules,
    events: Vec<Event>,
    final_read: Option<(Event, Vec<Placed>)>,
}

impl Builder {
    fn new() -> Self {
        Self::default()
    }

    /// Every put lives for 100 ns.
    fn expiring() -> Self {
        Self { rules: Rules { ttl_ns: Some(100), ..Rules::default() }, ..Self::new() }
    }

    /// A counter from before the run, which a first increment takes to 41.
    fn counter() -> Self {
        Self::new().increment(0, 5, 41)
    }

    fn increment(self, sent_ns: u64, revision: u64, sum: i64) -> Self {
        self.add(sent_ns, Request::Increment, Outcome::Counted { at: at(revision), sum: Some(sum) })
    }

    fn last_sum(self, revision: u64, sum: Option<i64>) -> Self {
        self.add(1000, Request::Get, Outcome::Counted { at: at(revision), sum })
    }

    fn add(mut self, sent_ns: u64, request: Request, outcome: Outcome) -> Self {
        let ended_ns = if outcome == Outcome::Unknown { NEVER_NS } else { sent_ns + 10 };
        self.events.push(Event { key: b"a"[..].into(), request, sent_ns, ended_ns, outcome });
        self
    }

    fn put(self, sent_ns: u64, mark: u64, mod_revision: u64, version: u64) -> Self {
        self.add(
            sent_ns,
            Request::Put(piece(mark)),
            Outcome::Wrote { at: at(mod_revision), version, length: 0 },
        )
    }

    fn append(self, sent_ns: u64, mark: u64, mod_revision: u64, version: u64) -> Self {
        let length = version * u64::from(SIZE);
        self.add(
            sent_ns,
            Request::Append(piece(mark)),
            Outcome::Wrote { at: at(mod_revision), version, length },
        )
    }

    fn get(self, sent_ns: u64, revision: u64, value: Option<ObservedValue>) -> Self {
        self.add(sent_ns, Request::Get, Outcome::Observed { at: at(revision), value })
    }

    fn last(mut self, sent_ns: u64, revision: u64, value: Option<ObservedValue>, marks: &[u64]) -> Self {
        self = self.get(sent_ns, revision, value);
        let marks =
            marks.iter().zip((0..).step_by(SIZE as usize)).map(|(&mark, offset)| Placed { mark, offset });
        self.final_read = self.events.pop().map(|read| (read, marks.collect()));
        self
    }

    /// Delays the last operation's answer. No operation may wait for it.
    fn overdue_until(mut self, ended_ns: u64) -> Self {
        self.rules.limits.pending_max = 0;
        self.events.last_mut().expect("one was added").ended_ns = ended_ns;
        self
    }

    fn on_the_other_key(mut self) -> Self {
        self.events.last_mut().expect("one was added").key = b"b"[..].into();
        self
    }

    /// Checks the history in rounds of this length.
    fn check(&self, round_ns: u64) -> Checker {
        let mut checker = Checker::new(self.rules, 0, u64::MAX);
        let mut rest = self.events.clone();
        let mut at_ns = 0;
        while !rest.is_empty() {
            at_ns += round_ns;
            let has_ended =
                |it: &mut Event| at_ns > if it.ended_ns == NEVER_NS { it.sent_ns } else { it.ended_ns };
            let ended: Vec<Event> = rest.extract_if(.., has_ended).collect();
            let unanswered =
                |it: &Event| Event { ended_ns: NEVER_NS, outcome: Outcome::Unknown, ..it.clone() };
            let in_flight = rest.iter().filter(|it| it.sent_ns < at_ns).map(unanswered).collect();
            checker.round(vec![Handover { at_ns, started: ended.len() as u64, ended, in_flight }]);
        }
        checker.round(Vec::new());
        if let Some((read, marks)) = &self.final_read {
            checker.check_final(read, marks);
        }
        checker
    }

    fn verdict(&self) -> Verdict {
        Verdict::of(&self.check(10_000), 0)
    }

    /// Asserts the kinds of violations in one round. Shorter rounds must pass or fail alike.
    #[track_caller]
    fn expect(&self, wanted: &[ViolationKind]) {
        let mut kinds: Vec<ViolationKind> =
            self.check(10_000).violations().kept().map(|it| it.kind).collect();
        kinds.dedup();
        assert_eq!(kinds, wanted);
        for round_ns in [1, 7, 25, 60] {
            assert_eq!(
                self.check(round_ns).violations().count() == 0,
                wanted.is_empty(),
                "rounds of {round_ns} ns"
            );
        }
    }
}

#[test]
fn a_linearizable_history_passes() {
    Builder::new()
        .get(0, 4, unmarked_value(3))
        .put(20, 1, 5, 2)
        // Both reads overlap the put: one is ordered before it, one after.
        .get(22, 4, unmarked_value(3))
        .get(23, 5, value(5, 2, 1, 1))
        .add(40, Request::Delete, Outcome::Deleted { at: at(6) })
        .add(60, Request::Delete, Outcome::Observed { at: at(8), value: None })
        .append(80, 2, 9, 1)
        .append(100, 3, 10, 2)
        .last(200, 11, value(10, 2, 3, 2), &[2, 3])
        .expect(&[]);
}

#[test]
fn a_stale_read() {
    let builder = Builder::new().put(0, 1, 5, 1).put(20, 2, 6, 2).get(40, 5, value(5, 1, 1, 1));
    builder.expect(&[ViolationKind::StaleRead]);
    let text = builder.verdict().text();
    let wanted =
        "audit        FAILED: 1 wrong answers among 3 operations on 1 keys (100.0 % of all operations)
             it covers 0.0 s and 0 final values
             the final values of 1 keys could not be read
  stale read, a
    get, sent at 0.000000 s, answered at 0.000000 s: read the value of revision 5, version 1, \
                  at revision 5 of shard 2
    but this had ended before it was sent: put, sent at 0.000000 s, answered at 0.000000 s: \
                  made revision 6 of shard 2, version 2
";
    assert_eq!(text, wanted);
    // The shard's revision shows it too if the newer write was to another key.
    let builder = Builder::new().put(0, 1, 5, 1).put(20, 2, 6, 1).on_the_other_key();
    builder.get(40, 5, value(5, 1, 1, 1)).expect(&[ViolationKind::StaleRead]);
    // The read's revision is newer than its value.
    let builder = Builder::new().put(0, 1, 5, 1).put(20, 2, 6, 2).get(25, 7, value(5, 1, 1, 1));
    builder.expect(&[ViolationKind::LostWrite]);
}

#[test]
fn a_read_older_than_an_earlier_read() {
    let builder = Builder::new().put(0, 1, 5, 1).add(20, Request::Put(piece(2)), Outcome::Unknown);
    let builder = builder.get(40, 6, value(6, 2, 2, 1)).get(60, 5, value(5, 1, 1, 1));
    builder.expect(&[ViolationKind::StaleRead]);
}

#[test]
fn a_lost_write() {
    // The next write has the same version or revision, or the final read misses the write.
    Builder::new().put(0, 1, 5, 1).put(20, 2, 6, 2).put(40, 3, 7, 2).expect(&[ViolationKind::WrongCount]);
    Builder::new().put(0, 1, 5, 1).put(20, 2, 5, 1).expect(&[ViolationKind::DuplicateRevision]);
    let builder = Builder::new().put(0, 1, 5, 1).put(20, 2, 6, 2).last(40, 9, value(5, 1, 1, 1), &[1]);
    builder.expect(&[ViolationKind::LostWrite]);
    Builder::new().put(0, 1, 5, 1).last(40, 9, None, &[]).expect(&[ViolationKind::LostWrite]);
    let builder = Builder::new().append(0, 1, 5, 1).append(20, 2, 6, 2).append(40, 3, 7, 3);
    builder.last(60, 9, value(7, 3, 3, 3), &[1, 3]).expect(&[ViolationKind::LostWrite]);
}

#[test]
fn a_duplicated_append() {
    let builder = Builder::new().append(0, 1, 5, 1).append(20, 2, 7, 3);
    builder
        .last(40, 9, value(7, 3, 2, 3), &[1, 1, 2])
        .expect(&[ViolationKind::ExecutedTwice, ViolationKind::WrongCount]);
    // The value is returned with another revision than the append was.
    let builder = Builder::new().append(0, 1, 5, 1).get(20, 6, value(6, 2, 1, 2));
    builder.expect(&[ViolationKind::ExecutedTwice]);
    // An append with an unknown outcome may be in the value once.
    let builder = Builder::new().append(0, 1, 5, 1).add(20, Request::Append(piece(2)), Outcome::Unknown);
    builder.last(40, 9, value(6, 2, 2, 2), &[1, 2]).expect(&[]);
    let builder = Builder::new().append(0, 1, 5, 1).add(20, Request::Append(piece(2)), Outcome::Unknown);
    builder
        .last(40, 9, value(7, 3, 2, 3), &[1, 2, 2])
        .expect(&[ViolationKind::ExecutedTwice, ViolationKind::WrongCount]);
}

#[test]
fn impossible_values() {
    Builder::new().put(0, 1, 5, 1).get(20, 6, value(6, 2, 77, 1)).expect(&[ViolationKind::NeverWritten]);
    Builder::new()
        .put(0, 1, 5, 1)
        .get(20, 7, unmarked_value(7))
        .expect(&[ViolationKind::NeverWritten, ViolationKind::WrongCount]);
    let builder = Builder::new().put(0, 1, 5, 1).on_the_other_key().get(20, 6, value(6, 2, 1, 1));
    builder.expect(&[ViolationKind::WrongKey]);
    let builder =
        Builder::new().add(0, Request::Put(piece(1)), Outcome::NotExecuted).get(20, 6, value(6, 2, 1, 1));
    builder.expect(&[ViolationKind::RefusedButExecuted]);
    let mut torn = value(5, 1, 1, 1);
    torn.as_mut().and_then(|observed| observed.last.as_mut()).expect("it has a mark").crc += 1;
    Builder::new().put(0, 1, 5, 1).get(20, 6, torn).expect(&[ViolationKind::WrongValue]);
    Builder::new().put(0, 1, 5, 1).get(20, 6, value(5, 3, 1, 1)).expect(&[ViolationKind::WrongCount]);
    // The read returned the value before the write was sent.
    Builder::new().get(0, 5, value(5, 1, 1, 1)).put(20, 1, 5, 1).expect(&[ViolationKind::WriteOutOfOrder]);
}

#[test]
fn writes_out_of_order() {
    Builder::new().put(0, 1, 6, 2).put(20, 2, 5, 1).expect(&[ViolationKind::WriteOutOfOrder]);
    // Overlapping writes may have either order.
    Builder::new().put(0, 1, 6, 2).put(5, 2, 5, 1).expect(&[]);
    let builder = Builder::new().append(0, 1, 5, 1).append(5, 2, 6, 2);
    builder.last(40, 9, value(6, 2, 2, 2), &[2, 1]).expect(&[ViolationKind::AppendsReordered]);
}

#[test]
fn compare_and_swaps() {
    let swap = |mark, expected| Request::Cas(piece(mark), expected);
    let wrote = |mod_revision, version| Outcome::Wrote { at: at(mod_revision), version, length: 0 };
    let refused = |revision, value| Outcome::Observed { at: at(revision), value };
    let builder = Builder::new().add(0, swap(1, 0), wrote(5, 1)).add(20, swap(2, 5), wrote(6, 2));
    builder.add(40, swap(3, 5), refused(7, value(6, 2, 2, 1))).expect(&[]);
    let builder = Builder::new().put(0, 1, 5, 1).put(20, 2, 6, 2).add(40, swap(3, 5), wrote(7, 3));
    builder.expect(&[ViolationKind::WrongCas]);
    let builder = Builder::new().put(0, 1, 5, 1).add(40, swap(3, 0), wrote(7, 2));
    builder.expect(&[ViolationKind::WrongCas]);
    let builder = Builder::new().put(0, 1, 5, 1).add(40, swap(3, 5), refused(7, value(5, 1, 1, 1)));
    builder.expect(&[ViolationKind::WrongCas]);
}

#[test]
fn operations_with_unknown_outcome_explain_gaps() {
    let unknown_put = || Builder::new().add(0, Request::Put(piece(9)), Outcome::Unknown);
    unknown_put().put(20, 1, 5, 1).put(40, 2, 7, 3).expect(&[]);
    unknown_put().put(20, 1, 5, 1).put(40, 2, 8, 4).expect(&[ViolationKind::WrongCount]);
    let builder = Builder::new().put(20, 1, 5, 1).put(40, 2, 7, 3);
    builder.add(60, Request::Put(piece(9)), Outcome::Unknown).expect(&[ViolationKind::WrongCount]);
    let unknown_delete = || Builder::new().put(0, 1, 5, 1).add(20, Request::Delete, Outcome::Unknown);
    unknown_delete().get(40, 7, None).put(60, 2, 8, 1).expect(&[]);
    // A deleted value does not come back.
    unknown_delete().get(40, 7, None).get(60, 8, value(5, 1, 1, 1)).expect(&[ViolationKind::LostWrite]);
    // The delete was sent after the read.
    let builder = Builder::new().put(0, 1, 5, 1).get(20, 7, None).add(60, Request::Delete, Outcome::Unknown);
    builder.expect(&[ViolationKind::LostWrite]);
}

#[test]
fn late_preload_writes_are_not_violations() {
    let stray = unmarked_value(7).map(|value| ObservedValue { create_revision: 5, version: 3, ..value });
    let mut builder = Builder::new().put(0, 1, 5, 1).get(20, 7, stray);
    builder.rules.has_strays = true;
    builder.expect(&[]);
    // They may have written the key again, but cannot have deleted it.
    let mut builder = Builder::new().put(0, 1, 5, 1).get(20, 7, None);
    builder.rules.has_strays = true;
    builder.expect(&[ViolationKind::LostWrite]);
}

#[test]
fn an_overdue_write_is_checked_when_its_answer_arrives() {
    let slow = || Builder::new().put(0, 1, 5, 1).put(20, 2, 6, 2).overdue_until(500);
    slow().get(100, 7, value(6, 2, 2, 1)).expect(&[]);
    slow().put(100, 3, 7, 3).expect(&[]);
    slow().get(100, 7, value(5, 1, 1, 1)).expect(&[ViolationKind::LostWrite]);
    let passed = slow().put(100, 3, 7, 1).on_the_other_key();
    passed.last(600, 7, value(5, 1, 1, 1), &[1]).expect(&[ViolationKind::LostWrite]);
    // After its answer, it no longer explains a surplus.
    let slow = Builder::counter().increment(20, 7, 43).overdue_until(500).increment(100, 6, 42);
    slow.last_sum(8, Some(44)).expect(&[ViolationKind::WrongSum]);
}

#[test]
fn a_forgotten_write_lands_at_most_once() {
    let landed = || {
        let mut builder = Builder::new().add(0, Request::Put(piece(9)), Outcome::Unknown);
        builder.rules.limits.unknown_max = 0;
        builder.put(20, 1, 5, 1).get(900, 6, value(6, 2, 9, 1))
    };
    landed().expect(&[]);
    landed().get(950, 7, value(7, 3, 9, 1)).expect(&[ViolationKind::ExecutedTwice]);
}

#[test]
fn verdicts() {
    let unread = Builder::new().put(0, 1, 5, 1).add(20, Request::Delete, Outcome::Unknown).verdict();
    assert!(unread.verdict().is_err() && unread.text().contains("INCOMPLETE"));
    let passed = unread.interrupted();
    assert!(passed.verdict().is_ok() && passed.text().contains("passed: 1 operations on 1 keys"));
    assert_eq!((&passed.json()["passed"], &passed.json()["sampled_percent"]), (&true.into(), &50.0.into()));
    assert_eq!((&passed.json()["covered_s"], &passed.json()["unread"]), (&1e-8.into(), &1.into()));
    let nothing = Builder::new().verdict();
    assert!(nothing.verdict().is_err() && nothing.text().contains("nothing to check"));
    let builder = Builder::new().put(0, 1, 6, 2).put(20, 2, 5, 1);
    let json = builder.verdict().json();
    assert_eq!((&json["passed"], &json["violations_total"]), (&false.into(), &1.into()));
    assert_eq!(json["violations"][0]["kind"], "write out of order");
    assert_eq!(json["violations"][0]["key"], "a");
}

#[test]
fn keys_that_expire_pass() {
    let builder = Builder::expiring()
        // The deadline of a value from before the run is unknown.
        .get(0, 4, unmarked_value(3))
        .get(20, 4, None)
        .put(40, 1, 5, 1)
        // These reads overlap the expiry, which is late and has no revision.
        .get(900, 5, None)
        .get(905, 5, value(5, 1, 1, 1))
        .put(920, 2, 6, 1)
        .get(940, 6, value(6, 1, 2, 1))
        // No read finds this expiry, after which a put without an answer creates the key.
        .put(960, 3, 7, 2)
        .add(980, Request::Put(piece(4)), Outcome::Unknown)
        .put(2000, 5, 9, 2);
    builder.expect(&[]);
    assert_eq!(builder.verdict().json()["expired_reads"], 1);
}

#[test]
fn a_key_that_expires_early() {
    let renewed = || Builder::expiring().put(0, 1, 5, 1).put(50, 2, 6, 2);
    renewed().get(139, 6, None).expect(&[ViolationKind::ExpiredEarly]);
    renewed().get(140, 6, None).expect(&[]);
    renewed().put(139, 3, 7, 1).expect(&[ViolationKind::ExpiredEarly]);
    renewed().put(140, 3, 7, 1).expect(&[]);
    // A renewal without an answer counts only if a read has returned its value.
    let unknown = || renewed().add(100, Request::Put(piece(3)), Outcome::Unknown).get(160, 7, None);
    unknown().expect(&[]);
    unknown().get(120, 7, value(7, 3, 3, 1)).expect(&[ViolationKind::ExpiredEarly]);
}

#[test]
fn an_expired_value_that_returns() {
    let expired = || Builder::expiring().put(0, 1, 5, 1).get(200, 5, None);
    expired().get(220, 5, value(5, 1, 1, 1)).expect(&[ViolationKind::ExpiredValueRead]);
    expired().put(220, 2, 6, 2).expect(&[ViolationKind::WrongCount]);
    // A put without an answer may be executed at any time.
    expired().add(20, Request::Put(piece(2)), Outcome::Unknown).get(900, 6, value(6, 1, 2, 1)).expect(&[]);
}

#[test]
fn a_key_that_outlives_a_later_put() {
    let both = || Builder::expiring().put(0, 1, 5, 1).put(20, 2, 6, 1).on_the_other_key();
    both().get(200, 6, None).get(220, 6, value(6, 1, 2, 1)).on_the_other_key().expect(&[]);
    let late = both().get(220, 6, value(5, 1, 1, 1));
    late.expect(&[]);
    assert!(late.verdict().text().contains("no read found an expired key"));
    late.get(200, 6, None).on_the_other_key().expect(&[ViolationKind::ExpiredValueRead]);
}

#[test]
fn lost_and_doubled_increments() {
    Builder::counter().increment(20, 7, 43).increment(22, 6, 42).last_sum(7, Some(43)).expect(&[]);
    Builder::counter().increment(20, 6, 41).expect(&[ViolationKind::LostWrite]);
    Builder::counter().last_sum(5, Some(40)).expect(&[ViolationKind::LostWrite]);
    Builder::counter().last_sum(4, Some(40)).expect(&[ViolationKind::StaleRead]);
    Builder::counter().increment(20, 7, 43).expect(&[ViolationKind::WrongSum]);
    Builder::counter().last_sum(6, Some(42)).expect(&[ViolationKind::WrongSum]);
    Builder::counter().last_sum(5, None).expect(&[ViolationKind::WrongSum]);
    Builder::counter().increment(20, 7, 43).increment(40, 6, 42).expect(&[ViolationKind::WriteOutOfOrder]);
}

#[test]
fn an_increment_without_an_answer_counts_at_most_once_after_its_sending() {
    let failed = |outcome| Builder::counter().add(50, Request::Increment, outcome);
    for (sum, last) in [(42, 42), (42, 43), (43, 43)] {
        failed(Outcome::Unknown).increment(70, 7, sum).last_sum(8, Some(last)).expect(&[]);
    }
    failed(Outcome::Unknown).increment(70, 7, 43).last_sum(8, Some(44)).expect(&[ViolationKind::WrongSum]);
    failed(Outcome::Unknown).increment(20, 7, 43).expect(&[ViolationKind::WrongSum]);
    failed(Outcome::NotExecuted).increment(70, 7, 43).expect(&[ViolationKind::WrongSum]);
}
