//! The sign of life from level 2 on. It has the sender's announcement until the receiver acknowledges that.
//!
//! ```text
//! sign      from u32 | version | received: version | parts
//! hearsay   from u32 | about u32 | version | parts, 3 of them                           from level 3 on
//! parts     count u8 (0 to 3) [ content [ faults [ health ] ] ]                          3 from level 3 on
//! version   incarnation u64 | number u64
//! content   length u32 | zone | lanes u32 | is_spread u8 | adopted u64 | room_bytes u64
//!           | count u32 | count × { shard u32 | term u64 | is_handed_over u8 | bytes u64 }
//! faults    count u32 | count × { unheard u32 } | present u8 (0, 1) [ arrival u64 ]
//! health    count u32 | count × { cut from u32 } | present u8 (0, 1) [ stalled_at u64 ]
//!           | copied u64 | is_copying u8 | count u32 | count × { shard u32 | settled u64 }
//!           | count u32 | count × { group u32 | node u32 | kind u8 | since u64 }
//! kind      0 no vote, 1 needs a table, 2 stuck, 3 silent
//! ```

use std::sync::Arc;

use distribkv_base::codec::Sink as _;
use distribkv_base::ids::{NodeId, ShardId, Term};
use distribkv_cluster::members::placement::{Announcement, Fault, FaultKind, Health, LedShard, Site};

use crate::route::fields::{DecodeError, Reader, put_nodes, take_nodes};

const FAULT_KINDS: [FaultKind; 4] =
    [FaultKind::NoVote, FaultKind::NeedsTable, FaultKind::Stuck, FaultKind::Silent];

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

/// The announcement of a third node. It holds while the sender hears that node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hearsay {
    pub from: NodeId,
    pub about: NodeId,
    pub version: Version,
    pub announcement: Arc<Announcement>,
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
        match &self.announcement {
            Some(announcement) => encode_announcement(out, announcement),
            None => out.u8(0),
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

impl Hearsay {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.u32(self.from.0);
        out.u32(self.about.0);
        out.u64(self.version.incarnation);
        out.u64(self.version.number);
        encode_announcement(out, &self.announcement);
    }

    pub(super) fn decode(mut reader: Reader) -> Result<Self, DecodeError> {
        let hearsay = Self {
            from: NodeId(reader.u32()?),
            about: NodeId(reader.u32()?),
            version: Version { incarnation: reader.u64()?, number: reader.u64()? },
            announcement: decode_announcement(&mut reader)?.ok_or(DecodeError::Short)?.into(),
        };
        reader.end()?;
        Ok(hearsay)
    }
}

fn parts_of(announcement: &Announcement) -> u8 {
    let has_faults = !announcement.unheard.is_empty() || announcement.arrival.is_some();
    if announcement.health.is_some() { 3 } else { 1 + u8::from(has_faults) }
}

fn encode_announcement(out: &mut Vec<u8>, announcement: &Announcement) {
    out.u8(parts_of(announcement));
    encode_content(out, announcement);
    if parts_of(announcement) > 1 {
        put_nodes(&announcement.unheard, out);
        out.option(announcement.arrival.as_ref(), |out, arrival| out.u64(*arrival));
    }
    let Some(health) = &announcement.health else { return };
    put_nodes(&health.cut_from, out);
    out.option(health.stalled_at.as_ref(), |out, at| out.u64(*at));
    out.u64(health.copied);
    out.flag(health.is_copying);
    out.list(&health.settled, |out, (shard, revision)| {
        out.u32(shard.0);
        out.u64(*revision);
    });
    out.list(&health.faults, |out, fault| {
        out.u32(fault.group.0);
        out.u32(fault.node.0);
        out.u8(fault.kind as u8);
        out.u64(fault.since);
    });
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
    if parts > 1 {
        announcement.unheard = take_nodes(reader)?;
        announcement.arrival = reader.option(Reader::u64)?;
    }
    announcement.health = (parts == 3).then(|| decode_health(reader)).transpose()?;
    if parts != parts_of(&announcement) {
        return Err(DecodeError::Unknown { field: "parts of a sign", value: parts.into() });
    }
    Ok(Some(announcement))
}

fn decode_health(reader: &mut Reader) -> Result<Health, DecodeError> {
    Ok(Health {
        cut_from: take_nodes(reader)?,
        stalled_at: reader.option(Reader::u64)?,
        copied: reader.u64()?,
        is_copying: reader.flag()?,
        settled: reader.list(|reader| Ok((ShardId(reader.u32()?), reader.u64()?)))?,
        faults: reader.list(decode_fault)?,
    })
}

fn decode_fault(reader: &mut Reader) -> Result<Fault, DecodeError> {
    let (group, node, kind) = (ShardId(reader.u32()?), NodeId(reader.u32()?), reader.u8()?);
    let unknown = DecodeError::Unknown { field: "kind of a fault", value: kind.into() };
    Ok(Fault { group, node, kind: *FAULT_KINDS.get(usize::from(kind)).ok_or(unknown)?, since: reader.u64()? })
}

fn decode_led(reader: &mut Reader) -> Result<LedShard, DecodeError> {
    Ok(LedShard {
        shard: ShardId(reader.u32()?),
        term: Term(reader.u64()?),
        is_handed_over: reader.flag()?,
        bytes: reader.u64()?,
    })
}
