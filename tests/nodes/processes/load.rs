//! Load with a record of every outcome: writers append and put through the Clerk, and a final check compares
//! the data with the acknowledgements.
//!
//! Each writer has one append key in every shard and appends unique tokens to it. In addition it creates
//! unique keys on condition that they do not exist. If such a write were applied twice, the second response
//! would report that the key exists.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use distribkv::client::{Clerk, Error};

use super::wait::{OFTEN, observe};
use super::{SHARDS, key_of};

/// The pause of a writer between two rounds. It bounds the number of keys that the check has to read.
const PAUSE: Duration = Duration::from_millis(3);

/// The number of concurrent reads in the check.
const READERS: usize = 16;

/// The outcome that the Clerk reported for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Acknowledged,
    NotExecuted,
    Unknown,
}

/// The writes of one writer, in order.
#[derive(Default)]
struct Record {
    appends: Vec<(String, String, Outcome)>,
    creations: Vec<(String, Outcome)>,
    longest_round: Duration,
}

/// Running writers.
pub struct Load {
    clerk: Clerk,
    stop: Rc<Cell<bool>>,
    records: Vec<Rc<RefCell<Record>>>,
    writers: Vec<tokio::task::JoinHandle<()>>,
}

/// The number of writes by reported outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Acknowledged writes.
    pub acknowledged: usize,
    /// Writes that were reported as not executed.
    pub not_executed: usize,
    /// Writes with an unknown outcome.
    pub unknown: usize,
}

impl Load {
    /// Starts this many writers on the current `LocalSet`.
    pub fn start(addresses: Vec<String>, writers: usize) -> Self {
        Self::with_clerk(Clerk::connect(addresses).expect("well-formed addresses"), writers)
    }

    /// Like [`Self::start`], with this client.
    pub fn with_clerk(clerk: Clerk, writers: usize) -> Self {
        let stop = Rc::new(Cell::new(false));
        let records: Vec<Rc<RefCell<Record>>> = (0..writers).map(|_| Rc::default()).collect();
        let start = |(number, record): (usize, &Rc<RefCell<Record>>)| {
            tokio::task::spawn_local(write(number, clerk.clone(), Rc::clone(record), Rc::clone(&stop)))
        };
        let tasks = records.iter().enumerate().map(start).collect();
        Self { clerk, stop, records, writers: tasks }
    }

    /// The outcomes so far.
    pub fn tally(&self) -> Tally {
        let mut tally = Tally::default();
        for record in &self.records {
            let record = record.borrow();
            let appends = record.appends.iter().map(|(_, _, outcome)| *outcome);
            for outcome in appends.chain(record.creations.iter().map(|(_, outcome)| *outcome)) {
                match outcome {
                    Outcome::Acknowledged => tally.acknowledged += 1,
                    Outcome::NotExecuted => tally.not_executed += 1,
                    Outcome::Unknown => tally.unknown += 1,
                }
            }
        }
        tally
    }

    /// The longest time that a writer needed for two writes.
    pub fn longest_pause(&self) -> Duration {
        self.records.iter().map(|record| record.borrow().longest_round).max().unwrap_or_default()
    }

    /// Waits until this many further writes are acknowledged.
    pub async fn wait_for_writes(&self, more: usize) {
        let wanted = self.tally().acknowledged + more;
        OFTEN.until("further writes", async || observe(self.tally(), |it| it.acknowledged >= wanted)).await;
    }

    /// Stops the writers, and asserts that the data matches the reported outcomes. The check covers the last
    /// fault: it includes an acknowledged write that began after this call.
    pub async fn stop_and_check(self) -> Tally {
        self.wait_for_writes(self.writers.len() + 1).await;
        self.stop.set(true);
        let minimum = self.tally();
        for writer in self.writers {
            writer.await.expect("no writer panics");
        }
        let mut tally = Tally::default();
        for record in &self.records {
            let record = record.take();
            check_appends(&self.clerk, &record, &mut tally).await;
            check_creations(&self.clerk, &record, &mut tally).await;
        }
        assert!(tally.acknowledged >= minimum.acknowledged, "{tally:?} after {minimum:?}");
        self.clerk.close().await;
        tally
    }
}

async fn write(number: usize, clerk: Clerk, record: Rc<RefCell<Record>>, stop: Rc<Cell<bool>>) {
    let keys: Vec<String> = (0..SHARDS).map(|shard| key_of(shard, &format!("append/{number}/"))).collect();
    for at in 0usize.. {
        if stop.get() {
            return;
        }
        let key = keys[at % keys.len()].clone();
        let (token, began) = (format!("{number}.{at};"), std::time::Instant::now());
        let outcome =
            outcome_of(clerk.append(key.clone(), token.clone()).await.map(|response| response.succeeded));
        record.borrow_mut().appends.push((key, token, outcome));
        let key = format!("create/{number}/{at}");
        let created = clerk.compare_and_swap(key.clone(), 0, key.clone()).await;
        let outcome = outcome_of(created.map(|response| response.succeeded));
        record.borrow_mut().creations.push((key, outcome));
        let longest = record.borrow().longest_round.max(began.elapsed());
        record.borrow_mut().longest_round = longest;
        tokio::time::sleep(PAUSE).await;
    }
}

fn outcome_of(result: Result<bool, Error>) -> Outcome {
    match result {
        Ok(succeeded) => {
            assert!(succeeded, "a unique write was refused as a duplicate");
            Outcome::Acknowledged
        }
        Err(Error::CheckOutcome { .. }) => Outcome::Unknown,
        Err(error) => {
            assert!(error.is_not_executed(), "{error}");
            Outcome::NotExecuted
        }
    }
}

impl Tally {
    fn count(&mut self, outcome: Outcome, is_there: bool, what: &str) {
        match outcome {
            Outcome::Acknowledged => {
                assert!(is_there, "an acknowledged write is missing: {what}");
                self.acknowledged += 1;
            }
            Outcome::NotExecuted => {
                assert!(!is_there, "a write reported as not executed was applied: {what}");
                self.not_executed += 1;
            }
            Outcome::Unknown => self.unknown += 1,
        }
    }
}

/// Asserts that each key holds its tokens in order, that every acknowledged token is there, and nothing else.
async fn check_appends(clerk: &Clerk, record: &Record, tally: &mut Tally) {
    let keys: BTreeSet<&String> = record.appends.iter().map(|(key, _, _)| key).collect();
    for key in keys {
        let got = clerk.get(key.as_str()).await.expect("the get succeeds").kv;
        let value = got.map(|kv| String::from_utf8(kv.value.to_vec()).expect("tokens are text"));
        let value = value.unwrap_or_default();
        let mut there = value.split_inclusive(';').peekable();
        for (_, token, outcome) in record.appends.iter().filter(|(of, _, _)| of == key) {
            let is_there = there.next_if(|next| next == token).is_some();
            tally.count(*outcome, is_there, &format!("token {token} of {key}, which holds {value:?}"));
        }
        assert_eq!(there.next(), None, "{key} holds a duplicate, misplaced or unknown token: {value:?}");
    }
}

/// Asserts that every acknowledged key exists with its value, and that no unexecuted write was applied.
async fn check_creations(clerk: &Clerk, record: &Record, tally: &mut Tally) {
    let mut found = BTreeMap::new();
    for some in record.creations.chunks(READERS) {
        let readers: Vec<_> = some
            .iter()
            .map(|(key, _)| {
                let (clerk, key) = (clerk.clone(), key.clone());
                tokio::task::spawn_local(async move {
                    let got = clerk.get(key.as_str()).await.expect("the get succeeds").kv;
                    (key, got)
                })
            })
            .collect();
        for reader in readers {
            let (key, kv) = reader.await.expect("no reader panics");
            found.insert(key, kv);
        }
    }
    for (key, outcome) in &record.creations {
        let kv = &found[key];
        tally.count(*outcome, kv.is_some(), key);
        if let Some(kv) = kv {
            assert_eq!((&kv.key[..], &kv.value[..], kv.version), (key.as_bytes(), key.as_bytes(), 1));
        }
    }
}
