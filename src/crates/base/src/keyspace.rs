//! The names of etcd keyspaces, and the preamble with which a connection selects one.
//!
//! ```text
//! client   "DKVKEYS1" | length u8 | name     ──►
//!                                            ◄── length u8 | reason of a refusal; empty: HTTP/2 follows
//! ```
//!
//! With TLS the preamble is the first encrypted data, and the client offers no ALPN protocol. A server that
//! does not know the preamble closes the connection, so a selection never falls back.

/// The keyspace that every cluster has.
pub const DEFAULT_NAME: &str = "etcd";
/// The first bytes of a preamble.
pub const PREAMBLE_MAGIC: &[u8; 8] = b"DKVKEYS1";
/// The longest name, which is that of a label in DNS.
pub const NAME_BYTES_MAX: usize = 63;
/// The rule of [`is_name`], for messages.
pub const NAME_RULE: &str =
    "a name has 1 to 63 lowercase letters, digits and hyphens, and no hyphen at either end";

/// Whether a text is a label of a host name, in lowercase.
#[must_use]
pub fn is_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && !text.starts_with('-')
        && !text.ends_with('-')
}

/// Whether a name belongs to a group that every cluster has.
#[must_use]
pub fn is_reserved(name: &str) -> bool {
    matches!(name, DEFAULT_NAME | "native" | "system")
}

/// The preamble that selects a keyspace.
#[must_use]
pub fn preamble(name: &str) -> Vec<u8> {
    [PREAMBLE_MAGIC, &with_length(name)[..]].concat()
}

/// Up to 255 bytes of a text, after their number.
#[must_use]
pub fn with_length(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.len()).unwrap_or(u8::MAX);
    [&[length], &text.as_bytes()[..length.into()]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_a_label_of_a_host_name() {
        for name in ["a", "7", "team-7", &"x".repeat(63)] {
            assert!(is_name(name), "{name}");
        }
        for name in ["", "-a", "a-", "A", "a.b", "a_b", "a b", "ä", &"x".repeat(64)] {
            assert!(!is_name(name), "{name}");
        }
        assert_eq!(preamble("ab"), b"DKVKEYS1\x02ab");
    }
}
