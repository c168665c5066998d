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

use super::mirror::{put_leases, put_mirror_command, take_leases, take_mirror_command};
use super::outcome::{put_version, take_version};
use super::parts::{FORMAT, decode, deeper, take_lease, take_signed, unknown};
use crate::mvcc::key_set::{End, KeySet};
use crate::mvcc::request::{
    Alarm, Command, Compare, DeleteRange, Import, KeyRange, Limits, Op, Operand, Put, Range, Relation,
    Returned, RevisionBounds, Sort, SortTarget, Txn,
};

// The variants in the order of their tags.
const RELATIONS: [Relation; 4] = [Relation::Equal, Relation::Greater, Relation::Less, Relation::NotEqual];
const TARGETS: [SortTarget; 5] =
    [SortTarget::Key, SortTarget::Version, SortTarget::Create, SortTarget::Mod, SortTarget::Value];
const RETURNED: [Returned; 3] = [Returned::Values, Returned::Keys, Returned::Count];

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
        decode(bytes, |reader| match reader.u8()? {
            tag @ 9..=11 => {
                let deletes = (tag >= 11).then(|| reader.u32()).transpose()?;
                let answer = (tag >= 10).then(|| reader.u32()).transpose()?;
                let (work, writable) = (reader.u64()?, reader.option(take_key_set)?);
                let limits = Limits { work, writable, answer, deletes };
                Ok(Self::take_plain(reader.u8()?, reader)?.with_limits(limits))
            }
            tag => Self::take_plain(tag, reader),
        })
    }

    /// Takes a command without limits.
    fn take_plain(tag: u8, reader: &mut Reader) -> Result<Self, DecodeError> {
        match tag {
            1 => take_put(reader).map(Self::Put),
            2 => take_delete(reader).map(Self::DeleteRange),
            3 => take_txn(reader, 0).map(Self::Txn),
            4 => Ok(Self::Grant { lease: take_lease(reader)?, ttl: reader.u64()? }),
            5 => Ok(Self::Revoke { lease: take_lease(reader)? }),
            6 => Ok(Self::Compact { revision: Revision(reader.u64()?) }),
            7 => Ok(Self::Alarm { alarm: Alarm { member: reader.u64()? }, is_raised: reader.flag()? }),
            8 => Ok(Self::Advance { revision: Revision(reader.u64()?) }),
            12 => Ok(Self::Import(Box::new(Import {
                revision: Revision(reader.u64()?),
                leases: take_leases(reader)?,
                keys: reader.list(take_version)?,
            }))),
            13 => Ok(Self::Close),
            14 => Ok(Self::Mirror(Box::new(take_mirror_command(reader)?))),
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
        Command::Put(put) => put_put(sink, put),
        Command::DeleteRange(delete) => put_delete(sink, delete),
        Command::Txn(txn) => put_txn(sink, txn),
        Command::Grant { lease, ttl } => {
            put_tagged(sink, 4, lease.0);
            sink.u64(*ttl);
        }
        Command::Revoke { lease } => put_tagged(sink, 5, lease.0),
        Command::Compact { revision } => {
            sink.u8(6);
            sink.u64(revision.0);
        }
        Command::Advance { revision } => put_tagged(sink, 8, revision.0.cast_signed()),
        Command::Import(import) => {
            put_tagged(sink, 12, import.revision.0.cast_signed());
            put_leases(sink, &import.leases);
            sink.list(&import.keys, put_version);
        }
        Command::Close => sink.u8(13),
        Command::Mirror(command) => {
            sink.u8(14);
            put_mirror_command(sink, command);
        }
        Command::Alarm { alarm, is_raised } => {
            sink.u8(7);
            sink.u64(alarm.member);
            sink.flag(*is_raised);
        }
    }
}

fn put_tagged(sink: &mut impl Sink, tag: u8, number: i64) {
    sink.u8(tag);
    sink.u64(number.cast_unsigned());
}

fn put_put(sink: &mut impl Sink, put: &Put) {
    sink.u8(1);
    sink.blob(&put.key);
    sink.option(put.value.as_ref(), |sink, value| sink.blob(value));
    sink.option(put.lease.as_ref(), |sink, lease| sink.u64(lease.0.cast_unsigned()));
    sink.flag(put.wants_previous);
}

fn take_put(reader: &mut Reader) -> Result<Put, DecodeError> {
    Ok(Put {
        key: reader.blob()?,
        value: reader.option(Reader::blob)?,
        lease: reader.option(take_lease)?,
        wants_previous: reader.flag()?,
    })
}

fn put_delete(sink: &mut impl Sink, delete: &DeleteRange) {
    sink.u8(2);
    put_keys(sink, &delete.keys);
    sink.flag(delete.wants_previous);
}

fn take_delete(reader: &mut Reader) -> Result<DeleteRange, DecodeError> {
    Ok(DeleteRange { keys: take_keys(reader)?, wants_previous: reader.flag()? })
}

fn put_txn<S: Sink>(sink: &mut S, txn: &Txn) {
    sink.u8(3);
    sink.list(&txn.compares, put_compare);
    for branch in [&txn.then, &txn.otherwise] {
        sink.list(branch, |sink, op| match op {
            Op::Range(range) => put_range(sink, range),
            Op::Put(put) => put_put(sink, put),
            Op::DeleteRange(delete) => put_delete(sink, delete),
            Op::Txn(txn) => put_txn(sink, txn),
        });
    }
}

fn take_txn(reader: &mut Reader, depth: u8) -> Result<Txn, DecodeError> {
    let depth = deeper(depth)?;
    let take_op = |reader: &mut Reader| match reader.u8()? {
        0 => take_range(reader).map(Op::Range),
        1 => take_put(reader).map(Op::Put),
        2 => take_delete(reader).map(Op::DeleteRange),
        3 => take_txn(reader, depth).map(Op::Txn),
        tag => unknown("operation", tag),
    };
    Ok(Txn {
        compares: reader.list(take_compare)?,
        then: reader.list(take_op)?,
        otherwise: reader.list(take_op)?,
    })
}

fn put_compare(sink: &mut impl Sink, compare: &Compare) {
    put_keys(sink, &compare.keys);
    sink.u8(compare.relation as u8);
    match &compare.operand {
        Operand::Version(number) => put_tagged(sink, 0, *number),
        Operand::Create(number) => put_tagged(sink, 1, *number),
        Operand::Mod(number) => put_tagged(sink, 2, *number),
        Operand::Value(value) => {
            sink.u8(3);
            sink.blob(value);
        }
        Operand::Lease(lease) => put_tagged(sink, 4, lease.0),
    }
}

fn take_compare(reader: &mut Reader) -> Result<Compare, DecodeError> {
    let (keys, relation) = (take_keys(reader)?, take_variant(reader, "relation", &RELATIONS)?);
    let operand = match reader.u8()? {
        0 => Operand::Version(take_signed(reader)?),
        1 => Operand::Create(take_signed(reader)?),
        2 => Operand::Mod(take_signed(reader)?),
        3 => Operand::Value(reader.blob()?),
        4 => Operand::Lease(take_lease(reader)?),
        tag => return unknown("operand", tag),
    };
    Ok(Compare { keys, relation, operand })
}

fn put_range(sink: &mut impl Sink, range: &Range) {
    sink.u8(0);
    put_keys(sink, &range.keys);
    sink.option(range.revision.as_ref(), |sink, revision| sink.u64(revision.0));
    sink.u64(range.limit);
    sink.u8(range.sort.target as u8);
    sink.flag(range.sort.is_descending);
    sink.u8(range.returned as u8);
    for bound in [range.modified.min, range.modified.max, range.created.min, range.created.max] {
        sink.u64(bound.cast_unsigned());
    }
}

fn take_range(reader: &mut Reader) -> Result<Range, DecodeError> {
    Ok(Range {
        keys: take_keys(reader)?,
        revision: reader.option(Reader::u64)?.map(Revision),
        limit: reader.u64()?,
        sort: Sort { target: take_variant(reader, "sort target", &TARGETS)?, is_descending: reader.flag()? },
        returned: take_variant(reader, "kind of result", &RETURNED)?,
        modified: RevisionBounds { min: take_signed(reader)?, max: take_signed(reader)? },
        created: RevisionBounds { min: take_signed(reader)?, max: take_signed(reader)? },
    })
}

fn put_keys(sink: &mut impl Sink, keys: &KeyRange) {
    sink.blob(&keys.key);
    sink.blob(&keys.end);
}

fn take_keys(reader: &mut Reader) -> Result<KeyRange, DecodeError> {
    Ok(KeyRange { key: reader.blob()?, end: reader.blob()? })
}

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
    spans.iter().for_each(|(start, end)| keys.insert_span(start.clone(), end.clone()));
    let is_canonical = keys.spans().eq(spans.iter().map(|(start, end)| (start, end)));
    if is_canonical { Ok(keys) } else { unknown("order of key ranges", 0) }
}

fn take_variant<T: Copy>(reader: &mut Reader, what: &'static str, all: &[T]) -> Result<T, DecodeError> {
    let tag = reader.u8()?;
    all.get(usize::from(tag)).copied().ok_or(DecodeError::Unknown { what, tag })
}
