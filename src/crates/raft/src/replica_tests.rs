//! Tests of a single replica: the contents of its [`crate::Ready`], recovered logs, and invalid messages.

use bytes::Bytes;
use distribkv_base::ids::{Index, NodeId, Term};

use crate::message::{AppendOutcome, Ballot, Body, Campaign, Entry, Message, QuorumStatus, Willingness};
use crate::ready::{HardState, Installed, ReadState, RecoverError, Recovered};
use crate::standing::Standing;
use crate::{Config, Configuration, Envelope, Member, Membership, Raft, ReplicaId, Role, Stamp, Target};

const ME: NodeId = NodeId(1);

fn config() -> Config {
    Config::new(ME, vec![ME, NodeId(2), NodeId(3)])
}

fn fresh() -> Raft {
    Raft::new(config(), Recovered::default(), 0).expect("an empty log is valid")
}

/// Performs all pending work: writes, applies, and returns the sent messages.
fn settle(raft: &mut Raft) -> Vec<Message> {
    let mut sent = Vec::new();
    while raft.has_ready() {
        let ready = raft.ready();
        sent.extend(ready.messages);
        raft.applied(ready.commit);
        for fetch in ready.fetch {
            raft.fetched(fetch.to, Vec::new());
        }
        if let Some(persist) = ready.persist {
            raft.persisted(persist.completion());
            sent.extend(persist.then_send);
        }
    }
    sent
}

fn from(from: u32, term: u64, body: Body) -> Message {
    let (voice, envelope) = <_>::default();
    Message { from: NodeId(from), to: ME, term: Term(term), voice, envelope, body }
}

/// A leader of term 1 whose no-op is committed.
fn leader() -> Raft {
    let mut raft = fresh();
    raft.campaign();
    settle(&mut raft);
    raft.step(from(2, 0, Body::PreVoteReply { asked: Term(0), ballot: Ballot::Granted }));
    settle(&mut raft);
    raft.step(from(2, 1, Body::VoteReply { ballot: Ballot::Granted }));
    settle(&mut raft);
    for peer in [2, 3] {
        let outcome = AppendOutcome::Accepted { matched: Index(1) };
        raft.step(from(peer, 1, Body::AppendReply { outcome, willing: Willingness::Willing }));
    }
    settle(&mut raft);
    assert!(raft.leads_in(Term(1)) && raft.commit() == Index(1), "{raft:?}");
    raft
}

#[test]
fn proposals_of_one_ready_share_an_append_and_a_write() {
    let mut raft = leader();
    for data in ["a", "b", "c"] {
        assert!(raft.propose(Bytes::from_static(data.as_bytes())).is_ok());
    }
    let ready = raft.ready();
    assert_eq!(ready.messages.len(), 2, "one append per follower: {:?}", ready.messages);
    for message in &ready.messages {
        assert!(matches!(&message.body, Body::Append { entries, .. } if entries.len() == 3), "{message:?}");
    }
    assert_eq!(ready.persist.map(|persist| persist.entries.len()), Some(3));
}

#[test]
fn reads_of_one_ready_share_a_round() {
    let mut raft = leader();
    for token in [7, 8, 9] {
        assert_eq!(raft.read(token), Ok(()));
    }
    let ready = raft.ready();
    assert_eq!(ready.messages.len(), 2, "one heartbeat per follower: {:?}", ready.messages);
    let Body::Heartbeat { round, .. } = ready.messages[0].body else { panic!("not {:?}", ready.messages[0]) };
    let (verified, durable) = (Index(1), Index(1));
    raft.step(from(3, 1, Body::HeartbeatReply { round, verified, durable, willing: Willingness::Willing }));
    let answered: Vec<_> = [7, 8, 9].map(|token| ReadState { token, index: Index(1) }).into();
    assert_eq!(raft.ready().reads, answered);
}

#[test]
fn acknowledgements_of_one_ready_are_merged() {
    let mut raft = fresh();
    for index in 1..=3 {
        let prev_term = Term(u64::from(index > 1));
        let entries = vec![Entry { index: Index(index), term: Term(1), data: Bytes::new() }];
        let prev_index = Index(index - 1);
        raft.step(from(2, 1, Body::Append { prev_index, prev_term, commit: Index(0), entries }));
    }
    let persist = raft.ready().persist.expect("entries are written");
    let outcome = AppendOutcome::Accepted { matched: Index(3) };
    let reply = Message {
        from: ME,
        to: NodeId(2),
        term: Term(1),
        voice: QuorumStatus::Whole,
        envelope: Envelope::default(),
        body: Body::AppendReply { outcome, willing: Willingness::Willing },
    };
    assert_eq!(persist.then_send, [reply]);
}

#[test]
fn reply_to_a_duplicate_append_waits_for_the_first_write() {
    let mut raft = fresh();
    let entries = vec![Entry { index: Index(1), term: Term(1), data: Bytes::new() }];
    let body = Body::Append { prev_index: Index(0), prev_term: Term(0), commit: Index(0), entries };
    raft.step(from(2, 1, body.clone()));
    let first = raft.ready().persist.expect("an entry is written");
    raft.step(from(2, 1, body.clone()));
    let ready = raft.ready();
    let second = ready.persist.expect("the reply waits for the write");
    assert!(
        ready.messages.is_empty() && second.entries.is_empty() && second.hard_state.is_none(),
        "{second:?}"
    );
    assert_eq!((first.number, second.number, second.then_send.len()), (1, 2, 1));
    raft.persisted(second.completion());
    raft.step(from(2, 1, body));
    let ready = raft.ready();
    assert_eq!(
        (ready.messages.len(), ready.persist),
        (1, None),
        "no write is pending, so the reply is sent immediately"
    );
}

#[test]
fn inconsistent_logs_are_rejected() {
    let new = |recovered| Raft::new(config(), recovered, 0).map(|raft| raft.commit());
    let hard_state = HardState { term: Term(3), vote: None, commit: Index(2) };
    let terms = vec![(Index(1), Term(1)), (Index(2), Term(3))];
    let sound = Recovered { hard_state, terms, last_index: Index(4), ..Recovered::default() };
    assert_eq!(new(sound.clone()), Ok(Index(2)));

    let disordered = vec![(Index(1), Term(3)), (Index(2), Term(3))];
    assert_eq!(new(Recovered { terms: disordered, ..sound.clone() }), Err(RecoverError::TermsDisordered));
    assert_eq!(new(Recovered { last_index: Index(1), ..sound.clone() }), Err(RecoverError::TermsDisordered));
    let lost = RecoverError::Gap { table: Index(0), first: Index(5) };
    assert_eq!(new(Recovered { terms: Vec::new(), ..sound.clone() }), Err(lost));
    let state = HardState { term: Term(2), ..hard_state };
    let behind = RecoverError::TermBehindLog { term: Term(2), last_term: Term(3) };
    assert_eq!(new(Recovered { hard_state: state, ..sound.clone() }), Err(behind));
    let state = HardState { commit: Index(5), ..hard_state };
    let beyond = RecoverError::CommitBeyondLog { commit: Index(5), last_index: Index(4) };
    assert_eq!(new(Recovered { hard_state: state, ..sound.clone() }), Err(beyond));
    let state = HardState { vote: Some(NodeId(9)), ..hard_state };
    assert_eq!(new(Recovered { hard_state: state, ..sound }), Err(RecoverError::VoteUnknown(NodeId(9))));
}

#[test]
fn compacted_log_is_committed_up_to_its_start() {
    let hard_state = HardState { term: Term(3), vote: None, commit: Index(2) };
    let (table, terms) = ((Index(7), Term(3)), vec![(Index(8), Term(3))]);
    let sound = Recovered { hard_state, table, terms, last_index: Index(9), ..Recovered::default() };
    let raft = Raft::new(config(), sound.clone(), 0).expect("the recovered state is valid");
    assert_eq!((raft.commit(), raft.applied_index(), raft.log_start()), (Index(7), Index(7), Index(7)));
    assert!(raft.has_ready(), "the commit index is reported");

    let new = |recovered| Raft::new(config(), recovered, 0).map(|raft| raft.last_index());
    let alone = Recovered { terms: Vec::new(), last_index: Index(7), ..sound.clone() };
    assert_eq!(new(alone), Ok(Index(7)));
    let gap = Recovered { terms: vec![(Index(9), Term(3))], ..sound.clone() };
    assert_eq!(new(gap), Err(RecoverError::Gap { table: Index(7), first: Index(9) }));
    let newer = Recovered { table: (Index(7), Term(4)), terms: vec![(Index(8), Term(4))], ..sound };
    let behind = RecoverError::TermBehindLog { term: Term(3), last_term: Term(4) };
    assert_eq!(new(newer), Err(behind));
}

/// The process crashed between the installation of the table and the persist that restarts the log.
#[test]
fn log_that_does_not_reach_the_table_restarts() {
    let hard_state = HardState { term: Term(5), vote: None, commit: Index(2) };
    let table = (Index(7), Term(4));
    for last_index in [Index(0), Index(4), Index(9)] {
        let terms = vec![(Index(1), Term(1)), (Index(3), Term(3))];
        let terms = if last_index.0 == 0 { Vec::new() } else { terms };
        let hard_state = HardState { commit: hard_state.commit.min(last_index), ..hard_state };
        let recovered = Recovered { hard_state, table, terms, last_index, ..Recovered::default() };
        let mut raft = Raft::new(config(), recovered, 0).expect("the recovered state is valid");
        assert_eq!((raft.last_index(), raft.commit()), (Index(7), Index(7)));
        let persist = raft.ready().persist.expect("the new start is persisted");
        assert_eq!((persist.restart, persist.entries.len()), (Some(table), 0));
        assert_eq!(persist.hard_state.map(|state| state.commit), Some(Index(7)));
    }
    let hard_state = HardState { commit: Index(8), ..hard_state };
    let terms = vec![(Index(1), Term(3))];
    let last_index = Index(9);
    let contradicts = Recovered { hard_state, table, terms, last_index, ..Recovered::default() };
    let said = Raft::new(config(), contradicts, 0).map(drop);
    assert_eq!(said, Err(RecoverError::TableContradicted { index: Index(7) }));
}

#[test]
fn single_voter_cannot_recover_lost_data() {
    let alone = Config::new(ME, vec![ME]);
    let damaged = Standing::Damaged { last_index: Index(3), last_term: Term(1) };
    for standing in [damaged, Standing::Forgetful { episode: 7, told: None }] {
        let recovered = Recovered { standing, ..Recovered::default() };
        assert_eq!(Raft::new(alone.clone(), recovered, 0).map(drop), Err(RecoverError::Alone));
    }
}

/// The installed table ends before the offered index. When the leader repeats its offer, the replica accepts
/// it again.
#[test]
fn offer_is_repeated_after_a_table_that_ends_before_it() {
    let mut raft = fresh();
    let offer = || from(2, 3, Body::Snapshot { index: Index(9), term: Term(2) });
    raft.step(offer());
    let offered = |raft: &mut Raft| {
        let mut offers = Vec::new();
        while raft.has_ready() {
            let ready = raft.ready();
            offers.extend(ready.offer.map(|offer| offer.index));
            if let Some(persist) = ready.persist {
                raft.persisted(persist.completion());
            }
        }
        offers
    };
    assert_eq!(offered(&mut raft), [Index(9)]);
    assert_eq!(raft.installed(Index(5), Term(2)), Installed::Restarted);
    raft.applied(Index(5));
    assert_eq!(offered(&mut raft), []);
    raft.step(offer());
    assert_eq!(offered(&mut raft), [Index(9)]);
}

#[test]
fn messages_from_unknown_nodes_are_ignored() {
    let mut raft = fresh();
    let vote = |last_index| Body::Vote { last_index, last_term: Term(0), cause: Campaign::Transfer };
    raft.step(from(9, 5, vote(Index(9))));
    raft.step(from(1, 5, vote(Index(9))));
    raft.step(Message { to: NodeId(3), ..from(2, 5, vote(Index(9))) });
    raft.step(from(2, 1 << 62, vote(Index(9))));
    assert_eq!(raft, fresh());
}

/// A random source of invalid messages, many of them almost valid.
struct MessageFuzzer(u64);

impl MessageFuzzer {
    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn number(&mut self) -> u64 {
        match self.next() % 20 {
            0 => u64::MAX,
            1 => u64::MAX - 1,
            other => other % 8,
        }
    }

    fn index(&mut self) -> Index {
        Index(self.number())
    }

    fn term(&mut self) -> Term {
        Term(self.number())
    }

    fn quorum_status(&mut self) -> QuorumStatus {
        let others = [QuorumStatus::Damaged, QuorumStatus::Healing, QuorumStatus::Forgetful];
        let other = usize::try_from(self.next() % 12).ok().and_then(|at| others.get(at));
        other.copied().unwrap_or_default()
    }

    fn standing(&mut self) -> Standing {
        match self.next() % 6 {
            0 => Standing::Damaged { last_index: self.index(), last_term: Term(0) },
            1 => Standing::Forgetful { episode: self.number(), told: None },
            _ => Standing::Whole,
        }
    }

    fn ballot(&mut self) -> Ballot {
        if self.next().is_multiple_of(3) { Ballot::Refused } else { Ballot::Granted }
    }

    fn entries(&mut self, prev: Index) -> Vec<Entry> {
        let term = self.next() % 6;
        let entry = |offset: u64| Entry {
            index: Index(prev.0.wrapping_add(offset)),
            term: Term(term + offset / 2),
            data: Bytes::new(),
        };
        (1..=self.next() % 4).map(entry).collect()
    }

    fn outcome(&mut self) -> AppendOutcome {
        if self.next().is_multiple_of(2) {
            return AppendOutcome::Accepted { matched: self.index() };
        }
        AppendOutcome::Rejected {
            prev_index: self.index(),
            conflict_index: self.index(),
            conflict_term: self.term(),
            conflict_first: self.index(),
        }
    }

    /// A reply that lets a campaign succeed.
    fn help(&self, raft: &Raft) -> Body {
        match raft.role() {
            Role::Candidate => Body::VoteReply { ballot: Ballot::Granted },
            Role::Follower | Role::PreCandidate | Role::Leader => {
                Body::PreVoteReply { asked: raft.term(), ballot: Ballot::Granted }
            }
        }
    }

    fn body(&mut self) -> Body {
        let willing = Willingness::Willing;
        match self.next() % 16 {
            0 => Body::PreVote { last_index: self.index(), last_term: self.term() },
            1 => Body::PreVoteReply { asked: self.term(), ballot: self.ballot() },
            2 => Body::Vote { last_index: self.index(), last_term: self.term(), cause: Campaign::Transfer },
            3 => Body::VoteReply { ballot: self.ballot() },
            4 | 5 => {
                let prev_index = self.index();
                let entries = self.entries(prev_index);
                Body::Append { prev_index, prev_term: self.term(), commit: self.index(), entries }
            }
            6 => Body::AppendReply { outcome: self.outcome(), willing },
            7 => Body::Heartbeat { commit: self.index(), commit_term: self.term(), round: self.number() },
            8 => {
                let (round, verified, durable) = (self.number(), self.index(), self.index());
                Body::HeartbeatReply { round, verified, durable, willing }
            }
            9 => Body::TimeoutNow,
            10 => Body::Snapshot { index: self.index(), term: self.term() },
            11 => Body::TermAsk { request: self.number() },
            12 => Body::TermTold { request: self.number() },
            13 => {
                let term_ends = (0..self.next() % 4).map(|_| (self.index(), self.term())).collect();
                Body::EntriesAsk { commit: self.index(), term_ends }
            }
            14 => {
                let prev_index = self.index();
                Body::EntriesReply(Box::new(crate::CopiedEntries {
                    prev_index,
                    prev_term: self.term(),
                    commit: self.index(),
                    end_index: self.index(),
                    end_term: self.term(),
                    entries: self.entries(prev_index),
                }))
            }
            _ => Body::Outdated,
        }
    }
}

/// A message about the members, from any of five nodes.
fn about_members(fuzzer: &mut MessageFuzzer, raft: &Raft) -> Message {
    let stamp = Stamp { term: fuzzer.term(), version: fuzzer.number() };
    let mut small = |limit: u64| fuzzer.next() % limit;
    let envelope = Envelope { from: ReplicaId(small(2)), to: ReplicaId(small(4) / 3), stamp };
    let (sender, count, kind) = (small(5) as u32, small(5), small(6));
    let mut member = |_| Member {
        node: NodeId(small(6) as u32),
        replica: ReplicaId(small(4) / 3),
        is_voter: small(3) > 0,
    };
    let members = (0..count).map(&mut member).collect();
    let body = match kind {
        0 | 1 => Body::Configuration(Box::new(Configuration { stamp, revision: fuzzer.number(), members })),
        2 => Body::Replaced { gone: envelope.to },
        _ => fuzzer.body(),
    };
    Message { envelope, ..from(sender, raft.term().0, body) }
}

#[test]
fn invalid_messages_about_members_never_panic() {
    let (mut stored, mut led) = (0, 0);
    for seed in 1..400 {
        let (mut fuzzer, mut raft) = (MessageFuzzer(seed * 0x9e37_79b9), leader());
        for revision in 0..300 {
            match fuzzer.next() % 8 {
                0 => (0..10).for_each(|_| raft.tick(0)),
                1 => raft.campaign(),
                2 => raft.set_target(Target { revision, voters: vec![ME, NodeId(4)], learners: vec![] }),
                3 | 4 => {
                    let envelope =
                        Envelope { stamp: raft.membership().configuration.stamp, ..<_>::default() };
                    raft.step(Message { envelope, ..from(3, raft.term().0, fuzzer.help(&raft)) });
                }
                _ => raft.step(about_members(&mut fuzzer, &raft)),
            }
            settle(&mut raft).iter().for_each(|message| message.encode(&mut Vec::new()));
            let is_changed = raft.membership().configuration.stamp.version > 0;
            stored += u32::from(is_changed);
            led += u32::from(is_changed && raft.role() == Role::Leader);
        }
    }
    assert!(stored > 10_000 && led > 1000, "{stored} steps with a configuration, {led} of them as leader");
}

#[test]
fn a_replica_writes_no_membership_before_its_activation() {
    let (mut raft, stamp) = (fresh(), Stamp { term: Term(1), version: 1 });
    let configuration = Configuration { stamp, ..Configuration::founding(&[ME, NodeId(4)]) };
    let envelope = Envelope { stamp, ..Envelope::default() };
    let offer = Message { envelope, ..from(4, 1, Body::Configuration(Box::new(configuration.clone()))) };
    raft.step(offer.clone());
    assert!(!raft.has_ready());
    raft.activate();
    raft.step(offer);
    let written = raft.ready().persist.and_then(|persist| persist.membership);
    assert_eq!(written.as_deref(), Some(&Membership { replica: ReplicaId(0), configuration }));
    assert_eq!(raft.membership().configuration.stamp.version, 0, "it is not durable yet");
}

#[test]
fn a_replica_that_is_no_founder_needs_an_id() {
    let new = |standing| {
        Raft::new(Config { id: NodeId(4), ..config() }, Recovered { standing, ..Recovered::default() }, 0)
    };
    assert_eq!(new(Standing::Whole), Err(RecoverError::MembershipInvalid));
    let mut raft = new(Standing::Forgetful { episode: 77, told: None }).expect("it is new");
    assert_eq!(settle(&mut raft), []);
    assert_eq!((raft.membership().replica, raft.standing()), (ReplicaId(77), Standing::Whole));
}

#[test]
fn a_new_replica_starts_again_from_what_it_has_written() {
    let stamp = Stamp { term: Term(5), version: 1 };
    let configuration = Configuration { stamp, ..Configuration::founding(&[ME]) };
    let membership = Some(Membership { replica: ReplicaId(0), configuration });
    let standing = Standing::Forgetful { episode: 77, told: None };
    let raft = Raft::new(config(), Recovered { standing, membership, ..Recovered::default() }, 0);
    let persist = raft.expect("it may have had peers").ready().persist.expect("it writes its id");
    let (hard_state, membership) = (persist.hard_state.expect("a term"), persist.membership.map(|own| *own));
    let again = Raft::new(config(), Recovered { hard_state, membership, ..Recovered::default() }, 0);
    assert_eq!(again.map(|raft| (raft.term(), raft.membership().replica)), Ok((Term(5), ReplicaId(77))));
}

#[test]
fn a_forgetful_founder_keeps_its_id_until_it_sees_a_later_version() {
    let standing = Standing::Forgetful { episode: 77, told: None };
    let mut raft =
        Raft::new(config(), Recovered { standing, ..Recovered::default() }, 0).expect("it is valid");
    raft.activate();
    for (version, replica) in [(0, 0), (1, 77)] {
        let envelope =
            Envelope { from: ReplicaId(4), stamp: Stamp { term: Term(version), version }, ..<_>::default() };
        raft.step(Message { envelope, ..from(4, 1, Body::Outdated) });
        settle(&mut raft);
        assert_eq!(raft.membership().replica, ReplicaId(replica));
    }
}

/// Sometimes installs a random table that the replica wants. Its term is valid, since a real table was
/// checked.
fn maybe_install_table(fuzzer: &mut MessageFuzzer, raft: &mut Raft) {
    let index = Index(fuzzer.number());
    let term = Term(fuzzer.number().clamp(1, raft.term().0.max(1)));
    if index.0 < 8 && raft.wants_table(index, term) && fuzzer.next().is_multiple_of(30) {
        assert_ne!(raft.installed(index, term), Installed::Stale);
    }
}

/// A replica never panics, whatever its peers send, and all messages that it sends can be encoded.
#[test]
fn invalid_messages_never_panic() {
    let mut roles = [0u32; 4];
    for seed in 1..400 {
        let mut fuzzer = MessageFuzzer(seed * 0x9e37_79b9);
        let recovered = Recovered { standing: fuzzer.standing(), ..Recovered::default() };
        let mut raft = Raft::new(config(), recovered, 0).expect("an empty log is valid");
        for _ in 0..300 {
            match fuzzer.next() % 18 {
                0 => raft.tick(0),
                1 => raft.campaign(),
                2 => drop(raft.propose(Bytes::from_static(b"x"))),
                3 => drop(raft.read(1)),
                4 => drop(raft.transfer(None)),
                16 => raft.compact(raft.applied_index().min(raft.persisted_index())),
                15 => raft.ask_for_entries(),
                17 => raft.install_failed(),
                5 => raft.step(from(3, raft.term().0, fuzzer.help(&raft))),
                _ => {
                    let term = raft.term().0 + u64::from(fuzzer.next().is_multiple_of(40));
                    let peer = 2 + u32::from(fuzzer.next().is_multiple_of(2));
                    let term = term - term.min(u64::from(fuzzer.next().is_multiple_of(9)));
                    let (body, status) = (fuzzer.body(), fuzzer.quorum_status());
                    raft.step(Message { voice: status, ..from(peer, term, body) });
                }
            }
            maybe_install_table(&mut fuzzer, &mut raft);
            for message in settle(&mut raft) {
                message.encode(&mut Vec::new());
            }
            roles[raft.role() as usize] += 1;
        }
    }
    assert!(roles.iter().all(|&count| count > 1000), "every role received invalid messages: {roles:?}");
}
