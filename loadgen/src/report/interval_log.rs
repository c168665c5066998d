//! Writes HdrHistogram's interval log (`.hlog`), version 1.3: one complete histogram per second.
//! ```text
//! #[StartTime: 1700000000.000 (seconds since epoch)]
//! "StartTimestamp","Interval_Length","Interval_Max","Interval_Compressed_Histogram"
//! 0.000,1.000,2.769,HISTFAAA...
//! Tag=service,0.000,1.000,2.701,HISTFAAA...
//! ```
//! Unlike percentiles, histograms can be merged and evaluated later; HistogramLogAnalyzer and
//! HistogramLogProcessor read the format. Lines without a tag hold the latencies of the measured calls, so
//! they add up to the result; lines with `Tag=service` hold their service times. Calls of the warm-up have
//! the tags `warmup` and `warmup-service`. Timestamps and lengths are in seconds, the maximum is in
//! milliseconds, histograms are in nanoseconds.

use std::io::{self, Write};
use std::ops::Range;
use std::time::{Duration, SystemTime};

use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};

use crate::report::record::Interval;

/// Nanoseconds in the unit of the maximum.
const UNIT_NS: f64 = 1e6;

/// An interval log being written.
pub struct IntervalLog<W: Write> {
    to: W,
    serializer: V2DeflateSerializer,
}

impl<W: Write> IntervalLog<W> {
    /// Writes the header of a log for a run that started at `start`.
    pub fn begin(mut to: W, start: SystemTime) -> io::Result<Self> {
        let (mut serializer, version) = (V2DeflateSerializer::new(), env!("CARGO_PKG_VERSION"));
        IntervalLogWriterBuilder::new()
            .add_comment(&format!("[loadgen {version}, interval log of latency and service time]"))
            .add_comment("[Histogram log format version 1.3]")
            .with_start_time(start)
            .begin_log_with(&mut to, &mut serializer)?;
        writeln!(to, r#""StartTimestamp","Interval_Length","Interval_Max","Interval_Compressed_Histogram""#)?;
        Ok(Self { to, serializer })
    }

    /// Writes the calls that ended in a span of seconds since the start. `warmup` is a part of `all`.
    pub fn write(&mut self, all: &Interval, warmup: &Interval, span_s: Range<f64>) -> io::Result<()> {
        let [start, length] = [span_s.start, span_s.end - span_s.start].map(Duration::from_secs_f64);
        // A writer borrows its output and the serializer, so each interval has a new one.
        let mut text = Vec::new();
        let mut writer = IntervalLogWriterBuilder::new()
            .with_max_value_divisor(UNIT_NS)
            .begin_log_with(&mut text, &mut self.serializer)?;
        let kinds = [
            (None, &all.latency_ns, Tag::new("warmup"), &warmup.latency_ns),
            (Tag::new("service"), &all.service_ns, Tag::new("warmup-service"), &warmup.service_ns),
        ];
        for (tag, all, warmup_tag, warmup) in kinds {
            let mut measured = all.clone();
            if !warmup.is_empty() {
                writer.write_histogram(warmup, start, length, warmup_tag).map_err(io::Error::other)?;
                measured.subtract(warmup).map_err(io::Error::other)?;
            }
            writer.write_histogram(&measured, start, length, tag).map_err(io::Error::other)?;
        }
        // Every writer begins with a comment on the divisor, which the log does not need once a second.
        for line in text.split_inclusive(|byte| *byte == b'\n').filter(|line| !line.starts_with(b"#")) {
            self.to.write_all(line)?;
        }
        self.to.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use hdrhistogram::Histogram;
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    use super::*;

    #[test]
    fn the_hdrhistogram_crate_reads_the_log() {
        let mut bytes = Vec::new();
        let start = UNIX_EPOCH + Duration::from_millis(1_700_000_000_250);
        let mut log = IntervalLog::begin(&mut bytes, start).expect("a vector takes it all");
        let mut interval = Interval::default();
        (1..=1000).for_each(|us| interval.succeed(us * 1000, us * 500));
        let none = Interval::default();
        log.write(&interval, &none, 0.0..1.0).expect("a vector takes it all");
        log.write(&none, &none, 1.0..2.001).expect("a vector takes it all");

        assert_eq!(bytes.iter().filter(|byte| **byte == b'#').count(), 3, "only the header has comments");
        let entries: Vec<_> =
            IntervalLogIterator::new(&bytes).map(|entry| entry.expect("a good line")).collect();
        let [LogEntry::StartTime(start_s), intervals @ ..] = &entries[..] else { panic!("{entries:?}") };
        assert_eq!(start_s.as_millis(), 1_700_000_000_250);
        let mut read = Vec::new();
        for entry in intervals {
            let LogEntry::Interval(line) = entry else { panic!("{entry:?}") };
            let packed = STANDARD.decode(line.encoded_histogram()).expect("base64");
            let times: Histogram<u64> =
                Deserializer::new().deserialize(&mut &packed[..]).expect("a histogram");
            let tag = line.tag().map(|tag| tag.as_str().to_owned());
            read.push((tag, line.duration().as_millis(), line.max(), times.len(), times.max() / 1000));
        }
        let service = || Some("service".to_owned());
        let want = [
            (None, 1000, 1.0, 1000, 1000),
            (service(), 1000, 0.5, 1000, 500),
            (None, 1001, 0.0, 0, 0),
            (service(), 1001, 0.0, 0, 0),
        ];
        assert_eq!(read.len(), 4);
        for (found, want) in read.iter().zip(want) {
            assert_eq!((&found.0, found.1, found.3, found.4), (&want.0, want.1, want.3, want.4));
            assert!((found.2 - want.2).abs() < 0.002, "{found:?}");
        }
    }
}
