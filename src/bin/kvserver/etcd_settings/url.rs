//! The URLs in etcd's settings.

use std::path::PathBuf;

use distribkv_base::input::address;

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
            "http" | "https" => {
                Place::Tcp(address::parse(rest).map_err(|fault| format!("{text}: {}", fault.reason))?)
            }
            "unix" | "unixs" if !rest.is_empty() => Place::Unix(rest.into()),
            _ => {
                return Err(format!(
                    "{text:?} is no URL such as http://HOST:PORT, https://HOST:PORT or unix://PATH"
                ));
            }
        };
        Ok(Self { text: text.to_owned(), place, is_tls: scheme.ends_with('s') })
    }

    /// Parses URLs with commas between them.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, String> {
        text.trim().trim_end_matches(',').split(',').map(Self::parse).collect()
    }

    pub fn address(&self) -> Option<&str> {
        if let Place::Tcp(address) = &self.place { Some(address) } else { None }
    }
}
