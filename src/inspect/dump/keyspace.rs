//! The facts about commands and table entries of the etcd keyspace.

use bytes::Bytes;
use distribkv_state::engine::table::EntryRef;
use distribkv_state::mvcc::{self, Command, Described, LeaseId};

use super::{Fact, value_fact};

/// Describes an entry of a table. Its `kind` tells current keys from history, changes and leases.
pub(super) fn key_fact(entry: &EntryRef<'_>, values: bool) -> Fact {
    let Some(Described { kind, kv, at }) = mvcc::describe(entry) else {
        return super::key_fact(entry, values).text("kind", "unknown");
    };
    let mut fact = Fact::of("key").text("kind", kind).bytes("key", &kv.key);
    if let Some(at) = at {
        fact = fact.number("revision", at.revision.0).number("sub", at.sub);
    }
    let fact = fact.number("create_revision", kv.create_revision.0).number("mod_revision", kv.mod_revision.0);
    value_fact(with_lease(fact.number("version", kv.version), kv.lease), &kv.value, values)
}

/// Adds the command of an entry.
pub(super) fn command_fact(fact: Fact, data: &[u8], values: bool) -> Fact {
    let named = |name| fact.text("command", name);
    match Command::decode(Bytes::copy_from_slice(data)).map(Command::into_inner) {
        Ok(Command::Limited(_)) => unreachable!("limits are not nested"),
        Err(error) => named("unknown").text("error", error),
        Ok(Command::Put(put)) => {
            let fact = with_lease(named("put").bytes("key", &put.key), put.lease.unwrap_or(LeaseId::NONE));
            match put.value {
                Some(value) => value_fact(fact, &value, values),
                None => fact,
            }
        }
        Ok(Command::DeleteRange(delete)) => {
            named("delete-range").bytes("key", &delete.keys.key).bytes("end", &delete.keys.end)
        }
        Ok(Command::Txn(txn)) => named("txn")
            .number("conditions", txn.compares.len() as u64)
            .number("then", txn.then.len() as u64)
            .number("otherwise", txn.otherwise.len() as u64),
        Ok(Command::Grant { lease, ttl }) => with_lease(named("grant"), lease).number("ttl_s", ttl),
        Ok(Command::Revoke { lease }) => with_lease(named("revoke"), lease),
        Ok(Command::Compact { revision }) => named("compact").number("revision", revision.0),
        Ok(Command::Import(import)) => named("import")
            .number("revision", import.revision.0)
            .number("keys", import.keys.len() as u64)
            .number("leases", import.leases.len() as u64),
        Ok(Command::Close) => named("close"),
        Ok(Command::Mirror(command)) => {
            named("mirror").hex("source", command.source).number("epoch", command.epoch)
        }
        Ok(Command::Advance { revision }) => named("advance").number("revision", revision.0),
        Ok(Command::Alarm { alarm, is_raised }) => {
            named("alarm").hex("member", alarm.member).text("raised", is_raised)
        }
    }
}

fn with_lease(fact: Fact, lease: LeaseId) -> Fact {
    if lease == LeaseId::NONE { fact } else { fact.text("lease", format_args!("{lease:016x}")) }
}
