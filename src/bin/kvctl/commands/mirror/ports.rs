//! Tells a stopped server from one that is only silent.

use std::io::ErrorKind;

use tokio::net::{TcpStream, lookup_host};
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

pub async fn probe(address: &str) -> Port {
    let connect = async {
        let mut port = Port::Silent;
        let resolved = lookup_host(address).await.map(Vec::from_iter).unwrap_or_default();
        for socket in resolved {
            match TcpStream::connect(socket).await {
                Ok(_) => return Port::Open,
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => port = Port::Closed,
                Err(_) => {}
            }
        }
        port
    };
    timeout(PROBE_TIMEOUT, connect).await.unwrap_or(Port::Silent)
}
