//! Opens connections, with the TLS and the keyspace of a run.

use std::io;

use distribkv_client::Security;
use distribkv_client::tls::Stream;
use tokio::net::TcpStream;

/// An open connection.
pub type Socket = Stream<TcpStream>;

/// Connects to `host:port`.
pub async fn connect(address: &str, security: &Security) -> io::Result<Socket> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    security.negotiate(stream, address).await
}
