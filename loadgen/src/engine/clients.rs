//! The clients of one engine. Each owns a range of the engine's call entries, and a [`Transport`].
//!
//! Without `--clients`, each thread is one client. Otherwise client i runs on thread i modulo `--threads`.
//!
//! Invariants:
//! - A call uses only the transport of the client that owns its entry, so no socket is shared.
//! - The clients with a free entry take turns, which divides the calls of an open loop among them.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;

use crate::args::{Settings, Target};
use crate::engine::clerk::{ClerkCalls, ErrorLog};
use crate::engine::connection::StreamMode;
use crate::engine::links::{LinkOptions, Links};
use crate::engine::ready::{ReadyList, Wakers};
use crate::engine::transport::{ConnectionCount, Transport};
use crate::protocol::batch::BatchLimits;
use crate::protocol::routing::Routing;
use crate::workload::engine_thread::EngineThread;
use crate::workload::size_max;

/// Clients that connect at the same time before a run. The handshakes of a whole fleet would time out.
pub const CONNECTING_MAX: usize = 32;

/// The clients of an engine, numbered from 0.
pub struct Clients {
    clients: Vec<Client>,
    /// The client of each entry.
    owners: Vec<usize>,
    /// The clients with a free entry, in the order of their turns.
    turns: VecDeque<usize>,
    /// Number of free entries of all clients.
    free_count: usize,
    /// The clients that may have something to write; may contain duplicates.
    dirty: Vec<usize>,
}

struct Client {
    transport: Box<dyn Transport>,
    entries: Range<u32>,
    free: Vec<u32>,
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
                _ => Box::new(Links::new(routing.clone(), link_options(settings, per_node, wakers))),
            };
            clients.push(Client { transport, free: entries.clone().rev().collect(), entries });
        }
        let turns = (0..clients.len()).collect();
        Ok(Self { clients, free_count: owners.len(), owners, turns, dirty: Vec::new() })
    }

    /// Number of clients.
    pub fn count(&self) -> usize {
        self.clients.len()
    }

    /// Number of free entries.
    pub fn free_count(&self) -> usize {
        self.free_count
    }

    /// Takes a free entry of the client whose turn it is.
    pub fn acquire(&mut self) -> Option<u32> {
        let client = self.turns.pop_front()?;
        let free = &mut self.clients[client].free;
        if free.len() > 1 {
            self.turns.push_back(client);
        }
        self.free_count -= 1;
        free.pop()
    }

    /// Returns an entry to its client.
    pub fn release(&mut self, index: u32) {
        let client = self.owners[index as usize];
        let free = &mut self.clients[client].free;
        if free.is_empty() {
            self.turns.push_back(client);
        }
        self.free_count += 1;
        free.push(index);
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

fn link_options(settings: &Settings, per_node: usize, wakers: Wakers) -> LinkOptions {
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
    }
}
