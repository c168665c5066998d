//! The calls that this core's edge has in flight: where each was sent, and when it is resent, failed or
//! expired.
//!
//! ```text
//!             leader known                     answer
//!   ─► parked ────────────► sent (to, term) ────────────► finished
//!        ▲   before the deadline: NO_LEADER     │
//!        └── not proposed; lost and safe to ────┤ lost and not safe to resend: OUTCOME_UNKNOWN
//!            resend                             └ deadline: DEADLINE_EXCEEDED
//! ```
//!
//! Invariants:
//! - Each attempt to send a call has its own number, so a late answer to an earlier attempt is not mistaken
//!   for an answer to the current one. Answers to calls of an earlier process are ignored.
//! - A change is resent only after "not proposed", or if it has a request id: the state machine then applies
//!   it once. A term that ends without the change in its log counts as "not proposed": see `term_end`.
//! - If an attempt was lost, a change ends with its stored answer or with an unknown outcome, never with "not
//!   executed".
//! - A read of the local replica may take long. If its caller is gone, it is cancelled at the next tick.
//! - At most `calls_max` calls are held, and an eighth more for renewals. So there is always room for the
//!   answer to an accepted call.
//!   A created keyspace or a placed shard gets three quarters of what the other groups leave.

pub(crate) mod outgoing_streams;
pub(crate) mod directory;
mod outages;
mod pending;
mod placed;
pub(crate) mod term_end;
pub(crate) mod waits;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::BuildHasherDefault;
use std::hint::black_box;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use distribkv_base::ids::{IdHasher, NodeId, ShardId, Term};
use distribkv_base::planted::PlantedBug;
use distribkv_env::Instant;
use distribkv_env::signal::{AnswerReceiver, AnswerSender};

use self::outages::Outages;
use self::outgoing_streams::{Member, OutgoingStreams};
use self::pending::{Pending, no_leader_at};
use self::term_end::TermEnd;
use crate::calls::directory::Directory;
use crate::route::call::{Answered, Consistency, Failure, FailureKind, Request, Witnessed};
use crate::route::etcd;
use crate::route::log::LogRequest;
use crate::route::parcel::{Call, CallId, Order, Reply};
use crate::runner_config::Config;
use crate::share::Share;

/// The result of a call.
pub(crate) type Outcome = Result<Answered, Failure>;

/// A future that resolves to the result of a call.
pub struct Answering {
    answer: AnswerReceiver<Outcome>,
}

impl Answering {
    pub(crate) fn new(answer: AnswerReceiver<Outcome>) -> Self {
        Self { answer }
    }
}

impl Future for Answering {
    type Output = Result<Answered, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.answer).poll(context).map(known)
    }
}

/// The result of a call, or an unknown outcome if its answer was dropped.
pub(crate) fn known(outcome: Option<Outcome>) -> Outcome {
    outcome.unwrap_or_else(|| Err(Failure::of(FailureKind::OutcomeUnknown)))
}

/// Whether a call cancels the earlier one with its id: it is a read of the local replica without any time
/// left. It gets no answer.
pub(crate) fn is_cancellation(call: &Call) -> bool {
    call.remaining.is_zero() && is_local_read(&call.request)
}

fn is_local_read(request: &Request) -> bool {
    matches!(request, Request::Ordered(request) if matches!(**request, etcd::Request::Read { .. }))
}

fn is_stale_read(request: &Request) -> bool {
    matches!(request, Request::Query { consistency: Consistency::Stale, .. })
}

/// Whether a request waits for the next revision, as a watch does all the time.
fn is_poll(request: &Request) -> bool {
    let Request::Ordered(request) = request else { return false };
    matches!(**request, etcd::Request::Read { after: etcd::After::RevisionOrTimeout(_), .. })
}

/// A call to send, and its destination.
pub(crate) type Sending = (NodeId, Call);

/// A pending call. Boxed because it is large and moves between queues and maps.
pub(crate) type Held = Box<Pending>;

/// A call to start.
pub(crate) struct NewCall {
    pub(crate) shard: ShardId,
    pub(crate) request: Request,
    pub(crate) deadline: Instant,
    /// Orders the call after the earlier calls of this stream.
    pub(crate) stream: Option<u64>,
    pub(crate) sender: AnswerSender<Outcome>,
}

/// The calls of one core.
pub(crate) struct Calls {
    config: Rc<Config>,
    last_number: u64,
    count: usize,
    /// The operations of batches beyond their first, by shard and in all. They limit further batches.
    batched: BTreeMap<ShardId, usize>,
    batched_total: usize,
    /// The part of `count` that waits for the next revision.
    polls: usize,
    /// The part of `count` that each group of a created keyspace has. Calls to any other such group fail.
    created: BTreeMap<ShardId, usize>,
    /// The part of `count` that each native shard has.
    native: Vec<usize>,
    sent: HashMap<u64, Held, BuildHasherDefault<IdHasher>>,
    /// No sent call needs a resend or expires before this time.
    attention_at: Instant,
    parked: BTreeMap<ShardId, VecDeque<Held>>,
    parked_count: usize,
    outages: Outages,
    streams: OutgoingStreams<Held>,
}

/// The current time and the known leaders.
pub(crate) struct Moment<'a> {
    pub(crate) now: Instant,
    pub(crate) directory: &'a Directory,
}

impl Calls {
    pub(crate) fn new(config: Rc<Config>) -> Self {
        Self {
            native: vec![0; config.layout.shards as usize],
            config,
            last_number: 0,
            created: BTreeMap::new(),
            count: 0,
            batched: BTreeMap::new(),
            batched_total: 0,
            polls: 0,
            sent: HashMap::default(),
            attention_at: Instant::MAX,
            parked: BTreeMap::new(),
            parked_count: 0,
            outages: Outages::default(),
            streams: OutgoingStreams::default(),
        }
    }

    /// The number of calls that have no answer yet.
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Whether no call is in flight, other than those of idle watches.
    pub(crate) fn is_idle(&self) -> bool {
        self.count == self.polls
    }

    /// The groups whose leaders on other nodes have not answered a call that was sent before this time.
    pub(crate) fn unanswered(&self, sent_before: Instant) -> BTreeSet<ShardId> {
        let late = self.sent.values().filter(|it| it.to != self.config.node() && it.sent_at < sent_before);
        late.map(|pending| pending.shard).collect()
    }

    /// The earliest time at which [`Self::tick`] is needed. A call that is not sent needs every tick.
    pub(crate) fn due_at(&self, now: Instant) -> Instant {
        match self.count {
            0 => Instant::MAX,
            count if count > self.sent.len() => now,
            _ => self.attention_at,
        }
    }

    /// Opens a stream of ordered calls, and returns its number.
    pub(crate) fn open_stream(&mut self) -> u64 {
        self.streams.open()
    }

    /// Ends a stream: it gets no more calls.
    pub(crate) fn end_stream(&mut self, stream: u64) {
        self.streams.end(stream);
    }

    /// Accepts a call and sends it, or parks it until a leader is known.
    pub(crate) fn start(&mut self, call: NewCall, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        let NewCall { shard, mut request, deadline, stream, sender } = call;
        if self.config.planted.is(PlantedBug::ReadServedByAnyNode)
            && let Request::Query { consistency, .. } = &mut request
        {
            *consistency = Consistency::Stale;
        }
        // A created keyspace leaves half of the places to the other groups.
        let is_over_share = shard.0 >= self.config.layout.groups()
            && self.parked.get(&shard).is_some_and(|own| own.len() > self.config.limits.calls_max / 4);
        let of_placed = moment.directory.placed(shard).map(|_| self.native[shard.0 as usize]);
        let has_parking = self.has_parking(of_placed) && !is_over_share;
        let waits = || !is_stale_read(&request) && moment.directory.known(shard).leader.is_none();
        if stream.is_some() && !has_parking && waits() {
            return sender.send(Err(Failure::of(FailureKind::Overloaded)));
        }
        if let Err(kind) = self.take_place(shard, &request, of_placed) {
            return sender.send(Err(Failure::of(kind)));
        }
        if let more @ 1.. = request.operations() - 1 {
            *self.batched.entry(shard).or_default() += more;
            self.batched_total += more;
        }
        self.polls += usize::from(is_poll(&request));
        let member = stream.map(|stream| self.streams.join(stream, shard));
        let pending = Box::new(Pending {
            shard,
            request,
            deadline,
            no_leader_at: no_leader_at(moment.now, deadline, self.config.times.tick),
            sender,
            was_lost: false,
            member,
            to: self.config.node(),
            term: Term(0),
            sent_at: moment.now,
            waits_since: moment.now,
            lost_at: Instant::MAX,
            resends: 0,
            detours: 0,
            has_link_failed: false,
            refused_by: None,
            retry_at: moment.now,
        });
        match pending.member {
            Some(member) => {
                self.streams.queue(member, pending);
                self.pump(member, moment, out);
            }
            None if has_parking || self.target(&pending, moment).is_some() => {
                self.send_or_park(pending, moment, out);
            }
            None => self.finish(pending, Err(Failure::of(FailureKind::Overloaded))),
        }
    }

    /// Counts a new call towards `calls_max`, and towards the share of its group, or refuses it.
    /// `of_placed` is the number of calls to its shard, if that is placed.
    fn take_place(
        &mut self,
        shard: ShardId,
        request: &Request,
        of_placed: Option<usize>,
    ) -> Result<(), FailureKind> {
        let (calls_max, operations) = (self.config.limits.calls_max, request.operations());
        let reserve = if request.is_renewal() { calls_max.div_ceil(8) } else { 0 };
        let free = (calls_max + reserve).saturating_sub(self.count);
        // A shard's batches take as much as they leave, so that one without a leader blocks no other.
        let is_over_share =
            operations > 1 && self.batched_total + self.batched.get(&shard).unwrap_or(&0) >= free;
        if free == 0
            || is_over_share
            || of_placed.is_some_and(|own| !Share::THREE_QUARTERS.admits(own, 1, free))
        {
            return Err(FailureKind::Overloaded);
        }
        if shard.0 >= self.config.layout.groups() {
            let own = self.created.get_mut(&shard).ok_or(FailureKind::ShuttingDown)?;
            if !Share::THREE_QUARTERS.admits(*own, 1, free) {
                return Err(FailureKind::Overloaded);
            }
            *own += 1;
        }
        if let Some(own) = self.native.get_mut(shard.0 as usize) {
            *own += 1;
        }
        self.count += 1;
        Ok(())
    }

    /// Sets the groups of created keyspaces, and fails the calls to those that are gone.
    pub(crate) fn set_created(&mut self, groups: impl Iterator<Item = ShardId>) {
        let mut gone = std::mem::take(&mut self.created);
        self.created = groups.map(|group| (group, gone.remove(&group).unwrap_or(0))).collect();
        let mut ended: Vec<Held> =
            gone.keys().filter_map(|group| self.parked.remove(group)).flatten().collect();
        self.parked_count -= ended.len();
        for number in self.sent_where(|pending| gone.contains_key(&pending.shard)) {
            let Some(mut pending) = self.sent.remove(&number) else { continue };
            pending.was_lost = true;
            ended.push(pending);
        }
        for pending in ended {
            self.finish(pending, Err(Failure::of(FailureKind::ShuttingDown)));
        }
    }

    /// Whether a new call may wait for a leader. Unsent calls may take at most half of `calls_max`: otherwise
    /// shards without a leader would block calls to the other shards. A placed shard with few calls gets a
    /// part of the third quarter, so that it can change its leader while others have no quorum.
    fn has_parking(&self, of_placed: Option<usize>) -> bool {
        let (unsent, calls_max) = (self.count - self.sent.len(), self.config.limits.calls_max);
        unsent < calls_max.div_ceil(2) || of_placed.is_some_and(|own| unsent + 4 * own < calls_max / 4 * 3)
    }

    /// Prefetches these calls into the CPU cache before their answers are handled, so that their cache misses
    /// overlap.
    pub(crate) fn warm(&self, numbers: impl Iterator<Item = u64>) {
        let held = numbers.filter_map(|number| self.sent.get(&number));
        let fetched = held.map(|pending| {
            usize::from(pending.was_lost) + usize::from(pending.member.is_some()) + pending.to.0 as usize
        });
        black_box(fetched.sum::<usize>());
    }

    /// Handles an answer.
    pub(crate) fn reply(&mut self, reply: Reply, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        if !self.is_ours(&reply.id) {
            return;
        }
        let Some(mut pending) = self.sent.remove(&reply.id.number) else { return };
        let failure = reply.outcome.as_ref().err().map(|failure| failure.kind);
        let needs_other_holder = matches!(failure, Some(FailureKind::NotProposed | FailureKind::Damaged))
            && is_stale_read(&pending.request)
            && moment.directory.placed(pending.shard).is_some();
        if failure == Some(FailureKind::OutcomeUnknown) {
            self.lost(pending, moment, out);
        } else if failure == Some(FailureKind::NotProposed) || needs_other_holder {
            pending.detours += u32::from(needs_other_holder);
            self.unproposed(pending, moment, out);
        } else {
            if let Some(member) = pending.member.take() {
                match &reply.outcome {
                    Ok(_) | Err(Failure { kind: FailureKind::Refused(_), .. }) => {
                        self.streams.answered(member)
                    }
                    Err(_) => self.streams.refused(member, None),
                }
                self.pump(member, moment, out);
            }
            self.finish(pending, reply.outcome);
        }
    }

    /// Handles the loss of the link to `node`: the unanswered calls that were sent over it are lost.
    ///
    /// If the node has failed, its term ends soon, and the log may prove that a change was never applied. So
    /// a change that cannot be resent waits for that. If the node still leads after the longest election
    /// timeout, only the link has failed, and no proof will come.
    pub(crate) fn link_down(&mut self, node: NodeId, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        let lost_at = moment.now + 3 * self.config.times.election();
        for number in self.sent_where(|pending| pending.to == node) {
            let Some(mut pending) = self.sent.remove(&number) else { continue };
            if self.may_resend(&pending) || !pending.request.is_change() {
                self.lost(pending, moment, out);
                continue;
            }
            pending.has_link_failed = true;
            pending.lost_at = pending.lost_at.min(lost_at);
            self.attention_at = self.attention_at.min(lost_at);
            self.sent.insert(number, pending);
        }
    }

    /// Handles a new link from a node. That node has dropped its replies while it had none, so the calls that
    /// it has got meanwhile must not wait until their deadlines.
    pub(crate) fn link_up(&mut self, node: NodeId, now: Instant) {
        for number in self.sent_where(|pending| pending.to == node && !self.may_resend(pending)) {
            let Some(pending) = self.sent.get_mut(&number) else { continue };
            pending.has_link_failed = true;
            pending.lost_at = pending.lost_at.min(now + 3 * self.config.times.election());
            self.attention_at = self.attention_at.min(pending.lost_at);
        }
    }

    /// Handles a change of a shard's leader: sends the parked calls, and resends the calls of the old leader
    /// for which that is safe.
    pub(crate) fn leader_changed(&mut self, shard: ShardId, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        let known = moment.directory.known(shard);
        if known.leader.is_none() {
            return;
        }
        self.outages.end(shard);
        let is_deposed = |pending: &Pending| {
            pending.shard == shard
                && pending.term < known.term
                && pending.to != known.leader.unwrap_or(pending.to)
                && self.may_resend(pending)
        };
        for number in self.sent_where(is_deposed) {
            if let Some(pending) = self.sent.remove(&number) {
                self.lost(pending, moment, out);
            }
        }
        self.unpark(shard, moment, out);
        self.streams.resume(Some(shard));
        self.pump_all(moment, out);
    }

    /// Handles the end of a term for the calls that other nodes have not answered. A change that is not in
    /// the log goes to the new leader. For any other call, only the old leader has the answer. It will send
    /// it if it has handed over. If it was voted out, it gets T / 4, in case that only its disk is stalled.
    ///
    /// A node without a vote may not know of a handover. So with placement, an old leader that is present
    /// gets T, and one that has succeeded itself, as for an arriving replica, any time.
    pub(crate) fn term_ended(&mut self, end: &TermEnd, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        let (own, election, directory) = (self.config.node(), self.config.times.election(), moment.directory);
        let announced = directory.placed(end.shard).map(|placed| placed.handed_over);
        let is_affected =
            |it: &Pending| it.shard == end.shard && it.to != own && end.terms.contains(&it.term);
        for number in self.sent_where(is_affected) {
            let Some(mut pending) = self.sent.remove(&number) else { continue };
            if end.lacks(&pending.request, pending.sent_at) {
                self.unproposed(pending, moment, out);
                continue;
            }
            let is_handed_over = pending.term == end.handed_over || Some(pending.term) == announced;
            let is_present = directory.is_present(pending.to) && !pending.has_link_failed;
            let still_leads = is_present && directory.known(end.shard).leader == Some(pending.to);
            if !is_handed_over && !still_leads {
                pending.lost_at = moment.now + if is_present { election } else { election / 4 };
                self.attention_at = self.attention_at.min(pending.lost_at);
            }
            self.sent.insert(number, pending);
        }
    }

    /// Expires calls past their deadline, resends late ones, and retries parked ones.
    pub(crate) fn tick(&mut self, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        self.cancel_reads(out);
        self.expire_sent(moment, out);
        self.check();
        let shards: Vec<ShardId> = self.parked.keys().copied().collect();
        for shard in shards {
            self.expire_parked(shard, moment.now);
            self.unpark(shard, moment, out);
        }
        for pending in self.streams.take_expired(|pending| pending.is_abandoned(moment.now)) {
            self.give_up(pending);
        }
        self.streams.resume(None);
        self.pump_all(moment, out);
        if moment.directory.has_placement() && self.count > self.sent.len() {
            self.refuse_excess(moment);
        }
    }

    /// Refuses the unsent calls beyond the limits of [`Outages`].
    fn refuse_excess(&mut self, moment: &Moment<'_>) {
        let mut refused;
        {
            let mut is_excess = self.outages.excess(moment, self.config.times.election());
            refused = self.streams.take_expired(&mut is_excess);
            for queue in self.parked.values_mut() {
                let excess: VecDeque<_>;
                (excess, *queue) = std::mem::take(queue).into_iter().partition(&mut is_excess);
                self.parked_count -= excess.len();
                refused.extend(excess);
            }
        }
        for pending in refused {
            self.finish(pending, Err(Failure::of(FailureKind::Overloaded)));
        }
    }

    /// Fails every unsent call, because the node shuts down.
    pub(crate) fn shut_down(&mut self) {
        let parked: Vec<Held> = std::mem::take(&mut self.parked).into_values().flatten().collect();
        self.parked_count = 0;
        let of_streams = self.streams.take_expired(|_| true);
        for pending in parked.into_iter().chain(of_streams) {
            self.finish(pending, Err(Failure::of(FailureKind::ShuttingDown)));
        }
    }

    /// Checks the invariants that hold between two events.
    fn check(&self) {
        let parked: usize = self.parked.values().map(VecDeque::len).sum();
        assert_eq!(parked, self.parked_count, "the count of parked calls is wrong");
        let held = parked + self.sent.len();
        assert!(held <= self.count, "{held} calls are parked or sent, {} are held in all", self.count);
        let newest = self.sent.keys().copied().max().unwrap_or(0);
        assert!(
            newest <= self.last_number,
            "call {newest} was sent, the last number is {}",
            self.last_number
        );
    }

    /// The numbers of the sent calls that match, in sending order.
    fn sent_where(&self, is_wanted: impl Fn(&Pending) -> bool) -> Vec<u64> {
        let wanted = self.sent.iter().filter(|(_, pending)| is_wanted(pending));
        let mut numbers: Vec<u64> = wanted.map(|(number, _)| *number).collect();
        numbers.sort_unstable();
        numbers
    }

    fn id(&self, number: u64) -> CallId {
        let (node, core) = (self.config.node(), self.config.core());
        CallId { node, incarnation: self.config.incarnation, core, number }
    }

    /// Ends the reads of the local replica whose callers are gone. See [`is_cancellation`].
    fn cancel_reads(&mut self, out: &mut Vec<Sending>) {
        for number in self.sent_where(|pending| pending.is_local_read() && !pending.sender.is_awaited()) {
            let Some(pending) = self.sent.remove(&number) else { continue };
            let (id, shard, request) = (self.id(number), pending.shard, pending.request.clone());
            out.push((
                pending.to,
                Call { id, shard, term: None, remaining: Duration::ZERO, order: None, request },
            ));
            self.finish(pending, Err(Failure::of(FailureKind::DeadlineExceeded)));
        }
    }

    /// Whether this core made the call since the process started: the numbers restart with each process.
    fn is_ours(&self, id: &CallId) -> bool {
        let (node, core) = (self.config.node(), self.config.core());
        id.node == node && id.core == core && id.incarnation == self.config.incarnation
    }

    fn send_or_park(&mut self, pending: Held, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        let target = self.target(&pending, moment);
        match target.filter(|(to, term)| pending.may_go_to((*to, term.unwrap_or_default()), moment.now)) {
            Some((to, term)) => self.send(pending, to, term, None, moment, out),
            None => {
                self.parked_count += 1;
                self.parked.entry(pending.shard).or_default().push_back(pending);
            }
        }
    }

    /// The destination of a call: the leader, or a holder for a stale read. In a stream, stale reads also go
    /// to the leader if it is known: each change of the destination would wait for all calls in flight.
    fn target(&self, pending: &Pending, moment: &Moment<'_>) -> Option<(NodeId, Option<Term>)> {
        let known = moment.directory.known(pending.shard);
        let to_leader = known.leader.map(|leader| (leader, Some(known.term)));
        match &pending.request {
            Request::Witnessed(Witnessed::Term) => Some((self.config.node(), None)),
            Request::Log(LogRequest::Entries(holder, _)) => Some((*holder, None)),
            Request::Log(_) if self.config.planted.is(PlantedBug::StalePositionArchived) => {
                Some((moment.directory.reader(pending.shard, self.config.node(), 0)?, None))
            }
            Request::Ordered(_) if pending.is_local_read() => Some((self.config.node(), None)),
            Request::Query { consistency: Consistency::Stale, .. } => {
                let is_anywhere = self.config.planted.is(PlantedBug::ReadServedByAnyNode);
                let in_stream = if pending.member.is_some() && !is_anywhere { to_leader } else { None };
                let attempt = pending.detours + pending.resends;
                let holder = || moment.directory.reader(pending.shard, self.config.node(), attempt);
                Some((in_stream.map(|(leader, _)| leader).or_else(holder)?, None))
            }
            Request::Query { consistency: Consistency::Linearizable, .. }
            | Request::Command(_)
            | Request::Transfer { .. }
            | Request::Members
            | Request::Log(LogRequest::Position)
            | Request::Witnessed(_)
            | Request::Ordered(_) => to_leader,
        }
    }

    fn send(
        &mut self,
        mut pending: Held,
        to: NodeId,
        term: Option<Term>,
        order: Option<Order>,
        moment: &Moment<'_>,
        out: &mut Vec<Sending>,
    ) {
        self.last_number += 1;
        let call = Call {
            id: self.id(self.last_number),
            shard: pending.shard,
            term,
            remaining: pending.deadline.since(moment.now),
            order,
            request: pending.request.clone(),
        };
        pending.to = to;
        pending.has_link_failed = false;
        // A stale read names no term. In a stream it still ends with the term of the leader that it went to.
        let known_term = || order.map(|_| moment.directory.known(pending.shard).term);
        pending.term = term.or_else(known_term).unwrap_or_default();
        (pending.sent_at, pending.waits_since, pending.lost_at) = (moment.now, moment.now, Instant::MAX);
        self.attention_at = self.attention_at.min(pending.attention_at(self.config.times.resend_after));
        let replaced = self.sent.insert(self.last_number, pending);
        assert!(replaced.is_none(), "call number {} was used twice", self.last_number);
        out.push((to, call));
    }

    /// Sends the calls that a stream may send to one shard now.
    fn pump(&mut self, member: Member, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        while let Some((to, term)) =
            self.streams.peek(member).and_then(|pending| self.target(pending, moment))
        {
            let Some((pending, order)) = self.streams.take_next(member, |call| call.request.is_change())
            else {
                return;
            };
            self.send(pending, to, term, Some(order), moment, out);
        }
    }

    fn pump_all(&mut self, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        for member in self.streams.waiting() {
            self.pump(member, moment, out);
        }
    }

    fn unpark(&mut self, shard: ShardId, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        let is_placed = moment.directory.placed(shard).is_some();
        let needs_no_leader =
            |held: &Held| held.is_local_read() || (is_placed && is_stale_read(&held.request));
        let has_sendable = || self.parked.get(&shard).into_iter().flatten().any(needs_no_leader);
        if moment.directory.known(shard).leader.is_none() && !has_sendable() {
            return;
        }
        let parked = self.parked.remove(&shard).unwrap_or_default();
        self.parked_count -= parked.len();
        for pending in parked {
            self.send_or_park(pending, moment, out);
        }
    }

    /// Handles an attempt that is certainly never executed: sends the call again.
    fn unproposed(&mut self, mut pending: Held, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        if let Some(member) = pending.member {
            self.streams.refused(member, Some(pending));
            return self.pump(member, moment, out);
        }
        pending.refused_by = Some((pending.to, pending.term));
        pending.retry_at = moment.now + self.config.times.heartbeat();
        self.send_or_park(pending, moment, out);
    }

    /// Whether a call in flight can be resent without changing its result.
    fn may_resend(&self, pending: &Pending) -> bool {
        let would_see_later_change = !pending.request.is_change()
            && pending.member.is_some_and(|member| self.streams.precedes_change(member));
        pending.may_be_sent_again(&self.config) && !would_see_later_change
    }

    /// Handles an attempt that ended without an answer: resends the call, or fails it with an unknown
    /// outcome.
    fn lost(&mut self, mut pending: Held, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        pending.was_lost = true;
        pending.resends += 1;
        let again = self.may_resend(&pending);
        let member = pending.member;
        match (again, member) {
            (true, Some(member)) => self.streams.refused(member, Some(pending)),
            (true, None) => self.send_or_park(pending, moment, out),
            (false, member) => {
                if let Some(member) = member {
                    self.streams.refused(member, None);
                }
                self.finish(pending, Err(Failure::of(FailureKind::OutcomeUnknown)));
            }
        }
        if let Some(member) = member {
            self.pump(member, moment, out);
        }
    }

    fn expire_sent(&mut self, moment: &Moment<'_>, out: &mut Vec<Sending>) {
        if moment.now < self.attention_at {
            return;
        }
        let resend_after = self.config.times.resend_after;
        for number in self.sent_where(|pending| pending.attention_at(resend_after) <= moment.now) {
            let Some(mut pending) = self.sent.remove(&number) else { continue };
            if pending.lost_at <= moment.now && moment.directory.known(pending.shard).leader.is_none() {
                // The election is still running, and its end may show that the change can be resent.
                pending.lost_at = moment.now + self.config.times.election();
            }
            // A late call may only wait for its turn. Unless it can be resent, giving it up would lose its
            // result.
            let is_lost = pending.lost_at <= moment.now || self.may_resend(&pending);
            if pending.deadline > moment.now && is_lost {
                self.lost(pending, moment, out);
            } else if pending.deadline > moment.now {
                pending.waits_since = moment.now;
                self.sent.insert(number, pending);
            } else {
                if let Some(member) = pending.member {
                    self.streams.refused(member, None);
                    self.pump(member, moment, out);
                }
                self.finish(pending, Err(Failure::of(FailureKind::DeadlineExceeded)));
            }
        }
        let next = self.sent.values().map(|pending| pending.attention_at(resend_after)).min();
        self.attention_at = next.unwrap_or(Instant::MAX);
    }

    fn expire_parked(&mut self, shard: ShardId, now: Instant) {
        let Some(queue) = self.parked.get_mut(&shard) else { return };
        let (past, kept): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(queue).into_iter().partition(|pending| pending.is_abandoned(now));
        self.parked_count -= past.len();
        *queue = kept;
        for pending in past {
            self.give_up(pending);
        }
    }

    /// Fails a call for which no leader was found in time.
    fn give_up(&mut self, pending: Held) {
        let kind = if pending.was_lost && pending.request.is_change() {
            FailureKind::DeadlineExceeded
        } else {
            FailureKind::NoLeader
        };
        self.finish(pending, Err(Failure::of(kind)));
    }

    fn finish(&mut self, pending: Held, outcome: Outcome) {
        assert!(self.count > 0, "finished a call that was not counted");
        self.count -= 1;
        if let Some(own) = self.native.get_mut(pending.shard.0 as usize) {
            *own -= 1;
        }
        if let more @ 1.. = pending.request.operations() - 1 {
            *self.batched.entry(pending.shard).or_default() -= more;
            self.batched_total -= more;
        }
        self.polls -= usize::from(is_poll(&pending.request));
        if let Some(own) = self.created.get_mut(&pending.shard) {
            *own -= 1;
        }
        let is_doubtful = pending.was_lost
            && pending.request.is_change()
            && !self.config.planted.is(PlantedBug::NotExecutedAfterLostSending);
        let outcome = match outcome {
            Err(failure) if is_doubtful && failure.kind != FailureKind::DeadlineExceeded => {
                Err(Failure { kind: FailureKind::OutcomeUnknown, ..failure })
            }
            outcome => outcome,
        };
        pending.sender.send(outcome);
    }
}

#[cfg(all(test, debug_assertions))]
mod tests;
