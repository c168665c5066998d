//! Concurrent writes whose bytes in flight adapt to the link.
//!
//! Calls share the link, so with too many of them all would time out.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;

const WINDOW_BYTES_MIN: usize = 128 << 10;
/// Calls may take this multiple of the fastest one. Above 2, the window also grows on a distant link.
const SLOWDOWN_MAX: f64 = 2.5;
/// The bounds of that time. An attempt times out after 2 s.
const TARGET_MIN: Duration = Duration::from_millis(500);
const TARGET_MAX: Duration = Duration::from_millis(1500);

pub struct Uploads<T> {
    calls: JoinSet<(T, Sample)>,
    calls_max: usize,
    bytes: usize,
    window_bytes: usize,
    fastest: Duration,
}

struct Sample {
    bytes: usize,
    /// The bytes in flight at the start of the call, with its own.
    load: usize,
    time: Duration,
}

impl<T: Send + 'static> Uploads<T> {
    pub fn new(calls_max: usize) -> Self {
        Self {
            calls: JoinSet::new(),
            calls_max,
            bytes: 0,
            window_bytes: WINDOW_BYTES_MIN,
            fastest: TARGET_MAX,
        }
    }

    /// Waits for the result of a call. `None`: there is room for a call of this size.
    pub async fn make_room(&mut self, bytes: usize) -> Option<T> {
        let has_room = self.calls.len() < self.calls_max && self.bytes + bytes <= self.window_bytes;
        if has_room { None } else { self.next().await }
    }

    pub fn start(&mut self, bytes: usize, call: impl Future<Output = T> + Send + 'static) {
        self.bytes += bytes;
        let (load, began) = (self.bytes, Instant::now());
        self.calls.spawn(async move { (call.await, Sample { bytes, load, time: began.elapsed() }) });
    }

    /// Waits for the result of a call. `None`: no call is in flight.
    pub async fn next(&mut self) -> Option<T> {
        let (result, sample) = self.calls.join_next().await?.expect("a call does not panic");
        self.bytes -= sample.bytes;
        self.fastest = self.fastest.min(sample.time);
        let target = self.fastest.mul_f64(SLOWDOWN_MAX).clamp(TARGET_MIN, TARGET_MAX);
        let fitting = (sample.load as f64 * target.div_duration_f64(sample.time)) as usize;
        self.window_bytes = if sample.time < target {
            fitting.clamp(self.window_bytes, self.window_bytes + sample.bytes)
        } else {
            fitting.clamp(WINDOW_BYTES_MIN, self.window_bytes)
        };
        Some(result)
    }
}
