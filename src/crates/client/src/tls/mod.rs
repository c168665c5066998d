//! TLS 1.2 and 1.3 for nodes and clients, on rustls.
//!
//! ```text
//! files ─ pem ─► credentials ─┬─► node: accepts clients and peers, connects to peers ─┐
//!   ▲ reloaded                └─► client: connects to nodes ──────────────────────────┤
//!                                               stream ◄── handshake (on `workers`) ◄─┘
//! ```
//!
//! Invariants:
//! - A handshake uses the last set of files that was valid as a whole. A node closes the open connections
//!   whose certificates the new files refuse.
//! - Sessions are never resumed, so every connection is verified against the current CAs and the current
//!   time.
//! - Every error names its reason and the local file that is involved.
//! - A node starts no thread for a connection.
//!
//! `verifier` and `trust` decide which certificates are accepted, and webpki verifies them. It cannot verify
//! X.509 version 1 and critical `certificatePolicies`; `fault` has the messages for such forms.
//!
//! Not supported: encrypted keys.

#[cfg(feature = "clap")]
mod args;
#[cfg(any(test, feature = "authority"))]
mod authority;
mod certificate;
mod client;
mod credentials;
mod error;
mod explain;
mod fault;
mod files;
mod handshake;
mod node;
mod node_names;
mod open;
mod pem;
mod protocols;
mod reload;
mod revocation;
mod stream;
mod trust;
mod verifier;
mod workers;

#[cfg(feature = "clap")]
pub use args::TlsArgs;
#[cfg(any(test, feature = "authority"))]
pub use authority::{Authority, Issued, Subject, dropped_host};
pub use client::ClientTls;
pub(crate) use client::Opening;
pub use error::TlsError;
pub use files::Files;
#[doc(hidden)]
pub use handshake::Turn;
pub use node::{Expiry, NodeOptions, NodeTls, PeerPolicy, Remote};
pub use reload::start_reloading;
pub use stream::{Session, Stream};
#[doc(hidden)]
pub use {node::Restrictions, protocols::Protocols};

/// The first bytes of a client's handshake: the type of the record, and the major version.
pub const HANDSHAKE_PREFIX: &[u8] = &[0x16, 3];

/// The fatal alert `unexpected_message`. A node that requires TLS sends it to a peer that uses plain text.
pub const PLAIN_TEXT_ALERT: &[u8] = &[0x15, 3, 3, 0, 2, 2, 10];

/// The metadata key that marks the answer to a gRPC call in plain text, from a node that requires TLS.
pub const REQUIRED_HEADER: &str = "distribkv-tls-required";

#[cfg(test)]
mod tests;
