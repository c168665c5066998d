//! The URLs in etcd's settings.

use std::path::PathBuf;

use distribkv_base::input::address;

const FORMS: &str = "http://HOST:PORT, https://HOST:PORT or unix://PATH";

/// The place of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// Host and port.
    Tcp(String),
    Unix(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    /// As it was given, because clients compare the texts.
    pub text: String,
    pub place: Place,
    pub is_tls: bool,
}

impl Url {
    pub fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        let place = match scheme {
            "http" | "https" => Place::Tcp(address_of(rest).map_err(|reason| format!("{text}: {reason}"))?),
            "unix" | "unixs" if !rest.is_empty() => Place::Unix(rest.into()),
            _ => return Err(format!("{text:?} is no URL such as {FORMS}")),
        };
        let lost_brackets = place.address().filter(|it| rest.starts_with('[') && !it.starts_with('['));
        let text = lost_brackets.map_or_else(|| text.to_owned(), |address| format!("{scheme}://{address}"));
        Ok(Self { text, place, is_tls: scheme.ends_with('s') })
    }

    /// Parses URLs with commas between them.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        text.trim().trim_end_matches(',').split(',').map(Self::parse).collect()
    }

    #[must_use]
    pub fn address(&self) -> Option<&str> {
        self.place.address()
    }
}

impl Place {
    #[must_use]
    pub fn address(&self) -> Option<&str> {
        if let Self::Tcp(address) = self { Some(address) } else { None }
    }
}

pub(super) fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.text.clone()).collect()
}

/// Also accepts port 0, and an IPv4 address in brackets, as templates for both versions of IP write it.
fn address_of(text: &str) -> Result<String, String> {
    let bare = text.trim_end_matches('/').replace(['[', ']'], "");
    let text = if bare.parse::<std::net::SocketAddrV4>().is_ok() { &bare } else { text };
    let parsed = match text.trim_end_matches('/').strip_suffix(":0") {
        Some(host) => address::parse(&format!("{host}:1")).map(|it| format!("{}0", &it[..it.len() - 1])),
        None => address::parse(text),
    };
    parsed.map_err(|fault| fault.reason)
}

/// Whether an address has a name in place of an IP address.
pub(super) fn is_name(address: &str) -> bool {
    address.parse::<std::net::SocketAddr>().is_err()
}
