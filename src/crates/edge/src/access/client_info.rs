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
    pub origin: Origin,
}

/// What a connection proves about its client. The listener decides, and never the client's address, because a
/// proxy on the node's host would hide that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Origin {
    /// Only this host reaches the listener.
    #[default]
    Local,
    /// The client has a verified certificate, or the operator has opened the listener to everyone.
    Trusted,
    /// Any other client. It needs a login, even while access control is off.
    Stranger,
}
