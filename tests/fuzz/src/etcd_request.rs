//! The fuzz target for the requests of the etcd API. An input is one protobuf message.

use bytes::Bytes;
use distribkv_edge::{KvRequest, etcd_request_of};
use distribkv_state::mvcc::{Command, Limits};

/// Decodes the input as a message of each method. Every replica must be able to decode an accepted command
/// from the log, or it would stop.
pub fn run(data: &[u8]) {
    for method in ["Range", "Put", "DeleteRange", "Txn"] {
        if let Ok(KvRequest::Change(command)) = etcd_request_of(method, Bytes::copy_from_slice(data)) {
            let limits = Limits { writable: Some(<_>::default()), ..Limits::default() };
            for command in [command.clone().with_limits(limits), command] {
                let mut entry = Vec::new();
                command.encode(&mut entry);
                assert_eq!(entry.len(), command.encoded_len());
                assert_eq!(Command::decode(entry.into()).expect("an accepted command"), command);
            }
        }
    }
}
