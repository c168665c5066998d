//! Opens connections, with or without TLS.

use std::io;

use distribkv_client::tls::{ClientTls, Stream};
use tokio::net::TcpStream;

/// An open connection.
pub type Socket = Stream<TcpStream>;

/// Connects to `host:port`.
pub async fn connect(address: &str, tls: Option<&ClientTls>) -> io::Result<Socket> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    match tls {
        Some(tls) => tls.connect(stream, address).await,
        None => Ok(Stream::plain(stream)),
    }
}
