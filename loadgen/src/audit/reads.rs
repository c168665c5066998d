//! The audit's own reads: probes during the run, and the final value of each sampled key.
//!
//! They use their own connections, to each node in turn, because every node must return the same values.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::args::{Settings, Workload};
use crate::audit::check::Checker;
use crate::audit::event::{Event, KeyName, Request};
use crate::audit::mark::{self, Placed};
use crate::audit::response;
use crate::engine::shared::Shared;
use crate::protocol::control::{ControlError, Session, call, dial, limited};
use crate::protocol::message::Message;
use crate::protocol::method::Method;

/// Number of concurrent final reads.
const READERS: usize = 16;
/// The final reads end if none succeeds for this long.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// Pause after a failed read.
const PAUSE: Duration = Duration::from_millis(100);

/// Reads each sampled key, and checks its value at once.
pub async fn check_final_values(settings: &Arc<Settings>, shared: &Arc<Shared>, checker: &mut Checker) {
    let mut unread = VecDeque::from(checker.sample().newest_first());
    let read = |mut reader: Reader, key: KeyName| async move {
        let answer = reader.read(&key).await;
        (reader, answer.ok_or(key))
    };
    let mut reads = JoinSet::new();
    for (node, key) in unread.drain(..READERS.min(unread.len())).enumerate() {
        reads.spawn(read(Reader::new(settings, shared, node), key));
    }
    let mut deadline = Instant::now() + SILENCE_MAX;
    while let Ok(Some(joined)) = timeout_at(deadline, reads.join_next()).await {
        let (reader, answer) = joined.expect("a read neither panics nor is aborted");
        match answer {
            Ok((event, marks)) => {
                checker.check_final(&event, &marks);
                deadline = Instant::now() + SILENCE_MAX;
            }
            // The other keys go first: their shards may have a leader.
            Err(key) => unread.push_back(key),
        }
        if let Some(key) = unread.pop_front() {
            reads.spawn(read(reader, key));
        }
    }
}

/// Reads one key at a time. It connects at its first read.
pub struct Reader {
    settings: Arc<Settings>,
    shared: Arc<Shared>,
    node: usize,
    session: Option<Session>,
}

impl Reader {
    pub fn new(settings: &Arc<Settings>, shared: &Arc<Shared>, node: usize) -> Self {
        Self { settings: Arc::clone(settings), shared: Arc::clone(shared), node, session: None }
    }

    /// Makes one attempt to read each received key.
    pub async fn probe(mut self, mut keys: mpsc::Receiver<KeyName>, answers: mpsc::Sender<Event>) {
        while let Some(key) = keys.recv().await {
            if let Some((event, _)) = self.read(&key).await
                && answers.send(event).await.is_err()
            {
                return;
            }
        }
    }

    /// Returns a read and all marks of its value. After a failure it pauses, and turns to the next node.
    async fn read(&mut self, key: &KeyName) -> Option<(Event, Vec<Placed>)> {
        let answer = self.attempt(key).await;
        if answer.is_none() {
            self.node += 1;
            self.session = None;
            sleep(PAUSE).await;
        }
        answer
    }

    async fn attempt(&mut self, key: &KeyName) -> Option<(Event, Vec<Placed>)> {
        let method = self.settings.target.method(Method::Get);
        let sent_ns = self.shared.now_ns();
        let answer = limited(self.ask(method, key)).await.ok()?;
        let ended_ns = self.shared.now_ns();
        let salt = self.shared.collector.salt;
        let outcome = if self.settings.workload == Workload::Increment {
            response::counter(&answer)?
        } else {
            response::outcome(salt, method, &answer)
        };
        let marks = mark::all(salt, response::value_in(method, &answer).unwrap_or_default());
        let event = Event { key: key.clone(), request: Request::Get, sent_ns, ended_ns, outcome };
        event.is_read().then_some((event, marks))
    }

    async fn ask(&mut self, method: Method, key: &[u8]) -> Result<Vec<u8>, ControlError> {
        let session = match &mut self.session {
            Some(session) => session,
            None => {
                let Settings { endpoints, security, login, .. } = &*self.settings;
                let addresses = self.shared.addresses(endpoints);
                self.session.insert(dial(&addresses[self.node % addresses.len()], security, login).await?)
            }
        };
        let mut message = Vec::new();
        Message { method, key, value: b"", number: 0 }.write(&mut message);
        call(session, Method::PATHS[method.index()], Bytes::from(message)).await
    }
}
