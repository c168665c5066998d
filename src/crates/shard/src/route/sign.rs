//! The sign of life from level 2 on. It has the sender's announcement until the receiver acknowledges that.
//!
//! ```text
//! sign      from u32 | version | received: version | parts u8 (0 to 2) [ content [ faults ] ]
//! version   incarnation u64 | number u64
//! content   length u32 | zone | lanes u32 | is_spread u8 | adopted u64 | room_bytes u64
//!           | count u32 | count × { shard u32 | term u64 | is_handed_over u8 | bytes u64 }
//! faults    count u32 | count × { unheard u32 } | present u8 (0, 1) [ arrival u64 ]
//! ```

use std::sync::Arc;

use distribkv_base::codec::Sink as _;
use distribkv_base::ids::{NodeId, ShardId, Term};

use crate::members::placement::{Announcement, LedShard, Site};
use crate::route::fields::{DecodeError, Reader};

/// A message to the core of the system group: the node runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sign {
    pub from: NodeId,
    /// The version of the sender's announcement.
    pub version: Version,
    /// The version that the sender has of the receiver's announcement.
    pub received: Version,
    pub announcement: Option<Arc<Announcement>>,
}

/// Orders the announcements of one data directory. The default stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    pub incarnation: u64,
    pub number: u64,
}

impl Sign {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.u32(self.from.0);
        for version in [self.version, self.received] {
            out.u64(version.incarnation);
            out.u64(version.number);
        }
        let Some(announcement) = &self.announcement else { return out.u8(0) };
        let has_faults = has_faults(announcement);
        out.u8(1 + u8::from(has_faults));
        encode_content(out, announcement);
        if has_faults {
            out.list(&announcement.unheard, |out, node| out.u32(node.0));
            out.option(announcement.arrival.as_ref(), |out, arrival| out.u64(*arrival));
        }
    }

    pub(super) fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let sign = Self {
            from: NodeId(reader.u32()?),
            version: Version { incarnation: reader.u64()?, number: reader.u64()? },
            received: Version { incarnation: reader.u64()?, number: reader.u64()? },
            announcement: decode_announcement(&mut reader)?.map(Arc::new),
        };
        reader.end()?;
        Ok(sign)
    }
}

fn has_faults(announcement: &Announcement) -> bool {
    !announcement.unheard.is_empty() || announcement.arrival.is_some()
}

fn encode_content(out: &mut Vec<u8>, Announcement { site, adopted, room_bytes, leads, .. }: &Announcement) {
    out.blob(site.zone.as_bytes());
    out.u32(site.lanes);
    out.flag(site.is_spread);
    out.u64(*adopted);
    out.u64(*room_bytes);
    out.list(leads, |out, led| {
        out.u32(led.shard.0);
        out.u64(led.term.0);
        out.flag(led.is_handed_over);
        out.u64(led.bytes);
    });
}

fn decode_announcement(reader: &mut Reader) -> Result<Option<Announcement>, DecodeError> {
    let parts = reader.u8()?;
    if parts == 0 {
        return Ok(None);
    }
    let zone = String::from_utf8_lossy(&reader.blob()?).into_owned();
    let site = Site { zone, lanes: reader.u32()?, is_spread: reader.flag()? };
    if !site.is_valid() {
        return Err(DecodeError::Unknown { field: "zone or lanes", value: site.lanes.into() });
    }
    let mut announcement = Announcement::new(site, reader.u64()?, reader.u64()?, reader.list(decode_led)?);
    if parts == 2 {
        announcement.unheard = reader.list(|reader| reader.u32().map(NodeId))?;
        announcement.arrival = reader.option(Reader::u64)?;
    }
    if parts != 1 + u8::from(has_faults(&announcement)) {
        return Err(DecodeError::Unknown { field: "parts of a sign", value: parts.into() });
    }
    Ok(Some(announcement))
}

fn decode_led(reader: &mut Reader) -> Result<LedShard, DecodeError> {
    Ok(LedShard {
        shard: ShardId(reader.u32()?),
        term: Term(reader.u64()?),
        is_handed_over: reader.flag()?,
        bytes: reader.u64()?,
    })
}
