//! The facts about a client that its connection provides, before any request.

use std::net::IpAddr;
use std::rc::Rc;

/// The client of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInfo {
    /// The remote address. `None` for a pipe in memory.
    pub address: Option<IpAddr>,
    /// The common name of the client's certificate. It is set only if the certificate was verified and
    /// `--client-cert-auth` is on.
    pub common_name: Option<Rc<str>>,
    /// Whether the connection is encrypted.
    pub is_tls: bool,
}
