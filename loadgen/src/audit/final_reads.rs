//! The end of an audit: reads the final value of each sampled key and checks the history.
//!
//! These reads use their own connections, to each node in turn, because every node must return the same final
//! values.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use distribkv_client::Security;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::args::{Settings, Workload};
use crate::audit::event::{Event, FinalRead, Request};
use crate::audit::verdict::Verdict;
use crate::audit::{check, mark, response};
use crate::engine::shared::Shared;
use crate::protocol::control::{ControlError, Session, call, dial, limited};
use crate::protocol::login::Login;
use crate::protocol::message::Message;
use crate::protocol::method::Method;

/// Number of concurrent readers.
const READERS: usize = 16;
/// Time limit for all final reads together.
const TIME_MAX: Duration = Duration::from_secs(20);
/// Pause after a failed read.
const PAUSE: Duration = Duration::from_millis(100);

/// Finishes the audit of a completed run. Returns `None` without `--audit`. `has_strays`: writes of
/// `--preload` may have taken effect during the run.
pub async fn finish(settings: &Settings, shared: &Arc<Shared>, has_strays: bool) -> Option<Verdict> {
    if !settings.audit {
        return None;
    }
    let mut collected = shared.collector.take();
    let history = &mut collected.history;
    history.has_strays = has_strays;
    history.ttl_ns = settings.ttl.map(|ttl| ttl.as_nanos() as u64);
    history.has_counters = settings.workload == Workload::Increment;
    let mut unread = 0;
    if history.recorded_until_ns.is_none() {
        let values = read_all(settings, shared, &history.keys).await;
        unread = history.keys.len() - values.len();
        for LastValue { event, marks } in values {
            history.final_reads.push(FinalRead { key: event.key, event: history.events.len(), marks });
            history.events.push(event);
        }
    }
    check::truncate(history);
    let violations = check::check(history);
    Some(Verdict::of(history, &violations, collected.operations, unread))
}

/// A final read, and the marks in its value.
struct LastValue {
    event: Event,
    marks: Vec<u64>,
}

/// Reads as many keys as possible within the time limit. A signal stops it early; the values read so far are
/// kept.
async fn read_all(settings: &Settings, shared: &Arc<Shared>, keys: &[Box<[u8]>]) -> Vec<LastValue> {
    let method = settings.target.method(Method::Get);
    let next = Arc::new(AtomicUsize::new(0));
    let keys: Arc<[Box<[u8]>]> = keys.into();
    let mut readers = JoinSet::new();
    for node in 0..READERS.min(keys.len()) {
        let reader = Reader {
            method,
            has_counters: settings.workload == Workload::Increment,
            shared: Arc::clone(shared),
            addresses: shared.addresses(&settings.endpoints),
            security: settings.security.clone(),
            login: settings.login.clone(),
            node,
            session: None,
            until: Instant::now() + TIME_MAX,
        };
        readers.spawn(reader.run(Arc::clone(&keys), Arc::clone(&next)));
    }
    let mut values = Vec::new();
    let all_read = async {
        while let Some(read) = readers.join_next().await {
            values.extend(read.unwrap_or_default());
        }
    };
    tokio::select! {
        () = all_read => {}
        () = crate::interrupt::next() => {}
    }
    values
}

/// One of the concurrent readers.
struct Reader {
    method: Method,
    has_counters: bool,
    shared: Arc<Shared>,
    addresses: Vec<String>,
    security: Security,
    login: Login,
    node: usize,
    session: Option<Session>,
    until: Instant,
}

impl Reader {
    /// Reads keys until none is left. The last inserted keys come first, while they must still exist.
    async fn run(mut self, keys: Arc<[Box<[u8]>]>, next: Arc<AtomicUsize>) -> Vec<LastValue> {
        let mut values = Vec::new();
        loop {
            let taken = next.fetch_add(1, Ordering::Relaxed);
            let Some((key_index, key)) = keys.iter().enumerate().nth_back(taken) else { return values };
            while Instant::now() < self.until {
                if let Some(value) = self.read(key, key_index as u32).await {
                    values.push(value);
                    break;
                }
                self.node += 1;
                sleep(PAUSE).await;
            }
        }
    }

    /// Reads a key from the current node.
    async fn read(&mut self, key: &[u8], key_index: u32) -> Option<LastValue> {
        let sent_ns = self.shared.now_ns();
        let answer = limited(self.ask(key)).await.ok()?;
        let ended_ns = self.shared.now_ns();
        let salt = self.shared.collector.salt;
        let outcome = if self.has_counters {
            response::counter(&answer)?
        } else {
            response::outcome(salt, self.method, &answer)
        };
        let marks = response::value_in(self.method, &answer).map(|value| mark::all(salt, value));
        let event = Event { key: key_index, request: Request::Get, sent_ns, ended_ns, outcome };
        event.is_read().then_some(LastValue { event, marks: marks.unwrap_or_default() })
    }

    async fn ask(&mut self, key: &[u8]) -> Result<Vec<u8>, ControlError> {
        let mut session = match self.session.take() {
            Some(session) => session,
            None => {
                dial(&self.addresses[self.node % self.addresses.len()], &self.security, &self.login).await?
            }
        };
        let mut message = Vec::new();
        Message { method: self.method, key, value: b"", number: 0 }.write(&mut message);
        let path = Method::PATHS[self.method.index()];
        let answer = call(&mut session, path, Bytes::from(message)).await?;
        self.session = Some(session);
        Ok(answer)
    }
}
