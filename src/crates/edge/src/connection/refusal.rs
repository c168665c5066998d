//! The answers to a client that uses plain text although the node requires TLS, or selects no keyspace.
//!
//! gRPC libraries hide a closed connection or a GOAWAY behind their retries, until the call times out. They
//! do show the status of a call. So each call gets one, and any other request gets a 400.

use std::io;

use distribkv_base::http2::frame::{self, Code, Head, Kind};
use distribkv_base::http2::hpack::decoder::Decoder;
use distribkv_base::http2::hpack::encoder::{Encoder, HeaderField};
use distribkv_base::http2::reader::{Frame, FrameReader};
use distribkv_base::keyspace::with_length;
use distribkv_client::tls::REQUIRED_HEADER;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::protocol::Protocol;
use crate::http2::RequestFields;

const TLS_REQUIRED: &str =
    "this node requires TLS, but the client uses plain text; use https:// and --cacert";
const FAILED_PRECONDITION: &str = "9";

/// The frames that are read before the connection is closed.
const FRAMES_MAX: usize = 256;
/// The initial size of the HPACK table.
const TABLE_BYTES: usize = 4096;

/// Why the connection of a client is refused.
#[derive(Clone, Copy)]
pub(crate) enum Refusal<'a> {
    PlainText,
    /// The text is printable ASCII.
    Selection(&'a str),
}

impl<'a> Refusal<'a> {
    fn text(self) -> &'a str {
        if let Self::Selection(text) = self { text } else { TLS_REQUIRED }
    }

    /// Sends the reason in the client's protocol.
    pub(crate) async fn send(
        self,
        io: &mut (impl AsyncRead + AsyncWrite + Unpin),
        protocol: Protocol,
    ) -> io::Result<()> {
        let (text, length) = (self.text(), self.text().len() + 1);
        match protocol {
            Protocol::Http2 => answer_calls(io, self).await,
            Protocol::Preamble => io.write_all(&with_length(text)).await,
            _ => {
                let head = "HTTP/1.1 400 Bad Request\r\nconnection: close";
                io.write_all(format!("{head}\r\ncontent-length: {length}\r\n\r\n{text}\n").as_bytes()).await
            }
        }
    }
}

/// Fails the calls of an HTTP/2 connection.
async fn answer_calls(
    io: &mut (impl AsyncRead + AsyncWrite + Unpin),
    refusal: Refusal<'_>,
) -> io::Result<()> {
    let (mut out, mut input) = (Vec::new(), vec![0; frame::HEAD_BYTES + frame::PAYLOAD_BYTES_MAX]);
    let mut reader = FrameReader::new(frame::PAYLOAD_BYTES_MAX, frame::PAYLOAD_BYTES_MAX);
    let mut decoder = Decoder::<RequestFields>::new(TABLE_BYTES);
    let mut last_stream = 0;
    frame::write_settings(&[], &mut out);
    // With TLS, the client may wait for this before its preface.
    io.write_all(&std::mem::take(&mut out)).await?;
    io.read_exact(&mut input[..frame::PREFACE.len()]).await?;
    for _ in 0..FRAMES_MAX {
        io.write_all(&std::mem::take(&mut out)).await?;
        let mut head = [0; frame::HEAD_BYTES];
        io.read_exact(&mut head).await?;
        let Some(whole) = input.get_mut(..head.len() + Head::read(&head).len) else { break };
        whole[..head.len()].copy_from_slice(&head);
        io.read_exact(&mut whole[head.len()..]).await?;
        match reader.next(&mut &*whole) {
            Ok(Some(Frame::Settings(_))) => frame::write_settings_ack(&mut out),
            Ok(Some(Frame::Headers(block))) => {
                let Ok(fields) = decoder.decode(&block.bytes) else { break };
                match fields.is_grpc {
                    _ if block.stream <= last_stream => {}
                    Some(true) => write_status(block.stream, refusal, &mut out),
                    _ => write_bad_request(block.stream, &fields, refusal, &mut out),
                }
                last_stream = last_stream.max(block.stream);
            }
            Ok(_) => {}
            Err(_) => break,
        }
    }
    frame::write_go_away(last_stream, Code::NoError, refusal.text().as_bytes(), &mut out);
    io.write_all(&out).await
}

fn write_bad_request(stream: u32, fields: &RequestFields, refusal: Refusal<'_>, out: &mut Vec<u8>) {
    let status = HeaderField { index: 0, name: ":status", value: "400" };
    frame::write_headers(stream, 0, out, |block| Encoder::encode_literal(status, block));
    let body = if fields.web.method == "HEAD" { String::new() } else { format!("{}\n", refusal.text()) };
    Head { len: body.len(), kind: Kind::Data, flags: frame::END_STREAM, stream }.write(out);
    out.extend_from_slice(body.as_bytes());
}

fn write_status(stream: u32, refusal: Refusal<'_>, out: &mut Vec<u8>) {
    let mut block = Vec::new();
    let fields = [
        (":status", "200"),
        ("content-type", "application/grpc"),
        ("grpc-status", FAILED_PRECONDITION),
        ("grpc-message", refusal.text()),
    ];
    let marker = matches!(refusal, Refusal::PlainText).then_some((REQUIRED_HEADER, "1"));
    for (name, value) in fields.into_iter().chain(marker) {
        Encoder::encode_literal(HeaderField { index: 0, name, value }, &mut block);
    }
    let flags = frame::END_HEADERS | frame::END_STREAM;
    Head { len: block.len(), kind: Kind::Headers, flags, stream }.write(out);
    out.extend_from_slice(&block);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn each_call_gets_one_status_up_to_the_limit(calls in 0..300_usize, noise in any::<Vec<u8>>()) {
            let mut input = frame::PREFACE.to_vec();
            frame::write_settings(&[], &mut input);
            for call in 0..calls as u32 {
                let field = HeaderField { index: 0, name: "content-type", value: "application/grpc" };
                frame::write_headers(2 * call + 1, 0, &mut input, |out| Encoder::encode_literal(field, out));
            }
            input.extend(&noise);
            let mut output = Vec::new();
            let mut io = tokio::io::join(&input[..], &mut output);
            let _ = futures_lite::future::block_on(answer_calls(&mut io, Refusal::PlainText));
            let statuses = String::from_utf8_lossy(&output).matches(REQUIRED_HEADER).count();
            prop_assert_eq!(statuses, calls.min(FRAMES_MAX - 1));
        }
    }
}
