//! A request without a session is resent only if its server has declared it as unprocessed.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use distribkv::client::{Clerk, Config, Error, Writes};
use distribkv_base::http2::frame::{self, Code, END_STREAM, HEAD_BYTES, Head, Kind};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::connect;

const MARK: &str = "marked";

/// Writes the last frames of a connection, for the id of a stream.
type Ending = fn(u32, &mut Vec<u8>);

/// Answers with empty messages, except for the first requests that contain the mark.
struct Server {
    ending: Ending,
    endings: usize,
    marked: AtomicUsize,
}

impl Server {
    async fn start(ending: Ending, endings: usize) -> (Arc<Self>, Clerk) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let clerk = connect(&listener.local_addr().expect("it is bound").to_string(), Config::default());
        let server = Arc::new(Self { ending, endings, marked: AtomicUsize::new(0) });
        let accepting = Arc::clone(&server);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&accepting).serve(socket));
            }
        });
        (server, clerk.with_writes(Writes::Unstamped))
    }

    async fn serve(self: Arc<Self>, mut socket: TcpStream) -> io::Result<u64> {
        let (mut preface, mut head, mut out) = ([0; 24], [0; HEAD_BYTES], Vec::new());
        socket.set_nodelay(true)?;
        socket.read_exact(&mut preface).await?;
        frame::write_settings(&[], &mut out);
        loop {
            socket.write_all(&std::mem::take(&mut out)).await?;
            socket.read_exact(&mut head).await?;
            let head = Head::read(&head);
            let mut payload = vec![0; head.len];
            socket.read_exact(&mut payload).await?;
            let is_marked = String::from_utf8_lossy(&payload).contains(MARK);
            if is_marked && self.marked.fetch_add(1, Ordering::Relaxed) < self.endings {
                (self.ending)(head.stream, &mut out);
                socket.write_all(&out).await?;
                socket.shutdown().await?;
                return tokio::io::copy(&mut socket, &mut tokio::io::sink()).await;
            }
            if head.kind == Kind::Data && head.has(END_STREAM) {
                write_answer(head.stream, &mut out);
            }
        }
    }
}

fn write_answer(stream: u32, out: &mut Vec<u8>) {
    const STATUS_200: u8 = 0x88;
    frame::write_headers(stream, 0, out, |block| block.push(STATUS_200));
    Head { len: 5, kind: Kind::Data, flags: 0, stream }.write(out);
    out.extend([0; 5]);
    frame::write_headers(stream, END_STREAM, out, |block| block.extend(b"\x00\x0bgrpc-status\x010"));
}

/// The result of a put, and how often the server has received it.
async fn put(is_native: bool, ending: Ending, endings: usize) -> (Result<(), Error>, usize) {
    let (server, clerk) = Server::start(ending, endings).await;
    let result = match is_native {
        true => clerk.put(MARK, "").await.map(drop),
        false => clerk.keyspace().put(MARK, "").await.map(drop),
    };
    (result, server.marked.load(Ordering::Relaxed))
}

#[tokio::test]
async fn an_unprocessed_request_is_resent() {
    let endings: [Ending; 3] = [
        |stream, out| frame::write_go_away(stream.saturating_sub(2), Code::NoError, b"", out),
        |stream, out| frame::write_go_away(stream.saturating_sub(2), Code::Protocol, b"", out),
        |stream, out| frame::write_reset(stream, Code::Refused, out),
    ];
    for ending in endings {
        assert_eq!(put(true, ending, 3).await, (Ok(()), 4));
        assert_eq!(put(false, ending, 3).await, (Ok(()), 4));
        let (_, clerk) = Server::start(ending, 1).await;
        clerk.health(MARK).await.remove(0).health.expect("a call without retries is resent too");
    }
}

#[tokio::test]
async fn a_request_up_to_the_last_id_has_an_unknown_outcome() {
    let endings: [Ending; 7] = [
        |stream, out| frame::write_go_away(stream, Code::NoError, b"", out),
        |stream, out| frame::write_go_away(stream, Code::Protocol, b"", out),
        |stream, out| frame::write_go_away(stream + 2, Code::Refused, b"", out),
        |stream, out| frame::write_reset(stream, Code::NoError, out),
        |stream, out| frame::write_reset(stream, Code::Cancel, out),
        // The client answers this overflow with a GOAWAY of its own.
        |_, out| frame::write_window_update(0, u32::MAX >> 1, out),
        |_, _| {},
    ];
    for (number, ending) in endings.into_iter().enumerate() {
        for is_native in [true, false] {
            let ended = put(is_native, ending, 1).await;
            assert!(matches!(ended, (Err(Error::CheckOutcome { .. }), 1)), "ending {number}: {ended:?}");
        }
    }
}
