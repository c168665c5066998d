//! The streams of a Clerk over tonic, at most one open one for each address. The driver's task reads them, so
//! an item needs no task and no timer of its own. [`exchange`](crate::exchange) has the rules of each.
//!
//! Invariants:
//! - No call waits for a stream, or fails with its opening. It is unary until the probe is answered.
//! - A stream takes items only while a unary call would use its connection, its login and its cluster.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use distribkv_base::planted::Planted;
use futures_lite::{Stream as _, stream};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Response, Status, Streaming};

use crate::channels::Channels;
use crate::connection::Connection;
use crate::exchange::{Exchange, ItemEnd};
use crate::gate::Scope;
use crate::identity::{Identity, Instance};
use crate::link::Link;
use crate::login::UserChannel;
use crate::message::{AttemptId, Event};
use crate::rpc::MESSAGE_BYTES_MAX;
use crate::shard_batch::{Encoded, ShardBatch};
use crate::status::detail_of;
use crate::transfer;
use crate::wire::exchange::PATH;

/// A stream is opened for the second call within this time. Rarer calls are cheaper without one.
const SECOND_CALL_TIME: Duration = Duration::from_secs(1);
/// The time without streams after a failed one, unless the connection or the login changes.
const PAUSE: Duration = Duration::from_secs(30);
/// The responses of a stream that are read before their items end.
const READS_PER_ROUND_MAX: usize = 64;

pub(crate) struct Streams {
    channels: Arc<Channels>,
    addresses: BTreeMap<Arc<str>, Address>,
    /// The retired ones too.
    streams: Vec<Stream>,
    /// The items that have ended since the driver took them.
    pub(crate) ended: Vec<ItemEnd>,
    /// The attempts that need more time, with their timeouts.
    pub(crate) extended: Vec<(AttemptId, Duration)>,
}

/// An address that has had a call within [`SECOND_CALL_TIME`], or has a pause.
struct Address {
    until: Duration,
    /// That of the failed stream.
    paused: Option<Binding>,
}

/// What a stream belongs to.
#[derive(Clone)]
struct Binding {
    connection: Weak<Connection>,
    logins: u64,
    adoptions: u64,
}

impl PartialEq for Binding {
    fn eq(&self, other: &Self) -> bool {
        self.connection.ptr_eq(&other.connection)
            && (self.logins, self.adoptions) == (other.logins, other.adoptions)
    }
}

struct Stream {
    rules: Exchange,
    address: Arc<str>,
    channel: UserChannel,
    link: Arc<Link>,
    connection: Arc<Connection>,
    binding: Binding,
    /// That of its node, from the start of the responses on.
    identity: Option<Identity>,
    /// Its rules limit the bytes. `None`: it is retired.
    requests: Option<mpsc::UnboundedSender<Bytes>>,
    responses: Responses,
    /// The messages that [`Streams::advance`] has not seen yet.
    received: Vec<Bytes>,
    has_partial_message: bool,
}

enum Responses {
    Opening(BoxFuture<Response<Streaming<Bytes>>, Status>),
    Open(Box<Streaming<Bytes>>),
    /// With the reason.
    Ended(String),
}

impl Streams {
    pub(crate) fn new(channels: Arc<Channels>) -> Self {
        let (addresses, streams, ended, extended) = Default::default();
        Self { channels, addresses, streams, ended, extended }
    }

    pub(crate) fn is_any_open(&self, now: Duration) -> bool {
        self.streams.iter().any(|stream| stream.rules.is_open(now))
    }

    /// Sends an attempt as an item, or returns false. Without a batch, it only counts towards a stream.
    pub(crate) fn offer(
        &mut self,
        now: Duration,
        address: &Arc<str>,
        scope: Scope,
        batch: Option<(ShardBatch, Duration)>,
    ) -> bool {
        let Some(stream) = self.streams.iter_mut().find(|it| it.address == *address && it.requests.is_some())
        else {
            self.open_if_due(now, address);
            return false;
        };
        let Some((batch, expires_at)) = batch.filter(|_| stream.rules.is_open(now)) else { return false };
        // During a check of the connection, the stream may turn out to be good.
        let Some(binding) = binding_of(&self.channels, &stream.channel, &stream.link) else { return false };
        // A new node has yet to learn its instance.
        if binding != stream.binding || stream.identity.is_some_and(|it| it.instance == Instance::Pending) {
            stream.rules.retire(now, false);
            return false;
        }
        if stream.identity.is_none()
            || self.channels.home().check(stream.link.origin, stream.identity).is_err()
        {
            stream.rules.retire(now, true);
            return false;
        }
        if matches!(scope, Scope::Session(adoptions) if adoptions != binding.adoptions) {
            return false;
        }
        stream.rules.push(now, batch, expires_at);
        true
    }

    fn open_if_due(&mut self, now: Duration, address: &Arc<str>) {
        let Some(known) = self.addresses.get(address).filter(|it| now < it.until) else {
            self.addresses.retain(|_, it| now < it.until);
            self.addresses
                .insert(Arc::clone(address), Address { until: now + SECOND_CALL_TIME, paused: None });
            return;
        };
        let Ok((channel, link)) = self.channels.with_link(address, Scope::Cluster, None) else { return };
        let Some(binding) = binding_of(&self.channels, &channel, &link) else { return };
        let Some(connection) = binding.connection.upgrade().filter(|it| it.responded_at().is_some()) else {
            return;
        };
        if known.paused.as_ref() == Some(&binding) {
            return;
        }
        let (requests, mut receiver) = mpsc::unbounded_channel();
        requests.send(Bytes::new()).expect("the receiver exists");
        let request = tonic::Request::new(stream::poll_fn(move |context| receiver.poll_recv(context)));
        let mut grpc = Grpc::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let opening =
            async move { grpc.streaming(request, PathAndQuery::from_static(PATH), Encoded::new()).await };
        let mut rules = Exchange::new(now, Planted::NONE);
        rules.may_lack_login = channel.may_lack_token();
        self.streams.push(Stream {
            rules,
            address: Arc::clone(address),
            channel,
            link,
            connection,
            binding,
            identity: None,
            requests: Some(requests),
            responses: Responses::Opening(Box::pin(opening)),
            received: Vec::new(),
            has_partial_message: false,
        });
    }

    /// Ready if [`Self::advance`] has something to do.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut has_news = false;
        for stream in &mut self.streams {
            let frames = transfer::frames();
            if stream.poll_responses(context).is_ready() || !stream.received.is_empty() {
                has_news = true;
            } else if transfer::frames() != frames {
                (stream.has_partial_message, has_news) = (true, true);
            }
        }
        if has_news { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Handles the responses and the timers.
    pub(crate) fn advance(&mut self, now: Duration) {
        let Self { channels, streams, ended, extended, .. } = self;
        for stream in streams {
            let (rules, first) = (&mut stream.rules, ended.len());
            if !stream.received.is_empty() {
                stream.link.answered(&stream.connection);
            }
            for message in stream.received.drain(..) {
                rules.receive(now, message, |end| ended.push(end));
            }
            if let Some(identity) = stream.identity
                && ended[first..].iter().any(|end| matches!(end, ItemEnd::Event(Event::Answered { .. }, _)))
            {
                channels.home().served(identity);
            }
            if std::mem::take(&mut stream.has_partial_message) {
                extended.extend(rules.extend(now));
            }
            if let Responses::Ended(reason) = &stream.responses {
                rules.end(now, reason, |end| ended.push(end));
            }
            if let Some(sent_at) = rules.tick(now, |end| ended.push(end)) {
                stream.link.gave_up(&stream.connection, Instant::now() - (now - sent_at));
            }
        }
    }

    /// Sends the items of this round, ends the requests of retired streams, and drops the finished ones.
    pub(crate) fn flush(&mut self, now: Duration) {
        self.streams.retain_mut(|stream| {
            if let (Some(message), Some(requests)) = (stream.rules.take_message(), &stream.requests) {
                // After an error the stream has ended, and its responses show that.
                let _ = requests.send(message);
            }
            if stream.requests.take_if(|_| stream.rules.is_retired()).is_some() {
                let paused = stream.rules.has_failed().then(|| stream.binding.clone());
                let until = now + if paused.is_some() { PAUSE } else { SECOND_CALL_TIME };
                self.addresses.insert(Arc::clone(&stream.address), Address { until, paused });
            }
            !matches!(stream.responses, Responses::Ended(_)) && stream.rules.wake_at() > now
        });
    }

    pub(crate) fn wake_at(&self) -> Option<Duration> {
        self.streams.iter().map(|stream| stream.rules.wake_at()).min()
    }
}

/// What a unary call would use now. `None`: the link is dialing.
fn binding_of(channels: &Channels, channel: &UserChannel, link: &Link) -> Option<Binding> {
    let connection = Arc::downgrade(&link.current().ok()?);
    Some(Binding { connection, logins: channel.logins(), adoptions: channels.adoptions() })
}

impl Stream {
    /// Ready at their end, or after many of them.
    fn poll_responses(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let reason_of = |status: Status| detail_of(&format!("{:?}: {}", status.code(), status.message()));
        while self.received.len() < READS_PER_ROUND_MAX {
            match &mut self.responses {
                Responses::Opening(opening) => match ready!(opening.as_mut().poll(context)) {
                    Ok(response) => {
                        self.identity = response.extensions().get().copied();
                        self.responses = Responses::Open(Box::new(response.into_inner()));
                    }
                    Err(status) => self.responses = Responses::Ended(reason_of(status)),
                },
                Responses::Open(messages) => match ready!(Pin::new(messages).poll_next(context)) {
                    Some(Ok(message)) => self.received.push(message),
                    Some(Err(status)) => self.responses = Responses::Ended(reason_of(status)),
                    None => self.responses = Responses::Ended("the stream has ended".to_owned()),
                },
                Responses::Ended(_) => break,
            }
        }
        Poll::Ready(())
    }
}
