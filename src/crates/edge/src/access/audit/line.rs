//! The fields of an audit line.
//!
//! Invariant: a client's text is only ever the value of a string field, which both log formats quote and
//! escape. It is never part of the message.

use std::net::IpAddr;

use super::topic::Topic;

pub(super) const LOG_TARGET: &str = "distribkv::audit";

/// The most bytes of a text that a field shows.
const TEXT_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Outcome {
    Ok,
    /// The call may have had its effect.
    Unknown,
    /// The client left or its time ran out, and the call had no effect.
    Abandoned,
    Refused,
}

impl Outcome {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Unknown => "unknown",
            Self::Abandoned => "abandoned",
            Self::Refused => "refused",
        }
    }
}

/// The names are those of the fields, which `tuning/monitoring/logs.md` explains.
#[derive(Default)]
pub(super) struct Line<'a> {
    pub(super) call: &'a str,
    pub(super) keyspace: &'a str,
    pub(super) user: Option<&'a str>,
    pub(super) credential: &'a str,
    pub(super) from: Option<IpAddr>,
    pub(super) name: Option<&'a str>,
    pub(super) detail: Option<&'a str>,
    pub(super) error: Option<&'a str>,
}

impl Line<'_> {
    pub(super) fn write(&self, topic: Topic, outcome: Outcome) {
        tracing::info!(
            target: LOG_TARGET,
            topic = topic.name(),
            call = self.call,
            result = outcome.name(),
            keyspace = shown(self.keyspace),
            from = self.from.map(|address| address.to_canonical().to_string()),
            credential = self.credential,
            user = self.user.map(shown),
            name = self.name.map(shown),
            detail = self.detail.map(shown),
            error = self.error.map(shown),
            "audit"
        );
    }
}

/// The start of a text.
pub(super) fn shortened(text: &str) -> String {
    let start = &text[..text.floor_char_boundary(TEXT_BYTES_MAX)];
    format!("{start}{}", if start.len() < text.len() { "..." } else { "" })
}

/// Also escapes the characters that JSON allows, but that break a line or reorder it in a viewer.
fn shown(text: &str) -> String {
    let mut shown = String::new();
    for character in shortened(text).chars() {
        if matches!(character, '\u{7f}'..='\u{9f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            shown.extend(character.escape_unicode());
        } else {
            shown.push(character);
        }
    }
    shown
}
