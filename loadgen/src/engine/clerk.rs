//! The transport of `--target clerk`: each operation is one call of the client library, unless
//! [`ClerkBatches`] takes it.
//!
//! The Clerk runs on the engine's thread, so its CPU time counts as loadgen's own. The engine polls the
//! future of each call itself, with the waker of the call's entry. This costs one allocation and no task.
//!
//! The Clerk routes, retries and opens its sessions by itself. Only the result of a call is visible here.

use std::cell::RefCell;
use std::future::ready;
use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use distribkv_client::wire::v1;
use distribkv_client::wire::v1::shard_outcome::Outcome as Response;
use distribkv_client::{Clerk, Error, Options};

use crate::args::Settings;
use crate::engine::call::{Call, Route, Sending};
use crate::engine::clerk_batches::ClerkBatches;
use crate::engine::completions::Completions;
use crate::engine::ready::Wakers;
use crate::engine::transport::{ConnectionCount, Transport};
use crate::output;
use crate::protocol::message::Message;
use crate::protocol::method::Method;
use crate::protocol::response::Reply;
use crate::protocol::status::{ClerkError, ErrorKind, Failure};

/// Time limit for the first contact with the cluster. It is shorter than the engine's limit for connections.
const CONTACT_TIME_MAX: Duration = Duration::from_secs(4);
/// Number of the waker of the first contact: no call has this index.
const CONTACT_WAKER: u32 = u32::MAX;

/// A call of the Clerk in progress.
type Calling<T> = Pin<Box<dyn Future<Output = Result<T, Error>>>>;

/// The result of a successful call.
pub struct Answer {
    reply: Reply,
    /// For the audit; a scan has none.
    response: Option<Response>,
}

impl From<v1::GetResponse> for Answer {
    fn from(got: v1::GetResponse) -> Self {
        Self { reply: done_if(got.kv.is_some()), response: Some(Response::Get(got)) }
    }
}

impl From<v1::PutResponse> for Answer {
    fn from(put: v1::PutResponse) -> Self {
        Self { reply: Reply::Done, response: Some(Response::Put(put)) }
    }
}

/// Logs the first error of each kind among the Clerks of a thread. The report has only their counts, without
/// the cause.
#[derive(Clone, Default)]
pub struct ErrorLog(Rc<RefCell<Logged>>);

#[derive(Default)]
struct Logged {
    kinds: Vec<ClerkError>,
    has_contact: bool,
}

impl ErrorLog {
    /// Classifies the error of a call, and logs the first one of its kind.
    fn failure_of(&self, error: &Error) -> Failure {
        let (kind, kinds) = (ClerkError::of(error), &mut self.0.borrow_mut().kinds);
        if !kinds.contains(&kind) {
            kinds.push(kind);
            output::log(format!("the first {}: {error}", ErrorKind::Clerk(kind)));
        }
        Failure::of(ErrorKind::Clerk(kind))
    }

    fn contact_failed(&self, error: &Error) {
        if !std::mem::replace(&mut self.0.borrow_mut().has_contact, true) {
            output::log(format!("the Clerk cannot read the routing table: {error}"));
        }
    }
}

/// The Clerk of one client, and its calls.
pub struct ClerkCalls {
    clerk: Rc<Clerk>,
    ttl: Option<Duration>,
    contact: Contact,
    /// By the index of the call, counted from `first_index`.
    entries: Vec<Entry>,
    first_index: u32,
    batches: ClerkBatches,
    errors: ErrorLog,
}

struct Entry {
    waker: Waker,
    call: Option<Calling<Answer>>,
}

/// A request for the routing table, which shows before the run whether TLS and the login work.
enum Contact {
    Asking(Calling<v1::ShardsResponse>, Waker),
    Answered,
    Failed,
}

impl ClerkCalls {
    /// Starts a Clerk on the current runtime, for the calls with these indexes.
    pub fn new(
        settings: &Settings,
        indexes: Range<u32>,
        wakers: Wakers,
        errors: ErrorLog,
    ) -> io::Result<Self> {
        let options = Options { timeout: settings.timeout, ..Options::default() };
        let security = settings.security.clone().with_credentials(settings.login.credentials());
        let clerk =
            Clerk::connect_secure(&settings.endpoints, options, security).map_err(io::Error::other)?;
        let (asking, waker) = (clerk.with_timeout(CONTACT_TIME_MAX), wakers.waker(CONTACT_WAKER));
        let clerk = Rc::new(clerk);
        Ok(Self {
            batches: ClerkBatches::new(Rc::clone(&clerk), settings.batch_size, wakers.clone(), indexes.end),
            clerk,
            ttl: settings.ttl,
            contact: Contact::Asking(Box::pin(async move { asking.shards().await }), waker),
            first_index: indexes.start,
            entries: indexes.map(|index| Entry { waker: wakers.waker(index), call: None }).collect(),
            errors,
        })
    }

    fn poll_contact(&mut self) {
        let Contact::Asking(asking, waker) = &mut self.contact else { return };
        match asking.as_mut().poll(&mut Context::from_waker(waker)) {
            Poll::Pending => {}
            Poll::Ready(Ok(_)) => self.contact = Contact::Answered,
            Poll::Ready(Err(error)) => {
                self.errors.contact_failed(&error);
                self.contact = Contact::Failed;
            }
        }
    }

    fn end(&mut self, index: u32, result: Result<Answer, Error>, completions: &mut Completions<'_>) {
        let outcome = match result {
            Ok(Answer { reply, response }) => {
                if let (Some(kept), Some(response)) = (completions.calls[index as usize].kept_mut(), response)
                {
                    response.encode(kept);
                }
                Ok(reply)
            }
            Err(error) => Err(self.errors.failure_of(&error)),
        };
        completions.end(index, outcome);
    }

    fn poll_batch(&mut self, number: u32, completions: &mut Completions<'_>) {
        let Some(results) = self.batches.poll(number) else { return };
        completions.bytes_arrived();
        for (tag, result) in results {
            let index = Call::index_of(tag);
            let call = &completions.calls[index as usize];
            if call.tag() == tag && call.route().is_some() {
                self.end(index, result, completions);
            }
        }
    }
}

impl Transport for ClerkCalls {
    fn is_settled(&self) -> bool {
        !matches!(self.contact, Contact::Asking(..))
    }

    /// The Clerk counts as one connection.
    fn up(&self) -> ConnectionCount {
        ConnectionCount { up: usize::from(matches!(self.contact, Contact::Answered)), total: 1 }
    }

    fn send(&mut self, _shard: usize, sending: &Sending<'_>) -> Option<Route> {
        let route = Route { link: 0, stream: sending.index };
        if self.batches.add(sending) {
            return Some(route);
        }
        let entry = &mut self.entries[(sending.index - self.first_index) as usize];
        let mut call = start(Rc::clone(&self.clerk), &sending.message, self.ttl);
        if let Poll::Ready(result) = call.as_mut().poll(&mut Context::from_waker(&entry.waker)) {
            // A call may complete only in `poll`.
            call = Box::pin(ready(result));
            entry.waker.wake_by_ref();
        }
        entry.call = Some(call);
        Some(route)
    }

    fn flush(&mut self) {
        self.batches.start_with(1);
    }

    fn poll_due(&mut self, _completions: &mut Completions<'_>) -> bool {
        self.poll_contact();
        false
    }

    fn cancel(&mut self, route: Route) {
        self.entries[(route.stream - self.first_index) as usize].call = None;
    }

    fn poll(&mut self, number: u32, completions: &mut Completions<'_>) {
        if number == CONTACT_WAKER {
            return self.poll_contact();
        }
        let Some(entry) = self.entries.get_mut((number - self.first_index) as usize) else {
            return self.poll_batch(number, completions);
        };
        let Some(call) = &mut entry.call else { return };
        let Poll::Ready(result) = call.as_mut().poll(&mut Context::from_waker(&entry.waker)) else { return };
        entry.call = None;
        completions.bytes_arrived();
        self.end(number, result, completions);
    }

    fn close(&mut self) -> Pin<Box<dyn Future<Output = ()>>> {
        Box::pin(Clerk::clone(&self.clerk).close())
    }
}

/// Creates the future of an operation. Panics if the Clerk has no such method.
fn start(clerk: Rc<Clerk>, message: &Message<'_>, ttl: Option<Duration>) -> Calling<Answer> {
    let (key, number) = (message.key.to_vec(), message.number);
    let answer = |reply, response| Answer { reply, response: Some(response) };
    match message.method {
        Method::Get => Box::pin(async move { Ok(clerk.get(key).await?.into()) }),
        Method::Put => {
            let value = message.value.to_vec();
            match ttl {
                Some(ttl) => Box::pin(async move { Ok(clerk.put_with_ttl(key, value, ttl).await?.into()) }),
                None => Box::pin(async move { Ok(clerk.put(key, value).await?.into()) }),
            }
        }
        Method::Increment => Box::pin(async move {
            let sum = clerk.increment(key, 1).await?;
            Ok(answer(Reply::Done, Response::Increment(sum)))
        }),
        Method::Append => {
            let value = message.value.to_vec();
            Box::pin(
                async move { Ok(answer(Reply::Done, Response::Append(clerk.append(key, value).await?))) },
            )
        }
        Method::Delete => Box::pin(async move {
            let deleted = clerk.delete(key).await?;
            Ok(answer(done_if(deleted.existed), Response::Delete(deleted)))
        }),
        Method::Cas => {
            let value = message.value.to_vec();
            Box::pin(async move {
                let put = clerk.compare_and_swap(key, number, value).await?;
                Ok(answer(reply_of_swap(&put), Response::Put(put)))
            })
        }
        Method::Scan => Box::pin(async move {
            let mut scan =
                clerk.scan(v1::ScanRequest { start: key.into(), limit: number, ..Default::default() });
            let mut rows = 0;
            while let Some(kvs) = scan.next().await? {
                rows += kvs.len() as u32;
            }
            Ok(Answer { reply: Reply::Rows(rows), response: None })
        }),
        method => panic!("{method:?} is not a call of the Clerk"),
    }
}

fn done_if(exists: bool) -> Reply {
    if exists { Reply::Done } else { Reply::Absent }
}

fn reply_of_swap(put: &v1::PutResponse) -> Reply {
    if put.succeeded {
        Reply::Swapped(put.header.map_or(0, |header| header.revision))
    } else {
        Reply::Conflict(put.previous.as_ref().map_or(0, |kv| kv.mod_revision))
    }
}
