//! The messages of `KV.Exchange`, with the shard batches in them still encoded.

use bytes::Bytes;

use super::v1;

pub const PATH: &str = "/distribkv.v1.KV/Exchange";

/// A node withholds a longer answer to reads, because it would delay the other items.
pub const READ_BYTES_MAX: usize = 64 << 10;

/// A Clerk sends a larger batch as a unary call. This includes its expected answer.
pub const ITEM_BYTES_MAX: usize = 32 << 10;

/// A [`v1::ExchangeItem`].
#[derive(prost::Message)]
pub struct Item {
    #[prost(uint64, tag = "1")]
    pub tag: u64,
    #[prost(uint64, tag = "2")]
    pub timeout_ms: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub request: Bytes,
}

/// A [`v1::ExchangeAnswer`].
#[derive(prost::Message)]
pub struct Answer {
    #[prost(uint64, tag = "1")]
    pub tag: u64,
    #[prost(oneof = "Outcome", tags = "2, 3, 4")]
    pub outcome: Option<Outcome>,
}

#[derive(prost::Oneof)]
pub enum Outcome {
    #[prost(bytes = "bytes", tag = "2")]
    Response(Bytes),
    #[prost(message, tag = "3")]
    Error(v1::Error),
    #[prost(uint64, tag = "4")]
    WithheldBytes(u64),
}

/// A [`v1::ExchangeResponse`].
#[derive(prost::Message)]
pub struct Response {
    #[prost(message, repeated, tag = "1")]
    pub answers: Vec<Answer>,
    #[prost(bool, tag = "2")]
    pub closing: bool,
}
