//! Selects the keyspace of a new connection by its name. [`distribkv_base::keyspace`] has the format.

use std::error::Error as _;
use std::io;

use distribkv_base::keyspace::preamble;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tonic::Status;

use crate::identity::Identity;

/// Why a server does not serve a keyspace.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SelectionError {
    #[error("{0}")]
    Refused(String),
    #[error("the server cannot select keyspace {0}: it is no distribKV, needs an upgrade, or is stopping")]
    Unsupported(String),
}

impl SelectionError {
    pub(crate) fn of_status(status: &Status) -> Option<&Self> {
        let mut causes = std::iter::successors(status.source(), |error| (*error).source());
        causes.find_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref())
    }
}

/// Sends the name, and waits until the server accepts it.
pub(crate) async fn select(io: &mut (impl AsyncRead + AsyncWrite + Unpin), name: &str) -> io::Result<()> {
    io.write_all(&preamble(name)).await?;
    io.flush().await?;
    let error = match read_reason(io).await {
        Ok(reason) if reason.is_empty() => return Ok(()),
        Ok(reason) if reason.iter().all(|byte| matches!(byte, b' '..=b'~')) => {
            SelectionError::Refused(String::from_utf8_lossy(&reason).into_owned())
        }
        Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
        Ok(_) | Err(_) => SelectionError::Unsupported(name.into()),
    };
    Err(io::Error::new(io::ErrorKind::NotFound, error))
}

/// Fails if a connection that was meant for `etcd` has reached a created keyspace.
pub(crate) fn refuse_created(server: Option<Identity>) -> io::Result<()> {
    if let Some(Identity { keyspace: Some((_, 1..)), .. }) = server {
        let error = SelectionError::Refused("this endpoint belongs to another keyspace".into());
        return Err(io::Error::new(io::ErrorKind::NotFound, error));
    }
    Ok(())
}

async fn read_reason(io: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut reason = vec![0; io.read_u8().await?.into()];
    io.read_exact(&mut reason).await?;
    Ok(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_an_empty_reason_accepts_the_name() {
        let after = async |answer: &[u8]| {
            select(&mut tokio::io::join(answer, Vec::new()), "a").await.map_err(|error| error.to_string())
        };
        assert_eq!(after(b"\0rest").await, Ok(()));
        assert_eq!(after(b"\x02no").await, Err("no".into()));
        for answer in [&b""[..], b"\x02\0\x01", b"HTTP/1.1 400 Bad Request\r\n"] {
            assert_eq!(after(answer).await, Err(SelectionError::Unsupported("a".into()).to_string()));
        }
    }
}
