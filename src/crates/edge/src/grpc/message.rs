//! A received message, and its decoding.
//!
//! Invariants:
//! - The `bytes` fields of a decoded message are slices of the received bytes.
//! - A message is decoded only if the number of its fields is within the limit.

use std::any::TypeId;

use bytes::Bytes;
use distribkv_client::wire::{etcdserverpb, v1};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

use super::status::Status;
use crate::limits::budget::Reservation;

/// The most fields of a message. An empty field takes two bytes on the wire but a hundred once it is
/// decoded. No valid call needs nearly as many.
const FIELDS_MAX: usize = 32 << 10;

/// The nesting limit of the protobuf decoder.
const DEPTH_MAX: u32 = 100;

/// The field numbers of the branches of a Txn.
const THEN: u32 = 3;
const OTHERWISE: u32 = 4;
/// The same in the etcd API.
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;

/// A received message, not decoded yet.
pub(crate) struct RawMessage {
    /// The message, without its prefix.
    pub(crate) bytes: Bytes,
    /// Its bytes in flight, until it is answered.
    pub(crate) reserved: Reservation,
}

impl RawMessage {
    /// Decodes the message. Also returns the reservation, which has to last until the answer.
    pub(crate) fn decode<M: Message + Default + 'static>(self) -> Result<(M, Reservation), Status> {
        let invalid = |error| Status::invalid(format!("cannot decode the message: {error}"));
        // A message has no more fields than bytes. The decoder would keep all fields before a malformed one.
        if self.bytes.len() > FIELDS_MAX
            && count_fields(&self.bytes, Shape::of::<M>(), 0).map_err(invalid)? > FIELDS_MAX
        {
            return Err(Status::limit("a message", "more fields", FIELDS_MAX));
        }
        let message = M::decode(self.bytes).map_err(invalid)?;
        Ok((message, self.reserved))
    }
}

/// The message types that may contain many nested messages.
#[derive(Clone, Copy)]
enum Shape {
    Pipeline,
    Batch,
    Operation,
    Txn,
    EtcdOperation,
    EtcdTxn,
    MemberChange,
    MemberPreview,
    /// Its own fields may be many.
    Flat,
    Other,
}

impl Shape {
    fn of<M: 'static>() -> Self {
        match TypeId::of::<M>() {
            id if id == TypeId::of::<v1::PipelineRequest>() => Self::Pipeline,
            id if id == TypeId::of::<v1::BatchRequest>() => Self::Batch,
            id if id == TypeId::of::<v1::ShardBatchRequest>() => Self::Batch,
            id if id == TypeId::of::<v1::TxnRequest>() => Self::Txn,
            id if id == TypeId::of::<etcdserverpb::TxnRequest>() => Self::EtcdTxn,
            id if id == TypeId::of::<v1::ChangeMembersRequest>() => Self::MemberChange,
            id if id == TypeId::of::<v1::PreviewMembersRequest>() => Self::MemberPreview,
            _ => Self::Other,
        }
    }

    /// The type of the message in a field.
    fn within(self, tag: u32) -> Self {
        match (self, tag) {
            (Self::Pipeline, 2) | (Self::Batch, 1) | (Self::Txn, THEN | OTHERWISE) => Self::Operation,
            (Self::MemberPreview, 1) => Self::MemberChange,
            (Self::MemberChange, 1..=4) => Self::Flat,
            (Self::Operation, 5) => Self::Txn,
            (Self::EtcdTxn, SUCCESS | FAILURE) => Self::EtcdOperation,
            (Self::EtcdOperation, 4) => Self::EtcdTxn,
            _ => Self::Other,
        }
    }
}

/// Counts the fields of a message, including those of nested messages of the types in [`Shape`]. Stops
/// above the limit.
fn count_fields(mut bytes: &[u8], shape: Shape, depth: u32) -> Result<usize, DecodeError> {
    let mut count = 0;
    while !bytes.is_empty() && count <= FIELDS_MAX {
        let (tag, wire_type) = encoding::decode_key(&mut bytes)?;
        count += 1;
        let within = shape.within(tag);
        // The decoder goes no deeper.
        if matches!(within, Shape::Other) || wire_type != WireType::LengthDelimited || depth == DEPTH_MAX {
            encoding::skip_field(wire_type, tag, &mut bytes, DecodeContext::default())?;
            continue;
        }
        let length = usize::try_from(encoding::decode_varint(&mut bytes)?).unwrap_or(usize::MAX);
        let (inner, rest) = bytes.split_at(length.min(bytes.len()));
        count += count_fields(inner, within, depth + 1)?;
        bytes = rest;
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use distribkv_client::wire::v1::Reason;

    use super::*;
    use crate::limits::budget::CoreBudget;

    #[test]
    fn messages_with_too_many_fields_are_refused_before_decoding() {
        let txn = |operations| v1::TxnRequest {
            then: vec![v1::Operation::default(); operations],
            ..Default::default()
        };
        let received = |message: &dyn Fn() -> Vec<u8>| RawMessage {
            bytes: message().into(),
            reserved: CoreBudget::new(1 << 30).connection(1 << 30).force_reserve(0),
        };
        let alone = |operations| received(&|| txn(operations).encode_to_vec()).decode::<v1::TxnRequest>();
        assert!(alone(FIELDS_MAX).is_ok());
        let status = alone(FIELDS_MAX + 1).expect_err("the message has too many fields");
        assert_eq!(status.into_error().reason(), Reason::Limit);
        let malformed = received(&|| [txn(2 * FIELDS_MAX).encode_to_vec(), vec![0]].concat());
        let status = malformed.decode::<v1::TxnRequest>().expect_err("the last byte is no field");
        assert_eq!(status.into_error().reason(), Reason::Limit);
        let operation = |txn| v1::Operation { operation: Some(v1::operation::Operation::Txn(txn)) };
        let within = |operations| {
            let message = v1::PipelineRequest { tag: 1, operation: Some(operation(txn(operations))) };
            received(&|| message.encode_to_vec()).decode::<v1::PipelineRequest>()
        };
        assert!(within(FIELDS_MAX - 10).is_ok() && within(FIELDS_MAX).is_err());
        let batch =
            v1::BatchRequest { operations: vec![operation(txn(FIELDS_MAX / 2)); 2], unordered: false };
        assert!(received(&|| batch.encode_to_vec()).decode::<v1::BatchRequest>().is_err());
        let nested = v1::TxnRequest { otherwise: vec![operation(txn(FIELDS_MAX))], ..Default::default() };
        assert!(received(&|| nested.encode_to_vec()).decode::<v1::TxnRequest>().is_err());
    }
}
