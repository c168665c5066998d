//! Admission: which nodes may connect, and when a node may vote.
//!
//! Every link begins with a [`Hello`]. The receiver compares the settings that must agree, durably records
//! the id of the sender's data directory, and answers with its own hello or with a refusal. A new node votes
//! and acknowledges only after ⌊n/2⌋ + 1 other nodes (in a cluster of two: the other one) have recorded its
//! directory:
//!
//! ```text
//!   new ── hello ──► others record (node, directory) ── welcome ──► counted ── enough ──► entitled
//!                    others know another directory of that node ── refusal ──► the process exits
//! ```
//!
//! Any two sets of that size intersect. So a node whose directory was wiped cannot pass for a new one: at
//! least one node in the set that it needs has recorded the old directory.
//!
//! Every hello of a recovered directory carries the time of the recovery. Each receiver records it in place
//! of the lost one, including nodes that were offline during the recovery. The later of two recoveries wins,
//! and only a recovered directory replaces another. Its replicas know that they may have forgotten votes and
//! acknowledgements, and act accordingly (see `raft::recovering`); here it is treated like any new node. The
//! directories that it had recorded are lost too, so it refuses to record a new directory of a node that it
//! does not know. Otherwise a series of recoveries could leave no node that remembers the old directory.
//! If one recovered node abstains in this way and all other founders welcome a directory, that is enough: no
//! existing directory knows an older one. So a founder may be wiped before the last one has ever started.
//!
//! If the lost directory comes back, every node that has recorded the new one refuses it, so its process
//! exits. Ordering a recovery is a promise by the operator that the lost directory is not in use: a node that
//! knows only the old directory could otherwise count both.
//!
//! An old copy of a directory has the right id. Its starts expose it: see [`descent`].
//!
//! # After the members have changed
//! The catalog then decides which nodes exist, and names the directory of each that has started. Sets of
//! witnesses no longer intersect, so replica ids take their place: the replicas of a joined or recovered
//! directory are new to their groups, and one welcome entitles it. The first directory of a founder has the
//! replica ids of the founding, so it still needs its witnesses among the founders. If too few of them
//! remain, its process exits, and it has to be recovered.
//!
//! Placement changes none of this. Every member has links to all others, and records their directories and
//! starts, whichever shards it holds. An entitled node needs no further welcome, and no system group.
//!
//! A node that is refused for another reason may be right or wrong; [`refusals`] decides when it exits.
//!
//! Invariants:
//! - A welcome is sent after the directory is durably recorded. So is the start, unless that write lacks
//!   space even in place, or a file descriptor: the write is then retried in the background.
//! - A recorded directory is replaced only by one of a later recovery, or by the one in the catalog.
//! - Entitlement is durable before the runner learns of it, and is never revoked.
//! - A node is entitled only after all its lanes exist durably, so a lane that is missing later was lost.
//! - Of two links from the same core of another node the newer is kept, whichever cores of this node hold
//!   them.
//!
//! Admission runs on core 0, which owns and scrubs the node's identity. The other cores send it their hellos
//! over the mesh.

pub mod board;
pub mod descent;
mod finalization;
mod greeting;
mod hello;
mod held;
mod instance;
mod invitation;
pub mod refusals;
mod settings;
mod strays;

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use distribkv_base::ids::{CoreId, NodeId};
use distribkv_base::planted::{Planted, PlantedBug};
use distribkv_env::signal::{AnswerReceiver, AnswerSender, Signal, answer};
use distribkv_env::{Env, Instant};
use distribkv_log::metadata::starts::{Ancestors, PeerStart, Superseded};
use distribkv_log::{IdentityStore, LogFailure, PeerDirectory, RecordPeerError, RecoveredAt};

use crate::members::Catalog;
use held::HeldLinks;
use refusals::Refusals;

pub use finalization::{Finalization, MemberVersion, PeerLink, RecordEffect};
pub use greeting::Greeting;
pub use held::LinkPlace;
pub use hello::{
    HELLO_BYTES, Hello, LINK_FORMAT, LINK_MINOR, Refusal, Rejection, Standing, VERDICT_BYTES, Verdict,
};
pub use instance::{Introduction, NodeInstance};
pub use invitation::{Invitation, RecordedStarts};
pub use refusals::Refused;
pub use settings::PeerSettings;

const LOG_TARGET: &str = "distribkv::admission";

/// The pause before a write that found the disk full is retried.
const SPACE_RETRY_AFTER: Duration = Duration::from_millis(200);

/// The most queued hellos. A node has few peers, each with few cores.
const QUEUE_MAX: usize = 1024;

/// The minor version that is recorded for every peer. Only the previous release reads it: after a way back,
/// it would stop using value files and limited commands until it has met every member.
const RECORDED_MINOR: u16 = 6;

/// The settings of admission.
#[derive(Clone, Copy, Debug, Default)]
pub struct AdmissionConfig {
    /// The time between two scrubs of the identity and the starts; `None`: no scrub.
    pub scrub_interval: Option<Duration>,
    /// The planted bug.
    pub planted: Planted,
}

/// Why admission ended; the process ends with it.
#[derive(Debug)]
pub enum AdmissionEnd {
    /// The identity could not be written.
    Failed(LogFailure),
    /// Other nodes refuse this one, and this one is wrong.
    Refused(Refused),
}

/// The outcome of a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The answer to the sender.
    pub verdict: Verdict,
    /// The links that this one replaces; the cores that hold them must close them.
    pub closes: Vec<LinkPlace>,
}

/// Records the directories of other nodes, and counts the nodes that have recorded this one's.
#[derive(Clone)]
pub struct Admission<E: Env> {
    config: AdmissionConfig,
    inner: Rc<RefCell<Inner>>,
    wake: Signal,
    entitled: Signal,
    /// Taken by [`Self::run`].
    store: Rc<RefCell<Option<IdentityStore<E>>>>,
}

struct Inner {
    own: Hello,
    ancestors: Ancestors,
    /// Set when a refusal shows that the directory is an old copy.
    superseded: Option<Superseded>,
    is_entitled: bool,
    /// Set if peers may have other timeouts: the hash that the own settings would have with read leases.
    hash_with_leases: Option<u64>,
    /// Whether every lane of the node exists durably.
    has_lanes: bool,
    /// Whether a keyspace of this node is or was a mirror.
    has_mirrors: bool,
    queue: VecDeque<Work>,
    recorded_by: BTreeSet<NodeId>,
    /// The last recovered node that could not vouch for this directory.
    abstained: Option<NodeId>,
    /// Whether a node that may vote has welcomed this one.
    has_met_voter: bool,
    /// The stored catalog; `None` before the activation.
    members: Option<Arc<Catalog>>,
    starts: RecordedStarts,
    refusals: Refusals,
    links: HeldLinks,
    /// Set when the refusals show that this node is wrong.
    refused: Option<Refused>,
}

enum Work {
    Admit(Hello, LinkPlace, AnswerSender<Decision>),
    Welcomed(Hello, AnswerSender<Verdict>),
    Adopt(Arc<Catalog>, AnswerSender<Vec<LinkPlace>>),
}

impl<E: Env> Admission<E> {
    /// Starts from a node's identity.
    #[must_use]
    pub fn new(store: IdentityStore<E>, config: AdmissionConfig) -> Self {
        Self::with_starts(store, config, RecordedStarts::default())
    }

    /// Like [`Self::new`], and keeps `starts` current.
    #[doc(hidden)]
    #[must_use]
    pub fn with_starts(mut store: IdentityStore<E>, config: AdmissionConfig, starts: RecordedStarts) -> Self {
        let own = Hello::of(store.identity());
        let is_entitled = store.identity().entitled;
        starts.set(&own, store.starts().get());
        starts.directories.set(store.identity(), false);
        starts.instance().open(own.directory, store.instance().get());
        starts.finalization().set_stored(store.level());
        let admission = Self {
            config,
            inner: Rc::new(RefCell::new(Inner {
                own,
                ancestors: store.identity().ancestors.clone(),
                superseded: None,
                is_entitled,
                hash_with_leases: None,
                has_lanes: false,
                has_mirrors: store.has_mirrors(),
                queue: VecDeque::new(),
                recorded_by: BTreeSet::new(),
                abstained: None,
                has_met_voter: false,
                members: store.members().and_then(Catalog::decode).map(Arc::new),
                starts,
                refusals: Refusals::default(),
                links: HeldLinks::default(),
                refused: None,
            })),
            wake: Signal::default(),
            entitled: Signal::default(),
            store: Rc::new(RefCell::new(Some(store))),
        };
        if is_entitled {
            admission.entitled.raise();
        }
        admission.wake.raise();
        admission
    }

    /// Accepts nodes with other timeouts. Only read leases depend on them for safety. A node with leases
    /// must not call this, and since a link needs both ends, all its peers then have its settings.
    #[doc(hidden)]
    pub fn allow_other_timeouts(&self, hash_with_leases: u64) {
        self.inner.borrow_mut().hash_with_leases = Some(hash_with_leases);
    }

    /// Raised once this node may vote.
    #[must_use]
    pub fn entitled(&self) -> Signal {
        self.entitled.clone()
    }

    /// Whether this node may vote.
    #[must_use]
    pub fn is_entitled(&self) -> bool {
        self.inner.borrow().is_entitled
    }

    /// Reports that every lane of this node is open and therefore durable, which entitlement requires. A lane
    /// that is missing later was lost.
    pub fn lanes_are_open(&self) {
        self.inner.borrow_mut().has_lanes = true;
        self.wake.raise();
    }

    /// Reports a mirror. Versions that cannot read its tables then refuse the directory.
    #[doc(hidden)]
    pub fn mirror_found(&self) {
        self.inner.borrow_mut().has_mirrors = true;
        self.wake.raise();
    }

    /// The number of other nodes that have recorded this one's directory, as far as known since this start,
    /// and the number required before it may vote.
    #[must_use]
    pub fn noted(&self) -> (usize, usize) {
        let inner = self.inner.borrow();
        inner.witnesses()
    }

    /// The hello of this node for links from `core`.
    #[must_use]
    pub fn hello(&self, core: CoreId) -> Hello {
        Hello { core, ..self.inner.borrow().own() }
    }

    /// Decides on the hello of another node, received on the link at `place`. The receiver gets no answer if
    /// admission has ended, its queue is full, or the sender has to welcome this node first.
    #[must_use]
    pub fn admit(&self, hello: Hello, place: LinkPlace) -> AnswerReceiver<Decision> {
        let (sender, receiver) = answer();
        match self.disagreement(&hello) {
            Some(verdict) => sender.send(Decision { verdict, closes: Vec::new() }),
            None => self.enqueue(Work::Admit(hello, place, sender)),
        }
        receiver
    }

    /// Handles the welcome of another node: that node has recorded this one's directory, and its own
    /// directory is now recorded here. Returns the verdict of this node on the other: after a refusal the
    /// welcome does not count and the link must not be used. The receiver gets no answer if admission has
    /// ended or its queue is full.
    #[must_use]
    pub fn welcomed(&self, by: Hello) -> AnswerReceiver<Verdict> {
        let (sender, receiver) = answer();
        match self.disagreement(&by) {
            Some(verdict) => sender.send(verdict),
            None => self.enqueue(Work::Welcomed(by, sender)),
        }
        receiver
    }

    /// Durably stores a catalog, and judges hellos by it from then on. Returns the links of departed nodes,
    /// which must be closed. The receiver gets no answer if the catalog is not newer or was not stored.
    #[doc(hidden)]
    #[must_use]
    pub fn adopt(&self, catalog: Arc<Catalog>) -> AnswerReceiver<Vec<LinkPlace>> {
        let (sender, receiver) = answer();
        self.enqueue(Work::Adopt(catalog, sender));
        receiver
    }

    /// The refusal of a hello that disagrees with this node's own; does not read the identity.
    fn disagreement(&self, hello: &Hello) -> Option<Verdict> {
        let inner = self.inner.borrow();
        // The cluster id covers the shards, unless `--recover` has supplied it. Then only this hash does.
        let is_recovering = |it: &Hello| it.standing == Standing::New && it.recovered_at.0 != 0;
        let may_differ = inner.hash_with_leases.is_some_and(|hash| hash != hello.settings)
            && !is_recovering(hello)
            && !is_recovering(&inner.own());
        let hello =
            &Hello { settings: if may_differ { inner.own.settings } else { hello.settings }, ..*hello };
        let is_outdated = hello.level() < inner.starts.finalization().level();
        let outdated =
            is_outdated.then_some(Rejection::Format { ours: LINK_MINOR.into(), theirs: hello.minor.into() });
        inner.own.compare(hello, inner.members.as_deref()).or(outdated).map(|it| inner.rejected(it))
    }

    /// Queues work. If the queue is full the work is dropped, and its sender with it: there is no answer.
    fn enqueue(&self, work: Work) {
        let mut inner = self.inner.borrow_mut();
        if inner.queue.len() < QUEUE_MAX {
            inner.queue.push_back(work);
            self.wake.raise();
        }
    }

    /// Handles a refusal by a node that may be a stray. It ends a voter only as the proof of an old copy.
    #[doc(hidden)]
    pub fn refused_by_stranger(&self, by: NodeId, refusal: Refusal) {
        if self.config.planted.is(PlantedBug::StrayRefusalCounted) {
            return self.refused(by, refusal);
        }
        if !self.is_entitled() || matches!(refusal.rejection, Rejection::Incarnation { .. }) {
            self.refused(by, refusal);
        } else {
            self.unreachable(by);
        }
    }

    /// Handles the refusal of this node by another of its cluster.
    pub fn refused(&self, by: NodeId, refusal: Refusal) {
        let mut inner = self.inner.borrow_mut();
        if let Rejection::Incarnation { newest, theirs } = refusal.rejection {
            if !inner.ancestors.include(newest) {
                inner.superseded = Some(Superseded { by, unknown_start: newest, own_start: theirs });
                self.wake.raise();
            }
            return;
        }
        if let Rejection::NoWitness { .. } = refusal.rejection {
            inner.abstained = Some(by);
            self.wake.raise();
        }
        let members = inner.members.as_deref();
        let votes = members.is_none_or(|members| members.full_members().any(|voter| voter == by));
        // A voter's address may have passed to another node.
        let is_misdirected = members.is_some() && matches!(refusal.rejection, Rejection::Node { .. });
        let mut is_stray = inner.is_of_stray(refusal.rejection);
        if self.config.planted.is(PlantedBug::StrayRefusalCounted) {
            is_stray = false;
        }
        // It stops by itself, and must not be told to recover.
        let is_removed = members.is_some_and(|members| members.has_removed(inner.own.node));
        if !votes
            || is_misdirected
            || is_stray
            || is_removed
            || matches!(refusal.rejection, Rejection::Members { .. })
        {
            return inner.refusals.remove(by);
        }
        let nodes = members.map_or(inner.own.nodes, |members| members.full_members().count() as u32);
        let own = inner.standing();
        if let Some(refused) = inner.refusals.add(by, refusal, nodes, own) {
            inner.refused = Some(refused);
            self.wake.raise();
        }
    }

    /// Forgets the refusal of a node that cannot be reached: it may no longer refuse this one.
    pub fn unreachable(&self, node: NodeId) {
        self.inner.borrow_mut().refusals.remove(node);
    }

    /// Stores and publishes the changes of the [`NodeInstance`] and the [`Finalization`].
    #[doc(hidden)]
    pub fn instance_changed(&self) {
        self.wake.raise();
    }

    /// Processes the queue until the process has to end: when the identity cannot be written for another
    /// reason than a full disk, or when the refusals of other nodes show that this one is wrong.
    ///
    /// # Panics
    /// It is called a second time.
    pub async fn run(self) -> AdmissionEnd {
        let store = &mut self.store.take().expect("admission runs once");
        let mut scrub_at = self.next_scrub(store.env());
        loop {
            let superseded = self.inner.borrow().superseded;
            if let Some(proof) = superseded {
                // The next start may reach only nodes that cannot detect the copy.
                store.starts().set_superseded(proof);
                if let Err(failure) = store.starts().save().await {
                    tracing::error!(
                        target: LOG_TARGET, %failure, "cannot mark the data directory as an older copy"
                    );
                }
                return AdmissionEnd::Refused(proof.into());
            }
            let refused = self.inner.borrow_mut().refused.take();
            if let Some(refused) = refused.or_else(|| self.inner.borrow().lack_of_witnesses()) {
                return AdmissionEnd::Refused(refused);
            }
            if let Err(failure) = self.store_instance(store).await {
                return AdmissionEnd::Failed(failure);
            }
            let work = self.inner.borrow_mut().queue.pop_front();
            let done = match work {
                Some(Work::Admit(hello, ..)) if self.ignores(store, &hello) => Ok(()),
                Some(Work::Admit(hello, place, sender)) => {
                    self.decide(store, hello, place).await.map(|decision| sender.send(decision))
                }
                Some(Work::Welcomed(by, sender)) => {
                    self.count_welcome(store, by).await.map(|verdict| sender.send(verdict))
                }
                Some(Work::Adopt(catalog, sender)) => self.store_members(store, catalog, sender).await,
                None if self.inner.borrow().has_mirrors && !store.has_mirrors() => {
                    store.allow_mirrors().await
                }
                None if self.inner.borrow().starts.finalization().requested_level() > store.level() => {
                    self.finalize(store).await
                }
                None if self.is_due() => self.entitle(store).await,
                None => self.idle(store, &mut scrub_at).await,
            };
            self.inner.borrow().starts.directories.set(store.identity(), self.inner.borrow().has_met_voter);
            match done {
                Ok(()) => {}
                // Safe to continue: no welcome was sent, the peer retries its hello, and entitlement stays
                // due.
                Err(failure) if failure.is_full() => {
                    tracing::warn!(
                        target: LOG_TARGET, %failure, "disk full: cannot record node identities, retrying"
                    );
                    store.env().sleep(SPACE_RETRY_AFTER).await;
                }
                Err(failure) => return AdmissionEnd::Failed(failure),
            }
        }
    }

    /// Writes a changed state, and then shows it to clients.
    async fn store_instance(&self, store: &mut IdentityStore<E>) -> Result<(), LogFailure> {
        let instance = self.inner.borrow().starts.instance().clone();
        let state = instance.state();
        if state != store.instance().get() {
            store.instance().set(state);
            store.instance().save().await?;
            instance.publish(state);
        }
        Ok(())
    }

    fn next_scrub(&self, env: &E) -> Option<Instant> {
        self.config.scrub_interval.map(|interval| env.now() + interval)
    }

    /// Retries the writes of starts and instance, scrubs if that is due, and waits for work.
    async fn idle(
        &self,
        store: &mut IdentityStore<E>,
        scrub_at: &mut Option<Instant>,
    ) -> Result<(), LogFailure> {
        let env = store.env().clone();
        store.starts().save().await?;
        store.instance().save().await?;
        if scrub_at.is_some_and(|at| at <= env.now()) {
            if let Err(failure) = store.scrub().await {
                tracing::warn!(
                    target: LOG_TARGET, %failure,
                    "scrub of identity and starts failed, retrying in the next round"
                );
            }
            *scrub_at = self.next_scrub(&env);
        }
        let is_saved = store.starts().is_saved() && store.instance().is_saved();
        match if is_saved { *scrub_at } else { Some(env.now() + SPACE_RETRY_AFTER) } {
            Some(at) => self.wake.wait_until(env.sleep(at.since(env.now()))).await,
            None => self.wake.wait().await,
        }
        Ok(())
    }

    /// Whether a hello gets no answer.
    fn ignores(&self, store: &IdentityStore<E>, hello: &Hello) -> bool {
        if self.config.planted.is(PlantedBug::StrayRecoveryRecorded) {
            return false;
        }
        strays::is_unproven_recovery(store.identity(), hello)
    }

    /// Whether an offered catalog is stored.
    fn adopts(&self, catalog: &Catalog) -> bool {
        if self.config.planted.is(PlantedBug::OutdatedCatalogDeletes) {
            return true;
        }
        let inner = self.inner.borrow();
        if let Some(stored) = &inner.members {
            return stored.is_replaced_by(catalog);
        }
        if self.config.planted.is(PlantedBug::StrayCatalogAdopted) {
            return true;
        }
        !inner.starts.directories.is_harmful(catalog, inner.own.node)
    }

    async fn store_members(
        &self,
        store: &mut IdentityStore<E>,
        catalog: Arc<Catalog>,
        sender: AnswerSender<Vec<LinkPlace>>,
    ) -> Result<(), LogFailure> {
        if !self.adopts(&catalog) {
            return Ok(());
        }
        let own = self.inner.borrow().own;
        // The directory stays as it is, so that it can be recovered.
        if let Some(known) = catalog.member(own.node).and_then(|it| it.other_directory(own.peer_directory()))
        {
            let by = catalog.full_members().filter(|voter| *voter != own.node).collect();
            let refused = Refused { by, rejection: own.other_directory(known), settings: None };
            self.inner.borrow_mut().refused = Some(refused);
            return Ok(());
        }
        let mut stored = store.set_members(catalog.encode(), &catalog.directories()).await;
        if stored.is_ok() && catalog.keyspaces().are_enabled() {
            stored = store.allow_keyspaces().await;
        }
        match stored {
            // The peers repeat their offers.
            Err(failure) if failure.is_retried() && !failure.is_full() => return Ok(()),
            stored => stored?,
        }
        let mut inner = self.inner.borrow_mut();
        inner.refusals = Refusals::default();
        inner.recorded_by.retain(|node| catalog.is_founder(*node) || catalog.node(*node).is_some());
        sender.send(inner.links.retain(|node| catalog.node(node).is_some()));
        inner.members = Some(catalog);
        Ok(())
    }

    async fn decide(
        &self,
        store: &mut IdentityStore<E>,
        hello: Hello,
        place: LinkPlace,
    ) -> Result<Decision, LogFailure> {
        let verdict = self.record(store, hello).await?;
        let closes = match verdict {
            Verdict::Welcome(_) => self.inner.borrow_mut().links.hold(&hello, place),
            Verdict::Rejected(_) => Vec::new(),
        };
        Ok(Decision { verdict, closes })
    }

    /// Durably records the directory and the start of another node, unless it has to be refused.
    async fn record(&self, store: &mut IdentityStore<E>, hello: Hello) -> Result<Verdict, LogFailure> {
        // The members may have changed while the hello was queued.
        if let Some(verdict) = self.disagreement(&hello) {
            return Ok(verdict);
        }
        let own = self.inner.borrow().own();
        let rejection = match record_directory(store, &own, &hello).await? {
            None => self.record_start(store, &hello).await?,
            rejection => rejection,
        };
        Ok(rejection.map_or(Verdict::Welcome(own), |rejection| self.inner.borrow().rejected(rejection)))
    }

    /// Records the start of another node, or returns the reason to refuse it.
    async fn record_start(
        &self,
        store: &mut IdentityStore<E>,
        hello: &Hello,
    ) -> Result<Option<Rejection>, LogFailure> {
        let starts = store.starts();
        let mut recorded = starts.get().peer(hello.node);
        if self.config.planted.is(PlantedBug::DescentNotChecked) {
            recorded = None;
        }
        let rejection = descent::check(recorded, hello).or_else(|| self.inner.borrow().links.outdated(hello));
        if rejection.is_none() {
            starts.set_peer(hello.node, PeerStart { of: hello.peer_directory(), start: hello.incarnation });
            if self.config.planted.is(PlantedBug::StartRecordedAfterWelcome) {
                let inner = self.inner.borrow();
                inner.starts.set(&inner.own, starts.get());
                return Ok(None);
            }
            starts.save().await?;
            let inner = self.inner.borrow();
            inner.starts.set(&inner.own, starts.get());
        }
        Ok(rejection)
    }

    async fn count_welcome(&self, store: &mut IdentityStore<E>, by: Hello) -> Result<Verdict, LogFailure> {
        let verdict = self.record(store, by).await?;
        if let Verdict::Welcome(_) = verdict {
            let mut inner = self.inner.borrow_mut();
            inner.recorded_by.insert(by.node);
            inner.has_met_voter |= by.standing == Standing::Entitled;
            inner.refusals.remove(by.node);
        }
        Ok(verdict)
    }

    /// Whether this node can become entitled now.
    fn is_due(&self) -> bool {
        let inner = self.inner.borrow();
        let (witnesses, needed) = inner.witnesses();
        !inner.is_entitled && inner.has_lanes && witnesses >= needed
    }

    async fn finalize(&self, store: &mut IdentityStore<E>) -> Result<(), LogFailure> {
        let level = self.inner.borrow().starts.finalization().requested_level();
        match store.raise_level(level).await {
            Ok(()) => self.inner.borrow().starts.finalization().set_stored(level),
            Err(failure) if failure.is_retried() && !failure.is_full() => {
                tracing::warn!(target: LOG_TARGET, %failure, "cannot finalize the data directory, retrying");
                store.env().sleep(SPACE_RETRY_AFTER).await;
            }
            Err(failure) => return Err(failure),
        }
        Ok(())
    }

    async fn entitle(&self, store: &mut IdentityStore<E>) -> Result<(), LogFailure> {
        store.instance().create().await?;
        store.entitle().await?;
        self.inner.borrow_mut().is_entitled = true;
        self.entitled.raise();
        Ok(())
    }
}

impl Inner {
    /// The hello of this node, with its current standing.
    fn own(&self) -> Hello {
        Hello { standing: self.standing(), ..self.own }
    }

    /// Whether this node knows its cluster, and the reason of a refusal points to another one.
    fn is_of_stray(&self, rejection: Rejection) -> bool {
        match rejection {
            Rejection::Instance { .. } => true,
            Rejection::Cluster { .. } | Rejection::Node { .. } => self.is_entitled || self.members.is_some(),
            _ => false,
        }
    }

    /// The nodes that have recorded this directory, and the number that it needs.
    fn witnesses(&self) -> (usize, usize) {
        let Hello { node, nodes, recovered_at, .. } = self.own;
        if self.members.is_some() && (node.0 > nodes || recovered_at != RecoveredAt::NEVER) {
            return (self.recorded_by.len(), 1);
        }
        let witnesses = self.recorded_by.range(..=NodeId(nodes)).count();
        let one_abstains =
            self.members.is_none() && self.abstained.is_some_and(|it| !self.recorded_by.contains(&it));
        if one_abstains && nodes > 2 {
            return (witnesses, others_needed(nodes).min(nodes as usize - 2));
        }
        (witnesses, others_needed(nodes))
    }

    /// The refusal of a founder's first directory, if too many of the founders that it waits for were
    /// removed.
    fn lack_of_witnesses(&self) -> Option<Refused> {
        let Hello { node, nodes, recovered_at, directory, .. } = self.own;
        let is_waiting = !self.is_entitled && node.0 <= nodes && recovered_at == RecoveredAt::NEVER;
        let members = self.members.as_ref().filter(|it| is_waiting && !it.has_removed(node))?;
        let can_vouch =
            |id: &NodeId| *id != node && (self.recorded_by.contains(id) || !members.has_removed(*id));
        ((1..=nodes).map(NodeId).filter(can_vouch).count() < others_needed(nodes)).then(|| Refused {
            by: members.full_members().filter(|voter| *voter != node).collect(),
            rejection: Rejection::NoWitness { ours: RecoveredAt::NEVER, theirs: directory },
            settings: None,
        })
    }

    fn standing(&self) -> Standing {
        if self.is_entitled { Standing::Entitled } else { Standing::New }
    }

    fn rejected(&self, rejection: Rejection) -> Verdict {
        Verdict::Rejected(Refusal { rejection, standing: self.standing(), settings: None })
    }
}

/// Durably records the directory of another node, or returns the reason to refuse it.
async fn record_directory<E: Env>(
    store: &mut IdentityStore<E>,
    own: &Hello,
    hello: &Hello,
) -> Result<Option<Rejection>, LogFailure> {
    let before = store.identity().peers.get(&hello.node).copied();
    if let Some(rejection) = no_witness(own, hello)
        && before.is_none()
    {
        return Ok(Some(rejection));
    }
    match store.record_peer(hello.node, hello.peer_directory()).await {
        Ok(()) => {
            log_replacement(before, hello);
            store.record_minor(hello.node, RECORDED_MINOR).await?;
            Ok(None)
        }
        Err(RecordPeerError::AnotherKnown { known }) => Ok(Some(hello.other_directory(known))),
        Err(RecordPeerError::NoSuchNode) => Ok(Some(Rejection::Node { ours: own.node, theirs: hello.node })),
        Err(RecordPeerError::Failed(failure)) => Err(failure),
    }
}

/// The reason why a recovered node refuses a new directory of a founder that it does not know, if it applies.
fn no_witness(own: &Hello, hello: &Hello) -> Option<Rejection> {
    let is_recovered = |of: &Hello| of.recovered_at != RecoveredAt::NEVER;
    let is_new = hello.standing == Standing::New && !is_recovered(hello) && hello.node.0 <= hello.nodes;
    let ours = own.recovered_at;
    (is_recovered(own) && is_new).then_some(Rejection::NoWitness { ours, theirs: hello.directory })
}

/// Logs that a recovered directory has replaced the recorded one.
fn log_replacement(before: Option<PeerDirectory>, hello: &Hello) {
    if let Some(before) = before.filter(|before| before.directory != hello.directory) {
        let (node, lost, directory) = (hello.node, before.directory.0, hello.directory.0);
        let (lost, directory) = (format!("{lost:016x}"), format!("{directory:016x}"));
        tracing::warn!(
            target: LOG_TARGET, %node, lost, directory,
            "node recovered: its lost directory is refused from now on"
        );
    }
}

/// The number of other nodes that must have recorded a new directory before its node may vote.
#[must_use]
pub fn others_needed(nodes: u32) -> usize {
    assert!(nodes > 0, "the cluster has no nodes");
    (nodes / 2 + 1).min(nodes - 1) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_two_sets_of_witnesses_intersect() {
        for nodes in 2..=16 {
            let (others, needed) = (nodes as usize - 1, others_needed(nodes));
            assert!(2 * needed > others, "{needed} of {others} others");
        }
        assert_eq!(others_needed(1), 0);
    }
}
