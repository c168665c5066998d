//! The HTTP pages of a node, and the values in a scrape.

use std::collections::BTreeMap;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::wait::{observe, wait_until};
use super::{Node, WAIT_MAX};

/// The status code and the body of a GET on a new connection, which any core may accept.
async fn fetch(node: &Node, path: &str) -> (u16, String) {
    request(&node.address, &format!("GET {path} HTTP/1.0\r\n\r\n")).await
}

/// Calls a path of the JSON gateway below `/v3`, and returns the status code.
pub async fn post(address: &str, path: &str, body: serde_json::Value) -> u16 {
    let body = body.to_string();
    request(address, &format!("POST /v3/{path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len()))
        .await
        .0
}

/// Sends the text of an HTTP/1.0 request, and returns the status code and the body.
pub async fn request(address: &str, text: &str) -> (u16, String) {
    let mut socket = tokio::net::TcpStream::connect(address).await.expect("the node listens");
    socket.write_all(text.as_bytes()).await.expect("it is open");
    let mut text = String::new();
    let read = tokio::time::timeout(WAIT_MAX, socket.read_to_string(&mut text)).await;
    read.expect("the node answers").expect("the response is text");
    let (head, body) = text.split_once("\r\n\r\n").expect("the head ends");
    (head[9..12].parse().expect("a status code"), body.to_owned())
}

/// Repeats a GET until it has this status code and an expected body.
pub async fn wait_for(node: &Node, path: &str, code: u16, is_expected: impl Fn(&str) -> bool) -> String {
    let page = async || observe(fetch(node, path).await, |(found, body)| *found == code && is_expected(body));
    wait_until(path, page).await.1
}

/// The value of each series.
pub fn samples(scrape: &str) -> BTreeMap<&str, f64> {
    let lines = scrape.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    lines.map(|(series, value)| (series, value.parse().expect("a number"))).collect()
}

/// The sum of the series that have this name and these label values: `name value value`.
pub fn sum(scrape: &str, selector: &str) -> f64 {
    let matches =
        |series: &str| selector.split(' ').all(|word| series.split(['{', '"']).any(|part| part == word));
    let values = samples(scrape).into_iter().filter(|(series, _)| matches(series)).map(|(_, value)| value);
    values.reduce(|sum, value| sum + value).unwrap_or_else(|| panic!("no series matches {selector}"))
}
