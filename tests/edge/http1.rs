//! HTTP/1 connections: keep-alive, HEAD, malformed requests and limits.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use distribkv_edge::EdgeLimits;

use crate::h2_client::WAIT_MAX;
use crate::raw::assert_serves;
use crate::support::TestEdge;

const VERSION: &str = "GET /version HTTP/1.1\r\nHost: a\r\n\r\n";

fn send(edge: &TestEdge, text: &str) -> TcpStream {
    let mut socket = TcpStream::connect(edge.address).expect("the edge listens");
    socket.set_read_timeout(Some(WAIT_MAX)).expect("the timeout is not zero");
    socket.write_all(text.as_bytes()).expect("the connection is open");
    socket
}

/// Everything that the edge sends until it closes the connection.
fn rest(mut socket: &TcpStream) -> String {
    let mut text = String::new();
    socket.read_to_string(&mut text).expect("the edge closes the connection");
    text
}

fn codes(responses: &str) -> Vec<&str> {
    responses.split("HTTP/1.1 ").skip(1).map(|response| &response[..3]).collect()
}

#[test]
fn pipelined_requests_are_answered_in_order_and_head_has_no_body() {
    let edge = TestEdge::start();
    let others = "HEAD /version HTTP/1.1\r\n\r\nDELETE / HTTP/1.1\r\n\r\nGET /livezz HTTP/1.0\r\n\r\n";
    let text = rest(&send(&edge, &format!("{VERSION}{others}{VERSION}")));
    assert_eq!(codes(&text), ["200", "200", "405", "404"], "HTTP/1.0 ends the connection");
    let responses: Vec<_> = text.split("HTTP/1.1 ").skip(1).collect();
    let body = responses[0].strip_prefix(responses[1]).expect("HEAD has the same fields as GET");
    assert!(responses[1].contains(&format!("Content-Length: {}\r\n", body.len())), "{text}");
    assert!(body.starts_with(r#"{"etcdserver":"3."#) && responses[2].contains("Allow: GET, HEAD"), "{text}");
}

#[test]
fn bad_requests_get_their_status_and_end_the_connection() {
    let edge = TestEdge::start();
    for (head, code) in [
        ("GET / HTTP/7\r\n".to_owned(), "400"),
        ("GET / HTTP/1.1\r\nno colon\r\n".to_owned(), "400"),
        (format!("GET /{} HTTP/1.1\r\n", "a".repeat(20_000)), "431"),
        (format!("GET / HTTP/1.1\r\n{}", "a: b\r\n".repeat(101)), "431"),
        // A body is never taken for the next request.
        (format!("POST /metrics HTTP/1.1\r\nContent-Length: {}\r\n", VERSION.len()), "405"),
        ("GET /version HTTP/1.1\r\nTransfer-Encoding: chunked\r\n".to_owned(), "200"),
    ] {
        assert_eq!(codes(&rest(&send(&edge, &format!("{head}\r\n{VERSION}")))), [code], "{head:.60}");
    }
}

#[test]
fn slow_and_idle_clients_are_disconnected() {
    let short = Duration::from_millis(100);
    let edge = TestEdge::start_with(EdgeLimits {
        http_timeout: short,
        http_idle_timeout: short,
        ..EdgeLimits::DEFAULT
    });
    assert_eq!(codes(&rest(&send(&edge, "GET / HTTP/1.1\r\nHost"))), ["408"]);
    assert_eq!(codes(&rest(&send(&edge, VERSION))), ["200"]);
}

#[test]
fn http_connections_have_their_own_limit() {
    let limits = EdgeLimits { http_connections_max: 2, connections_max: 1, ..EdgeLimits::DEFAULT };
    let edge = TestEdge::start_with(EdgeLimits { close_timeout: WAIT_MAX, ..limits });
    let idle = send(&edge, VERSION);
    idle.peek(&mut [0]).expect("the response arrives");
    let closing = send(&edge, VERSION);
    assert!(rest(&closing).contains("Connection: close"), "only half of the connections may be idle");
    let refusal = rest(&send(&edge, VERSION));
    assert!(codes(&refusal) == ["503"] && refusal.contains("2 HTTP connections"), "{refusal}");
    assert_serves(&edge);
}

#[test]
fn the_status_page_is_self_contained_and_inserts_no_markup() {
    let page = rest(&send(&TestEdge::start(), "GET / HTTP/1.0\r\n\r\n"));
    assert!(page.contains("Content-Security-Policy: default-src 'none'; script-src 'sha256-"), "{page:.600}");
    assert!(page.contains("prefers-color-scheme") && page.contains("fetch("), "style and script are inline");
    for forbidden in ["unsafe-", " src=", "href=\"http", "@import", "innerHTML", "insertAdjacentHTML"] {
        assert!(!page.contains(forbidden), "{forbidden}");
    }
}
