//! Calls to a shard that only the nodes 2 to 4 hold.

use distribkv_cluster::members::placement::{Announcement, Announcements, LedShard, Site};

use super::*;

const T: Duration = Duration::from_secs(1);

impl Bench {
    fn remote() -> Self {
        let mut bench = Self::new(Planted::NONE);
        bench.leader(None, 0);
        let mut row = Config::for_tests(4).members.get().row(SHARD).into_owned();
        row.wanted.remove(0);
        bench.directory.place([(SHARD, &row)].into_iter(), NodeId(1));
        bench.announce(&[2, 3, 4], 1, false);
        bench
    }

    /// The first of the present nodes leads.
    fn announce(&mut self, present: &[u32], term: u64, is_handed_over: bool) {
        let mut leads = vec![LedShard { shard: SHARD, term: Term(term), is_handed_over, bytes: 0 }];
        let mut announced = Announcements::new();
        for node in present {
            let site = Site { zone: String::new(), lanes: 1, is_spread: true };
            let own = Announcement::new(site, 0, 0, std::mem::take(&mut leads));
            announced.insert(NodeId(*node), own.into());
        }
        for end in self.directory.follow(&announced, Planted::NONE).1 {
            self.calls.term_ended(&end, &Moment { now: self.now, directory: &self.directory }, &mut self.out);
        }
    }
}

#[test]
fn a_later_term_ends_a_change_unless_its_leader_will_answer() {
    for (present, is_handed_over, waits, kind) in [
        (&[3, 4], false, T / 4, FailureKind::OutcomeUnknown),
        (&[3, 2], false, T, FailureKind::OutcomeUnknown),
        (&[3, 4], true, 5 * T, FailureKind::DeadlineExceeded),
        (&[2, 3], false, 5 * T, FailureKind::DeadlineExceeded),
    ] {
        let mut bench = Bench::remote();
        let mut answer = bench.start(change(None), None);
        bench.sent();
        bench.announce(present, 2, is_handed_over);
        bench.pass(waits * 9 / 10);
        assert_eq!(ended(&mut answer), None);
        bench.pass(waits / 10);
        assert_eq!((ended(&mut answer), bench.out.len()), (Some(Err(kind)), 0));
    }
}

#[test]
fn neither_a_dropped_replica_nor_an_old_leader_hides_the_leader() {
    let mut bench = Bench::remote();
    bench.leader(None, 1);
    assert_eq!(bench.directory.known(SHARD).leader, Some(OTHER));
    bench.announce(&[3], 2, false);
    bench.leader(Some(OTHER), 1);
    assert_eq!(bench.directory.known(SHARD).leader, Some(NodeId(3)));
    bench.announce(&[2], 1, false);
    assert_eq!(bench.directory.known(SHARD).leader, None);
}

#[test]
fn a_stale_read_tries_the_present_holders_with_pauses() {
    let mut bench = Bench::remote();
    bench.announce(&[2, 4], 1, false);
    let query = Query::Get { key: Bytes::from_static(b"k") };
    let _answer = bench.start(Request::Query { query, consistency: Consistency::Stale }, None);
    for holder in [2, 4] {
        let (to, call) = bench.out.remove(0);
        assert_eq!(to, NodeId(holder));
        bench.reply(&call, failed(FailureKind::Damaged));
    }
    assert!(bench.out.is_empty());
    bench.pass(T / 10);
    bench.sent();
}

#[test]
fn a_silent_shard_leaves_places_and_parking_to_the_others() {
    for (present, held) in [(&[2][..], 48), (&[], 32)] {
        let mut bench = Bench::remote();
        let limits = Limits { calls_max: 64, ..Limits::default() };
        bench.calls = Calls::new(Rc::new(Config { limits, ..Config::for_tests(3) }));
        bench.announce(present, 1, false);
        for _ in 0..64 {
            bench.start(change(None), None);
        }
        assert_eq!(bench.calls.len(), held);
        assert!(bench.calls.has_parking(Some(3)));
    }
}

#[test]
fn few_calls_wait_for_a_shard_that_stays_without_a_leader() {
    for (bytes, is_stream, kept) in [(1, false, 256), (1, true, 256), (300 << 10, false, 3)] {
        let mut bench = Bench::remote();
        bench.calls = Calls::new(Rc::new(Config::for_tests(3)));
        let stream = is_stream.then(|| bench.calls.open_stream());
        let write = Write::Append { key: "k".into(), value: vec![0; bytes].into(), if_mod_revision: None };
        let request = Request::Command(Command::Write { id: None, write });
        for term in [1, 2] {
            bench.announce(&[], term, false);
            bench.leader(None, term);
            let mut answers = Vec::from_iter((0..300).map(|_| bench.start(request.clone(), stream)));
            for (time, held) in [(T / 10, 300), (3 * T, 300), (T, kept)] {
                bench.pass(time);
                assert_eq!(bench.calls.len(), held);
            }
            assert_eq!(ended(&mut answers[kept]), Some(Err(FailureKind::Overloaded)));
            bench.leader(Some(OTHER), term + 1);
            for (_, call) in std::mem::take(&mut bench.out) {
                bench.reply(&call, done(&call));
            }
            assert_eq!(bench.calls.len(), 0);
        }
    }
}
