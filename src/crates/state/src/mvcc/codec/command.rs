//! The encoding of commands.
//!
//! ```text
//! command  1 put   2 delete   3 txn   4 grant: lease: i64 │ ttl: u64   5 revoke: lease: i64
//!          6 compact: revision: u64   7 alarm: member: u64 │ raised: flag   8 advance: revision: u64
//!          9 limited: work: u64 │ writable: option of list of span │ any other command
//!          10 limited: answer: u32 │ the fields of 9   11 limited: deletes: u32 │ the fields of 10
//!          12 import: revision: u64 │ list of (lease: i64 │ ttl: u64) │ list of version   13 close
//!          14 mirror: see [`super::mirror`]
//! span     start: blob │ end: option of blob; ascending, not empty, and with keys between them
//! op       0 range   1 put   2 delete   3 txn
//! put      key: blob │ value: option of blob │ lease: option of i64 │ previous: flag
//! delete   keys │ previous: flag
//! txn      compares: list │ then: list of op │ otherwise: list of op
//! compare  keys │ relation: u8 │ 0 version, 1 create, 2 mod, 4 lease: i64; 3 value: blob
//! range    keys │ revision: option of u64 │ limit: u64 │ sort target: u8 │ descending: flag │ returned: u8 │
//!          min and max of the mod revision, then of the create revision: i64
//! keys     key: blob │ end: blob
//! ```

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Length, Reader, Sink};
use distribkv_base::ids::Revision;

use super::parts::{FORMAT, deeper};
use crate::body::{Body, decode, enum_body, put_tagged, struct_body, unknown};
use crate::mvcc::key_set::{End, KeySet};
use crate::mvcc::request::{
    Command, Compare, DeleteRange, Import, KeyRange, Limits, Op, Operand, Put, Range, Relation, Returned,
    RevisionBounds, Sort, SortTarget, Txn,
};

impl Command {
    /// Appends the encoded command to `out`: [`Self::encoded_len`] bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(self.encoded_len());
        put_command(out, self);
    }

    /// The length of the encoded command: at least 1.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let mut length = Length(0);
        put_command(&mut length, self);
        length.0
    }

    /// Decodes a command, which must fill `bytes`. Keys and values are slices of `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        decode(bytes, FORMAT, |reader| match reader.u8()? {
            tag @ 9..=11 => {
                let deletes = (tag >= 11).then(|| reader.u32()).transpose()?;
                let answer = (tag >= 10).then(|| reader.u32()).transpose()?;
                let work = reader.u64()?;
                let writable = reader.option(take_key_set)?;
                let limits = Limits { work, writable, answer, deletes };
                Ok(Self::take_plain(reader.u8()?, reader)?.with_limits(limits))
            }
            tag => Self::take_plain(tag, reader),
        })
    }

    /// Takes a command without limits.
    fn take_plain(tag: u8, reader: &mut Reader) -> Result<Self, DecodeError> {
        match tag {
            1 => Put::take(reader).map(Self::Put),
            2 => DeleteRange::take(reader).map(Self::DeleteRange),
            3 => take_txn(reader, 0).map(Self::Txn),
            4 => Ok(Self::Grant { lease: Body::take(reader)?, ttl: reader.u64()? }),
            5 => Ok(Self::Revoke { lease: Body::take(reader)? }),
            6 => Ok(Self::Compact { revision: Revision(reader.u64()?) }),
            7 => Ok(Self::Alarm { alarm: Body::take(reader)?, is_raised: reader.flag()? }),
            8 => Ok(Self::Advance { revision: Revision(reader.u64()?) }),
            12 => Ok(Self::Import(Box::new(Body::take(reader)?))),
            13 => Ok(Self::Close),
            14 => Ok(Self::Mirror(Box::new(Body::take(reader)?))),
            tag => unknown("command", tag),
        }
    }
}

fn put_command(sink: &mut impl Sink, command: &Command) {
    sink.u8(FORMAT);
    put_body(sink, command);
}

fn put_body(sink: &mut impl Sink, command: &Command) {
    match command {
        Command::Limited(limited) => {
            let Limits { work, writable, answer, deletes } = &limited.limits;
            let limits = deletes.iter().chain(answer);
            sink.u8(9 + limits.clone().count() as u8);
            for limit in limits {
                sink.u32(*limit);
            }
            sink.u64(*work);
            sink.option(writable.as_ref(), put_key_set);
            put_body(sink, &limited.command);
        }
        Command::Put(put) => put_tagged(sink, 1, put),
        Command::DeleteRange(delete) => put_tagged(sink, 2, delete),
        Command::Txn(txn) => put_txn(sink, txn),
        Command::Grant { lease, ttl } => put_tagged(sink, 4, &(lease.0, *ttl)),
        Command::Revoke { lease } => put_tagged(sink, 5, lease),
        Command::Compact { revision } => put_tagged(sink, 6, revision),
        Command::Alarm { alarm, is_raised } => put_tagged(sink, 7, &(alarm.member, *is_raised)),
        Command::Advance { revision } => put_tagged(sink, 8, revision),
        Command::Import(import) => put_tagged(sink, 12, &**import),
        Command::Close => sink.u8(13),
        Command::Mirror(command) => put_tagged(sink, 14, &**command),
    }
}

struct_body!(Put { key, value, lease, wants_previous });
struct_body!(DeleteRange { keys, wants_previous });
struct_body!(Import { revision, leases, keys });

fn put_txn<S: Sink>(sink: &mut S, txn: &Txn) {
    sink.u8(3);
    txn.compares.put(sink);
    for branch in [&txn.then, &txn.otherwise] {
        sink.list(branch, |sink, op| match op {
            Op::Range(range) => put_tagged(sink, 0, range),
            Op::Put(put) => put_tagged(sink, 1, put),
            Op::DeleteRange(delete) => put_tagged(sink, 2, delete),
            Op::Txn(txn) => put_txn(sink, txn),
        });
    }
}

fn take_txn(reader: &mut Reader, depth: u8) -> Result<Txn, DecodeError> {
    let depth = deeper(depth)?;
    let take_op = |reader: &mut Reader| match reader.u8()? {
        0 => Range::take(reader).map(Op::Range),
        1 => Put::take(reader).map(Op::Put),
        2 => DeleteRange::take(reader).map(Op::DeleteRange),
        3 => take_txn(reader, depth).map(Op::Txn),
        tag => unknown("operation", tag),
    };
    Ok(Txn { compares: Body::take(reader)?, then: reader.list(take_op)?, otherwise: reader.list(take_op)? })
}

struct_body!(Compare { keys, relation, operand });

enum_body!(Relation, "relation", {
    0 => Equal,
    1 => Greater,
    2 => Less,
    3 => NotEqual,
});

enum_body!(Operand, "operand", {
    0 => Version(number),
    1 => Create(number),
    2 => Mod(number),
    3 => Value(value),
    4 => Lease(lease),
});

struct_body!(Range { keys, revision, limit, sort, returned, modified, created });
struct_body!(KeyRange { key, end });
struct_body!(Sort { target, is_descending });
struct_body!(RevisionBounds { min, max });

enum_body!(SortTarget, "sort target", {
    0 => Key,
    1 => Version,
    2 => Create,
    3 => Mod,
    4 => Value,
});

enum_body!(Returned, "kind of result", {
    0 => Values,
    1 => Keys,
    2 => Count,
});

fn put_key_set(sink: &mut impl Sink, keys: &KeySet) {
    sink.count(keys.spans().len());
    for (start, end) in keys.spans() {
        sink.blob(start);
        sink.option(end.key(), |sink, end| sink.blob(end));
    }
}

fn take_key_set(reader: &mut Reader) -> Result<KeySet, DecodeError> {
    let take_end = |reader: &mut Reader| Ok(reader.option(Reader::blob)?.map_or(End::Unbounded, End::Before));
    let spans = reader.list(|reader| Ok((reader.blob()?, take_end(reader)?)))?;
    let mut keys = KeySet::default();
    for (start, end) in spans.iter() {
        keys.insert_span(start.clone(), end.clone());
    }
    let is_canonical = keys.spans().eq(spans.iter().map(|(start, end)| (start, end)));
    if is_canonical { Ok(keys) } else { unknown("order of key ranges", 0) }
}
