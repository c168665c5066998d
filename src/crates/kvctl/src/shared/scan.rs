//! Reads a range of any keyspace as lines, for `kvctl scan` and `kvctl export`.

use distribkv_client::Error;
use distribkv_client::keyspace::KeyRange;
use distribkv_client::wire::{etcdserverpb as pb, v1};
use serde_json::Value;

use super::context::Context;
use super::escape::escape_argument;
use super::failure::{Failure, last_attempt};
use super::hint;
use super::json::{json_of_etcd_kv, json_of_kv, json_of_kv_without_value};
use super::print::Format;
use super::times::{TimedKey, Times, without_times};

pub struct Scan<'a> {
    pub context: &'a Context,
    pub request: v1::ScanRequest,
    /// The revision of an etcd keyspace; 0: the current one.
    pub revision: i64,
    pub format: Format,
    /// Whether the JSON of a native key that expires has its remaining time.
    pub with_times: bool,
}

/// The keys that were read so far.
#[derive(Clone, Copy, Default)]
pub struct Totals {
    pub keys: usize,
    /// Of keys and values.
    pub bytes: usize,
}

impl Scan<'_> {
    /// Passes the lines of each page to `write` as they arrive, with the totals that include this page.
    pub async fn run(
        &self,
        mut write: impl FnMut(&str, Totals) -> Result<(), Failure>,
    ) -> Result<Totals, Failure> {
        let mut totals = Totals::default();
        let json_of = if self.request.keys_only { json_of_kv_without_value } else { json_of_kv };
        if let Some(etcd) = &self.context.etcd {
            let mut pages = etcd.scan(self.range_request());
            while let Some(kvs) = pages.next().await.map_err(|error| self.failure(totals.keys, error))? {
                let lines = kvs
                    .iter()
                    .map(|kv| self.line(&kv.key, &kv.value, || json_of_etcd_kv(kv, json_of), &mut totals));
                write(&lines.collect::<String>(), totals)?;
            }
        } else {
            let mut pages = self.context.clerk.scan(self.request.clone());
            let mut times = Times::new(&self.context.clerk);
            while let Some(kvs) = pages.next().await.map_err(|error| self.failure(totals.keys, error))? {
                let failure = |error| self.failure(totals.keys, error);
                let keys =
                    if self.with_times { times.add_to(kvs, failure).await? } else { without_times(kvs) };
                let lines = keys.iter().map(|TimedKey { kv, ttl_ms }| {
                    self.line(&kv.key, &kv.value, || with_ttl(json_of(kv), *ttl_ms), &mut totals)
                });
                write(&lines.collect::<String>(), totals)?;
            }
        }
        if totals.keys == 0 {
            hint::note_empty(self.context, (self.request.start.clone(), self.request.end.clone())).await;
        }
        Ok(totals)
    }

    /// The failure after this number of keys.
    fn failure(&self, keys: usize, error: Error) -> Failure {
        let cause = match keys {
            // Unlike the current revision, a named one is still compacted at the next attempt.
            0 if self.revision > 0 => return error.into(),
            0 => return Failure::Scan(error.to_string(), error),
            _ if error.is_compacted() => {
                format!("its revision was compacted after {keys} keys; repeat the scan")
            }
            _ => format!("the scan failed after {keys} keys: {}", last_attempt(&error)),
        };
        Failure::Scan(format!("the output is incomplete: {cause}"), error)
    }

    fn range_request(&self) -> pb::RangeRequest {
        let KeyRange { key, range_end } =
            KeyRange::between(self.request.start.clone(), self.request.end.clone());
        pb::RangeRequest {
            key,
            range_end,
            limit: i64::try_from(self.request.limit).unwrap_or(i64::MAX),
            revision: self.revision,
            serializable: self.request.consistency() == v1::Consistency::Stale,
            keys_only: self.request.keys_only,
            ..Default::default()
        }
    }

    /// Formats a key, and adds it to the totals.
    fn line(&self, key: &[u8], value: &[u8], json: impl FnOnce() -> Value, totals: &mut Totals) -> String {
        totals.keys += 1;
        totals.bytes += key.len() + value.len();
        match self.format {
            Format::Text if self.request.keys_only => format!("{}\n", escape_argument(key)),
            Format::Text => format!("{}\t{}\n", escape_argument(key), escape_argument(value)),
            Format::Json => format!("{}\n", json()),
        }
    }
}

/// The import of 0.4.0 refuses this field, so it cannot turn a key that expires into one that stays.
fn with_ttl(mut object: Value, ttl_ms: Option<u64>) -> Value {
    if let Some(ttl_ms) = ttl_ms {
        object["ttl_ms"] = ttl_ms.into();
    }
    object
}
