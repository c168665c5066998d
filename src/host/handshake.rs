//! The first bytes of a connection between two nodes.
//!
//! ```text
//! link                 "DKVLINK1" | hello 64 B                       ──►
//! link, if activated   "DKVLINK2" | hello 64 B | to u32 | catalog    ──►
//!                                                                    ◄── "DKVI" | introduction 24 B
//!                      introduction 24 B                             ──►
//!                                                                    ◄── verdict 68 B [ catalog ]
//! invitation           "DKVJOIN1"                                    ──►
//!                                                                    ◄── invitation
//! move                 "DKVMOVE1" | hello 64 B | address              ──►
//! catalog, invitation  length u32 | JSON
//! address              length u32 | host:port
//! ```
//!
//! A catalog follows the verdict only for the reason "members". Only a node that is refused for its version
//! gets no introduction, and sends none.

use std::io;
use std::sync::Arc;

use distribkv_base::ids::{CoreId, NodeId};
use distribkv_client::tls::{PLAIN_TEXT_ALERT, TlsError};
use distribkv_cluster::admission::{
    Greeting, HELLO_BYTES, Hello, Introduction, Invitation, Refusal, Rejection, VERDICT_BYTES, Verdict,
};
use distribkv_cluster::members::{CATALOG_BYTES_MAX, Catalog, address_of};
use distribkv_edge::connection::transport::TcpIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::host::frame::MAGIC;

const MAGIC_WITH_GREETING: [u8; 8] = *b"DKVLINK2";
const MAGIC_OF_JOINER: [u8; 8] = *b"DKVJOIN1";
const MAGIC_OF_MOVE: [u8; 8] = *b"DKVMOVE1";
/// No verdict starts with it.
const MAGIC_OF_INTRODUCTION: [u8; 4] = *b"DKVI";

/// The size of the largest JSON text.
const TEXT_BYTES_MAX: usize = 2 * CATALOG_BYTES_MAX;

/// What a connection asks for.
pub(super) enum Opening {
    Link(Hello, Option<Greeting>),
    Invitation,
    /// The sender runs at this address.
    Move(Hello, String),
}

/// The core that opens a link, if the first bytes of a connection name one. They remain unread.
pub(super) async fn peek_core(stream: &mut TcpIo) -> Option<CoreId> {
    let mut known = 0;
    loop {
        let bytes = stream.peek(known).await.ok().filter(|bytes| bytes.len() > known)?;
        if let Some((magic, rest)) = bytes.split_first_chunk() {
            if ![MAGIC, MAGIC_WITH_GREETING].contains(magic) {
                return None;
            }
            if let Some(hello) = rest.first_chunk() {
                return Some(Hello::decode(hello).core);
            }
        }
        known = bytes.len();
    }
}

impl Opening {
    pub(super) async fn send(&self, stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let bytes = match self {
            Self::Link(hello, None) => [&MAGIC[..], &hello.encode()].concat(),
            Self::Link(hello, Some(Greeting { to, catalog })) => {
                let (to, catalog) = (to.0.to_le_bytes(), with_length(&catalog.encode()));
                [&MAGIC_WITH_GREETING[..], &hello.encode(), &to, &catalog].concat()
            }
            Self::Invitation => MAGIC_OF_JOINER.to_vec(),
            Self::Move(hello, address) => {
                [&MAGIC_OF_MOVE[..], &hello.encode(), &with_length(address.as_bytes())].concat()
            }
        };
        send(stream, &bytes).await
    }

    pub(super) async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let magic = receive(stream).await?;
        match magic {
            MAGIC | MAGIC_WITH_GREETING | MAGIC_OF_MOVE => {}
            MAGIC_OF_JOINER => return Ok(Self::Invitation),
            _ => return Err(invalid("the connection starts neither as HTTP/2 nor as a link")),
        }
        let hello = Hello::decode(&receive::<HELLO_BYTES>(stream).await?);
        if magic == MAGIC {
            return Ok(Self::Link(hello, None));
        }
        if magic == MAGIC_OF_MOVE {
            let address = str::from_utf8(&receive_text(stream).await?).ok().and_then(address_of);
            return Ok(Self::Move(
                hello,
                address.ok_or_else(|| invalid("the peer sent an invalid address"))?,
            ));
        }
        let to = NodeId(u32::from_le_bytes(receive(stream).await?));
        Ok(Self::Link(hello, Some(Greeting { to, catalog: receive_catalog(stream).await? })))
    }
}

pub(super) async fn send_verdict(
    stream: &mut (impl AsyncWrite + Unpin),
    verdict: Verdict,
    catalog: &Catalog,
) -> io::Result<()> {
    let catalog = if has_catalog(&verdict) { with_length(&catalog.encode()) } else { Vec::new() };
    send(stream, &[&verdict.encode()[..], &catalog].concat()).await
}

/// Exchanges introductions with the sender of a hello, unless its version is refused.
pub(super) async fn introduce(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    hello: &Hello,
    own: Introduction,
) -> io::Result<Option<Introduction>> {
    if !hello.is_supported() {
        return Ok(None);
    }
    send(stream, &[&MAGIC_OF_INTRODUCTION[..], &own.encode()].concat()).await?;
    receive_introduction(stream).await.map(Some)
}

async fn receive_introduction(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Introduction> {
    Introduction::decode(&receive::<{ Introduction::BYTES }>(stream).await?)
        .ok_or_else(|| invalid("the peer sent an invalid introduction"))
}

/// The answer to the opening of a link.
pub(super) struct Answer {
    /// `None`: one of the nodes refuses the version of the other.
    pub(super) sender: Option<Introduction>,
    pub(super) verdict: Verdict,
    pub(super) catalog: Option<Arc<Catalog>>,
}

/// Waits for the verdict, and answers an introduction before it with `own`.
pub(super) async fn receive_answer(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    own: Introduction,
) -> io::Result<Answer> {
    let mut start = receive(stream).await?;
    let mut sender = None;
    if start == MAGIC_OF_INTRODUCTION {
        sender = Some(receive_introduction(stream).await?);
        send(stream, &own.encode()).await?;
        start = receive(stream).await?;
    }
    let verdict = Verdict::decode(&receive::<VERDICT_BYTES>(&mut start.chain(&mut *stream)).await?);
    let verdict = verdict.ok_or_else(|| invalid("the peer sent an invalid verdict"))?;
    let catalog = if has_catalog(&verdict) { Some(receive_catalog(stream).await?) } else { None };
    Ok(Answer { sender, verdict, catalog })
}

fn has_catalog(verdict: &Verdict) -> bool {
    matches!(verdict, Verdict::Rejected(Refusal { rejection: Rejection::Members { .. }, .. }))
}

pub(super) async fn send_invitation(
    stream: &mut (impl AsyncWrite + Unpin),
    invitation: &Invitation,
) -> io::Result<()> {
    send(stream, &with_length(&invitation.encode())).await
}

/// Asks the node at the other end for the description of its cluster.
pub(super) async fn ask_invitation(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> io::Result<Invitation> {
    Opening::Invitation.send(stream).await?;
    Invitation::decode(&receive_text(stream).await?)
        .ok_or_else(|| invalid("the answer has an unknown format"))
}

async fn receive_catalog(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Arc<Catalog>> {
    let catalog = Catalog::decode(&receive_text(stream).await?);
    Ok(Arc::new(catalog.ok_or_else(|| invalid("the peer's list of members has an unknown format"))?))
}

async fn receive_text(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length: [u8; 4] = receive(stream).await?;
    if PLAIN_TEXT_ALERT.starts_with(&length) || length.starts_with(PLAIN_TEXT_ALERT) {
        return Err(requires_tls());
    }
    let (length, mut text) = (u32::from_le_bytes(length), Vec::new());
    if length as usize > TEXT_BYTES_MAX {
        return Err(invalid("the peer does not speak the protocol of distribKV's nodes"));
    }
    stream.take(length.into()).read_to_end(&mut text).await?;
    if text.len() == length as usize { Ok(text) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

async fn receive<const N: usize>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    match stream.read_exact(&mut bytes).await {
        Ok(_) => Ok(bytes),
        Err(_) if bytes.starts_with(PLAIN_TEXT_ALERT) => Err(requires_tls()),
        Err(error) => Err(error),
    }
}

fn requires_tls() -> io::Error {
    TlsError::new("the peer requires TLS, but this node has no --peer-cert-file").into()
}

fn with_length(text: &[u8]) -> Vec<u8> {
    let length = u32::try_from(text.len()).expect("a catalog is far smaller than 4 GiB");
    [&length.to_le_bytes(), text].concat()
}

pub(super) async fn send(stream: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}

pub(super) fn invalid(text: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text.to_owned())
}
