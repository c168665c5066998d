//! Recognizes the log that `etcdutl snapshot restore` writes. Only then does the database have all data.
//!
//! ```text
//! log     checksum | metadata | snapshot 0 | one entry for each member | state | snapshot N | zeros
//! record  length u56, padding u3, little-endian in 8 bytes | protobuf | padding
//! ```
//!
//! An etcd that has voted or stored an entry has appended a record.

use prost::Message;
use serde::Deserialize;

/// The bytes at the start of a log that decide. The restore of the largest cluster writes far fewer.
pub const LOG_START_BYTES: usize = 1 << 20;

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;
const MEMBER_CHANGE: u64 = 1;

/// The cluster that a directory was restored for.
#[derive(Clone, Debug)]
pub struct RestoredLog {
    /// A hash of the members and the token.
    pub cluster: u64,
    /// Sorted by name.
    pub members: Vec<RestoredMember>,
    /// The position of the directory's member.
    pub own: usize,
}

#[derive(Clone, Debug, Deserialize)]
pub struct RestoredMember {
    id: u64,
    #[serde(default)]
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
}

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    #[prost(bytes = "vec", tag = "3")]
    data: Vec<u8>,
}

/// The fields of the metadata (member, cluster), of an entry (type, term, data), and of a change (context).
#[derive(Message)]
struct Fields {
    #[prost(uint64, tag = "1")]
    first: u64,
    #[prost(uint64, tag = "2")]
    second: u64,
    #[prost(bytes = "vec", tag = "4")]
    data: Vec<u8>,
}

impl RestoredLog {
    /// Parses the start of the only file of a log. `None`: it is any other log, or damaged.
    #[must_use]
    pub fn parse(mut bytes: &[u8]) -> Option<Self> {
        take(&mut bytes, CHECKSUM)?;
        let metadata = Fields::decode(&*take(&mut bytes, METADATA)?).ok()?;
        take(&mut bytes, SNAPSHOT)?;
        let mut members = Vec::<RestoredMember>::new();
        while let Some(entry) = take(&mut bytes, ENTRY) {
            let entry =
                Fields::decode(&*entry).ok().filter(|it| (it.first, it.second) == (MEMBER_CHANGE, 1))?;
            members.push(serde_json::from_slice(&Fields::decode(&*entry.data).ok()?.data).ok()?);
        }
        take(&mut bytes, STATE)?;
        take(&mut bytes, SNAPSHOT)?;
        members.sort_by(|one, other| one.name.cmp(&other.name));
        let own = members.iter().position(|member| member.id == metadata.first)?;
        bytes.iter().all(|byte| *byte == 0).then_some(Self { cluster: metadata.second, members, own })
    }
}

/// Takes the data of the next record, if that is of this kind.
fn take(bytes: &mut &[u8], kind: i64) -> Option<Vec<u8>> {
    let (header, rest) = bytes.split_first_chunk::<8>()?;
    let (record, rest) =
        rest.split_at_checked(usize::try_from(u64::from_le_bytes(*header) << 8 >> 8).ok()?)?;
    let record = Record::decode(record).ok().filter(|record| record.kind == kind)?;
    *bytes = rest.get(usize::from(header[7] & 7)..)?;
    Some(record.data)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: i64, data: Vec<u8>) -> Vec<u8> {
        let record = Record { kind, data }.encode_to_vec();
        [&(record.len() as u64 | 0x83 << 56).to_le_bytes()[..], &record, &[0; 3]].concat()
    }

    #[test]
    fn only_a_whole_and_unused_log_is_accepted() {
        let fields = |first, second, data| Fields { first, second, data }.encode_to_vec();
        let member = fields(0, 0, br#"{"id":7,"name":"a","peerURLs":["http://a:1"]}"#.into());
        let (empty, entry) =
            (|kind| record(kind, Vec::new()), record(ENTRY, fields(MEMBER_CHANGE, 1, member)));
        let metadata = record(METADATA, fields(7, 9, Vec::new()));
        let log = [empty(CHECKSUM), metadata, empty(SNAPSHOT), entry, empty(STATE), empty(SNAPSHOT)].concat();
        assert_eq!(RestoredLog::parse(&[&log[..], &[0; 64]].concat()).map(|log| log.cluster), Some(9));
        assert!(RestoredLog::parse(&[&log[..], &[0; 64], &empty(STATE)].concat()).is_none());
        for at in 0..log.len() {
            assert!(RestoredLog::parse(&log[..at]).is_none(), "{at} bytes");
            for byte in 0..=u8::MAX {
                let changed = [&log[..at], &[byte], &log[at + 1..]].concat();
                assert!(RestoredLog::parse(&changed).is_none_or(|log| log.own < log.members.len()));
            }
        }
    }
}
