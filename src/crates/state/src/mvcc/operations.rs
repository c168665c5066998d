//! Counts applied operations for the metrics. The counts are no part of the replicated state.

use super::answer::OpResult;

/// The operations since a state was opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Operations {
    pub ranges: u64,
    pub puts: u64,
    pub deletes: u64,
    pub txns: u64,
}

impl Operations {
    pub(super) fn count(&mut self, result: &OpResult) {
        match result {
            OpResult::Range(_) => self.ranges += 1,
            OpResult::Put { .. } => self.puts += 1,
            OpResult::DeleteRange { .. } => self.deletes += 1,
            OpResult::Txn(txn) => {
                self.txns += 1;
                for result in &txn.results {
                    self.count(result);
                }
            }
        }
    }
}
