//! `--target clerk` with `--batch-size`: the gets of a turn share calls of `get_many`, and its puts share
//! calls of `put_many`. Other operations stay single calls.
//!
//! A cancelled operation stays in its call, which the Clerk's deadline ends. Its result is then ignored.

use std::mem::take;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use distribkv_client::{Clerk, Error};

use crate::engine::call::Sending;
use crate::engine::clerk::Answer;
use crate::engine::ready::Wakers;
use crate::protocol::method::Method;

/// The tag and the result of each operation of a call.
type Results = Box<dyn Iterator<Item = (u64, Result<Answer, Error>)>>;
type Calling = Pin<Box<dyn Future<Output = Results>>>;

/// The calls with many keys of one Clerk.
pub struct ClerkBatches {
    clerk: Rc<Clerk>,
    keys_max: usize,
    /// The tags and the arguments of the next calls.
    gets: (Vec<u64>, Vec<Vec<u8>>),
    puts: (Vec<u64>, Vec<KeyValue>),
    wakers: Wakers,
    /// The number of the first slot's waker.
    first_waker: u32,
    slots: Vec<(Waker, Option<Calling>)>,
    free: Vec<usize>,
}

type KeyValue = (Vec<u8>, Vec<u8>);

impl ClerkBatches {
    /// Uses the wakers from the number `first_waker` on.
    pub fn new(clerk: Rc<Clerk>, keys_max: usize, wakers: Wakers, first_waker: u32) -> Self {
        let (gets, puts) = Default::default();
        Self { clerk, keys_max, gets, puts, wakers, first_waker, slots: Vec::new(), free: Vec::new() }
    }

    /// Queues an operation. Returns false if it needs a call of its own.
    pub fn add(&mut self, Sending { message, tag, .. }: &Sending<'_>) -> bool {
        match message.method {
            _ if self.keys_max == 1 => return false,
            Method::Get => self.gets.extend([(*tag, message.key.to_vec())]),
            Method::Put => self.puts.extend([(*tag, (message.key.to_vec(), message.value.to_vec()))]),
            _ => return false,
        }
        self.start_with(self.keys_max);
        true
    }

    /// Starts the calls that have at least `keys_min` keys.
    pub fn start_with(&mut self, keys_min: usize) {
        if self.gets.0.len() >= keys_min {
            let clerk = Rc::clone(&self.clerk);
            let (tags, keys) = take(&mut self.gets);
            self.start(Box::pin(async move { tagged(tags, clerk.get_many(keys).await) }));
        }
        if self.puts.0.len() >= keys_min {
            let clerk = Rc::clone(&self.clerk);
            let (tags, pairs) = take(&mut self.puts);
            self.start(Box::pin(async move { tagged(tags, clerk.put_many(pairs).await) }));
        }
    }

    fn start(&mut self, call: Calling) {
        let index = self.free.pop().unwrap_or(self.slots.len());
        if index == self.slots.len() {
            self.slots.push((self.wakers.waker(self.first_waker + index as u32), None));
        }
        let (waker, slot) = &mut self.slots[index];
        *slot = Some(call);
        waker.wake_by_ref();
    }

    /// Polls the call of a waker, and returns its results if it has ended.
    pub fn poll(&mut self, number: u32) -> Option<Results> {
        let index = (number - self.first_waker) as usize;
        let (waker, slot) = &mut self.slots[index];
        let Poll::Ready(results) = slot.as_mut()?.as_mut().poll(&mut Context::from_waker(waker)) else {
            return None;
        };
        *slot = None;
        self.free.push(index);
        Some(results)
    }
}

fn tagged<T: Into<Answer> + 'static>(tags: Vec<u64>, results: Vec<Result<T, Error>>) -> Results {
    Box::new(tags.into_iter().zip(results.into_iter().map(|result| result.map(T::into))))
}
