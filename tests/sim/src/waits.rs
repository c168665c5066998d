//! Clients that wait for keys through the product's edge, on any node.
//!
//! Each *episode* has a new key. Its writer sets a first state, makes calls that change nothing, and then
//! changes the key once or lets it expire.
//!
//! Checks:
//! - No wait returns the first state if it began after the change was seen, or before its time is over.
//! - No wait returns another state before the change.
//! - In a healed cluster, no call waits for long while its key differs.
//! - No user gets a change that was made while the policy denied the user.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::NodeId;
use distribkv_client::Writes;
use distribkv_client::wire::v1;
use distribkv_state::auth::ROOT;
use futures_lite::future::or;
use prost::Message as _;

use crate::access::{AccessWorkload, PERMISSION_DENIED, USER};
use crate::cluster::{Cluster, EdgeCore};
use crate::combining_clerk::CombiningClerk;
use crate::edges::{Edges, Request, UNKNOWN};
use crate::executor::{Process, WorldHandle};
use crate::expiry::call::{Answer, Answered, Call};
use crate::marks::Mark;
use crate::random::Random;
use crate::workload::{WorkloadConfig, combining_clerk};

/// The machines of the clients.
const CLIENTS: [NodeId; 2] = [NodeId(1950), NodeId(1951)];
/// The episodes of a client after the healing. A fault would end a wait whose wake-up is lost.
const HEALED_EPISODES: u32 = 2;
const LONG_WAIT_MS: u64 = 600_000;
const LONG_TTL_MS: u64 = 4000;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest call while its key differs. It is above the edge's limit for a read, and below a long life.
const OVERDUE_MAX: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A handle to the running clients.
pub struct WaitWorkload(Rc<Shared>);

struct Shared {
    world: WorldHandle,
    cluster: Cluster,
    edges: Rc<Edges>,
    access: Option<AccessWorkload>,
    random: RefCell<Random>,
    is_healed: Cell<bool>,
    running: Cell<usize>,
    checked: Cell<usize>,
    violation: RefCell<Option<String>>,
}

#[derive(Debug, Default)]
struct Episode {
    key: Bytes,
    /// The mod revision of the first state.
    first: u64,
    /// Whether the key may expire.
    has_ttl: Cell<bool>,
    has_begun: Cell<bool>,
    /// Whether the writer has seen another state.
    has_changed: Cell<bool>,
    /// See [`AccessWorkload::denial`], at the start of a change that leaves a value.
    denial: Cell<Option<u64>>,
    /// A write has an unknown outcome.
    is_abandoned: Cell<bool>,
    waiters: Cell<usize>,
}

impl WaitWorkload {
    /// Starts the clients.
    #[must_use]
    pub fn start(
        world: &WorldHandle,
        cluster: &Cluster,
        edges: &Rc<Edges>,
        access: Option<AccessWorkload>,
        config: &WorkloadConfig,
    ) -> Self {
        let shared = Rc::new(Shared {
            world: world.clone(),
            cluster: cluster.clone(),
            edges: Rc::clone(edges),
            access,
            random: RefCell::new(world.random(0x7761_6974_7300)),
            is_healed: Cell::new(false),
            running: Cell::new(CLIENTS.len()),
            checked: Cell::new(0),
            violation: RefCell::new(None),
        });
        for node in CLIENTS {
            let process = world.start(node);
            let clerk = combining_clerk(world, cluster, edges, process, config);
            world.spawn(process, Writer { shared: Rc::clone(&shared), process, clerk }.run());
        }
        Self(shared)
    }

    /// Lets the clients end after some more episodes.
    pub fn stop(&self) {
        self.0.is_healed.set(true);
    }

    #[must_use]
    pub fn is_done(&self) -> bool {
        self.0.running.get() == 0
    }

    /// The number of checked answers.
    #[must_use]
    pub fn operations(&self) -> usize {
        self.0.checked.get()
    }

    /// Checks the calls so far.
    ///
    /// # Errors
    /// The first violation.
    pub fn check(&self) -> Result<(), String> {
        self.0.violation.borrow().clone().map_or(Ok(()), Err)
    }
}

struct Writer {
    shared: Rc<Shared>,
    process: Process,
    clerk: CombiningClerk,
}

impl Writer {
    async fn run(mut self) {
        let mut healed = 0;
        for number in 0_u32.. {
            if healed == HEALED_EPISODES {
                break;
            }
            healed += u32::from(self.shared.is_healed.get());
            let key = Bytes::from(format!("wait/{}/{number}", self.process.node));
            if let Some(episode) = self.begin(key).await {
                episode.is_abandoned.set(self.change(&episode).await.is_none());
                while episode.waiters.get() > 0 {
                    self.shared.pause(self.process, 50).await;
                }
                self.call(&episode.key, Call::Delete).await;
            }
            self.shared.pause(self.process, 50).await;
        }
        self.shared.running.update(|running| running - 1);
    }

    async fn begin(&mut self, key: Bytes) -> Option<Rc<Episode>> {
        let ttl_ms = [None, Some(LONG_TTL_MS)][self.shared.draw(2)];
        let mut episode = Episode { key, ..Episode::default() };
        if self.shared.draw(4) > 0 {
            let put = Call::Put { value: "1".into(), ttl_ms, if_mod_revision: None };
            episode.first = self.call(&episode.key, put).await?.revision;
            episode.has_ttl.set(ttl_ms.is_some());
        }
        let episode = Rc::new(episode);
        for _ in 0..=self.shared.draw(3) {
            self.spawn_waiter(&episode, episode.first);
        }
        Some(episode)
    }

    /// `None`: a call has failed.
    async fn change(&mut self, episode: &Rc<Episode>) -> Option<()> {
        let (shared, exists) = (Rc::clone(&self.shared), episode.first != 0);
        let set_ttl = |ttl_ms| Call::SetTtl { ttl_ms, if_mod_revision: None };
        for _ in 0..shared.draw(3) {
            shared.pause(self.process, 100).await;
            let failing = Call::Put { value: "no".into(), ttl_ms: None, if_mod_revision: Some(1 << 50) };
            let call = [failing, set_ttl(Some(LONG_TTL_MS)), set_ttl(None)][shared.draw(3)].clone();
            episode.has_ttl.update(|had| had || (exists && matches!(call, Call::SetTtl { .. })));
            self.call(&episode.key, call).await?;
        }
        shared.pause(self.process, 500).await;
        let call = match shared.draw(if exists { 7 } else { 4 }) {
            0 => Call::Put { value: "2".into(), ttl_ms: None, if_mod_revision: None },
            1 => Call::Txn { value: "2".into(), then_ttl_ms: None, otherwise_ttl_ms: None },
            2 => Call::Append { value: "2".into() },
            3 => Call::Increment { amount: 1, ttl_ms: None },
            4 => Call::Delete,
            _ => set_ttl(Some(1)),
        };
        let expires = matches!(call, Call::SetTtl { .. });
        episode.has_begun.set(true);
        episode.denial.set(shared.denial());
        self.call(&episode.key, call).await?;
        while expires && self.call(&episode.key, Call::Get).await?.answer != Answer::Get(None) {
            shared.pause(self.process, 200).await;
        }
        episode.has_changed.set(true);
        shared.cluster.marks().set_if(Mark::AwaitedKeyExpired, expires);
        self.spawn_waiter(episode, [episode.first, 1 << 50][shared.draw(2)]);
        Some(())
    }

    async fn call(&mut self, key: &Bytes, call: Call) -> Option<Answered> {
        self.clerk.start(0, call.operation(key.clone()), Writes::ExactlyOnce, CALL_TIMEOUT);
        Answered::of(self.clerk.next_finished().await.1).ok()
    }

    fn spawn_waiter(&self, episode: &Rc<Episode>, known: u64) {
        let (shared, episode, process) = (Rc::clone(&self.shared), Rc::clone(episode), self.process);
        episode.waiters.update(|count| count + 1);
        self.shared.world.spawn(process, async move {
            while !episode.is_abandoned.get() {
                match shared.wait(process, &episode, known).await {
                    Ok(false) => shared.pause(process, 50).await,
                    Ok(true) => break,
                    Err(what) => {
                        shared.violation.borrow_mut().get_or_insert(format!("{what}: {episode:?}"));
                        break;
                    }
                }
            }
            episode.waiters.update(|count| count - 1);
        });
    }
}

impl Shared {
    /// Makes one call. Returns whether it has shown the change.
    async fn wait(&self, process: Process, episode: &Episode, known: u64) -> Result<bool, String> {
        let nodes = self.cluster.nodes();
        let at = EdgeCore {
            node: nodes[self.draw(nodes.len())],
            core: self.draw(self.cluster.config().cores as usize),
        };
        let timeout_ms = if self.draw(4) == 0 { 1 + self.draw(300) as u64 } else { LONG_WAIT_MS };
        let user = if self.access.is_some() && self.draw(2) == 0 { USER } else { ROOT };
        let request = v1::WaitRequest { key: episode.key.clone(), mod_revision: known, timeout_ms };
        let (had_changed, marks) = (episode.has_changed.get(), self.cluster.marks());
        let (was_denied, elections) = (self.denial().is_some(), marks.count(Mark::LeaderChanged));
        self.edges.start_missing();
        let call = self.edges.call(at, Request::new(user, "/distribkv.v1.KV/Wait", &request));
        let answered = async { Ok(call.await.unwrap_or(Err(UNKNOWN))) };
        let overdue = async {
            let mut late = Duration::ZERO;
            while late < OVERDUE_MAX {
                self.world.sleep(process, CHECK_INTERVAL).await;
                if episode.is_abandoned.get() {
                    return Ok(Err(UNKNOWN));
                }
                late += CHECK_INTERVAL * u32::from(self.is_healed.get() && episode.has_changed.get());
            }
            Err(format!("node {} does not end a wait for revision {known}", at.node))
        };
        let answer = match or(answered, overdue).await? {
            Ok(answer) => v1::GetResponse::decode(answer).map_err(|error| error.to_string())?,
            Err(code) => {
                marks.set_if(Mark::WaitDeniedLater, code == PERMISSION_DENIED && !was_denied);
                return Ok(false);
            }
        };
        self.checked.update(|count| count + 1);
        let found = answer.kv.map_or(0, |kv| kv.mod_revision);
        let is_first = found == episode.first;
        let fault = if is_first && had_changed {
            "an outdated state"
        } else if is_first && timeout_ms == LONG_WAIT_MS {
            "the known state before its time"
        } else if !(is_first || episode.has_begun.get() || (found == 0 && episode.has_ttl.get())) {
            "a state that was never written"
        } else if user == USER && !is_first && found != 0 && self.is_still(episode.denial.get()) {
            "a change that its user may not read"
        } else {
            marks.set(if is_first { Mark::WaitTimedOut } else { Mark::WaiterWoken });
            marks.set_if(Mark::WaitOutlastedElection, marks.count(Mark::LeaderChanged) > elections);
            return Ok(!is_first);
        };
        Err(format!("a wait on node {} for revision {known} returns {fault}, revision {found}", at.node))
    }

    fn denial(&self) -> Option<u64> {
        self.access.as_ref()?.denial()
    }

    fn is_still(&self, denial: Option<u64>) -> bool {
        denial.is_some() && denial == self.denial()
    }

    fn draw(&self, count: usize) -> usize {
        self.random.borrow_mut().index(count)
    }

    /// Sleeps for a random time.
    async fn pause(&self, process: Process, ms_max: u64) {
        let pause = Duration::from_micros(self.random.borrow_mut().between(1, ms_max * 1000));
        self.world.sleep(process, pause).await;
    }
}
