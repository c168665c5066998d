//! A connection to one endpoint, which reconnects by itself.
//!
//! Invariant: when a connection ends, all its streams end with an event before the next dial.

use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use distribkv_client::Security;

use crate::args::Settings;
use crate::output;
use crate::protocol::connection::{Connection, grpc_timeout};
use crate::protocol::http2::{Event, RequestHeaders, Session};

/// The methods, in the order of [`Path`].
const PATHS: [&str; 4] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.KV/Txn",
    "/etcdserverpb.KV/Compact",
    "/etcdserverpb.Watch/Watch",
];
/// Reads per turn, before the other connections are served. It lets a watcher read events several times
/// faster than one turn can cause them.
const READS_MAX: usize = 64;
const REDIAL_PAUSE_NS: u64 = 200_000_000;

#[derive(Clone, Copy, Debug)]
pub enum Path {
    Range,
    Txn,
    Compact,
    Watch,
}

pub struct Link {
    address: Rc<str>,
    security: Security,
    headers: Rc<RequestHeaders>,
    state: DialState,
    is_broken: bool,
}

enum DialState {
    Down { until_ns: u64 },
    Connecting(Pin<Box<dyn Future<Output = io::Result<Connection>>>>),
    Up(Box<Connection>),
}

impl Link {
    /// A connection that the first poll dials.
    pub fn new(address: &str, settings: &Settings) -> Self {
        let headers = RequestHeaders::new(address, &grpc_timeout(settings.timeout), &PATHS);
        Self {
            address: address.into(),
            security: settings.security.clone(),
            headers: Rc::new(headers.with_tokens(settings.login.tokens())),
            state: DialState::Down { until_ns: 0 },
            is_broken: false,
        }
    }

    pub fn address(&self) -> &str {
        &self.address
    }

    /// The session, while the connection is up.
    pub fn session(&mut self) -> Option<&mut Session> {
        match &mut self.state {
            DialState::Up(connection) => Some(&mut connection.session),
            DialState::Down { .. } | DialState::Connecting(_) => None,
        }
    }

    /// Whether a request can be sent now.
    pub fn has_room(&self) -> bool {
        matches!(&self.state, DialState::Up(connection) if connection.session.has_room())
    }

    /// Dials or reads.
    pub fn poll(&mut self, now_ns: u64, context: &mut Context<'_>, sink: &mut impl FnMut(Event<'_>)) {
        let until_ns = now_ns + REDIAL_PAUSE_NS;
        if matches!(self.state, DialState::Down { until_ns: due_ns } if due_ns <= now_ns) {
            let dialling =
                Connection::dial(Rc::clone(&self.address), self.security.clone(), Rc::clone(&self.headers));
            (self.state, self.is_broken) = (DialState::Connecting(Box::pin(dialling)), false);
        }
        if let DialState::Connecting(dialling) = &mut self.state {
            match dialling.as_mut().poll(context) {
                Poll::Pending => return,
                Poll::Ready(Ok(connection)) => self.state = DialState::Up(Box::new(connection)),
                Poll::Ready(Err(_)) => self.state = DialState::Down { until_ns },
            }
        }
        let DialState::Up(connection) = &mut self.state else { return };
        let outcome = read(connection, context, sink);
        if outcome.is_err() || self.is_broken || connection.session.is_finished() {
            let reason = outcome.err().map_or("closed".to_owned(), |error| error.to_string());
            output::log(format!("lost a connection to {} ({reason}), reconnecting", self.address));
            connection.session.lose(sink);
            self.state = DialState::Down { until_ns };
        }
    }

    /// Writes the queued bytes. After an error the next poll drops the connection.
    pub fn flush(&mut self, context: &mut Context<'_>) {
        let DialState::Up(connection) = &mut self.state else { return };
        if let Poll::Ready(Err(_)) = connection.poll_write(context) {
            self.is_broken = true;
            context.waker().wake_by_ref();
        }
    }
}

fn read(
    connection: &mut Connection,
    context: &mut Context<'_>,
    sink: &mut impl FnMut(Event<'_>),
) -> io::Result<()> {
    for _ in 0..READS_MAX {
        if connection.poll_read(context)?.is_pending() {
            return Ok(());
        }
        connection.receive(sink).map_err(io::Error::other)?;
    }
    context.waker().wake_by_ref();
    Ok(())
}
