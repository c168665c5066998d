//! Reads a range of any keyspace as lines, for `kvctl scan` and `kvctl export`.

use distribkv_client::Clerk;
use distribkv_client::keyspace::{KeyRange, Keyspace};
use distribkv_client::wire::{etcdserverpb as pb, v1};
use serde_json::Value;

use crate::args::Format;
use crate::bulk::times::{TimedKey, Times, without_times};
use crate::escape::escape_argument;
use crate::failure::Failure;
use crate::{keyspace, output};

pub struct Scan<'a> {
    pub clerk: &'a Clerk,
    /// `None` for the native keys.
    pub etcd: Option<&'a Keyspace>,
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
        let json_of =
            if self.request.keys_only { output::json_of_kv_without_value } else { output::json_of_kv };
        if let Some(etcd) = self.etcd {
            let mut pages = etcd.scan(self.range_request());
            while let Some(kvs) = pages.next().await.map_err(|error| Failure::Scan(totals.keys, error))? {
                let lines = kvs.iter().map(|kv| {
                    self.line(&kv.key, &kv.value, || keyspace::json_of_kv(kv, json_of), &mut totals)
                });
                write(&lines.collect::<String>(), totals)?;
            }
        } else {
            let mut pages = self.clerk.scan(self.request.clone());
            let mut times = Times::new(self.clerk);
            while let Some(kvs) = pages.next().await.map_err(|error| Failure::Scan(totals.keys, error))? {
                let keys =
                    if self.with_times { times.add_to(kvs, totals.keys).await? } else { without_times(kvs) };
                let lines = keys.iter().map(|TimedKey { kv, ttl_ms }| {
                    self.line(&kv.key, &kv.value, || with_ttl(json_of(kv), *ttl_ms), &mut totals)
                });
                write(&lines.collect::<String>(), totals)?;
            }
        }
        Ok(totals)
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
