//! Splits the byte stream of a Pipeline into responses, which are matched to calls by their tags.
//!
//! ```text
//! 00  length (4, big-endian)   08 tag  12 len OperationResult | 1A len Error        PipelineResponse
//!                                             0A len GetResponse | 12 .. | 1A ..
//! ```
//! Invariant: at most one incomplete message is buffered, of at most `MESSAGE_BYTES_MAX` bytes.

use crate::protocol::http2::Fields;
use crate::protocol::protobuf::{Field, PREFIX_BYTES, read_field};
use crate::protocol::status::{self, ErrorKind, Failure};

/// Largest response: a value with its metadata.
const MESSAGE_BYTES_MAX: usize = 2 << 20;

/// An open Pipeline stream.
#[derive(Debug)]
pub struct Pipeline {
    /// HTTP/2 stream.
    pub stream: u32,
    /// Bytes of an incomplete message.
    kept: Vec<u8>,
    /// Status of the stream as a whole, once received.
    pub status: Option<Result<(), Failure>>,
}

/// The bytes are not a valid response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Malformed;

impl Pipeline {
    /// A Pipeline on a new stream.
    pub fn new(stream: u32) -> Self {
        Self { stream, kept: Vec::new(), status: None }
    }

    /// Handles the headers or trailers of the stream.
    pub fn take_fields(&mut self, fields: &Fields) {
        self.status = status::of_stream(fields).or(self.status);
    }

    /// Adds bytes of the stream. Passes each complete response to `sink`: the tag, and the encoded
    /// `OperationResult` or the error.
    pub fn take(
        &mut self,
        data: &[u8],
        sink: &mut impl FnMut(u64, Result<&[u8], Failure>),
    ) -> Result<(), Malformed> {
        if self.kept.is_empty() {
            let taken = take_whole(data, sink)?;
            self.kept.extend_from_slice(&data[taken..]);
        } else {
            self.kept.extend_from_slice(data);
            let taken = take_whole(&self.kept, sink)?;
            self.kept.drain(..taken);
        }
        Ok(())
    }
}

/// Handles the complete responses at the start of `bytes`. Returns their length.
fn take_whole(bytes: &[u8], sink: &mut impl FnMut(u64, Result<&[u8], Failure>)) -> Result<usize, Malformed> {
    let mut taken = 0;
    while let Some((prefix, rest)) = bytes[taken..].split_first_chunk::<PREFIX_BYTES>() {
        let len = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
        if prefix[0] != 0 || len > MESSAGE_BYTES_MAX {
            return Err(Malformed);
        }
        let Some(message) = rest.get(..len) else { break };
        let (tag, outcome) = read(message)?;
        sink(tag, outcome);
        taken += PREFIX_BYTES + len;
    }
    Ok(taken)
}

/// Decodes a response. Without a result or error, only the operation fails as malformed. Without a tag, the
/// rest of the stream cannot be trusted, so the whole stream fails.
fn read(mut message: &[u8]) -> Result<(u64, Result<&[u8], Failure>), Malformed> {
    let (mut tag, mut outcome) = (None, Err(Failure::of(ErrorKind::Malformed)));
    while !message.is_empty() {
        let (field, rest) = read_field(message).ok_or(Malformed)?;
        match field {
            Field::Number(1, number) => tag = Some(number),
            Field::Bytes(2, result) => outcome = Ok(result),
            Field::Bytes(3, error) => outcome = Err(status::of_encoded_error(error).ok_or(Malformed)?),
            Field::Number(..) | Field::Bytes(..) => {}
        }
        message = rest;
    }
    Ok((tag.ok_or(Malformed)?, outcome))
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::v1;
    use distribkv_client::wire::v1::operation_result::Result as Of;
    use distribkv_client::wire::v1::pipeline_response::Outcome;
    use prost::Message as _;

    use super::*;

    fn framed(tag: u64, outcome: Outcome) -> Vec<u8> {
        let body = v1::PipelineResponse { tag, outcome: Some(outcome) }.encode_to_vec();
        [&[0][..], &(body.len() as u32).to_be_bytes(), &body].concat()
    }

    fn result(of: Of) -> v1::OperationResult {
        v1::OperationResult { result: Some(of) }
    }

    #[test]
    fn responses_in_chunks_of_any_size() {
        let error =
            v1::Error { code: 14, reason: v1::Reason::NotLeader as i32, leader: 3, ..Default::default() };
        let header = Some(v1::ResponseHeader { cluster_id: u64::MAX, ..Default::default() });
        let found = v1::GetResponse { header, kv: Some(v1::KeyValue::default()) };
        let put = result(Of::Put(v1::PutResponse { header, succeeded: true, ..Default::default() }));
        let bytes = [
            framed(1, Outcome::Result(put.clone())),
            framed(1 << 40, Outcome::Result(result(Of::Get(found.clone())))),
            framed(u64::MAX, Outcome::Error(error.clone())),
        ]
        .concat();
        let want = vec![
            (1, Ok(put.encode_to_vec())),
            (1 << 40, Ok(result(Of::Get(found)).encode_to_vec())),
            (u64::MAX, Err(status::of_error(&error))),
        ];
        for size in [1, 5, 7, bytes.len()] {
            let mut pipeline = Pipeline::new(1);
            let mut answers = Vec::new();
            for piece in bytes.chunks(size) {
                let took = pipeline.take(piece, &mut |tag, outcome| {
                    answers.push((tag, outcome.map(<[u8]>::to_vec)));
                });
                assert_eq!(took, Ok(()));
            }
            assert_eq!(answers, want, "in pieces of {size} bytes");
        }
    }

    #[test]
    fn malformed_responses() {
        for bytes in [&b"\x01\0\0\0\0"[..], b"\0\x10\0\0\0", b"\0\0\0\0\x02\x12\x00", b"\0\0\0\0\x02\x08\x80"]
        {
            assert_eq!(Pipeline::new(1).take(bytes, &mut |_, _| {}), Err(Malformed), "{bytes:?}");
        }
        // A tag, but neither a result nor an error.
        let mut answers = Vec::new();
        let took = Pipeline::new(1).take(b"\0\0\0\0\x02\x08\x05", &mut |tag, outcome| {
            answers.push((tag, outcome.map(<[u8]>::to_vec)));
        });
        assert_eq!((took, answers), (Ok(()), vec![(5, Err(Failure::of(ErrorKind::Malformed)))]));
    }

    #[test]
    fn the_status_of_a_stream() {
        let mut pipeline = Pipeline::new(1);
        pipeline.take_fields(&Fields { http_status: Some(200), ..Fields::default() });
        assert_eq!(pipeline.status, None);
        pipeline.take_fields(&Fields { http_status: Some(503), ..Fields::default() });
        assert_eq!(pipeline.status, Some(Err(Failure::of(ErrorKind::Http(503)))));
    }
}
