//! One end of a link, which carries parcels in one direction over a byte stream.
//!
//! ```text
//!            connected          welcome          closed, or a read or write stalled for 3 T
//!   waiting ──────────► hello ─────────► open ─────────────────────────────────────► waiting (backoff)
//!      ▲                  │ either node refuses the other: admission is informed
//!      └──────────────────┘
//! ```
//!
//! Invariants:
//! - Parcels are sent in the order in which they were queued, each at most once.
//! - While there is no link, queued Raft messages and replies are dropped, and queued calls fail with
//!   NOT_PROPOSED, because they were never sent.
//! - When a link goes down, the runner is informed: requests without an answer are lost.
//! - A handshake has a time limit, and a core has at most [`HANDSHAKES_MAX`] incoming ones. A stalled
//!   admission therefore cannot accumulate sockets.
//!
//! The code is generic over the byte stream, so tests run both ends on in-memory pipes.

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use distribkv_base::ids::NodeId;
use distribkv_base::level::Level;
use distribkv_client::tls::TlsError;
use distribkv_cluster::admission::PeerLink;
use distribkv_cluster::admission::descent::second_hello;
use distribkv_cluster::admission::{
    Greeting, Hello, Introduction, Invitation, PeerSettings, Refusal, Rejection, Standing, Verdict,
};
use distribkv_cluster::hint::{Hint, HintKind};
use distribkv_env::Env;
use distribkv_env::Instant;
use distribkv_env::signal::Signal;
use distribkv_log::metadata::starts::Ancestors;
use distribkv_shard::Runner;
use distribkv_shard::route::parcel::{Parcel, Report};
use futures_lite::future::{or, yield_now};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

use crate::host::frame;
use crate::host::handshake::{self, Answer, Opening, invalid};
use crate::host::sources::Sources;

/// The first and the longest delay before a reconnect. A [lone founder](super::lone) waits for longer.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The most incoming connections of one core in the handshake. Further ones are closed, and the peer retries.
pub const HANDSHAKES_MAX: usize = 256;

/// The bounds of the time limit for a handshake. It needs a few durable writes to record a directory, however
/// short the election timeout is.
const HANDSHAKE_MIN: Duration = Duration::from_secs(1);
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// The shortest election timeout that the settings allow.
const ELECTION_MIN: Duration = Duration::from_millis(50);

/// After an empty frame, both ends of a link wait this many times as long, so that their cores can sleep.
const IDLE_FACTOR: u32 = 10;

/// The capacity of the send buffer that is kept after a large frame.
const OUT_BYTES_KEPT: usize = 1 << 20;

/// The received bytes after which the runner gets a turn. A fast peer would otherwise fill its inbox with the
/// windows of all groups.
const TURN_BYTES_MAX: usize = 2 << 20;

/// Why a link ended.
#[derive(Debug)]
pub enum LinkEnd {
    /// The stream failed or was closed.
    Io(io::Error),
    /// The other node refused this one.
    Refused(Refusal),
    /// This node refused the other one.
    PeerRefused(Rejection),
    /// A node with another id answered.
    WrongNode(NodeId),
    /// A node that may be of another cluster refused this one.
    RefusedByStranger(Refusal),
}

/// The status of an outgoing link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkStatus {
    /// The link carries parcels.
    Up,
    /// The link went down or could not be opened, for this reason.
    Down(String),
    /// The TLS settings of the two nodes do not fit.
    Tls(TlsError),
    /// The other node refused this one.
    Refused(Refusal),
    /// The other node accepted this one, but this node refused it.
    PeerRefused(Rejection),
    /// This node answered at the other node's address.
    WrongNode(NodeId),
    /// A node that may be of another cluster refused this one.
    RefusedByStranger(Refusal),
}

impl From<LinkEnd> for LinkStatus {
    fn from(end: LinkEnd) -> Self {
        match end {
            LinkEnd::Io(error) => match TlsError::of_io(&error) {
                Some(error) => Self::Tls(error.clone()),
                None => Self::Down(error.to_string()),
            },
            LinkEnd::Refused(refusal) => Self::Refused(refusal),
            LinkEnd::RefusedByStranger(refusal) => Self::RefusedByStranger(refusal),
            LinkEnd::PeerRefused(rejection) => Self::PeerRefused(rejection),
            LinkEnd::WrongNode(node) => Self::WrongNode(node),
        }
    }
}

impl From<io::Error> for LinkEnd {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// The state that all links of a core share.
#[derive(Clone)]
pub struct Links<E: Env> {
    /// Clock and tasks.
    pub env: E,
    /// The source and destination of parcels.
    pub runner: Runner<E>,
    /// The election timeout T. A link that stalls for 3 T is closed.
    pub election: Duration,
    /// The cluster settings of this node, which are sent to nodes that it refuses.
    pub settings: Option<PeerSettings>,
    /// Receives the reports of other nodes.
    pub on_report: Rc<dyn Fn(Report)>,
    /// Describes the cluster to a node that wants to join.
    pub(super) invite: Option<Rc<dyn Fn() -> Invitation>>,
    /// Receives the address of a node that has moved.
    pub(super) on_move: Rc<dyn Fn(Hello, String)>,
    /// Receives each greeting first, and returns whether the node goes on.
    pub(super) on_greeting: Rc<dyn Fn(&Greeting) -> bool>,
    /// Where the links of the other nodes come from.
    pub(super) sources: Sources,
    /// The number of incoming connections in the handshake.
    handshakes: Rc<Cell<usize>>,
}

impl<E: Env> Links<E> {
    /// Creates the state without any connection.
    #[must_use]
    pub fn new(env: E, runner: Runner<E>, election: Duration) -> Self {
        Self {
            env,
            runner,
            election,
            settings: None,
            on_report: Rc::new(drop),
            invite: None,
            on_move: Rc::new(|_, _| ()),
            on_greeting: Rc::new(|_| true),
            sources: Sources::default(),
            handshakes: Rc::default(),
        }
    }

    /// The time limit for a handshake.
    fn handshake_timeout(&self) -> Duration {
        (self.election * 3).clamp(HANDSHAKE_MIN, HANDSHAKE_MAX)
    }

    /// Counts an incoming connection until the result is dropped. `None` if there are too many.
    fn begin_handshake(&self) -> Option<Handshake> {
        let begun = self.handshakes.get();
        assert!(begun <= HANDSHAKES_MAX, "{begun} handshakes, more than {HANDSHAKES_MAX}");
        (begun < HANDSHAKES_MAX).then(|| {
            self.handshakes.set(begun + 1);
            Handshake { count: Rc::clone(&self.handshakes) }
        })
    }
}

/// An incoming connection in the handshake.
struct Handshake {
    count: Rc<Cell<usize>>,
}

impl Drop for Handshake {
    fn drop(&mut self) {
        self.count.set(self.count.get() - 1);
    }
}

/// The parameters of an outgoing link.
pub struct Outgoing<H> {
    /// The receiving node.
    pub to: NodeId,
    /// Returns the current hello of this core.
    pub hello: H,
    /// The earlier starts of this node, for a peer that has missed some.
    pub ancestors: Ancestors,
    /// Raised when parcels are queued for `to`.
    pub waiting: Signal,
}

/// An outgoing link after its handshake.
struct OpenLink<IO> {
    stream: IO,
    /// The hello of the receiving node.
    peer: Hello,
    introduction: Option<Introduction>,
    /// The time after which an empty frame is sent. The peer waits for three of its own election timeouts.
    idle_max: Duration,
}

/// Keeps an outgoing link open forever: connects, sends the current hello, sends parcels, and reconnects
/// after a failure.
///
/// `welcomed` asks admission whether to accept the node that accepted this one. `report` receives every
/// change of the link's status.
pub async fn keep_outgoing<E: Env, IO: AsyncRead + AsyncWrite + Unpin + 'static>(
    links: Links<E>,
    outgoing: Outgoing<impl Fn() -> Hello>,
    connect: impl AsyncFn() -> io::Result<IO>,
    welcomed: impl AsyncFn(Hello) -> Option<Verdict>,
    report: impl Fn(LinkStatus),
) {
    let Outgoing { to, hello, ancestors, waiting } = outgoing;
    let mut backoff = BACKOFF_MIN;
    loop {
        let opening = async {
            let opened = open(&links, to, hello(), &connect, &welcomed).await;
            if let Err(LinkEnd::Refused(refusal) | LinkEnd::RefusedByStranger(refusal)) = &opened
                && let Some(second) = second_hello(hello(), refusal.rejection, &ancestors)
            {
                return open(&links, to, second, &connect, &welcomed).await;
            }
            opened
        };
        match while_dropping(&links, to, &waiting, opening).await {
            Ok(link) => {
                tracing::debug!(peer = %to, minor = link.peer.minor, "link up");
                report(LinkStatus::Up);
                backoff = BACKOFF_MIN;
                let end = send_parcels(&links, link, &waiting).await;
                tracing::info!(peer = %to, error = %end, "link down");
                links.runner.link_down(to);
                report(LinkStatus::Down(end.to_string()));
            }
            Err(end) => {
                tracing::debug!(peer = %to, ?end, "cannot open link");
                report(end.into());
            }
        }
        let jitter = Duration::from_micros(links.env.random() % 20_000);
        let waited = async {
            links.env.sleep(backoff + jitter).await;
            (backoff * 2).min(BACKOFF_MAX)
        };
        let peer_has_connected = async {
            links.sources.changed(&links.env, to).await;
            BACKOFF_MIN
        };
        backoff = while_dropping(&links, to, &waiting, or(waited, peer_has_connected)).await;
    }
}

/// Runs `work` while there is no link, and meanwhile drops queued parcels.
async fn while_dropping<E: Env, T>(
    links: &Links<E>,
    to: NodeId,
    waiting: &Signal,
    work: impl Future<Output = T>,
) -> T {
    or(work, drop_waiting(links, to, waiting)).await
}

/// Drops queued parcels, and fails queued calls. Runs until it is cancelled.
async fn drop_waiting<E: Env, T>(links: &Links<E>, to: NodeId, waiting: &Signal) -> T {
    loop {
        links.runner.drop_link(to);
        waiting.wait().await;
    }
}

/// Connects to a node and performs the handshake: a hello and its verdict.
async fn open<E: Env, IO: AsyncRead + AsyncWrite + Unpin>(
    links: &Links<E>,
    to: NodeId,
    hello: Hello,
    connect: &impl AsyncFn() -> io::Result<IO>,
    welcomed: &impl AsyncFn(Hello) -> Option<Verdict>,
) -> Result<OpenLink<IO>, LinkEnd> {
    let mut stream = within(links, "connecting", connect()).await?;
    let (peer, introduction) = in_time(links, links.handshake_timeout(), "the handshake", async {
        Opening::Link(hello, Greeting::new(to, links.runner.members())).send(&mut stream).await?;
        let instance = links.runner.node_instance();
        let Answer { sender, verdict, catalog } =
            handshake::receive_answer(&mut stream, instance.introduction()).await?;
        let by = match (verdict, catalog) {
            (_, Some(catalog)) => {
                links.runner.offer_members_of(sender, catalog);
                return Err(LinkEnd::Io(io::Error::other("the nodes have different lists of members")));
            }
            (Verdict::Welcome(by), _) if by.node == to => by,
            (Verdict::Welcome(by), _) => return Err(LinkEnd::WrongNode(by.node)),
            (Verdict::Rejected(refusal), _) => return Err(end_of(refusal, to, sender, &links.runner)),
        };
        // This node may have learned its instance during the handshake.
        if let Some(conflict) = instance.conflict(sender) {
            return Err(LinkEnd::PeerRefused(conflict));
        }
        match welcomed(by).await.ok_or_else(busy)? {
            Verdict::Welcome(_) => {
                instance.linked(sender);
                Ok((by, sender))
            }
            // Only a node without read leases accepts other settings. If most do, this node is the wrong one.
            Verdict::Rejected(Refusal { rejection: Rejection::Settings { ours, theirs }, .. }) => {
                let refusal = Refusal {
                    rejection: Rejection::Settings { ours: theirs, theirs: ours },
                    standing: by.standing,
                    settings: links.settings.map(PeerSettings::without_lease_reads),
                };
                Err(end_of(refusal, to, sender, &links.runner))
            }
            Verdict::Rejected(refusal) => Err(LinkEnd::PeerRefused(refusal.rejection)),
        }
    })
    .await?;
    let idle_max = if peer.settings == hello.settings { links.election } else { ELECTION_MIN };
    Ok(OpenLink { stream, peer, introduction, idle_max })
}

/// Once the members have changed, a node refuses a hello that is meant for another.
fn end_of<E: Env>(refusal: Refusal, to: NodeId, sender: Option<Introduction>, runner: &Runner<E>) -> LinkEnd {
    match refusal.rejection {
        Rejection::Node { ours, .. } if ours != to && runner.members().is_activated() => {
            LinkEnd::WrongNode(ours)
        }
        _ if runner.is_peer(sender) => LinkEnd::Refused(refusal),
        _ => LinkEnd::RefusedByStranger(refusal),
    }
}

/// Sends parcels until the stream ends. The peer sends nothing after its verdict, so reading detects when it
/// closes the connection.
async fn send_parcels<E: Env, IO: AsyncRead + AsyncWrite + Unpin>(
    links: &Links<E>,
    link: OpenLink<IO>,
    waiting: &Signal,
) -> io::Error {
    let OpenLink { stream, peer, introduction, idle_max } = link;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let watch = async {
        let mut byte = [0];
        match reader.read(&mut byte).await {
            Ok(0) => io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the peer"),
            Ok(_) => invalid("the peer sent data after its verdict"),
            Err(error) => error,
        }
    };
    let send = async {
        let mut out = Vec::new();
        let mut announced = Level::UNFINALIZED;
        loop {
            if let Err(error) = check_instance(links, introduction) {
                return error;
            }
            let mut parcels = links.runner.take_link(peer.node);
            // A parcel in a new format was queued after the finalization, so this check has to follow.
            let level = links.runner.level();
            if level > announced {
                if peer.level() < level {
                    return outdated();
                }
                parcels.push_front(links.runner.link_hint(HintKind::Finalized(level)));
                announced = level;
            }
            let mut parcels = parcels.into_iter().peekable();
            let is_idle = parcels.peek().is_none();
            loop {
                // One write for each frame, so that a long backlog on a slow link does not count as stalled.
                frame::encode(&mut parcels, &mut out);
                if let Err(error) = within(links, "a write", handshake::send(&mut writer, &out)).await {
                    return error;
                }
                out.clear();
                out.shrink_to(OUT_BYTES_KEPT);
                if parcels.peek().is_none() {
                    break;
                }
            }
            or(waiting.wait(), links.env.sleep(idle_max * if is_idle { IDLE_FACTOR } else { 1 })).await;
        }
    };
    or(watch, send).await
}

/// Serves the receiving end of a link: performs the handshake, then delivers parcels until the link ends.
///
/// `judge` asks admission. `closed` is raised when a newer link from the same core of that node replaces this
/// one, which then ends.
pub async fn serve_incoming<E: Env, IO: AsyncRead + AsyncWrite + Unpin>(
    links: &Links<E>,
    mut stream: IO,
    judge: impl AsyncFn(Hello) -> Option<Verdict>,
    closed: &Signal,
) -> Result<(), LinkEnd> {
    let handshake = links.begin_handshake().ok_or_else(busy)?;
    let received = receive_hello(links, &mut stream, judge);
    let judged = in_time(links, links.handshake_timeout(), "the handshake", received).await?;
    let Some((hello, introduction, verdict)) = judged else { return Ok(()) };
    drop(handshake);
    if let Verdict::Rejected(refusal) = verdict {
        return Err(LinkEnd::PeerRefused(refusal.rejection));
    }
    links.runner.link_up(hello.node);
    let ended = or(receive_parcels(links, &hello, introduction, &mut stream), async {
        closed.wait().await;
        Ok(())
    })
    .await;
    // This link also carried the answers of that node, so requests without an answer are lost.
    links.runner.link_down(hello.node);
    ended
}

/// Reads the greeting of a node whose certificate names the host of no member. It gets no answer.
pub(super) async fn hear_outsider<E: Env>(
    links: &Links<E>,
    mut stream: impl AsyncRead + Unpin,
) -> io::Result<()> {
    let _handshake = links.begin_handshake().ok_or_else(busy)?;
    let opening = Opening::receive(&mut stream);
    if let Opening::Link(_, Some(greeting)) =
        in_time(links, links.handshake_timeout(), "the handshake", opening).await?
    {
        (links.on_greeting)(&greeting);
    }
    Ok(())
}

/// Reads the hello and answers it with the verdict of admission. `None`: the peer wanted no link.
async fn receive_hello<E: Env>(
    links: &Links<E>,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    judge: impl AsyncFn(Hello) -> Option<Verdict>,
) -> Result<Option<(Hello, Option<Introduction>, Verdict)>, LinkEnd> {
    let (hello, greeting) = match Opening::receive(stream).await? {
        Opening::Link(_, Some(greeting)) if !(links.on_greeting)(&greeting) => return Ok(None),
        Opening::Link(hello, greeting) => (hello, greeting),
        Opening::Invitation => {
            if let Some(invite) = &links.invite {
                handshake::send_invitation(stream, &invite()).await?;
            }
            return Ok(None);
        }
        Opening::Move(hello, address) => {
            (links.on_move)(hello, address);
            return Ok(None);
        }
    };
    let instance = links.runner.node_instance();
    let sender = handshake::introduce(stream, &hello, instance.introduction()).await?;
    let verdict = match links.runner.greet_introduced(&hello, greeting, sender) {
        Some(rejection) => {
            Verdict::Rejected(Refusal { rejection, standing: Standing::Entitled, settings: None })
        }
        None => judge(hello).await.ok_or_else(busy)?,
    };
    if let Verdict::Welcome(_) = verdict {
        instance.admitted(sender);
    }
    handshake::send_verdict(stream, verdict.with_settings(links.settings), &links.runner.members()).await?;
    Ok(Some((hello, sender, verdict)))
}

/// Delivers parcels until the stream ends.
async fn receive_parcels<E: Env>(
    links: &Links<E>,
    from: &Hello,
    introduction: Option<Introduction>,
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<(), LinkEnd> {
    let mut buffer = BytesMut::with_capacity(64 << 10);
    let (mut is_idle, mut received) = (false, 0);
    let link = links.runner.finalization().add_link(*from);
    loop {
        let limit = links.election * 3 * if is_idle { IDLE_FACTOR } else { 1 };
        let read = in_time(links, limit, "a frame", stream.read_buf(&mut buffer)).await?;
        if read == 0 {
            return Ok(());
        }
        check_instance(links, introduction)?;
        if from.level() < links.runner.level() {
            return Err(outdated().into());
        }
        is_idle = deliver_frames(links, from.node, &link, &mut buffer).await?;
        received += read;
        if received >= TURN_BYTES_MAX {
            received = 0;
            yield_now().await;
        }
        if buffer.capacity() - buffer.len() < 16 << 10 {
            buffer.reserve(64 << 10);
        }
    }
}

/// Ends a link that was opened before this node learned its instance, if the peer has another one.
fn check_instance<E: Env>(links: &Links<E>, introduction: Option<Introduction>) -> io::Result<()> {
    // The published instance needs no lock.
    let own = links.runner.instance().or_else(|| links.runner.node_instance().state().known());
    let theirs = introduction.and_then(|it| it.state.known());
    if own.zip(theirs).is_some_and(|(own, theirs)| own.id != theirs.id) {
        return Err(invalid("the peer belongs to another cluster"));
    }
    Ok(())
}

/// Returns whether the buffer has ended with an empty frame.
async fn deliver_frames<E: Env>(
    links: &Links<E>,
    from: NodeId,
    link: &PeerLink,
    buffer: &mut BytesMut,
) -> io::Result<bool> {
    let (mut parcels, mut was_empty) = (VecDeque::new(), false);
    while let Some(frame) = frame::decode(buffer).map_err(|error| invalid(&error.to_string()))? {
        was_empty = frame.is_empty();
        parcels.extend(frame);
    }
    if !parcels.iter().all(|parcel| is_from(parcel, from)) {
        return Err(invalid("the peer sent a parcel with the id of another node"));
    }
    for parcel in parcels {
        match parcel {
            Parcel::Report(report) => (links.on_report)(report),
            Parcel::Hint(Hint { kind: HintKind::Finalized(level), .. }) => {
                let finalization = links.runner.finalization();
                finalization.follow(link, level);
                finalization.reaches(level, &links.env, Instant::MAX).await;
            }
            Parcel::Hint(Hint { kind: HintKind::Ping(number), .. }) => {
                links.runner.send_link_hint(from, HintKind::Pong(number));
            }
            Parcel::Hint(Hint { kind: HintKind::Pong(number), .. }) => {
                links.runner.finalization().record_pong(link, number);
            }
            parcel => links.runner.deliver(parcel),
        }
    }
    Ok(was_empty && buffer.is_empty())
}

/// Whether the sender of a parcel, if it names one, is the node `from`.
fn is_from(parcel: &Parcel, from: NodeId) -> bool {
    match parcel {
        Parcel::Raft { message, .. } => message.from == from,
        Parcel::Call(call) => call.id.node == from,
        Parcel::TableAsk(ask) => ask.node == from,
        Parcel::Digests(digests) => digests.node == from,
        Parcel::Rebuild(rebuild) => rebuild.from == from,
        Parcel::Report(report) => report.from == from,
        Parcel::LeaseTimes(times) => times.from == from,
        Parcel::Export(export) => export.from == from,
        Parcel::Wait(message) => message.from == from,
        Parcel::ApplyLag(lag) => lag.from == from,
        Parcel::Hint(hint) => hint.from == from,
        Parcel::Hearsay(hearsay) => hearsay.from == from,
        Parcel::Sign(sign) => sign.from == from,
        Parcel::Reply(_) | Parcel::TablePart(_) | Parcel::Members(_) => true,
    }
}

/// Limits an operation on a link to three election timeouts.
async fn within<E: Env, T>(
    links: &Links<E>,
    what: &str,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    in_time(links, links.election * 3, what, work).await
}

/// Fails with a timeout if `work` takes longer than `limit`.
async fn in_time<E: Env, T, Error: From<io::Error>>(
    links: &Links<E>,
    limit: Duration,
    what: &str,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    or(work, async {
        links.env.sleep(limit).await;
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("{what} took longer than {limit:?}")).into())
    })
    .await
}

fn outdated() -> io::Error {
    invalid("this node is finalized, and the peer runs an earlier version")
}

fn busy() -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, "too many handshakes at the same time")
}
