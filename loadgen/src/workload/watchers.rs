//! `--watchers`: etcd watchers on the prefix of all keys, which count their events and measure their lag.
//!
//! Events carry no time. So the revision of every endpoint is sampled every [`SAMPLE_INTERVAL`], and the lag
//! of an event counts from the first sample that includes its revision, whichever node reported it. It is too
//! low by up to one interval and the duration of a read. An event that has not arrived at the end of the
//! measured window counts with its age at that time.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Buf as _, Bytes, BytesMut};
use distribkv_client::Security;
use distribkv_client::wire::etcdserverpb::watch_request::RequestUnion;
use distribkv_client::wire::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use distribkv_client::wire::mvccpb::Event;
use prost::Message as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::args::Settings;
use crate::protocol::control::{self, Session};
use crate::protocol::login::Login;
use crate::protocol::protobuf::{Field, PREFIX_BYTES, read_field};
use crate::report::activity_results::Watched;
use crate::report::record::histogram;

const STREAMS_PER_CONNECTION: u32 = 100;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);
/// The pause before an endpoint that failed is sampled again.
const REDIAL_PAUSE: Duration = Duration::from_millis(200);
/// Limits the lag that can be measured to about ten minutes.
const SAMPLES_MAX: usize = 60_000;
const RESPONSE_BYTES_MAX: usize = 1 << 30;
/// The number of the field `events` in a `WatchResponse`.
const EVENTS_FIELD: u64 = 11;

pub type WatchError = Box<dyn std::error::Error + Send + Sync>;

/// Running watchers. Dropping the value ends them.
pub struct Watchers {
    counts: Arc<Mutex<Counts>>,
    /// A task ends only with an error.
    tasks: JoinSet<Result<(), WatchError>>,
}

impl Watchers {
    /// Creates the watchers, on connections to the endpoints in turn.
    pub async fn create(settings: &Settings) -> Result<Self, WatchError> {
        let dial = async |address: &str| {
            control::limited(control::dial(address, &settings.security, &settings.login)).await
        };
        let (counts, mut tasks) = (Arc::new(Mutex::new(Counts::new(settings.watchers))), JoinSet::new());
        for address in &settings.endpoints {
            let (security, login) = (settings.security.clone(), settings.login.clone());
            tasks.spawn(sample(address.clone(), security, login, Arc::clone(&counts)));
        }
        let firsts = (0..settings.watchers).step_by(STREAMS_PER_CONNECTION as usize);
        for (first, address) in firsts.zip(settings.endpoints.iter().cycle()) {
            let session = dial(address).await?;
            for watcher in first..settings.watchers.min(first + STREAMS_PER_CONNECTION) {
                let stream = timeout(settings.timeout, WatchStream::open(&session)).await??;
                tasks.spawn(stream.read(watcher as usize, Arc::clone(&counts)));
            }
        }
        Ok(Self { counts, tasks })
    }

    /// Sets the time in which events are counted.
    pub fn measure(&self, window: Range<Instant>) {
        lock(&self.counts).window = window;
    }

    /// Fails if a watcher has ended, because the server then had less work.
    pub fn finish(mut self) -> Result<Watched, WatchError> {
        if let Some(ended) = self.tasks.try_join_next() {
            ended??;
        }
        let mut counts = lock(&self.counts);
        counts.add_missing_events(Instant::now());
        Ok(counts.watched.clone())
    }
}

struct Counts {
    /// For each watcher, the newest revision that it has read before the end of the window.
    read_up_to: Vec<i64>,
    window: Range<Instant>,
    /// Ascending revisions, each with the time at which it was first seen.
    samples: VecDeque<(i64, Instant)>,
    watched: Watched,
}

impl Counts {
    fn new(watchers: u32) -> Self {
        let (now, watched) = (Instant::now(), Watched { events: 0, events_due: 0, lag_ns: histogram() });
        Self { read_up_to: vec![0; watchers as usize], window: now..now, samples: VecDeque::new(), watched }
    }

    fn add_sample(&mut self, revision: i64, now: Instant) {
        match self.samples.back() {
            Some((last, _)) if revision <= *last => return,
            Some((last, _)) if self.window.contains(&now) => {
                self.watched.events_due += revision.abs_diff(*last) * self.read_up_to.len() as u64;
            }
            _ => {}
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((revision, now));
    }

    /// Records the lag of the revisions that were due in the window, but were not read in it.
    fn add_missing_events(&mut self, now: Instant) {
        let window = self.window.start..self.window.end.min(now);
        let samples = self.samples.make_contiguous();
        for read in &self.read_up_to {
            let unread = samples.partition_point(|(revision, _)| revision <= read).saturating_sub(1);
            for pair in samples[unread..].windows(2).filter(|pair| window.contains(&pair[1].1)) {
                let ((before, _), (revision, seen)) = (pair[0], pair[1]);
                let lag_ns = (window.end - seen).as_nanos() as u64;
                self.watched.lag_ns.saturating_record_n(lag_ns, revision.abs_diff(before.max(*read)));
            }
        }
    }

    fn add_events(&mut self, watcher: usize, batch: &Batch, now: Instant) {
        if now < self.window.end {
            self.read_up_to[watcher] = batch.last_revision;
        }
        if self.window.contains(&now) {
            let sample = self.samples.partition_point(|(revision, _)| *revision < batch.first_revision);
            let lag = self.samples.get(sample).map_or(Duration::ZERO, |(_, seen)| now - *seen);
            self.watched.events += batch.events;
            self.watched.lag_ns.saturating_record_n(lag.as_nanos() as u64, batch.events);
        }
    }
}

fn lock(counts: &Mutex<Counts>) -> MutexGuard<'_, Counts> {
    counts.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Samples one endpoint until the task is dropped. The other endpoints stand in while it fails.
async fn sample(
    address: String,
    security: Security,
    login: Login,
    counts: Arc<Mutex<Counts>>,
) -> Result<(), WatchError> {
    loop {
        if let Ok(mut session) = control::limited(control::dial(&address, &security, &login)).await {
            while let Ok(revision) = control::etcd_revision(&mut session).await {
                lock(&counts).add_sample(revision, Instant::now());
                sleep(SAMPLE_INTERVAL).await;
            }
        }
        sleep(REDIAL_PAUSE).await;
    }
}

/// The events of one response.
#[derive(Debug, PartialEq, Eq)]
struct Batch {
    events: u64,
    first_revision: i64,
    last_revision: i64,
}

impl Batch {
    /// Decodes only the first and the last event, to save CPU time. `None` for a response without events.
    fn of(response: &[u8]) -> Result<Option<Self>, WatchError> {
        let (mut rest, mut ends, mut events) = (response, None, 0);
        while !rest.is_empty() {
            let (field, after) = read_field(rest).ok_or("malformed response")?;
            if let Field::Bytes(EVENTS_FIELD, event) = field {
                ends.get_or_insert((event, event)).1 = event;
                events += 1;
            }
            rest = after;
        }
        if let Some((first, last)) = ends {
            let revision =
                |event| Event::decode(event).map(|event| event.kv.unwrap_or_default().mod_revision);
            let first_revision = revision(first)?;
            let last_revision = if events == 1 { first_revision } else { revision(last)? };
            return Ok(Some(Self { events, first_revision, last_revision }));
        }
        match WatchResponse::decode(response)? {
            WatchResponse { canceled: false, .. } => Ok(None),
            WatchResponse { compact_revision: 1.., .. } => Err("a compaction overtook a watcher".into()),
            response => Err(format!("the server cancelled a watcher: {}", response.cancel_reason).into()),
        }
    }
}

/// A stream with one watcher.
struct WatchStream {
    _requests: h2::SendStream<Bytes>,
    body: h2::RecvStream,
    buffer: BytesMut,
}

impl WatchStream {
    async fn open(session: &Session) -> Result<Self, WatchError> {
        let create =
            WatchCreateRequest { key: "key-".into(), range_end: "key.".into(), ..Default::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let (response, mut requests) = control::open(session, "/etcdserverpb.Watch/Watch").await?;
        requests.send_data(control::framed(&request), false)?;
        let mut stream =
            Self { _requests: requests, body: response.await?.into_body(), buffer: BytesMut::new() };
        // The first response confirms or refuses the watcher.
        stream.next().await?;
        Ok(stream)
    }

    async fn read(mut self, watcher: usize, counts: Arc<Mutex<Counts>>) -> Result<(), WatchError> {
        loop {
            if let Some(batch) = self.next().await? {
                lock(&counts).add_events(watcher, &batch, Instant::now());
            }
        }
    }

    async fn next(&mut self) -> Result<Option<Batch>, WatchError> {
        self.fill(PREFIX_BYTES).await?;
        self.buffer.advance(1);
        let length = self.buffer.get_u32() as usize;
        if length > RESPONSE_BYTES_MAX {
            return Err(format!("a response has {length} bytes").into());
        }
        self.fill(length).await?;
        Batch::of(&self.buffer.split_to(length))
    }

    async fn fill(&mut self, length: usize) -> Result<(), WatchError> {
        while self.buffer.len() < length {
            let data = self.body.data().await.ok_or("the server ended a watch stream")??;
            self.body.flow_control().release_capacity(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn events_are_counted_and_a_cancellation_is_an_error() {
        let event = |mod_revision| Event {
            kv: Some(KeyValue { mod_revision, ..Default::default() }),
            ..Default::default()
        };
        let bytes = WatchResponse { events: vec![event(7), event(8)], ..Default::default() }.encode_to_vec();
        assert_eq!(
            Batch::of(&bytes).expect("valid"),
            Some(Batch { events: 2, first_revision: 7, last_revision: 8 })
        );
        assert!(Batch::of(&bytes[..bytes.len() - 1]).is_err());
        assert!(Batch::of(&WatchResponse { canceled: true, ..Default::default() }.encode_to_vec()).is_err());
    }

    #[test]
    fn lag_counts_from_the_first_sample_with_the_revision() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut counts = Counts { window: at(1)..at(9), ..Counts::new(3) };
        for (revision, seconds) in [(10, 0), (20, 2), (20, 3), (30, 4)] {
            counts.add_sample(revision, at(seconds));
        }
        for (first_revision, seconds) in [(5, 0), (11, 7), (31, 8), (12, 9)] {
            counts.add_events(
                0,
                &Batch { events: 2, first_revision, last_revision: first_revision + 1 },
                at(seconds),
            );
        }
        let Watched { events, events_due, lag_ns } = counts.watched;
        assert_eq!((events, events_due, lag_ns.min(), lag_ns.max() / 100_000_000), (4, 60, 0, 50));
    }

    #[test]
    fn an_event_that_is_missing_at_the_end_counts_with_its_age() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut counts = Counts { window: at(1)..at(9), ..Counts::new(2) };
        for (revision, seconds) in [(10, 0), (20, 2), (30, 4), (40, 9)] {
            counts.add_sample(revision, at(seconds));
        }
        counts.add_events(0, &Batch { events: 20, first_revision: 11, last_revision: 30 }, at(4));
        counts.add_events(1, &Batch { events: 5, first_revision: 11, last_revision: 15 }, at(2));
        counts.add_events(1, &Batch { events: 25, first_revision: 16, last_revision: 40 }, at(10));
        counts.add_missing_events(at(11));
        let Watched { events, events_due, lag_ns } = counts.watched;
        assert_eq!((events, events_due, lag_ns.len(), lag_ns.max() / 100_000_000), (25, 40, 40, 70));
    }
}
