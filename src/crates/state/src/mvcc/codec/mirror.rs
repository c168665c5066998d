//! The encoding of the commands, the record and the status of a mirror.
//!
//! ```text
//! command  source: u64 │ epoch: u64 │ token: u64 │ step
//! step     0 begin: base: u64 │ address: blob │ complete: u64   1 load: list of version   2 follow: address
//!          3 replay: list of version │ leases │ written: u64   4 leases   5 compact: revision: u64
//!          6 report: revision: u64 │ complete: u64   7 users: revision: u64 │ list of blob   8 fence
//!          9 seal: revision: u64 │ digest: u64   10 promote: skipped: u64   11 close: address   12 reopen
//! leases   list of (lease: i64 │ ttl: u64)
//! record   stage: u8 │ epoch, token, source, base, loads, source's revision, written, complete, users: u64 │
//!          address: blob │ operators: list of blob
//! status   format: u8 │ record │ revision, compacted, keys, number of leases: u64 │ leases
//! ```

use bytes::Bytes;
use distribkv_base::codec::{DecodeError, Reader, Sink};
use distribkv_base::ids::Revision;

use super::outcome::{put_version, take_version};
use super::parts::{FORMAT, decode, take_lease, unknown};
use crate::mvcc::key_value::LeaseId;
use crate::mvcc::mirror::{Mirror, MirrorCommand, MirrorStatus, Stage, Step};

pub(super) fn put_mirror_command(sink: &mut impl Sink, command: &MirrorCommand) {
    put_numbers(sink, &[command.source, command.epoch, command.token]);
    match &command.step {
        Step::Begin { base, address, complete_ms } => {
            put_step(sink, 0, &[base.0]);
            sink.blob(address.as_bytes());
            sink.u64(*complete_ms);
        }
        Step::Load(keys) => {
            sink.u8(1);
            sink.list(keys, put_version);
        }
        Step::Follow { address } => {
            sink.u8(2);
            sink.blob(address.as_bytes());
        }
        Step::Replay { changes, leases, written_ms } => {
            sink.u8(3);
            sink.list(changes, put_version);
            put_leases(sink, leases);
            sink.u64(*written_ms);
        }
        Step::Leases(leases) => {
            sink.u8(4);
            put_leases(sink, leases);
        }
        Step::Compact(revision) => put_step(sink, 5, &[revision.0]),
        Step::Report { source_revision, complete_ms } => {
            put_step(sink, 6, &[source_revision.0, *complete_ms])
        }
        Step::Users { revision, operators } => {
            put_step(sink, 7, &[*revision]);
            sink.list(operators, |sink, name| sink.blob(name.as_bytes()));
        }
        Step::Fence => sink.u8(8),
        Step::Seal { revision, lease_digest } => put_step(sink, 9, &[revision.0, *lease_digest]),
        Step::Promote { skipped } => put_step(sink, 10, &[*skipped]),
        Step::Close { address } => {
            sink.u8(11);
            sink.blob(address.as_bytes());
        }
        Step::Reopen => sink.u8(12),
    }
}

pub(super) fn take_mirror_command(reader: &mut Reader) -> Result<MirrorCommand, DecodeError> {
    let (source, epoch, token) = (reader.u64()?, reader.u64()?, reader.u64()?);
    let step = match reader.u8()? {
        0 => Step::Begin {
            base: Revision(reader.u64()?),
            address: take_text(reader)?,
            complete_ms: reader.u64()?,
        },
        1 => Step::Load(reader.list(take_version)?),
        2 => Step::Follow { address: take_text(reader)? },
        3 => Step::Replay {
            changes: reader.list(take_version)?,
            leases: take_leases(reader)?,
            written_ms: reader.u64()?,
        },
        4 => Step::Leases(take_leases(reader)?),
        5 => Step::Compact(Revision(reader.u64()?)),
        6 => Step::Report { source_revision: Revision(reader.u64()?), complete_ms: reader.u64()? },
        7 => Step::Users { revision: reader.u64()?, operators: reader.list(take_text)? },
        8 => Step::Fence,
        9 => Step::Seal { revision: Revision(reader.u64()?), lease_digest: reader.u64()? },
        10 => Step::Promote { skipped: reader.u64()? },
        11 => Step::Close { address: take_text(reader)? },
        12 => Step::Reopen,
        tag => return unknown("step of a mirror", tag),
    };
    Ok(MirrorCommand { source, epoch, token, step })
}

impl Mirror {
    pub(in crate::mvcc) fn encode(&self, out: &mut Vec<u8>) {
        out.u8(self.stage as u8);
        put_numbers(out, &[self.epoch, self.token, self.source, self.base.0, self.loads]);
        put_numbers(out, &[self.source_revision.0, self.written_ms, self.complete_ms, self.users_revision]);
        out.blob(self.address.as_bytes());
        out.list(&self.operators, |out, name| out.blob(name.as_bytes()));
    }

    pub(in crate::mvcc) fn decode(reader: &mut Reader) -> Result<Self, DecodeError> {
        let tag = reader.u8()?;
        let Some(&stage) = Stage::ALL.get(usize::from(tag)) else { return unknown("stage of a mirror", tag) };
        Ok(Self {
            stage,
            epoch: reader.u64()?,
            token: reader.u64()?,
            source: reader.u64()?,
            base: Revision(reader.u64()?),
            loads: reader.u64()?,
            source_revision: Revision(reader.u64()?),
            written_ms: reader.u64()?,
            complete_ms: reader.u64()?,
            users_revision: reader.u64()?,
            address: take_text(reader)?,
            operators: reader.list(take_text)?,
        })
    }
}

impl MirrorStatus {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT];
        self.mirror.encode(&mut out);
        put_numbers(&mut out, &[self.revision.0, self.compacted.0, self.keys, self.lease_count]);
        put_leases(&mut out, &self.leases);
        out
    }

    /// Decodes a status, which must fill `bytes`.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        decode(bytes, |reader| {
            Ok(Self {
                mirror: Mirror::decode(reader)?,
                revision: Revision(reader.u64()?),
                compacted: Revision(reader.u64()?),
                keys: reader.u64()?,
                lease_count: reader.u64()?,
                leases: take_leases(reader)?,
            })
        })
    }
}

fn put_step(sink: &mut impl Sink, tag: u8, numbers: &[u64]) {
    sink.u8(tag);
    put_numbers(sink, numbers);
}

fn put_numbers(sink: &mut impl Sink, numbers: &[u64]) {
    for number in numbers {
        sink.u64(*number);
    }
}

pub(super) fn put_leases(sink: &mut impl Sink, leases: &[(LeaseId, u64)]) {
    sink.list(leases, |sink, (lease, ttl)| put_numbers(sink, &[lease.0.cast_unsigned(), *ttl]));
}

pub(super) fn take_leases(reader: &mut Reader) -> Result<Vec<(LeaseId, u64)>, DecodeError> {
    reader.list(|reader| Ok((take_lease(reader)?, reader.u64()?)))
}

fn take_text(reader: &mut Reader) -> Result<String, DecodeError> {
    String::from_utf8(reader.blob()?.into()).or_else(|_| unknown("text", 0))
}
