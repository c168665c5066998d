//! Tells a stopped server from one that is only silent.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::{TcpStream, lookup_host};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::source::PROBE_TIMEOUT;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    Open,
    /// Its host refuses the connection.
    Closed,
    /// A timeout, or no route or no such name. The server may still run, and reach other hosts.
    Silent,
}

pub struct Probed {
    pub address: String,
    pub sockets: Vec<SocketAddr>,
    pub port: Port,
}

impl Probed {
    pub fn is_loopback(&self) -> bool {
        self.sockets.iter().any(|it| it.ip().is_loopback())
    }

    pub fn is_among(&self, sockets: &[SocketAddr]) -> bool {
        self.sockets.iter().any(|it| sockets.contains(it))
    }
}

pub async fn probe(address: String) -> Probed {
    let sockets = resolve(address.clone()).await;
    let port = timeout(PROBE_TIMEOUT, connect(&sockets)).await.unwrap_or(Port::Silent);
    Probed { address, sockets, port }
}

pub async fn probe_all(addresses: impl IntoIterator<Item = String>) -> Vec<Probed> {
    addresses.into_iter().map(probe).collect::<JoinSet<_>>().join_all().await
}

pub async fn sockets_of(addresses: impl IntoIterator<Item = String>) -> Vec<SocketAddr> {
    addresses.into_iter().map(resolve).collect::<JoinSet<_>>().join_all().await.concat()
}

/// An unspecified address leads to this host.
async fn resolve(address: String) -> Vec<SocketAddr> {
    let Ok(Ok(sockets)) = timeout(PROBE_TIMEOUT, lookup_host(address)).await else { return Vec::new() };
    let local = |it: SocketAddr| SocketAddr::from((Ipv4Addr::LOCALHOST, it.port()));
    sockets.map(|it| if it.ip().is_unspecified() { local(it) } else { it }).collect()
}

async fn connect(sockets: &[SocketAddr]) -> Port {
    let mut errors = Vec::new();
    for socket in sockets {
        match TcpStream::connect(socket).await {
            Ok(_) => return Port::Open,
            Err(error) => errors.push(error.kind()),
        }
    }
    // A name may have several hosts. Other errors show only that this host lacks an address family.
    if errors.contains(&ErrorKind::ConnectionRefused) && !errors.contains(&ErrorKind::HostUnreachable) {
        Port::Closed
    } else {
        Port::Silent
    }
}
