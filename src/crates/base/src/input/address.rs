//! Addresses of nodes, `host:port`, and lists of them.
//!
//! A value is accepted if it can mean only one thing, and is returned in its plain form:
//!
//! ```text
//! " kv2:10001"            kv2:10001          whitespace around an address
//! "http://kv1:10001/"     kv1:10001          the scheme http:// and a final slash
//! "::1:10001"             [::1]:10001        an IPv6 address whose port is too long to be part of it
//! "a:1,b:2,"              a:1  b:2           empty items at the end of a list
//! ```
//!
//! The endpoints of a client may also start with `https://`.
//!
//! Everything else is refused with a reason. Host and port are never rewritten otherwise (no lower case, no
//! leading zeros removed): the id of a cluster is a hash of its addresses.

use std::net::{Ipv4Addr, Ipv6Addr};

/// Why a text is not an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{value:?}: {reason}; expected host:port, for example kv1.example:10001 or [::1]:10001")]
pub struct AddressFault {
    /// The text.
    pub value: String,
    /// What is wrong with it.
    pub reason: String,
}

/// Parses one address and returns its plain form.
///
/// # Errors
/// The text is not an address, or may mean more than one.
pub fn parse(text: &str) -> Result<String, AddressFault> {
    plain(text.trim()).map_err(|reason| AddressFault { value: text.to_owned(), reason })
}

/// Parses a list of addresses with commas between them.
///
/// # Errors
/// The list is empty, an item before the last address is empty, or an item is not an address.
pub fn parse_list(text: &str) -> Result<Vec<String>, AddressFault> {
    items_of(text)?.into_iter().map(parse).collect()
}

/// The scheme of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// `http://`
    Http,
    /// `https://`
    Https,
}

/// The endpoints of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    /// The addresses in their plain form.
    pub addresses: Vec<String>,
    /// `Https` if any endpoint has this scheme, `Http` if all have that one.
    pub scheme: Option<Scheme>,
}

/// Parses lists of endpoints.
///
/// # Errors
/// As [`parse_list`].
pub fn parse_endpoints(lists: &[impl AsRef<str>]) -> Result<Endpoints, AddressFault> {
    let items = lists.iter().map(|list| items_of(list.as_ref())).collect::<Result<Vec<_>, _>>()?.concat();
    let mut endpoints = Endpoints::default();
    if items.iter().all(|item| after_scheme(item, "http").is_some()) {
        endpoints.scheme = Some(Scheme::Http);
    }
    for item in items {
        let secure = after_scheme(item, "https");
        endpoints.scheme = secure.map(|_| Scheme::Https).or(endpoints.scheme);
        let address = parse(secure.unwrap_or(item));
        endpoints.addresses.push(address.map_err(|fault| AddressFault { value: item.to_owned(), ..fault })?);
    }
    Ok(endpoints)
}

fn after_scheme<'a>(text: &'a str, wanted: &str) -> Option<&'a str> {
    let (scheme, rest) = text.trim().rsplit_once("://")?;
    scheme.eq_ignore_ascii_case(wanted).then_some(rest)
}

/// The items of a list, without the empty ones at its end.
fn items_of(text: &str) -> Result<Vec<&str>, AddressFault> {
    let items: Vec<&str> = text.split(',').collect();
    let Some(last) = items.iter().rposition(|item| !item.trim().is_empty()) else {
        return Err(AddressFault { value: text.to_owned(), reason: "there is no address in it".into() });
    };
    if let Some(empty) = items[..last].iter().position(|item| item.trim().is_empty()) {
        let reason = format!("address {} of the list is empty", empty + 1);
        return Err(AddressFault { value: text.to_owned(), reason });
    }
    Ok(items[..=last].to_vec())
}

/// Splits an address in its plain form: the host, without the brackets of an IPv6 address, and the port.
#[must_use]
pub fn host_and_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    Some((bare, port.parse().ok()?))
}

/// Whether two addresses in their plain form are the same host and port, spelt alike or not. No name is
/// resolved.
#[must_use]
pub fn are_same(one: &str, other: &str) -> bool {
    let key = |address| {
        let (host, port) = host_and_port(address)?;
        let host = host.to_ascii_lowercase();
        let v6 = host.parse::<Ipv6Addr>();
        Some((v6.map_or_else(|_| host.trim_end_matches('.').to_owned(), |v6| v6.to_string()), port))
    };
    one == other || (key(one).is_some() && key(one) == key(other))
}

/// The plain form of a trimmed text.
fn plain(text: &str) -> Result<String, String> {
    let address = without_scheme(text)?;
    if address.is_empty() {
        return Err("it is empty".into());
    }
    if address.contains(['"', '\'']) {
        return Err("the quotation marks are part of the value: remove them".into());
    }
    if address.contains(|c: char| c.is_whitespace() || c == ';') {
        return Err("addresses are separated by commas, and have no spaces inside".into());
    }
    if address.contains('@') {
        return Err("a user name or password is not supported".into());
    }
    let address = address.strip_suffix('/').unwrap_or(address);
    if address.contains(['/', '?', '#']) {
        return Err("a path is not supported".into());
    }
    let (host, port) = split(address)?;
    check_port(port)?;
    if is_v6(host) {
        return Ok(format!("[{host}]:{port}"));
    }
    check_name(host)?;
    Ok(format!("{host}:{port}"))
}

fn without_scheme(text: &str) -> Result<&str, String> {
    match text.split_once("://") {
        None => Ok(text),
        Some((scheme, address)) if scheme.eq_ignore_ascii_case("http") => Ok(address),
        Some((scheme, _)) if scheme.eq_ignore_ascii_case("https") => {
            Err("omit https://, because --cert-file and --peer-cert-file turn TLS on".into())
        }
        Some((scheme, _)) => Err(format!("the scheme {scheme}:// is not supported")),
    }
}

/// Host and port as they are written, the host without brackets.
fn split(address: &str) -> Result<(&str, &str), String> {
    if let Some(rest) = address.strip_prefix('[') {
        let Some((host, port)) = rest.split_once(']') else {
            return Err("the bracket ] is missing".into());
        };
        if !is_v6(host) {
            return Err(format!("{host:?} in brackets is not an IPv6 address"));
        }
        let port = port.strip_prefix(':').ok_or("the port is missing")?;
        return Ok((host, port));
    }
    if is_v6(address) {
        return Err("an IPv6 address with a port needs brackets".into());
    }
    let Some((host, port)) = address.rsplit_once(':') else {
        let is_port = address.parse::<u16>().is_ok();
        return Err(if is_port { "the host is missing" } else { "the port is missing" }.into());
    };
    match host {
        "" => Err("the host is missing (0.0.0.0 or [::] to listen on all addresses)".into()),
        _ if host.contains(':') && !is_v6(host) => Err("it has more than one colon".into()),
        _ => Ok((host, port)),
    }
}

/// Whether it is an IPv6 address without brackets, with or without a zone (`fe80::1%eth0`).
fn is_v6(host: &str) -> bool {
    let (address, zone) = host.split_once('%').unwrap_or((host, "0"));
    let is_zone_char = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    address.parse::<Ipv6Addr>().is_ok() && !zone.is_empty() && zone.chars().all(is_zone_char)
}

fn check_port(port: &str) -> Result<(), String> {
    let is_number = port.bytes().all(|byte| byte.is_ascii_digit());
    if port.is_empty() {
        return Err("the port is missing".into());
    }
    match port.parse::<u16>() {
        Ok(1..) if is_number => Ok(()),
        Ok(_) | Err(_) => Err(format!("the port {port:?} is not a number from 1 to 65535")),
    }
}

/// Checks the characters of a host name or IPv4 address.
fn check_name(host: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if let Some(c) = host.chars().find(|c| !is_allowed(*c)) {
        return Err(format!("a host has no character {c:?}"));
    }
    if host.starts_with('.') || host.contains("..") {
        return Err("a part of the host name is empty".into());
    }
    let has_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    let is_numeric = host.split('.').all(has_digits) && host.split('.').count() >= 4;
    // Leading zeros make a number octal: left to the resolver.
    let has_zeros = host.split('.').any(|part| part.len() > 1 && part.starts_with('0'));
    if is_numeric && !has_zeros && host.parse::<Ipv4Addr>().is_err() {
        return Err(format!("{host} is not an IPv4 address"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unambiguous_addresses_have_one_plain_form() {
        let same =
            ["localhost:10001", "KV1.Example.:80", "kv_1:1", "10.0.0.1:010001", "127.1:9", "[::1]:65535"];
        for text in same.into_iter().chain(["0.0.0.0:1", "[::]:1", "[fe80::1%eth0]:7", "a:1"]) {
            assert_eq!(parse(text).as_deref(), Ok(text));
        }
        let plain = [
            (" kv2:10001", "kv2:10001"),
            ("kv2:10001\r\n", "kv2:10001"),
            ("\tkv2:10001\u{a0}", "kv2:10001"),
            ("http://kv1:10001", "kv1:10001"),
            ("HTTP://kv1:10001/", "kv1:10001"),
            ("kv1:10001/", "kv1:10001"),
            ("http://[2001:db8::5]:443/", "[2001:db8::5]:443"),
            ("::1:10001", "[::1]:10001"),
            ("1:2:3:4:5:6:7:8:80", "[1:2:3:4:5:6:7:8]:80"),
        ];
        for (text, want) in plain {
            assert_eq!(parse(text).as_deref(), Ok(want), "{text:?}");
        }
    }

    #[test]
    fn other_values_are_refused_with_a_reason() {
        let refused = [
            ("", "empty"),
            ("http://", "empty"),
            ("https://kv1:10001", "turn TLS on"),
            ("grpc://kv1:10001", "scheme grpc://"),
            ("admin:secret@kv1:10001", "user name or password"),
            ("kv1:10001/v1/keys", "a path"),
            ("kv1:10001?x=1", "a path"),
            ("kv1", "the port is missing"),
            ("kv1:", "the port is missing"),
            ("[::1]", "the port is missing"),
            ("10001", "the host is missing"),
            (":10001", "0.0.0.0 or [::]"),
            ("kv1:0", "\"0\" is not a number from 1"),
            ("kv1:65536", "\"65536\""),
            ("kv1:+80", "\"+80\""),
            ("kv1:10001x", "\"10001x\""),
            ("kv1:100 01", "no spaces"),
            ("fe80::1", "needs brackets"),
            ("::1:9001", "needs brackets"),
            ("[::1:9001", "] is missing"),
            ("[kv1]:9001", "not an IPv6 address"),
            ("kv1:1:2", "more than one colon"),
            ("kv 1:10001", "no spaces"),
            ("kv1:10001 kv2:10001", "separated by commas"),
            ("kv1:10001;kv2:10001", "separated by commas"),
            ("\"kv1:10001", "quotation marks"),
            ("'kv1:10001'", "quotation marks"),
            ("kv\u{200b}1:10001", "'\\u{200b}'"),
            ("*:10001", "'*'"),
            ("kv1..example:1", "is empty"),
            ("10.0.0.256:1", "not an IPv4 address"),
            ("10.0.0.0.1:1", "not an IPv4 address"),
        ];
        for (text, reason) in refused {
            let fault = parse(text).expect_err(text);
            assert!(fault.reason.contains(reason), "{text:?}: {fault}");
            assert!(fault.to_string().contains("expected host:port"), "{fault}");
            assert_eq!(fault.value, text);
        }
    }

    #[test]
    fn one_https_endpoint_turns_tls_on() {
        for (list, scheme) in [
            ("a:1,b:2", None),
            ("http://a:1,b:2", None),
            ("http://a:1,http://b:2", Some(Scheme::Http)),
            (" HTTPS://a:1/,http://b:2,", Some(Scheme::Https)),
        ] {
            let addresses = vec!["a:1".into(), "b:2".into()];
            assert_eq!(parse_endpoints(&[list]), Ok(Endpoints { addresses, scheme }));
        }
        for bad in ["https://a", "https://http://a:1"] {
            assert_eq!(parse_endpoints(&[bad]).expect_err(bad).value, bad);
        }
    }

    #[test]
    fn lists_end_with_their_last_address() {
        let list = |text| parse_list(text).map_err(|fault| fault.reason);
        assert_eq!(list("a:1, b:2 ,http://c:3,"), Ok(vec!["a:1".into(), "b:2".into(), "c:3".into()]));
        assert_eq!(list("a:1, ,"), Ok(vec!["a:1".into()]));
        assert_eq!(list("a:1,,b:2"), Err("address 2 of the list is empty".into()));
        assert_eq!(list(",a:1"), Err("address 1 of the list is empty".into()));
        for empty in ["", " ", ",", " , "] {
            assert_eq!(list(empty), Err("there is no address in it".into()));
        }
    }

    #[test]
    fn one_address_may_be_spelt_in_two_ways() {
        for (one, other) in
            [("KV1:10001", "kv1:10001"), ("kv1.:1", "kv1:01"), ("[::1]:1", "[0:0::1]:1"), ("a:1", "a:1")]
        {
            assert!(are_same(one, other), "{one} {other}");
        }
        for (one, other) in [("a:1", "a:2"), ("a:1", "b:1"), ("[::1]:1", "[::2]:1")] {
            assert!(!are_same(one, other), "{one} {other}");
        }
        assert_eq!(host_and_port("[::1]:10001"), Some(("::1", 10001)));
        assert_eq!(host_and_port("kv1:10001"), Some(("kv1", 10001)));
    }
}
