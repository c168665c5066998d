//! [`distribkv::env::Env`] on the simulated executor and disk.
//!
//! A [`Machine`] is the part of a node that survives its process: the disk. Booting it starts a process, and
//! each core of that process gets a [`SimEnv`].
//!
//! Invariants:
//! - An environment belongs to one process. After that process has ended, its tasks are not spawned, its
//!   sleeps do not end, and its file operations neither return nor change anything.
//! - Its random numbers depend only on the seed, the node, the incarnation and the core.
//!
//! All cores of a node pause and crash together. A single one can [stall](Machine::stall_core).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::ids::{CoreId, NodeId};
use distribkv_env::{BLOCK_BYTES, Env, File, Instant, MapOptions, OpenMode};

use crate::disk::{Crash, Disk, DiskConfig, OpenFile};
use crate::executor::{Process, WorldHandle};
use crate::random::{Choices, Random, mix};

/// The microseconds of a raw clock in a simulated second. Expiry assumes a drift below 0.1 %.
const RAW_CLOCK_RATES: [u64; 3] = [999_001, 1_000_000, 1_000_999];

/// The machine of a node. Its disk survives every crash.
#[derive(Clone)]
pub struct Machine {
    world: WorldHandle,
    node: NodeId,
    disk: Disk,
    stalled: StalledCores,
}

/// The stalled cores of a process, each with the tasks that were woken meanwhile.
type StalledCores = Rc<RefCell<BTreeMap<CoreId, Vec<Waker>>>>;

impl Machine {
    /// Creates a machine with an empty disk. Its outcomes of crashes are drawn from the seed.
    #[must_use]
    pub fn new(world: &WorldHandle, node: NodeId, config: DiskConfig) -> Self {
        let choices = Choices::random(world.random(0x6372_6173_0000_0000 | u64::from(node.0)));
        Self::with_choices(world, node, config, choices)
    }

    /// Creates a machine with an empty disk. `choices` decide what crashes leave.
    #[must_use]
    pub fn with_choices(world: &WorldHandle, node: NodeId, config: DiskConfig, choices: Choices) -> Self {
        Self {
            world: world.clone(),
            node,
            disk: Disk::new(world, node, config, choices),
            stalled: Rc::default(),
        }
    }

    /// Starts a process of the node, without tasks.
    pub fn boot(&self) -> Process {
        self.stalled.take();
        self.world.start(self.node)
    }

    /// Stops polling the tasks of one core of the current process.
    pub fn stall_core(&self, core: CoreId) {
        self.world.record("stall", &[u64::from(self.node.0), u64::from(core.0)]);
        self.stalled.borrow_mut().entry(core).or_default();
    }

    /// Continues all stalled cores.
    pub fn resume_cores(&self) {
        self.stalled.take().into_values().flatten().for_each(Waker::wake);
    }

    /// The environment of a core in the current process. Panics if the node is not running.
    #[must_use]
    pub fn env(&self, core: CoreId) -> SimEnv {
        let Some(process) = self.world.process_of(self.node) else {
            panic!("node {} is not running: it has no environment", self.node);
        };
        let process_hash = hash_of(process);
        let label = mix(process_hash ^ u64::from(core.0));
        let random = Rc::new(RefCell::new(self.world.random(label | 1 << 63)));
        let origin = Duration::from_micros(process_hash % 1_000_000);
        let Self { world, disk, stalled, .. } = self.clone();
        SimEnv { world, disk, stalled, process, core, random, origin }
    }

    /// Crashes the node.
    pub fn crash(&self, crash: Crash) {
        self.disk.crash(crash);
    }

    #[must_use]
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The disk, for fault injection and inspection.
    #[must_use]
    pub fn disk(&self) -> &Disk {
        &self.disk
    }
}

fn hash_of(process: Process) -> u64 {
    mix(mix(u64::from(process.node.0)) ^ process.incarnation)
}

/// The environment of one core in one process of a node.
#[derive(Clone)]
pub struct SimEnv {
    world: WorldHandle,
    disk: Disk,
    stalled: StalledCores,
    process: Process,
    core: CoreId,
    random: Rc<RefCell<Random>>,
    /// The offset of this process's clock from the node's. It keeps work that is scheduled at multiples of a
    /// period from running on all nodes at once.
    origin: Duration,
}

impl SimEnv {
    /// The process that this environment belongs to.
    #[must_use]
    pub fn process(&self) -> Process {
        self.process
    }

    #[must_use]
    pub fn core(&self) -> CoreId {
        self.core
    }

    /// The simulated world.
    #[must_use]
    pub fn world(&self) -> &WorldHandle {
        &self.world
    }
}

impl Env for SimEnv {
    type Buf = SimBuf;
    type File = SimFile;

    fn now(&self) -> Instant {
        self.world.read_clock(self.process.node) + self.origin
    }

    /// Unlike `now`, it never jumps. Its rate and its origin differ between processes.
    fn raw_now(&self) -> Instant {
        let hash = hash_of(self.process);
        let rate = RAW_CLOCK_RATES[hash as usize % RAW_CLOCK_RATES.len()];
        Instant((hash >> 32) + self.world.time().0 * rate / 1_000_000)
    }

    fn random(&self) -> u64 {
        self.random.borrow_mut().draw()
    }

    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> + 'static {
        self.world.sleep(self.process, duration)
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        let (stalled, core, mut task) = (Rc::clone(&self.stalled), self.core, Box::pin(task));
        let unless_stalled = poll_fn(move |context| {
            if let Some(woken) = stalled.borrow_mut().get_mut(&core) {
                woken.push(context.waker().clone());
                return Poll::Pending;
            }
            task.as_mut().poll(context)
        });
        self.world.spawn(self.process, unless_stalled);
    }

    fn buf(&self, len: usize) -> SimBuf {
        assert!(
            len > 0 && len.is_multiple_of(BLOCK_BYTES),
            "a buffer of {len} bytes is not a multiple of the block size"
        );
        SimBuf(vec![0; len].into_boxed_slice())
    }

    fn dirty_buf(&self, len: usize) -> SimBuf {
        let mut buf = self.buf(len);
        buf.0.fill(0xEE);
        buf
    }

    /// Runs the work on the calling thread, in no simulated time.
    async fn offload<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        work()
    }

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        self.disk.open(self.process, path, mode).await.map(SimFile)
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(self.process, dir).await
    }

    async fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir(self.process, dir).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(self.process, from, to).await
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        self.disk.remove(self.process, path).await
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(self.process, dir).await
    }

    /// Draws no random number and takes no time, so that calls do not change the run.
    async fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(self.disk.free_bytes())
    }
}

/// A buffer for writes. It need not be aligned, because it is never passed to a kernel.
pub struct SimBuf(Box<[u8]>);

impl AsRef<[u8]> for SimBuf {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl AsMut<[u8]> for SimBuf {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

/// An open file of a simulated disk.
pub struct SimFile(OpenFile);

impl File for SimFile {
    type Buf = SimBuf;

    async fn write_at(&self, buf: Rc<SimBuf>, pos: u64) -> io::Result<()> {
        let block = BLOCK_BYTES as u64;
        assert!(pos.is_multiple_of(block), "a write at {pos} is not block-aligned");
        assert!(buf.0.len().is_multiple_of(BLOCK_BYTES), "a write of {} bytes", buf.0.len());
        // Copies the data, so that later changes of the buffer do not affect the write in flight.
        self.0.write(pos, Rc::from(&buf.0[..])).await
    }

    async fn read_at(&self, pos: u64, len: usize) -> io::Result<Vec<u8>> {
        self.0.read(pos, len).await
    }

    async fn map(&self, options: MapOptions) -> io::Result<Bytes> {
        self.0.map(options).await.map(Bytes::from)
    }

    async fn sync(&self) -> io::Result<()> {
        self.0.sync().await
    }

    async fn allocate(&self, len: u64) -> io::Result<()> {
        self.0.allocate(len).await
    }

    async fn free_from(&self, pos: u64) -> io::Result<()> {
        self.0.free_from(pos).await
    }

    async fn len(&self) -> io::Result<u64> {
        self.0.len().await
    }

    async fn close(self) -> io::Result<()> {
        self.0.close().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::executor::{Stop, World, WorldConfig};
    use crate::network::{Endpoint, LinkConfig, Network, NetworkConfig};
    use crate::random::Chance;

    const CORE: CoreId = CoreId(0);

    #[test]
    fn an_ended_process_has_no_effect() {
        let world = World::new(WorldConfig::seeded(1));
        let machine = Machine::new(&world, NodeId(1), DiskConfig::default());
        machine.boot();
        let old = machine.env(CORE);
        machine.crash(Crash::Process);
        let next = machine.boot();
        let before = machine.disk().operations();
        let task = async move {
            old.spawn(async { panic!("spawned by an ended process") });
            let opened = old.open(Path::new("/a"), OpenMode::Create).await;
            assert!(opened.is_err(), "an operation of an ended process returned");
        };
        assert_eq!(world.run(next, Duration::from_secs(1), task), Err(Stop::Quiescent));
        assert_eq!(machine.disk().operations(), before);
    }

    #[test]
    fn each_process_and_core_has_its_own_random_numbers() {
        let draws = |seed| {
            let world = World::new(WorldConfig::seeded(seed));
            let machine = Machine::new(&world, NodeId(1), DiskConfig::default());
            machine.boot();
            let first = [machine.env(CORE).random(), machine.env(CoreId(1)).random()];
            machine.crash(Crash::Process);
            machine.boot();
            [first[0], first[1], machine.env(CORE).random()]
        };
        let [one, other, next] = draws(4);
        assert!(one != other && one != next && other != next, "{one} {other} {next}");
        assert_eq!(draws(4), [one, other, next]);
        assert_ne!(draws(5), [one, other, next]);
    }

    /// A node that writes each received number to its disk and forwards its successor.
    async fn relay(env: SimEnv, network: Network<u64>, next: Endpoint) -> io::Result<()> {
        let here = Endpoint { node: env.process().node, core: CORE };
        let inbox = network.attach(here);
        let name = format!("/log{}", env.process().incarnation);
        let file = env.open(Path::new(&name), OpenMode::CreateDurable).await?;
        for block in 0.. {
            let packet = inbox.receive().await;
            let mut buf = env.buf(BLOCK_BYTES);
            buf.as_mut()[..8].copy_from_slice(&packet.payload.to_le_bytes());
            file.write_at(Rc::new(buf), block * BLOCK_BYTES as u64).await?;
            env.sleep(Duration::from_micros(env.random() % 500)).await;
            network.send(here, next, packet.payload + 1);
        }
        Ok(())
    }

    /// Three nodes forward numbers in a ring over a lossy network while nodes crash at random. Returns
    /// everything that must be equal for equal seeds.
    fn ring(seed: u64) -> (u64, u64, Vec<(String, Vec<u8>)>) {
        let config = WorldConfig { clock_read_us: 1, timer_late_us_max: 50, ..WorldConfig::seeded(seed) };
        let world = World::new(config);
        let bad = LinkConfig {
            loss: Chance::per_mille(50),
            duplicate: Chance::per_mille(100),
            ..LinkConfig::reliable(50, 500)
        };
        let network = Network::new(&world, NetworkConfig { link: bad, ..NetworkConfig::reliable(0, 0) });
        let machines = [1, 2, 3].map(|node| Machine::new(&world, NodeId(node), DiskConfig::default()));
        let start = |machine: &Machine| {
            let process = machine.boot();
            let next = Endpoint { node: NodeId(process.node.0 % 3 + 1), core: CORE };
            let task = relay(machine.env(CORE), network.clone(), next);
            world.spawn(process, async move {
                let ended = task.await;
                assert!(ended.is_ok(), "{ended:?}");
            });
        };
        machines.iter().for_each(start);
        let mut random = world.random(99);
        for round in 0..20 {
            let [from, to] = [1, 2].map(|node| Endpoint { node: NodeId(node), core: CORE });
            network.send(from, to, round * 1000);
            world.run_for(Duration::from_millis(5));
            let crashed = &machines[random.index(3)];
            crashed.crash(if random.below(2) == 0 { Crash::Process } else { Crash::Power });
            world.run_for(Duration::from_millis(1));
            start(crashed);
        }
        (world.trace().hash(), network.counts().delivered, machines[0].disk().files(Path::new("/")))
    }

    #[test]
    fn equal_seeds_give_equal_runs() {
        let runs: Vec<_> = (0..10).map(ring).collect();
        for (seed, run) in (0..10).zip(&runs) {
            assert!(ring(seed) == *run, "seed {seed} gave two different runs");
            assert!(run.1 > 50, "seed {seed}: {} packets delivered", run.1);
        }
        let hashes: std::collections::BTreeSet<u64> = runs.iter().map(|run| run.0).collect();
        assert_eq!(hashes.len(), 10, "seeds differ");
    }
}
