//! Recognizes the protocol of a connection by its first bytes. With TLS, it is applied a second time, to the
//! decrypted bytes.

use distribkv_base::keyspace::PREAMBLE_MAGIC;
use distribkv_client::tls::HANDSHAKE_PREFIX;

use crate::scope::port::Role;

/// The protocol of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// gRPC, and everything of `Http1`.
    Http2,
    /// The name of a keyspace, and then gRPC.
    Preamble,
    /// A TLS handshake, of a client or a peer.
    Tls,
    /// Metrics, probes and the status page.
    Http1,
    /// A link of another node, or an unknown protocol. The links check the bytes.
    Other,
}

impl Protocol {
    pub(super) fn is_served_by(self, role: Role) -> bool {
        match self {
            Self::Preamble => role.serves_grpc(),
            Self::Http1 | Self::Http2 => role != Role::Peers,
            Self::Other => role.serves_links(),
            Self::Tls => true,
        }
    }
}

/// The first bytes of each protocol. None is a prefix of another.
const PREFIXES: &[(&[u8], Protocol)] = &[
    (b"PRI * HTTP/2.0", Protocol::Http2),
    (PREAMBLE_MAGIC, Protocol::Preamble),
    (HANDSHAKE_PREFIX, Protocol::Tls),
    (b"GET ", Protocol::Http1),
    (b"HEAD ", Protocol::Http1),
    (b"POST ", Protocol::Http1),
    (b"PUT ", Protocol::Http1),
    (b"DELETE ", Protocol::Http1),
    (b"OPTIONS ", Protocol::Http1),
    (b"PATCH ", Protocol::Http1),
    (b"CONNECT ", Protocol::Http1),
    (b"TRACE ", Protocol::Http1),
];

/// The protocol that starts with these bytes. `None`: more bytes are needed.
pub(crate) fn classify(received: &[u8]) -> Option<Protocol> {
    if let Some((_, protocol)) = PREFIXES.iter().find(|(prefix, _)| received.starts_with(prefix)) {
        return Some(*protocol);
    }
    let is_incomplete = PREFIXES.iter().any(|(prefix, _)| prefix.starts_with(received));
    (!is_incomplete).then_some(Protocol::Other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_protocol_is_known_once_its_prefix_is_complete_or_ruled_out() {
        for (prefix, protocol) in PREFIXES {
            for length in 0..prefix.len() {
                assert_eq!(classify(&prefix[..length]), None);
                assert_eq!(classify(&[&prefix[..length], &[0xff]].concat()), Some(Protocol::Other));
            }
            assert_eq!(classify(prefix), Some(*protocol));
            assert_eq!(classify(&[prefix, &b"more"[..]].concat()), Some(*protocol));
        }
    }
}
