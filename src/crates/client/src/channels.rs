//! One gRPC channel for each address, created on first use. A busy shard gets another one, because a node
//! serves each connection on one core. So do the waits for keys, because a proxy limits the concurrent calls.
//!
//! A channel connects when the first request is sent, and reconnects by itself, so it is kept until the
//! client is dropped, or has more channels than addresses in use. Its requests pass the client's [`Gate`].
//! Endpoints are `host:port` without a scheme.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use distribkv_base::ids::ShardId;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::{Channel, Endpoint};

use crate::dial::Dialer;
use crate::events::Reachability;
use crate::gate::{Gate, Scope};
use crate::identity::{Home, Origin};
use crate::link::{Link, SilentAt};
use crate::login::{Login, UserChannel};
use crate::routing::TARGETS_MAX;
use crate::security::Security;
use crate::tls_connector::Connector;

/// The idle time after which a connection sends a keepalive ping, and the time limit for its answer.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// The time that a server has to report its identity, in addition to the time for connecting.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(1);

/// The most connections for shards to one address. Further shards share them.
const SHARD_LINKS_MAX: usize = 32;

/// The most waits for keys on one connection. nginx allows 128 concurrent calls, and HAProxy 100.
const LINK_WAITS_MAX: usize = 100;
/// The most connections for waits to one address. Further waits poll.
const WAIT_LINKS_MAX: usize = 1000;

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
    common: Common,
    pub(super) security: Security,
    gate: Arc<Gate>,
    by_address: Mutex<BTreeMap<String, Entry>>,
}

/// What all links of a client share.
struct Common {
    connect_timeout: Duration,
    identify_timeout: Duration,
    home: Arc<Mutex<Home>>,
    silent_at: SilentAt,
}

struct Entry {
    link: Arc<Link>,
    shard_links: Vec<(ShardId, Arc<Link>)>,
    /// Each wait holds a clone of its link's counter.
    wait_links: Vec<(Arc<Link>, Arc<()>)>,
    login: Option<Arc<Login>>,
    /// Whether it is no endpoint, and the client has used it as the address of a member.
    is_advertised: bool,
}

impl Entry {
    fn link_of(&mut self, shard: ShardId) -> &Arc<Link> {
        let at = self.shard_links.iter().position(|(own, _)| *own == shard).unwrap_or(self.shard_links.len());
        if at == SHARD_LINKS_MAX {
            return &self.shard_links[shard.0 as usize % SHARD_LINKS_MAX].1;
        }
        if at == self.shard_links.len() {
            self.shard_links.push((shard, self.link.sibling()));
        }
        &self.shard_links[at].1
    }

    fn new(
        address: &str,
        origin: Origin,
        security: &Security,
        common: &Common,
    ) -> Result<Self, EndpointFault> {
        let dialer = Arc::new(Dialer {
            endpoint: security.endpoint(address)?,
            connector: Connector::new(security, address, common.connect_timeout),
            home: Arc::clone(&common.home),
            round_time: common.identify_timeout,
        });
        Ok(Self {
            link: Link::new(origin, Reachability::new(address), dialer, Arc::clone(&common.silent_at)),
            shard_links: Vec::new(),
            wait_links: Vec::new(),
            login: security.credentials.clone().map(Login::new),
            is_advertised: false,
        })
    }
}

impl Channels {
    /// Starts without connections.
    pub(super) fn new(
        endpoints: &[String],
        connect_timeout: Duration,
        security: Security,
    ) -> Result<Self, EndpointFault> {
        let identify_timeout = connect_timeout.saturating_add(ANSWER_TIME_MAX);
        let common =
            Common { connect_timeout, identify_timeout, home: Arc::default(), silent_at: Arc::default() };
        let mut entries = BTreeMap::new();
        for address in endpoints {
            entries.insert(address.clone(), Entry::new(address, Origin::Configured, &security, &common)?);
        }
        let links = entries.values().map(|entry| Arc::clone(&entry.link)).collect();
        let home = Arc::clone(&common.home);
        let gate = Arc::new(Gate::new(links, home, identify_timeout, security.names_default_keyspace()));
        Ok(Self { common, security, gate, by_address: Mutex::new(entries) })
    }

    /// The channel to a member of the client's cluster. This does not connect.
    pub(super) fn to(&self, address: &str) -> Result<UserChannel, EndpointFault> {
        Ok(self.with_link(address, Scope::Cluster, None)?.0)
    }

    /// The channel to a node that the caller has named. Its cluster matters only at an advertised address.
    pub(super) fn to_named(&self, address: &str) -> Result<UserChannel, EndpointFault> {
        Ok(self.with_link(address, Scope::Any, None)?.0)
    }

    /// A channel and its link. With a shard, that is the link for this shard if its connection is open.
    pub(super) fn with_link(
        &self,
        address: &str,
        scope: Scope,
        shard: Option<ShardId>,
    ) -> Result<(UserChannel, Arc<Link>), EndpointFault> {
        let mut entries = self.by_address.lock().unwrap_or_else(PoisonError::into_inner);
        if !entries.contains_key(address) {
            if entries.len() >= 3 * TARGETS_MAX {
                entries.retain(|_, entry| entry.link.origin == Origin::Configured);
            }
            let entry = Entry::new(address, Origin::Discovered, &self.security, &self.common)?;
            entries.insert(address.to_owned(), entry);
        }
        let entry = entries.get_mut(address).expect("inserted above");
        entry.is_advertised |= scope != Scope::Any && entry.link.origin == Origin::Discovered;
        let scope = if scope == Scope::Any && entry.is_advertised { Scope::Cluster } else { scope };
        let shard = match shard {
            Some(shard) if entry.link_of(shard).is_ready() => Some(shard),
            _ => None,
        };
        let link = Arc::clone(if let Some(shard) = shard { entry.link_of(shard) } else { &entry.link });
        Ok((self.channel(entry, &link, scope, shard), link))
    }

    /// A channel for one wait, its link, and its place on that. `None`: there is no room.
    pub(super) fn for_wait(&self, address: &str) -> Option<(UserChannel, Arc<Link>, Arc<()>)> {
        self.to(address).ok()?;
        let mut entries = self.by_address.lock().unwrap_or_else(PoisonError::into_inner);
        let entry = entries.get_mut(address)?;
        let has_room = |(_, places): &(_, Arc<()>)| Arc::strong_count(places) <= LINK_WAITS_MAX;
        let at = entry.wait_links.iter().position(has_room).unwrap_or(entry.wait_links.len());
        if at == entry.wait_links.len() && at < WAIT_LINKS_MAX {
            entry.wait_links.push((entry.link.sibling(), Arc::default()));
        }
        let (link, place) = entry.wait_links.get(at)?.clone();
        // The links of an earlier peak would keep their connections.
        entry.wait_links.retain(|(_, places)| Arc::strong_count(places) > 1);
        Some((self.channel(entry, &link, Scope::Cluster, None), link, place))
    }

    /// Keeps further waits off a link that has lost one.
    pub(super) fn drop_wait_link(&self, address: &str, link: &Arc<Link>) {
        if let Some(entry) = self.by_address.lock().unwrap_or_else(PoisonError::into_inner).get_mut(address) {
            entry.wait_links.retain(|(other, _)| !Arc::ptr_eq(other, link));
        }
    }

    fn channel(&self, entry: &Entry, link: &Arc<Link>, scope: Scope, shard: Option<ShardId>) -> UserChannel {
        let (gate, link) = (Arc::clone(&self.gate), Arc::clone(link));
        let send = move |mut request: Request<Body>| {
            if let Some(shard) = shard {
                request.headers_mut().insert("distribkv-shard", shard.0.into());
            }
            Arc::clone(&gate).send(Arc::clone(&link), scope, request)
        };
        UserChannel::over(send, entry.login.clone())
    }

    /// How often the client has moved to another cluster.
    pub(super) fn adoptions(&self) -> u64 {
        self.home().adoptions()
    }

    pub(super) fn home(&self) -> MutexGuard<'_, Home> {
        self.gate.home()
    }
}

impl Security {
    /// A channel to `host:port`, for any gRPC client of tonic. It connects at its first request.
    /// It does not log in: wrap it in a [`UserChannel`] for that.
    ///
    /// # Errors
    /// The address is malformed.
    pub fn channel(&self, address: &str, connect_timeout: Duration) -> Result<Channel, EndpointFault> {
        Ok(self.endpoint(address)?.connect_with_connector_lazy(Connector::new(
            self,
            address,
            connect_timeout,
        )))
    }

    /// Like [`Self::channel`], but it never reconnects, so all its requests reach the same server.
    #[doc(hidden)]
    pub fn connection(&self, address: &str, connect_timeout: Duration) -> Result<Channel, EndpointFault> {
        let connector = Connector::new(self, address, connect_timeout).once();
        Ok(self.endpoint(address)?.connect_with_connector_lazy(connector))
    }

    fn endpoint(&self, address: &str) -> Result<Endpoint, EndpointFault> {
        let endpoint = endpoint_of(address)?
            .http2_keep_alive_interval(KEEP_ALIVE)
            .keep_alive_timeout(KEEP_ALIVE)
            // Without pings, a firewall may drop an idle connection, and the next call would time out.
            .keep_alive_while_idle(true);
        let scheme = if self.has_tls() { "https" } else { "http" };
        // With `https` in the endpoint itself, tonic would add its own TLS if a program enables that feature.
        let origin = format!("{scheme}://{address}").parse().expect("valid with the scheme http");
        Ok(endpoint.origin(origin))
    }
}

/// Checks the syntax of `host:port`. No name is resolved.
fn endpoint_of(address: &str) -> Result<Endpoint, EndpointFault> {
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
