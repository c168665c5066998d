//! A Clerk's streams of `KV.Exchange`: the product's rules, against the product's edge. A stream may be cut
//! or fall silent at any message.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use distribkv_base::planted::Planted;
use distribkv_client::Target;
use distribkv_client::exchange::{Exchange, ItemEnd};
use distribkv_client::shard_batch::ShardBatch;
use distribkv_client::wire::exchange::PATH;
use distribkv_env::signal::Signal;
use futures_lite::future::or;
use tokio::io::DuplexStream;

use crate::edges;
use crate::marks::{Mark, Marks};
use crate::random::{Chance, Random};

pub(crate) struct Streams {
    /// The retired ones too.
    streams: Vec<(Target, Exchange, Rc<Wire>)>,
    planted: Planted,
}

/// What the Clerk shares with the task that talks to the edge.
#[derive(Default)]
struct Wire {
    /// `None` ends them.
    requests: RefCell<VecDeque<Option<Bytes>>>,
    has_request: Signal,
    responses: RefCell<Vec<Bytes>>,
    wakes_clerk: Signal,
    is_half_closed: Cell<bool>,
    has_ended: Cell<bool>,
    /// The Clerk learns nothing more, not even the end.
    is_silent: Cell<bool>,
}

/// The node's end of a stream. The stream ends when it is dropped, as by a crash.
pub(crate) struct NodeEnd(Rc<Wire>);

impl Drop for NodeEnd {
    fn drop(&mut self) {
        self.0.has_ended.set(true);
        self.0.wakes_clerk.raise();
    }
}

impl Wire {
    fn send(&self, message: Option<Bytes>) {
        self.requests.borrow_mut().push_back(message);
        self.has_request.raise();
    }
}

impl Streams {
    pub(crate) fn new(planted: Planted) -> Self {
        Self { streams: Vec::new(), planted }
    }

    pub(crate) fn is_any_open(&self, now: Duration) -> bool {
        self.streams.iter().any(|(_, rules, _)| rules.is_open(now))
    }

    /// Begins a stream, unless the target has one.
    pub(crate) fn open(&mut self, now: Duration, target: Target, wakes_clerk: &Signal) -> Option<NodeEnd> {
        if self.streams.iter().any(|(own, rules, _)| *own == target && !rules.is_retired()) {
            return None;
        }
        let wire = Rc::new(Wire { wakes_clerk: wakes_clerk.clone(), ..Wire::default() });
        wire.send(Some(Bytes::new()));
        self.streams.push((target, Exchange::new(now, self.planted), Rc::clone(&wire)));
        Some(NodeEnd(wire))
    }

    /// Returns whether a stream has taken the attempt.
    pub(crate) fn offer(&mut self, now: Duration, target: Target, batch: ShardBatch, due: Duration) -> bool {
        let open = self.streams.iter_mut().find(|(own, rules, _)| *own == target && rules.is_open(now));
        open.map(|(_, rules, _)| rules.push(now, batch, due)).is_some()
    }

    pub(crate) fn flush(&mut self, now: Duration) {
        for (_, rules, wire) in &mut self.streams {
            if let Some(message) = rules.take_message() {
                wire.send(Some(message));
            }
            if rules.is_retired() && !wire.is_half_closed.replace(true) {
                wire.send(None);
            }
        }
        self.streams.retain(|(_, rules, _)| rules.wake_at() > now);
    }

    pub(crate) fn wake_at(&self) -> Option<Duration> {
        self.streams.iter().map(|(_, rules, _)| rules.wake_at()).min()
    }

    /// Handles the responses and the timers. Each response may be the first that a fault takes.
    pub(crate) fn advance(&mut self, now: Duration, random: &mut Random, marks: &Marks) -> Vec<ItemEnd> {
        let mut ended = Vec::new();
        for (_, rules, wire) in &mut self.streams {
            let mut is_cut = false;
            for message in wire.responses.take() {
                is_cut |= random.happens(Chance::per_mille(40));
                wire.is_silent.set(wire.is_silent.get() || random.happens(Chance::per_mille(10)));
                if !is_cut && !wire.is_silent.get() {
                    rules.receive(now, message, |end| {
                        marks.set_if(Mark::ItemAnswered, true);
                        ended.push(end);
                    });
                }
            }
            if (is_cut || wire.has_ended.get()) && !wire.is_silent.replace(true) {
                rules.end(now, "the stream was cut", |end| {
                    marks.set_if(Mark::ItemCut, true);
                    ended.push(end);
                });
            }
            marks.set_if(Mark::StreamFellSilent, rules.tick(now, |end| ended.push(end)).is_some());
        }
        ended
    }
}

impl NodeEnd {
    /// Carries the messages until the stream ends.
    pub(crate) async fn run(self, pipe: DuplexStream) -> Option<()> {
        let (mut sender, connection) = h2::client::handshake(pipe).await.ok()?;
        let (response, mut body) = sender.send_request(edges::head(PATH).body(()).ok()?, false).ok()?;
        let write = async {
            loop {
                self.0.has_request.wait().await;
                for message in self.0.requests.take() {
                    let frame = message.as_deref().map(edges::frame).unwrap_or_default();
                    body.send_data(frame, message.is_none()).ok()?;
                }
            }
        };
        let read = async {
            let (mut body, mut bytes) = (response.await.ok()?.into_body(), BytesMut::new());
            loop {
                let data = body.data().await?.ok()?;
                body.flow_control().release_capacity(data.len()).ok()?;
                bytes.put(data);
                while let Some(end) = bytes.get(1..5).map(|mut length| 5 + length.get_u32() as usize)
                    && end <= bytes.len()
                {
                    self.0.responses.borrow_mut().push(bytes.split_to(end).freeze().slice(5..));
                    self.0.wakes_clerk.raise();
                }
            }
        };
        or(or(read, write), async { connection.await.ok() }).await
    }
}
