//! The outcomes of a Batch, within the limit of a message and of the bytes in flight.
//!
//! Every operation has room for a short outcome. Longer results share the rest of the message. A read can be
//! repeated, so it gives its room to a write.
//!
//! Invariants:
//! - The answer fits in a message, if [`SHORT_BYTES`] for each operation do.
//! - A write whose result is dropped has an unknown outcome. It is never reported as refused.

use distribkv_client::wire::v1;
use distribkv_client::wire::v1::batch_outcome::Outcome;
use prost::Message as _;

use crate::grpc::{Code, Status};
use crate::limits::budget::{Budget, Reservation};

/// The room of every outcome, with its tags and lengths.
const SHORT_BYTES: usize = 512;
/// The most bytes of the tags and lengths around a result.
const FRAMING_BYTES: usize = 16;
/// The most bytes of the text of an error. The other fields and the framing take the rest of its room.
const ERROR_TEXT_BYTES_MAX: usize = SHORT_BYTES - 64;

/// The outcomes, by the position of their operation.
pub(super) struct Outcomes {
    slots: Vec<Slot>,
    missing: usize,
    /// The bytes of the message that further long results may take.
    spare_bytes: usize,
    /// The long results of reads: their positions, and their bytes above [`SHORT_BYTES`].
    long_reads: Vec<(usize, Reservation)>,
    long_writes: Vec<Reservation>,
    budget: Budget,
}

enum Slot {
    Missing,
    Result(v1::OperationResult),
    Failed(Status),
    ReadDropped,
    WriteDropped,
}

impl Outcomes {
    pub(super) fn new(count: usize, message_bytes_max: usize, budget: &Budget) -> Self {
        Self {
            slots: (0..count).map(|_| Slot::Missing).collect(),
            missing: count,
            spare_bytes: message_bytes_max.saturating_sub(count * SHORT_BYTES),
            long_reads: Vec::new(),
            long_writes: Vec::new(),
            budget: budget.clone(),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.missing == 0
    }

    pub(super) fn fail(&mut self, number: usize, status: Status) {
        self.set(number, Slot::Failed(status));
    }

    pub(super) fn add_read(&mut self, number: usize, result: v1::OperationResult) {
        let bytes = long_bytes(&result);
        if bytes > 0 {
            let reserved = if bytes <= self.spare_bytes { self.budget.try_reserve(bytes) } else { None };
            let Some(reserved) = reserved else { return self.set(number, Slot::ReadDropped) };
            self.spare_bytes -= bytes;
            self.long_reads.push((number, reserved));
        }
        self.set(number, Slot::Result(result));
    }

    pub(super) fn add_write(&mut self, number: usize, result: v1::OperationResult) {
        let bytes = long_bytes(&result);
        if bytes > 0 {
            if self.budget.is_overdrawn() || !self.make_room(bytes) {
                return self.set(number, Slot::WriteDropped);
            }
            self.spare_bytes -= bytes;
            self.long_writes.push(self.budget.force_reserve(bytes));
        }
        self.set(number, Slot::Result(result));
    }

    /// Drops results of reads until `bytes` are spare. Drops none if all of them are not enough.
    fn make_room(&mut self, bytes: usize) -> bool {
        let of_reads: usize = self.long_reads.iter().map(|(_, reserved)| reserved.bytes()).sum();
        if bytes > self.spare_bytes + of_reads {
            return false;
        }
        while bytes > self.spare_bytes
            && let Some((number, reserved)) = self.long_reads.pop()
        {
            self.slots[number] = Slot::ReadDropped;
            self.spare_bytes += reserved.bytes();
        }
        true
    }

    fn set(&mut self, number: usize, slot: Slot) {
        assert!(matches!(self.slots[number], Slot::Missing), "operation {number} has two outcomes");
        self.slots[number] = slot;
        self.missing -= 1;
    }

    /// The answer. An operation without an outcome has passed its deadline. `count` gets the position of each
    /// operation, and the code of its failure.
    pub(super) fn finish(self, mut count: impl FnMut(usize, Option<Code>)) -> v1::BatchResponse {
        let mut outcomes = Vec::with_capacity(self.slots.len());
        for (number, slot) in self.slots.into_iter().enumerate() {
            let too_long = matches!(slot, Slot::ReadDropped | Slot::WriteDropped);
            let outcome = slot.into_outcome();
            count(number, outcome.as_ref().err().map(Status::code));
            let outcome = outcome.map_or_else(short_error, Outcome::Result);
            outcomes.push(v1::BatchOutcome { outcome: Some(outcome), too_long });
        }
        v1::BatchResponse { outcomes }
    }
}

impl Slot {
    fn into_outcome(self) -> Result<v1::OperationResult, Status> {
        match self {
            Self::Result(result) => Ok(result),
            Self::Failed(status) => Err(status),
            Self::Missing => Err(Status::deadline_exceeded()),
            Self::ReadDropped => {
                Err(Status::overloaded("the result does not fit in the answer of the Batch; read it again"))
            }
            Self::WriteDropped => Err(Status::new(
                Code::Unknown,
                v1::Reason::OutcomeUnknown,
                "the write was executed, but its result does not fit in the answer of the Batch",
            )),
        }
    }
}

/// The bytes of a result above its own room.
fn long_bytes(result: &v1::OperationResult) -> usize {
    (result.encoded_len() + FRAMING_BYTES).saturating_sub(SHORT_BYTES)
}

fn short_error(status: Status) -> Outcome {
    let mut error = status.into_error();
    error.message.truncate(error.message.floor_char_boundary(ERROR_TEXT_BYTES_MAX));
    Outcome::Error(error)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::limits::budget::CoreBudget;

    const MESSAGE_BYTES_MAX: usize = 64 << 10;

    fn result(bytes: usize) -> v1::OperationResult {
        let kv = v1::KeyValue { value: vec![7; bytes].into(), ..Default::default() };
        let get = v1::GetResponse { header: None, kv: Some(kv) };
        v1::OperationResult { result: Some(v1::operation_result::Result::Get(get)) }
    }

    /// The status codes, with 0 for a result.
    fn codes(response: &v1::BatchResponse) -> Vec<i32> {
        let code = |it: &v1::BatchOutcome| match &it.outcome {
            Some(Outcome::Error(error)) => error.code,
            _ => 0,
        };
        response.outcomes.iter().map(code).collect()
    }

    #[test]
    fn a_write_takes_the_room_of_a_read_and_is_never_refused() {
        let core = CoreBudget::new(1 << 30);
        let mut outcomes = Outcomes::new(6, MESSAGE_BYTES_MAX, &core.connection(1 << 30));
        outcomes.add_read(0, result(20_000));
        outcomes.add_read(1, result(20_000));
        outcomes.add_read(2, result(30_000));
        outcomes.add_write(3, result(30_000));
        outcomes.add_write(4, result(40_000));
        assert!(!outcomes.is_complete() && core.reserved() > 49_000);
        let response = outcomes.finish(|_, _| {});
        assert_eq!(codes(&response), [0, 8, 8, 0, 2, 4]);
        let too_long: Vec<bool> = response.outcomes.iter().map(|it| it.too_long).collect();
        assert_eq!(too_long, [false, true, true, false, true, false]);
        assert_eq!(core.reserved(), 0);
    }

    #[test]
    fn long_reads_count_as_bytes_in_flight() {
        let budget = CoreBudget::new(1 << 20).connection(30_000);
        let mut outcomes = Outcomes::new(3, MESSAGE_BYTES_MAX, &budget);
        outcomes.add_read(0, result(20_000));
        outcomes.add_read(1, result(20_000));
        outcomes.add_write(2, result(20_000));
        assert_eq!(codes(&outcomes.finish(|_, _| {})), [0, 8, 0]);
    }

    proptest! {
        #[test]
        fn the_answer_fits_in_a_message(
            added in prop::collection::vec((0..3, prop_oneof![400..600_usize, 0..40_000_usize]), 0..=128),
        ) {
            let budget = CoreBudget::new(1 << 30).connection(1 << 30);
            let mut outcomes = Outcomes::new(added.len(), MESSAGE_BYTES_MAX, &budget);
            for (number, (kind, bytes)) in added.iter().enumerate() {
                match kind {
                    0 => outcomes.add_read(number, result(*bytes)),
                    1 => outcomes.add_write(number, result(*bytes)),
                    _ => outcomes.fail(number, Status::invalid("é".repeat(*bytes))),
                }
            }
            let response = outcomes.finish(|_, _| ());
            prop_assert!(response.encoded_len() <= MESSAGE_BYTES_MAX);
        }
    }
}
