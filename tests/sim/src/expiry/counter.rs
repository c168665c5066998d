//! The model of a counter to which all clients add the same amount, so that its version counts the
//! executed increments.

use std::collections::BTreeSet;

use distribkv_client::Error;
use distribkv_client::tracker::{Operation, Reply};
use distribkv_client::wire::v1;

const KEY: &str = "counter";
const AMOUNT: i64 = -7;

#[derive(Default)]
pub(super) struct Counter {
    /// The increments that have started, without those that were not executed.
    version_max: u64,
    answered: BTreeSet<u64>,
}

impl Counter {
    /// The lowest version that an increment may get if it starts now.
    pub(super) fn next_version(&self) -> u64 {
        self.answered.last().map_or(1, |version| version + 1)
    }

    pub(super) fn start(&mut self) -> Operation {
        self.version_max += 1;
        Operation::Increment(v1::IncrementRequest { key: KEY.into(), amount: AMOUNT, ttl_ms: None })
    }

    /// Checks the result of an increment. `version_min` is [`Self::next_version`] at its start.
    pub(super) fn check(&mut self, version_min: u64, result: Result<Reply, Error>) -> Result<(), String> {
        match result {
            Ok(Reply::Increment(v1::IncrementResponse { value, version, .. })) => {
                let allowed = version_min..=self.version_max;
                let is_new = self.answered.insert(version);
                if !is_new || !allowed.contains(&version) || value != AMOUNT * version as i64 {
                    return Err(format!(
                        "the counter has {value} at version {version}, not a new one in {allowed:?}"
                    ));
                }
            }
            Ok(other) => return Err(format!("an increment has the answer {other:?}")),
            Err(Error::CheckOutcome { .. }) => {}
            Err(_) => self.version_max -= 1,
        }
        Ok(())
    }
}
