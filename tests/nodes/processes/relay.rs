//! A TCP proxy at the advertised address of a node. It slows, freezes, closes or cuts connections.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_lite::future::or;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::socket_owner::is_from;
use super::{Cluster, free_port};

const CHUNK_BYTES: usize = 64 << 10;
/// A throttled relay catches up by this time after a late timer.
const BURST: Duration = Duration::from_millis(50);

/// Makes a stopped node listen on a new address, and returns it. The node still advertises the old address,
/// so neither a Clerk nor a peer can bypass a proxy there.
pub fn hide_node(cluster: &mut Cluster, id: u32) -> String {
    let hidden = format!("127.0.0.1:{}", free_port());
    let peers = cluster.addresses().join(",");
    cluster.node_mut(id).membership = Some(format!("--id {id} --peers {peers} --listen {hidden}"));
    hidden
}

#[derive(Clone, Copy)]
pub enum Speed {
    Full,
    /// Each chunk towards the node waits for this time.
    Delayed(Duration),
    /// All connections and both directions share this rate.
    BytesPerSecond(u32),
}

/// It runs until the runtime of the test ends.
pub struct Relay {
    backend: String,
    speed: Speed,
    busy_until: Mutex<Instant>,
    moved_bytes: AtomicUsize,
    freeze: Notify,
    close: Notify,
    /// The processes whose connections carry no bytes.
    cut: watch::Sender<Vec<u32>>,
}

impl Relay {
    /// Starts a relay in front of a stopped node.
    pub async fn start(cluster: &mut Cluster, id: u32, speed: Speed) -> Arc<Self> {
        let listener = TcpListener::bind(cluster.address(id)).await.expect("the port is free");
        // The default buffer would hold seconds of a throttled upload.
        socket2::SockRef::from(&listener).set_recv_buffer_size(2 * CHUNK_BYTES).expect("it is a socket");
        let relay = Arc::new(Self {
            backend: hide_node(cluster, id),
            speed,
            busy_until: Mutex::new(Instant::now()),
            moved_bytes: AtomicUsize::new(0),
            freeze: Notify::new(),
            close: Notify::new(),
            cut: watch::Sender::default(),
        });
        tokio::spawn(Arc::clone(&relay).accept(listener));
        relay
    }

    /// A running cluster of one node behind a relay.
    pub async fn with_node(speed: Speed) -> (Cluster, Arc<Self>) {
        let mut cluster = Cluster::new_quick(1);
        let relay = Self::start(&mut cluster, 1, speed).await;
        cluster.start_all().await;
        (cluster, relay)
    }

    /// The current connections stay open, but carry no more bytes. New connections work.
    pub fn freeze_connections(&self) {
        self.freeze.notify_waiters();
    }

    /// Closes the current connections. New connections work.
    pub fn close_connections(&self) {
        self.close.notify_waiters();
    }

    /// The current and all later connections from a process stay open, but carry no bytes.
    pub fn cut_off(&self, process: u32) {
        self.cut.send_modify(|processes| processes.push(process));
    }

    pub fn moved_bytes(&self) -> usize {
        self.moved_bytes.load(Ordering::Relaxed)
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(Arc::clone(&self).serve(client));
        }
    }

    async fn serve(self: Arc<Self>, mut client: TcpStream) -> io::Result<()> {
        let mut node = TcpStream::connect(&self.backend).await?;
        client.set_nodelay(true)?;
        node.set_nodelay(true)?;
        let (mut cut, ends) = (self.cut.subscribe(), [client.peer_addr()?, client.local_addr()?]);
        let is_cut = async { cut.wait_for(|all| all.iter().any(|it| is_from(*it, ends))).await.is_ok() };
        let (requests, to_client) = client.split();
        let (answers, to_node) = node.split();
        let back = if matches!(self.speed, Speed::Delayed(_)) { Speed::Full } else { self.speed };
        let download = self.copy(answers, to_client, back);
        tokio::select! {
            biased;
            () = self.close.notified() => Ok(()),
            () = self.freeze.notified() => std::future::pending().await,
            true = is_cut => std::future::pending().await,
            ended = or(download, self.copy(requests, to_node, self.speed)) => ended,
        }
    }

    async fn copy(&self, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>, speed: Speed) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let bytes @ 1.. = from.read(&mut chunk).await? {
            self.throttle(bytes, speed).await;
            self.moved_bytes.fetch_add(bytes, Ordering::Relaxed);
            to.write_all(&chunk[..bytes]).await?;
        }
        Ok(())
    }

    async fn throttle(&self, bytes: usize, speed: Speed) {
        match speed {
            Speed::Full => {}
            Speed::Delayed(delay) => sleep(delay).await,
            Speed::BytesPerSecond(rate) => {
                let mut busy_until = self.busy_until.lock().await;
                let start = (Instant::now() - BURST).max(*busy_until);
                *busy_until = start + Duration::from_secs(bytes as u64) / rate;
                sleep_until(*busy_until).await;
            }
        }
    }
}
