//! Moves connections to the core that has their data. The kernel gives a new connection to any core, and each
//! call or Raft message would then wake two. `affinity` decides when a client moves.
//!
//! ```text
//!  link     accepting core ── after the hello ──► the core with the number of the sender's core
//!  client   accepting core ── between calls ───► the core of its keyspace, as a guest
//!                          ◄─ if that is busy ──
//!           accepting core ── between calls ───► the core of the shard that it names, for good
//! ```
//!
//! Invariants:
//! - The accepting core keeps the connection's places in its limits, so a guest can always return. The
//!   shutdown of either core waits for it.
//! - A move is invisible to the other side. A connection that cannot move stays.
//! - A guest returns at once unless both cores have the same catalog, and its keyspace in the same group.

use std::cell::{Cell, OnceCell};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use distribkv_base::ids::CoreId;
use distribkv_env::Env;
use distribkv_env::metrics::{Metric, Readings};
use tokio::sync::{mpsc, oneshot};

use super::admission::admit_http2;
use super::affinity::{Affinity, Load};
use super::transport::{Accepted, MovingIo, TcpIo};
use super::web_streams::WebStreams;
use super::{Edge, Paused, serve};
use crate::access::{ClientInfo, Origin};
use crate::keyspace::Store;
use crate::scope::binding::Choice;
use crate::scope::port::Role;

/// The connections on their way to one core.
const ARRIVALS_MAX: usize = 256;

/// The guests of one core. A guest that opens a watch cannot leave any more, so they have to be few.
const GUESTS_MAX: usize = 64;

/// One core's end of the channels that carry connections between the cores of a node.
pub struct Passage {
    senders: Arc<[mpsc::Sender<Arrival>]>,
    arrivals: mpsc::Receiver<Arrival>,
}

impl Passage {
    /// The ends of all cores, in order.
    #[must_use]
    pub fn of_cores(cores: usize) -> Vec<Self> {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..cores).map(|_| mpsc::channel(ARRIVALS_MAX)).unzip();
        let senders: Arc<[_]> = senders.into();
        receivers.into_iter().map(|arrivals| Self { senders: Arc::clone(&senders), arrivals }).collect()
    }
}

/// The state of one core.
#[derive(Default)]
pub(super) struct Moves {
    senders: OnceCell<Arc<[mpsc::Sender<Arrival>]>>,
    guests: Cell<usize>,
    load: Rc<Load>,
    /// The links that have arrived, and the guests that have left a busy core.
    links: Cell<u64>,
    returns: Cell<u64>,
}

impl Moves {
    /// The connections of other cores that this one serves.
    pub(super) fn guests(&self) -> usize {
        self.guests.get()
    }

    fn reserve_arrival(&self, core: CoreId) -> Option<mpsc::Permit<'_, Arrival>> {
        self.senders.get()?.get(core.0 as usize)?.try_reserve().ok()
    }

    /// Moves a link to another core before its handshake. Returns it if it has to stay.
    pub(super) async fn move_link(&self, io: TcpIo, to: CoreId) -> Option<TcpIo> {
        let Some(arrival) = self.reserve_arrival(to) else { return Some(io) };
        let (io, accepted) = match io.detach() {
            Ok(detached) => detached,
            Err(io) => return Some(*io),
        };
        let (place, freed) = oneshot::channel();
        arrival.send(Arrival::Link {
            io: Box::new(io),
            from: accepted.as_ref().and_then(|it| it.from),
            place,
        });
        // Nothing is ever sent.
        let _ = freed.await;
        drop(accepted);
        None
    }

    pub(super) fn measure(&self, readings: &mut Readings) {
        readings.add(Metric::MovedConnections, &[], self.guests() as u64);
        readings.add(Metric::ReturnedConnections, &[], self.returns.get());
        readings.add(Metric::MovedLinks, &[], self.links.get());
    }
}

enum Arrival {
    /// Dropping `place` frees the socket's place on the accepting core.
    Link {
        io: Box<MovingIo>,
        from: Option<SocketAddr>,
        place: oneshot::Sender<()>,
    },
    Guest(Box<Guest>),
}

/// An HTTP/2 connection between two cores.
type Moving = (MovingIo, Box<Paused>);

struct Guest {
    connection: Moving,
    keyspace: Choice,
    role: Role,
    address: Option<IpAddr>,
    common_name: Option<String>,
    is_tls: bool,
    origin: Origin,
    /// It is dropped if the connection ends.
    way_back: oneshot::Sender<Moving>,
}

/// Lets connections move between this core and others, and serves those that arrive.
pub(super) fn open_passage<E: Env, S: Store>(
    edge: &Edge<E, S>,
    Passage { senders, mut arrivals }: Passage,
    on_link: impl Fn(TcpIo) + 'static,
) {
    assert!(edge.moves().senders.set(senders).is_ok(), "a core has one passage");
    let (env, edge) = (edge.scope().env(), edge.clone());
    env.spawn(async move {
        while let Some(arrival) = arrivals.recv().await {
            match arrival {
                Arrival::Link { io, from, place } => {
                    let mut io = TcpIo::from(*io);
                    io.set_accepted(Some(Accepted { from, _place: Box::new(place) }));
                    edge.moves().links.update(|links| links + 1);
                    on_link(io);
                }
                Arrival::Guest(guest) => edge.scope().env().spawn(receive_guest(edge.clone(), *guest)),
            }
        }
    });
}

/// Serves an accepted HTTP/2 connection until it ends, here or on the core of its keyspace.
pub(super) async fn serve_movable<E: Env, S: Store>(
    edge: &Edge<E, S>,
    io: TcpIo,
    info: ClientInfo,
    role: Role,
) {
    let scope = edge.scope();
    let may_be_probe = io.offers_http1();
    let Some((mut io, web, _slot)) = admit_http2(edge, io, info, role, may_be_probe).await else { return };
    let (group, web) = (scope.keyspace().group(), Rc::new(web));
    let home = if scope.store().is_core_of(group) { None } else { scope.store().core_of(group) };
    let mut affinity = home.map_or(Affinity::Home, |_| Affinity::away(scope.env().now()));
    let mut resumed = None;
    loop {
        let Some((left, paused)) = serve(edge, io, Rc::clone(&web), affinity, resumed).await else {
            return;
        };
        let home = paused.shard.map_or(home, |shard| scope.store().core_of(shard));
        let home = home.expect("a connection pauses only for another core");
        let Some((back, paused)) = Box::pin(visit(edge, home, left, paused, &web)).await else { return };
        affinity =
            if paused.shard.is_some() { Affinity::Fixed } else { Affinity::returned(scope.env().now()) };
        (io, resumed) = (back, Some(paused));
    }
}

/// Sends a connection to another core. Returns it when it comes back, or at once if it cannot move.
async fn visit<E: Env, S: Store>(
    edge: &Edge<E, S>,
    to: CoreId,
    io: TcpIo,
    paused: Box<Paused>,
    web: &WebStreams,
) -> Option<(TcpIo, Box<Paused>)> {
    let scope = edge.scope();
    // That core may still read its log, and calls such as Status do not need it.
    let is_running = scope.store().serves(paused.shard.unwrap_or(scope.keyspace().group()));
    let (true, Some(arrival), Some(keyspace)) =
        (is_running, edge.moves().reserve_arrival(to), scope.choice())
    else {
        return Some((io, paused));
    };
    let (io, accepted) = match io.detach() {
        Ok(detached) => detached,
        Err(io) => return Some((*io, paused)),
    };
    let (way_back, returned) = oneshot::channel();
    let ClientInfo { address, common_name, is_tls, origin } = web.client().clone();
    let (connection, common_name) = ((io, paused), common_name.as_deref().map(str::to_owned));
    let guest =
        Guest { connection, keyspace, role: web.role(), address, common_name, is_tls, origin, way_back };
    arrival.send(Arrival::Guest(Box::new(guest)));
    let (io, paused) = returned.await.ok()?;
    let mut io = TcpIo::from(io);
    io.set_accepted(accepted);
    Some((io, paused))
}

/// Serves a connection of another core if there is room, and sends it back unless it ends here.
async fn receive_guest<E: Env, S: Store>(edge: Edge<E, S>, guest: Guest) {
    let Guest { connection, keyspace, role, address, common_name, is_tls, origin, way_back } = guest;
    let Moves { guests, load, .. } = edge.moves();
    let has_room =
        guests.get() < GUESTS_MAX && (connection.1.shard.is_some() || !load.is_busy(edge.scope().env()));
    let leaving = if let Some(chosen) = edge.chosen(keyspace)
        && has_room
    {
        let info = ClientInfo { address, common_name: common_name.map(Rc::from), is_tls, origin };
        guests.update(|guests| guests + 1);
        let leaving = serve_guest(&chosen, connection, Rc::new(WebStreams::new(info, role))).await;
        guests.update(|guests| guests - 1);
        edge.slots().ended.raise();
        leaving
    } else {
        Some(connection)
    };
    if let Some(connection) = leaving {
        // If the accepting core has stopped, the connection is closed.
        let _ = way_back.send(connection);
    }
}

/// Returns the connection when the core is too busy for it. `None`: it has ended.
async fn serve_guest<E: Env, S: Store>(
    edge: &Edge<E, S>,
    (io, mut paused): Moving,
    web: Rc<WebStreams>,
) -> Option<Moving> {
    let (scope, Moves { load, returns, .. }) = (edge.scope(), edge.moves());
    let (mut io, mut affinity) = (TcpIo::from(io), Affinity::guest(Rc::clone(load), scope.env().now()));
    if paused.shard.is_some() {
        affinity = Affinity::Fixed;
    }
    loop {
        (io, paused) = serve(edge, io, Rc::clone(&web), affinity, Some(paused)).await?;
        match io.detach() {
            Ok((io, _)) => {
                returns.update(|returns| returns + 1);
                return Some((io, paused));
            }
            Err(staying) => io = *staying,
        }
        affinity = Affinity::detained(Rc::clone(load), scope.env().now());
    }
}
