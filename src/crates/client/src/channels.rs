//! One gRPC channel for each address, created on first use.
//!
//! A channel connects when the first request is sent, and reconnects by itself, so it is kept until the
//! client is dropped, or has more channels than addresses in use. Endpoints are `host:port` without a scheme.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};

use crate::login::UserChannel;
use crate::routing::TARGETS_MAX;
use crate::security::Security;
use crate::tls_connector::Connector;

/// The idle time after which a connection sends a keepalive ping, and the time limit for its answer.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Why endpoints cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointFault {
    /// No endpoint was given.
    #[error("no endpoint is given; name at least one as host:port")]
    None,
    /// More than [`TARGETS_MAX`] endpoints were given.
    #[error("{count} endpoints are too many; name a few of the nodes")]
    TooMany {
        /// The number of endpoints.
        count: usize,
    },
    /// An endpoint is not `host:port`.
    #[error("{endpoint:?} is not an endpoint; write host:port, as in localhost:10001")]
    Malformed {
        /// The endpoint as given.
        endpoint: String,
    },
}

/// The channels of a client.
pub(super) struct Channels {
    connect_timeout: Duration,
    pub(super) security: Security,
    by_address: Mutex<BTreeMap<String, UserChannel>>,
}

impl Channels {
    /// Starts without channels.
    pub(super) fn new(connect_timeout: Duration, security: Security) -> Self {
        Self { connect_timeout, security, by_address: Mutex::default() }
    }

    /// The channel to an address. This does not connect.
    pub(super) fn to(&self, address: &str) -> Result<UserChannel, EndpointFault> {
        let mut channels = self.by_address.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }
        let channel = self.security.channel(address, self.connect_timeout)?;
        let channel = UserChannel::new(channel, self.security.credentials.clone());
        if channels.len() >= 2 * TARGETS_MAX {
            channels.clear();
        }
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }
}

impl Security {
    /// A channel to `host:port`, for any gRPC client of tonic. It connects at its first request.
    /// It does not log in: wrap it in a [`UserChannel`] for that.
    ///
    /// # Errors
    /// The address is malformed.
    pub fn channel(&self, address: &str, connect_timeout: Duration) -> Result<Channel, EndpointFault> {
        let endpoint = endpoint_of(address)?
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            // Without pings, a firewall may drop an idle connection, and the next call would time out.
            .keep_alive_while_idle(true);
        if !self.has_tls() && self.keyspace().is_none() {
            return Ok(endpoint.connect_timeout(connect_timeout).tcp_nodelay(true).connect_lazy());
        }
        let scheme = if self.has_tls() { "https" } else { "http" };
        // With `https` in the endpoint itself, tonic would add its own TLS if a program enables that feature.
        let origin = format!("{scheme}://{address}").parse().expect("valid with the scheme http");
        let connector =
            Connector { security: self.clone(), address: address.to_owned(), timeout: connect_timeout };
        Ok(endpoint.origin(origin).connect_with_connector_lazy(connector))
    }
}

/// Checks the syntax of `host:port`. No name is resolved.
pub(super) fn endpoint_of(address: &str) -> Result<Endpoint, EndpointFault> {
    let malformed = || EndpointFault::Malformed { endpoint: address.to_owned() };
    let (host, port) = address.rsplit_once(':').ok_or_else(malformed)?;
    let forbidden = |c: char| c.is_whitespace() || c.is_control() || "/@?#".contains(c);
    // An IPv6 address needs brackets, so that the last colon is before the port.
    let bare_v6 = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
    let bad_port = port.parse::<u16>().map_or(true, |port| port == 0);
    if host.is_empty() || bare_v6 || bad_port || address.contains(forbidden) {
        return Err(malformed());
    }
    Endpoint::from_shared(format!("http://{address}")).map_err(|_| malformed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_host_and_port() {
        for good in ["localhost:10001", "10.0.0.1:1", "[::1]:65535", "a-b.example:80"] {
            assert!(endpoint_of(good).is_ok(), "{good}");
        }
        let bad = ["", "localhost", ":1", "localhost:", "localhost:0", "localhost:70000", "::1:80"];
        for bad in bad.into_iter().chain(["http://localhost:1", "a b:1", "u@h:1", "h:1/x", "h/x:1", "h:+"]) {
            assert!(endpoint_of(bad).is_err(), "{bad}");
        }
    }
}
