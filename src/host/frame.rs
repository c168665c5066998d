//! The encoding of parcels on a link, which follow the handshake.
//!
//! ```text
//! link     frame | frame | …
//! frame    length u32 | crc32 u32 of the payload | payload
//! payload  { length u32 | parcel } …             empty: a heartbeat
//! ```
//!
//! The network has its own checksums. This one detects memory errors and bugs in this code where they occur.
//! One frame carries all parcels that waited when the link was free, so that they cost one wake-up and one
//! write.

use bytes::{Buf, Bytes, BytesMut};
use distribkv_shard::route::codec::DecodeError;
use distribkv_shard::route::parcel::Parcel;

/// The first bytes of a link. HTTP/2 begins with `PRI`, so one port serves both.
pub const MAGIC: [u8; 8] = *b"DKVLINK1";

/// The largest payload of a frame. The largest parcel (an answer of 4 MiB with its envelope) fits.
pub const FRAME_BYTES_MAX: usize = 16 << 20;

/// A frame is sent once it reaches this size, so that the first of many parcels need not wait for the last.
const FRAME_BYTES_AIM: usize = 256 << 10;

const HEADER_BYTES: usize = 8;

/// Why received bytes are not a valid frame. The link is closed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("frame of {bytes} bytes exceeds the limit of {FRAME_BYTES_MAX}")]
    TooLong { bytes: usize },
    #[error("frame checksum does not match")]
    Checksum,
    #[error("parcel extends beyond its frame")]
    Overrun,
    #[error("{0}")]
    Parcel(DecodeError),
}

/// Appends one frame to `out`, with parcels up to `FRAME_BYTES_AIM`. Without parcels it is a heartbeat.
pub fn encode(parcels: &mut impl Iterator<Item = Parcel>, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    while out.len() - start < FRAME_BYTES_AIM {
        let Some(parcel) = parcels.next() else { break };
        let at = out.len();
        out.extend_from_slice(&[0; 4]);
        parcel.encode(out);
        let length = out.len() - at - 4;
        set_word(out, at, length);
    }
    let payload = start + HEADER_BYTES;
    let length = out.len() - payload;
    assert!(length <= FRAME_BYTES_MAX, "a frame of {length} bytes: a parcel exceeds its limit");
    let checksum = crc32fast::hash(&out[payload..]);
    set_word(out, start, length);
    out[start + 4..payload].copy_from_slice(&checksum.to_le_bytes());
}

fn set_word(out: &mut [u8], at: usize, value: usize) {
    let value = u32::try_from(value).expect("frames are far smaller than 4 GiB");
    out[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

/// Removes one frame from the front of `buffer` and returns its parcels. `None` if the frame is incomplete.
pub fn decode(buffer: &mut BytesMut) -> Result<Option<Vec<Parcel>>, FrameError> {
    if buffer.len() < HEADER_BYTES {
        return Ok(None);
    }
    let mut header = &buffer[..HEADER_BYTES];
    let (length, checksum) = (header.get_u32_le() as usize, header.get_u32_le());
    if length > FRAME_BYTES_MAX {
        return Err(FrameError::TooLong { bytes: length });
    }
    if buffer.len() < HEADER_BYTES + length {
        buffer.reserve(HEADER_BYTES + length - buffer.len());
        return Ok(None);
    }
    buffer.advance(HEADER_BYTES);
    let payload = buffer.split_to(length).freeze();
    if crc32fast::hash(&payload) != checksum {
        return Err(FrameError::Checksum);
    }
    decode_parcels(payload).map(Some)
}

fn decode_parcels(mut payload: Bytes) -> Result<Vec<Parcel>, FrameError> {
    let mut parcels = Vec::new();
    while !payload.is_empty() {
        let length = payload.try_get_u32_le().map_err(|_| FrameError::Overrun)? as usize;
        if length > payload.len() {
            return Err(FrameError::Overrun);
        }
        parcels.push(Parcel::decode(payload.split_to(length)).map_err(FrameError::Parcel)?);
    }
    Ok(parcels)
}

#[cfg(test)]
mod tests {
    use distribkv_base::ids::{CoreId, NodeId};
    use distribkv_shard::route::call::{Failure, FailureKind};
    use distribkv_shard::route::parcel::{CallId, Reply};

    use super::*;

    fn parcel(number: u64) -> Parcel {
        let id = CallId { node: NodeId(1), incarnation: 2, core: CoreId(3), number };
        Parcel::Reply(Reply { id, outcome: Err(Failure::of(FailureKind::NoLeader)) })
    }

    fn frames(count: u64) -> Vec<u8> {
        let mut out = Vec::new();
        encode(&mut (0..count).map(parcel), &mut out);
        out
    }

    #[test]
    fn frames_are_decoded_from_any_fragments() {
        let bytes = frames(5);
        let mut buffer = BytesMut::new();
        for byte in &bytes[..bytes.len() - 1] {
            buffer.extend_from_slice(&[*byte]);
            assert_eq!(decode(&mut buffer), Ok(None));
        }
        buffer.extend_from_slice(&bytes[bytes.len() - 1..]);
        assert_eq!(decode(&mut buffer), Ok(Some((0..5).map(parcel).collect())));
        assert!(buffer.is_empty());
    }

    #[test]
    fn no_frame_with_a_flipped_bit_is_decoded() {
        let bytes = frames(2);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = BytesMut::from(&bytes[..]);
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(!matches!(decode(&mut flipped), Ok(Some(_))), "bit {bit}");
        }
    }
}
