//! Encodes the answer to a simple Put in a Pipeline without creating the protobuf messages.
//!
//! Most answers of a busy Pipeline have this form: five nested messages that contain only numbers, and are
//! so short that each length takes one byte. Creating these messages, and computing their length at each
//! level, took 2 % of a node's CPU time.
//!
//! Invariant: the result equals the encoding of
//! [`v1::PipelineResponse`](distribkv_client::wire::v1::PipelineResponse). A test compares them.

use distribkv_base::ids::ClusterId;
use distribkv_shard::route::call::{Answered, Body};
use distribkv_state::kv::Answer;

/// The header has five numbers of at most ten bytes each. There are three further numbers, and the keys and
/// lengths of all fields.
const BYTES_MAX: usize = 96;

/// The buffer for an encoded message.
pub(crate) struct ShortMessage {
    bytes: [u8; BYTES_MAX],
    len: usize,
}

/// Encodes the response if the answer is that of a successful Put without a previous value.
pub(crate) fn response(tag: u64, cluster: ClusterId, answered: &Answered) -> Option<ShortMessage> {
    let Body::Command(Answer::Put { succeeded: true, previous: None, version }) = &answered.body else {
        return None;
    };
    let mut response = ShortMessage { bytes: [0; BYTES_MAX], len: 0 };
    response.number(1, tag);
    response.message(2, |result| {
        result.message(2, |put| {
            put.message(1, |header| {
                header.number(1, cluster.0);
                header.number(2, answered.node.0.into());
                header.number(3, answered.shard.0.into());
                header.number(4, answered.revision.0);
                header.number(5, answered.term.0);
            });
            put.number(2, 1);
            put.number(4, *version);
        });
    });
    Some(response)
}

impl ShortMessage {
    fn byte(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    /// Appends a number field. Protobuf omits 0.
    fn number(&mut self, field: u8, value: u64) {
        if value == 0 {
            return;
        }
        self.byte(field << 3);
        let mut left = value;
        while left > 0x7f {
            self.byte(left as u8 | 0x80);
            left >>= 7;
        }
        self.byte(left as u8);
    }

    fn message(&mut self, field: u8, write: impl FnOnce(&mut Self)) {
        self.byte(field << 3 | 2);
        let at = self.len;
        self.byte(0);
        write(self);
        let length = self.len - at - 1;
        assert!(length < 0x80, "a nested message of {length} bytes: its length must fit into one byte");
        self.bytes[at] = length as u8;
    }
}

impl AsRef<[u8]> for ShortMessage {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{NodeId, Revision, ShardId, Term};
    use distribkv_client::wire::v1;
    use proptest::prelude::*;
    use prost::Message as _;

    use super::*;
    use crate::native::convert::answer;

    /// Numbers of every encoded length, and 0.
    fn number() -> impl Strategy<Value = u64> {
        (any::<u64>(), 0_u32..=64).prop_map(|(number, cut)| number.checked_shr(cut).unwrap_or(0))
    }

    proptest! {
        #[test]
        fn the_encoding_equals_that_of_the_messages(
            numbers in proptest::array::uniform5(number()),
            node in any::<u32>(),
            shard in any::<u32>(),
        ) {
            let [tag, cluster, revision, term, version] = numbers;
            let answered = Answered {
                node: NodeId(node),
                shard: ShardId(shard),
                term: Term(term),
                revision: Revision(revision),
                body: Body::Command(Answer::Put { succeeded: true, previous: None, version }),
            };
            let short = response(tag, ClusterId(cluster), &answered).expect("the answer to a simple Put");
            let result = answer::operation(ClusterId(cluster), answered).expect("a valid Pipeline answer");
            let outcome = Some(v1::pipeline_response::Outcome::Result(result));
            prop_assert_eq!(short.as_ref(), v1::PipelineResponse { tag, outcome }.encode_to_vec());
        }
    }
}
