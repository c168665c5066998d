//! How runners and operators call the two sides, and the checks of the answers.

use std::cell::{Cell, RefCell, RefMut};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_archive::mirroring::{Conflict, Peer, Session};
use distribkv_edge::keyspace::KeyspaceError;
use distribkv_shard::route::call::Consistency;
use distribkv_state::mvcc::{
    Answer, Command, Events, EventsQuery, KeyValue, LeaseId, MirrorCommand, MirrorQuery, MirrorStatus,
    OpResult, Query, Ranged, Refusal, Stage, Step,
};
use futures_lite::future::or;

use crate::cluster::EdgeCore;
use crate::keyspace::context::{Client, Context, Edge};
use crate::keyspace::pair::Side;
use crate::keyspace::record::Record;

/// The size of a page that has all keys, or all events.
pub(super) const ALL_BYTES: usize = 1 << 20;

/// Why a procedure has stopped.
#[derive(Debug)]
pub(super) enum Fault {
    /// It was killed, or has nothing to do now.
    Ended,
    Conflict(Conflict),
}

impl From<Conflict> for Fault {
    fn from(conflict: Conflict) -> Self {
        Self::Conflict(conflict)
    }
}

/// A runner or an operator.
pub(super) struct Actor {
    pub(super) context: Rc<Context>,
    client: RefCell<Client>,
    /// The core that has answered last.
    at: Cell<Option<EdgeCore>>,
    /// The calls after which the current attempt is killed.
    calls_left: Cell<Option<u64>>,
    /// Whether it is the one that causes a jump.
    is_forcing: Cell<bool>,
}

/// Both sides. The mirror's status was read first.
pub(super) struct View {
    /// The side of the mirror.
    pub(super) side: Side,
    pub(super) mirror: MirrorStatus,
    pub(super) source: MirrorStatus,
}

impl Actor {
    pub(super) fn new(client: Client) -> Self {
        let context = Rc::clone(&client.context);
        Self {
            context,
            client: client.into(),
            at: None.into(),
            calls_left: None.into(),
            is_forcing: false.into(),
        }
    }

    pub(super) fn record(&self) -> RefMut<'_, Record> {
        self.context.record()
    }

    pub(super) fn remote(&self, side: Side) -> Remote<'_> {
        Remote { actor: self, side }
    }

    /// A client for one call or pause.
    pub(super) fn client(&self) -> Client {
        self.client.borrow_mut().fork()
    }

    pub(super) fn below(&self, bound: u64) -> u64 {
        self.client.borrow_mut().random.below(bound)
    }

    /// Whether to inject a fault that has a chance of one in `times`. There is none after healing.
    pub(super) fn fails(&self, times: u64) -> bool {
        self.below(times) == 0 && !self.record().is_stopping
    }

    pub(super) async fn pause(&self, ms_max: u64) {
        self.client().pause(ms_max).await;
    }

    /// Runs a procedure, and drops it after a time or some calls. Returns whether it has succeeded.
    pub(super) async fn attempt(&self, ms_max: u64, work: impl Future<Output = Result<(), Fault>>) -> bool {
        self.calls_left.set(self.fails(4).then(|| self.below(16)));
        let late = async {
            self.client().sleep(Duration::from_millis(ms_max)).await;
            Err(Fault::Ended)
        };
        let result = or(work, late).await;
        self.calls_left.set(None);
        self.has_succeeded(result)
    }

    /// Runs a procedure while the other actors reach neither side.
    pub(super) async fn alone<T>(&self, work: impl Future<Output = T>) -> T {
        self.record().pair.is_forcing = true;
        self.record().pair.has_forced = true;
        self.is_forcing.set(true);
        let result = work.await;
        self.record().pair.is_forcing = false;
        self.is_forcing.set(false);
        result
    }

    /// Only another actor's command may stop a procedure.
    pub(super) fn has_succeeded(&self, result: Result<(), Fault>) -> bool {
        match result {
            Ok(()) => return true,
            Err(Fault::Ended | Fault::Conflict(Conflict::Refused(Refusal::Mirror))) => {}
            Err(Fault::Conflict(conflict)) => {
                self.record().violations.push(format!("a procedure has stopped with {conflict:?}"));
            }
        }
        false
    }

    /// Finds out which side is the mirror.
    pub(super) async fn look(&self) -> Result<View, Fault> {
        loop {
            let side = self.record().pair.serving.other();
            let mirror = self.remote(side).status(None).await?;
            let source = self.remote(side.other()).status(None).await?;
            let (of_mirror, of_source) = (role(side, &mirror), role(side.other(), &source));
            let is_impossible = match (mirror.mirror.stage, of_source) {
                (Stage::Loading | Stage::Following, Role::Fenced) => !self.record().pair.has_forced,
                _ => of_mirror == Role::Serving && of_source == Role::Serving,
            };
            if is_impossible {
                // The same epoch shows that both stages held at the same time.
                if self.remote(side).status(None).await?.mirror.epoch == mirror.mirror.epoch {
                    self.record().violations.push(format!("the two sides are {mirror:?} and {source:?}"));
                    return Err(Fault::Ended);
                }
            } else if of_mirror > of_source {
                self.record().pair.serving = side;
            } else {
                return Ok(View { side, mirror, source });
            }
        }
    }

    fn check_link(&self) -> Result<(), Fault> {
        if self.record().pair.is_forcing && !self.is_forcing.get() { Err(Fault::Ended) } else { Ok(()) }
    }
}

/// The source is the side with the higher role.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Mirror,
    Fenced,
    Serving,
}

fn role(side: Side, status: &MirrorStatus) -> Role {
    match status.mirror.stage {
        Stage::Serving if side == Side::First || status.mirror.epoch > 0 => Role::Serving,
        Stage::Fenced => Role::Fenced,
        _ => Role::Mirror,
    }
}

#[derive(Clone, Debug)]
enum Request {
    Read(MirrorQuery),
    Events(EventsQuery),
    Change(MirrorCommand),
}

/// One side, as an actor reaches it.
pub(super) struct Remote<'a> {
    actor: &'a Actor,
    side: Side,
}

impl Remote<'_> {
    pub(super) fn session(&self, status: &MirrorStatus) -> Session<'_, Self> {
        Session { peer: self, source: self.side.other().id(), epoch: status.mirror.epoch }
    }

    /// The events from a position on, from any replica. `None`: they are compacted.
    pub(super) async fn events(&self, query: EventsQuery) -> Result<Option<Events>, Fault> {
        match self.call(Request::Events(query)).await? {
            Ok(Answer::Events(events)) => Ok(Some(events)),
            Err(Refusal::Compacted { .. }) => Ok(None),
            other => panic!("a read of events has the outcome {other:?}"),
        }
    }

    /// The keys from `start` on that fit into a size. A larger first key is returned with all others.
    pub(super) async fn page(&self, start: Bytes, mut bytes_max: usize) -> Result<Ranged, Fault> {
        loop {
            match self.call(Request::Read(MirrorQuery::Keys { start: start.clone(), bytes_max })).await? {
                Ok(Answer::Op(OpResult::Range(page))) => return Ok(page),
                Err(Refusal::AnswerTooLarge { .. }) if bytes_max < ALL_BYTES => bytes_max = ALL_BYTES,
                other => panic!("a read of keys has the outcome {other:?}"),
            }
        }
    }

    /// Repeats a request until a node answers. A kill leaves it in flight.
    async fn call(&self, request: Request) -> Result<Result<Answer, Refusal>, Fault> {
        let (actor, side) = (self.actor, self.side);
        // A procedure that stalls lets the others in between its steps.
        if actor.fails(12) {
            actor.pause(100).await;
        }
        loop {
            actor.check_link()?;
            let mut client = actor.client();
            let at = actor.at.take().filter(|_| actor.below(12) > 0).unwrap_or_else(|| client.any_core());
            let (context, request) = (Rc::clone(&actor.context), request.clone());
            let task = async move |edge: Edge| execute(&context, side, &edge, request).await;
            if actor.calls_left.get() == Some(0) {
                drop(actor.context.run_on(at, side, task));
                return Err(Fault::Ended);
            }
            actor.calls_left.set(actor.calls_left.get().map(|left| left - 1));
            if let Some(Some(outcome)) = client.call_on(at, side, task).await {
                actor.at.set(Some(at));
                return Ok(outcome);
            }
            client.pause(40).await;
        }
    }

    /// Lets a command arrive later, at any node.
    fn delay(&self, command: MirrorCommand) {
        let (context, side, mut client) = (Rc::clone(&self.actor.context), self.side, self.actor.client());
        let (at, us_max) = (client.any_core(), [10_000, 300_000, 3_000_000][client.random.index(3)]);
        self.actor.context.world.after(Duration::from_micros(client.random.below(us_max)), move || {
            let task = async move |edge: Edge| execute(&context, side, &edge, Request::Change(command)).await;
            drop(client.context.run_on(at, side, task));
        });
    }
}

impl Peer for Remote<'_> {
    type Error = Fault;

    async fn status(&self, leases: Option<Vec<LeaseId>>) -> Result<MirrorStatus, Fault> {
        let outcome = self.call(Request::Read(MirrorQuery::Status(leases))).await?;
        let Ok(Answer::Mirror(status)) = outcome else { panic!("a status has the outcome {outcome:?}") };
        let known = &mut self.actor.record().pair.epochs[self.side as usize];
        *known = status.mirror.epoch.max(*known);
        Ok(*status)
    }

    async fn keys(&self, start: Bytes) -> Result<Vec<KeyValue>, Fault> {
        let bytes_max = if self.actor.below(2) == 0 { 500 } else { ALL_BYTES };
        Ok(self.page(start, bytes_max).await?.kvs)
    }

    async fn send(&self, command: MirrorCommand) -> Result<Result<(), Refusal>, Fault> {
        self.actor.check_link()?;
        if self.actor.fails(6) {
            self.delay(command.clone());
            // The late copy may be the only one.
            if self.actor.calls_left.get().is_some() {
                return Err(Fault::Ended);
            }
        }
        Ok(self.call(Request::Change(command)).await?.map(drop))
    }

    fn token(&self) -> u64 {
        self.actor.below(u64::MAX)
    }

    async fn pause(&self) {
        self.actor.pause(40).await;
    }
}

/// Runs on a node, so it also checks the commands of killed procedures. `None`: the outcome is unknown.
async fn execute(
    context: &Context,
    side: Side,
    edge: &Edge,
    request: Request,
) -> Option<Result<Answer, Refusal>> {
    let (keyspace, deadline) = (&edge.keyspace, edge.deadline());
    let known_epoch = context.record().pair.epochs[side as usize];
    let result = match request.clone() {
        Request::Read(query) => {
            keyspace.read(Query::Mirror(query), Consistency::Linearizable, deadline).await.map(|it| it.value)
        }
        Request::Events(query) => keyspace.follow(query, deadline).await.map(|it| Answer::Events(it.value)),
        Request::Change(command) => {
            keyspace.change(Command::Mirror(command.into()), deadline).await.map(|it| it.value)
        }
    };
    let outcome = match result {
        Ok(answer) => Ok(answer),
        Err(KeyspaceError::Refused(refusal)) => Err(refusal),
        Err(KeyspaceError::Failed(_)) => return None,
    };
    if let Request::Change(command) = request {
        let numbers = [side.id(), command.epoch, outcome.is_ok().into()];
        context.world.record(name_of(&command.step), &numbers);
        let mut record = context.record();
        record.pair.has_mirror |= outcome.is_ok();
        if !is_permitted(&command, known_epoch, &outcome) {
            let text =
                format!("{side:?} answers {command:?} with {outcome:?}, in epoch {known_epoch} or later");
            record.violations.push(text);
        }
    }
    Some(outcome)
}

fn is_permitted(command: &MirrorCommand, known_epoch: u64, outcome: &Result<Answer, Refusal>) -> bool {
    match (outcome, &command.step) {
        // A repeated command has raised the epoch itself.
        (Ok(_), _) => known_epoch <= command.epoch + 1,
        (Err(Refusal::Mirror), _)
        | (Err(Refusal::Compacted { .. }), Step::Compact(_))
        | (Err(Refusal::EmptyKey), Step::Load(_))
        | (Err(Refusal::FutureRevision), Step::Replay { .. }) => true,
        (Err(_), _) => false,
    }
}

/// The name of a step in the trace.
fn name_of(step: &Step) -> &'static str {
    match step {
        Step::Begin { .. } => "mirror begin",
        Step::Follow { .. } => "mirror follow",
        Step::Fence => "mirror fence",
        Step::Seal { .. } => "mirror seal",
        Step::Promote { .. } => "mirror promote",
        Step::Close { .. } => "mirror close",
        Step::Reopen => "mirror reopen",
        _ => "mirror copy",
    }
}
