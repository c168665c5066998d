//! The clients of one engine. Each owns a range of the engine's call entries, a [`Schedule`] and a
//! [`Transport`].
//!
//! Without `--clients`, each thread is one client. Otherwise client i runs on thread i modulo `--threads`.
//!
//! Invariants:
//! - A call uses only the transport of the client that owns its entry, so no socket is shared.
//! - A scheduled call belongs to one client, and waits until that client has a free entry. If another client
//!   took it over, the latencies would hide the stall of a connection.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;

use crate::args::{Settings, Target};
use crate::engine::clerk::{ClerkCalls, ErrorLog};
use crate::engine::connection::{LinkLog, StreamMode};
use crate::engine::links::{LinkOptions, Links};
use crate::engine::ready::{ReadyList, Wakers};
use crate::engine::transport::{ConnectionCount, Transport};
use crate::protocol::batch::BatchLimits;
use crate::protocol::routing::Routing;
use crate::workload::engine_thread::EngineThread;
use crate::workload::schedule::{Due, Schedule};
use crate::workload::size_max;

/// Clients that connect at the same time before a run, or begin to in one sweep. The handshakes of a whole
/// fleet would time out.
pub const CONNECTING_MAX: usize = 32;

/// The clients of an engine, numbered from 0.
pub struct Clients {
    clients: Vec<Client>,
    /// The client of each entry.
    owners: Vec<usize>,
    /// The clients with a free entry, each with its turn: the scheduled time of its next call, or in a closed
    /// loop the value of `started` when it was queued.
    turns: BinaryHeap<Reverse<(u64, usize)>>,
    /// Number of calls that all clients have started.
    started: u64,
    /// Number of free entries of all clients.
    free_count: usize,
    /// The clients that may have something to write; may contain duplicates.
    dirty: Vec<usize>,
    /// Number of clients that [`Self::admit`] has returned.
    admitted: usize,
}

struct Client {
    transport: Box<dyn Transport>,
    entries: Range<u32>,
    free: Vec<u32>,
    /// Its position among the clients of all threads.
    position: EngineThread,
    schedule: Schedule,
    /// Last time at which a call ended while all of its entries were in use.
    last_full_ns: u64,
}

impl Clients {
    /// Creates the clients of a thread. Must be called inside the runtime that polls them.
    pub fn new(
        settings: &Settings,
        thread: EngineThread,
        routing: &Routing,
        ready: &Arc<ReadyList>,
    ) -> io::Result<Self> {
        let (mut clients, mut owners, errors) = (Vec::new(), Vec::new(), ErrorLog::default());
        let log = if settings.clients.is_some() { LinkLog::deduplicated() } else { LinkLog::default() };
        let total = settings.clients.unwrap_or(thread.threads);
        let per_node = match settings.clients {
            Some(_) => settings.connections,
            None => share(settings.connections, thread.number, total),
        };
        for (client, position) in (thread.number..total).step_by(thread.threads).enumerate() {
            let calls = share(settings.in_flight, position, total);
            assert!(per_node > 0 && calls > 0, "a client with {per_node} connections and {calls} calls");
            let entries = owners.len() as u32..(owners.len() + calls) as u32;
            owners.resize(entries.end as usize, client);
            let wakers = ready.wakers(client);
            let transport: Box<dyn Transport> = match settings.target {
                Target::Clerk => {
                    Box::new(ClerkCalls::new(settings, entries.clone(), wakers, errors.clone())?)
                }
                _ => Box::new(Links::new(
                    routing.clone(),
                    link_options(settings, per_node, wakers, log.clone()),
                )),
            };
            clients.push(Client {
                transport,
                free: entries.clone().rev().collect(),
                entries,
                position: EngineThread { number: position, threads: total },
                schedule: Schedule::closed(0, 0),
                last_full_ns: 0,
            });
        }
        let turns = (0..clients.len()).map(|client| Reverse((0, client))).collect();
        let free_count = owners.len();
        Ok(Self { clients, free_count, owners, turns, started: 0, dirty: Vec::new(), admitted: 0 })
    }

    /// Gives each client the schedule for its position.
    pub fn begin(&mut self, schedule_of: impl Fn(EngineThread) -> Schedule) {
        for client in &mut self.clients {
            client.schedule = schedule_of(client.position);
        }
        self.update_turns();
    }

    /// Ends all schedules early.
    pub fn end_at(&mut self, end_ns: u64) {
        for client in &mut self.clients {
            client.schedule.end_at(end_ns);
        }
    }

    /// The sum of [`Schedule::drop_due_before`].
    pub fn drop_due_before(&mut self, before_ns: u64, mut skip: impl FnMut() -> bool) -> u64 {
        let mut dropped = 0;
        for client in &mut self.clients {
            dropped += client.schedule.drop_due_before(before_ns, &mut skip);
        }
        self.update_turns();
        dropped
    }

    fn update_turns(&mut self) {
        let mut turns = std::mem::take(&mut self.turns).into_vec();
        for Reverse((turn, client)) in &mut turns {
            *turn = self.clients[*client].schedule.due_ns().unwrap_or(*turn);
        }
        self.turns = turns.into();
    }

    /// Whether a call with this start time is measured. All clients have the same window.
    pub fn measures(&self, start_ns: u64) -> bool {
        self.clients[0].schedule.measures(start_ns)
    }

    /// Whether the clients run an open loop.
    pub fn is_open(&self) -> bool {
        self.clients[0].schedule.is_open()
    }

    /// Whether no client has a call left to start.
    pub fn is_over(&self, now_ns: u64) -> bool {
        self.clients.iter().all(|client| client.schedule.due(now_ns) == Due::Over)
    }

    /// When the next call of a client with a free entry starts; `None` if all entries are in use.
    pub fn due(&self, now_ns: u64) -> Option<Due> {
        let Reverse((_, client)) = self.turns.peek()?;
        Some(self.clients[*client].schedule.due(now_ns))
    }

    /// Number of clients.
    pub fn count(&self) -> usize {
        self.clients.len()
    }

    /// Number of free entries.
    pub fn free_count(&self) -> usize {
        self.free_count
    }

    /// Takes an entry for the call that [`Self::due`] reports, and advances its client's schedule.
    pub fn acquire(&mut self) -> Option<u32> {
        let Reverse((_, number)) = self.turns.pop()?;
        let client = &mut self.clients[number];
        client.schedule.advance();
        self.started += 1;
        if client.free.len() > 1 {
            self.turns.push(Reverse((client.schedule.due_ns().unwrap_or(self.started), number)));
        }
        self.free_count -= 1;
        client.free.pop()
    }

    /// Returns an entry to its client.
    pub fn release(&mut self, index: u32, now_ns: u64) {
        let number = self.owners[index as usize];
        let client = &mut self.clients[number];
        if client.free.is_empty() {
            client.last_full_ns = now_ns;
            self.turns.push(Reverse((client.schedule.due_ns().unwrap_or(self.started), number)));
        }
        self.free_count += 1;
        client.free.push(index);
    }

    /// Whether the owner of this entry has lacked a free entry at or after this time.
    pub fn was_full_since(&self, index: u32, since_ns: u64) -> bool {
        since_ns <= self.clients[self.owners[index as usize]].last_full_ns
    }

    /// The entries of a client.
    pub fn entries(&self, client: usize) -> Range<u32> {
        self.clients[client].entries.clone()
    }

    /// The transport of a client. The next [`Self::flush`] includes it.
    pub fn transport(&mut self, client: usize) -> &mut dyn Transport {
        if self.dirty.last() != Some(&client) {
            self.dirty.push(client);
        }
        &mut *self.clients[client].transport
    }

    /// Like [`Self::transport`], for the client that owns an entry.
    pub fn transport_of_entry(&mut self, index: u32) -> &mut dyn Transport {
        self.transport(self.owners[index as usize])
    }

    /// Writes the queued calls.
    pub fn flush(&mut self) {
        for client in self.dirty.drain(..) {
            self.clients[client].transport.flush();
        }
    }

    /// The first client with a connection that has neither been up nor failed yet.
    pub fn first_unsettled(&self) -> Option<usize> {
        self.clients.iter().position(|client| !client.transport.is_settled())
    }

    /// The clients that begin to connect now, before the run. At most [`CONNECTING_MAX`] are unsettled
    /// without a connection that is up, so a silent node does not hold back the later ones.
    pub fn admit(&mut self) -> Range<usize> {
        let is_connecting =
            |client: &&Client| !client.transport.is_settled() && client.transport.up().up == 0;
        let first = self.admitted;
        let connecting = self.clients[..first].iter().filter(is_connecting).count();
        self.admitted = self.count().min(first + CONNECTING_MAX.saturating_sub(connecting));
        first..self.admitted
    }

    /// The number of connections that are up, and of all.
    pub fn up(&self) -> ConnectionCount {
        let counts = self.clients.iter().map(|client| client.transport.up());
        counts.fold(ConnectionCount::default(), ConnectionCount::plus)
    }

    /// The sum of [`Transport::count_lost`].
    pub fn count_lost(&mut self, since_ns: u64) -> usize {
        self.clients.iter_mut().map(|client| client.transport.count_lost(since_ns)).sum()
    }

    /// Replaces the routing table of every client.
    pub fn set_routing(&mut self, routing: &Routing) {
        for client in &mut self.clients {
            client.transport.set_routing(routing.clone());
        }
    }

    /// Closes all transports concurrently.
    pub async fn close(&mut self) {
        let mut closing: Vec<_> = self.clients.iter_mut().map(|client| client.transport.close()).collect();
        poll_fn(|context| {
            closing.retain_mut(|close| close.as_mut().poll(context).is_pending());
            if closing.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// The share of `whole` for the client at this position among `total`. The first ones get the remainder.
fn share(whole: usize, position: usize, total: usize) -> usize {
    whole / total + usize::from(position < whole % total)
}

fn link_options(settings: &Settings, per_node: usize, wakers: Wakers, log: LinkLog) -> LinkOptions {
    let stream_mode = match settings.target {
        Target::Kv | Target::Health | Target::Etcd | Target::Clerk => StreamMode::Unary,
        Target::Pipeline => StreamMode::Pipeline,
        Target::Batch => StreamMode::Batch(BatchLimits {
            operations_max: settings.batch_size,
            value_bytes_max: size_max(settings) as usize,
        }),
    };
    LinkOptions {
        security: settings.security.clone(),
        login: settings.login.clone(),
        per_node,
        stream_mode,
        route: settings.route,
        timeout: settings.timeout,
        wakers,
        log,
    }
}
