//! Errors in settings files: the line, the column and the key, and for an unknown key the nearest known one.

use strsim::levenshtein;
use toml::de::{DeTable, Error};

use super::Settings;

/// Describes an error of the parser or of a value.
pub(super) fn describe(text: &str, error: &Error) -> String {
    let at = error.span().map_or(0, |span| span.start);
    let key = key_at(text, at).map(|key| key + ": ").unwrap_or_default();
    format!("{}: {key}{}", position(text, at), reason(error))
}

/// The message of an error, without the words of Rust.
pub(super) fn reason(error: &Error) -> String {
    let whole = |text: String, name| text.replace(&format!("expected {name}"), "expected a whole number");
    let message = error.message().replace("expected u16", "expected a whole number up to 65535");
    let message = ["u64", "u32"].into_iter().fold(message, whole);
    unknown_key(&message).unwrap_or(message)
}

/// The key of a setting that has the name of its flag or its key, without its table.
pub(super) fn key_of(setting: &str) -> String {
    setting.trim_start_matches("--").replace('-', "_").replace("cluster_name", "name")
}

/// The position and the key of a setting, if the file has it.
pub(super) fn find(text: &str, setting: &str) -> Option<String> {
    let name = key_of(setting);
    let keys = keys_of(text);
    let (key, _, value) = keys.iter().find(|(key, ..)| key.split_once('.').is_some_and(|it| it.1 == name))?;
    Some(format!("{}: {key}", position(text, *value)))
}

/// Line and column, both from 1, of a place in the text.
fn position(text: &str, at: usize) -> String {
    let before = text.get(..at).unwrap_or(text);
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    format!("line {line}, column {column}")
}

/// The key that has this place in its name or value.
fn key_at(text: &str, at: usize) -> Option<String> {
    let before = keys_of(text).into_iter().filter(|(_, start, _)| *start <= at);
    let (key, start, value) = before.max_by_key(|(_, start, _)| *start)?;
    // What is on later lines is part of the value only if it is an array of several lines.
    let is_on_line = !text[start..at.max(start)].contains('\n') || text[value..].starts_with(['[', '{']);
    is_on_line.then_some(key)
}

/// Every key with its table, and the offsets of its name and its value. If the file has errors, only the keys
/// that the parser could read.
fn keys_of(text: &str) -> Vec<(String, usize, usize)> {
    let (root, _) = DeTable::parse_recoverable(text);
    let mut keys = Vec::new();
    for (name, value) in root.get_ref() {
        keys.push((name.get_ref().to_string(), name.span().start, value.span().start));
        for (key, value) in value.get_ref().as_table().into_iter().flatten() {
            let path = format!("{}.{}", name.get_ref(), key.get_ref());
            keys.push((path, key.span().start, value.span().start));
        }
    }
    keys
}

/// What to write in place of a key that serde reports as unknown.
fn unknown_key(message: &str) -> Option<String> {
    let names = quoted(message.strip_prefix("unknown field ")?);
    let (unknown, known) = names.split_first()?;
    if let Some(table) = ["cluster", "node"].into_iter().find(|table| known_keys(table).contains(unknown)) {
        return Some(format!("this key belongs in the table [{table}]"));
    }
    let nearest = known.iter().min_by_key(|key| levenshtein(unknown, key));
    let nearest = nearest.filter(|key| levenshtein(unknown, key) <= 1 + unknown.len() / 4);
    Some(match nearest {
        Some(key) => format!("unknown key; did you mean {key}?"),
        None => format!("unknown key; known are {}", known.join(", ")),
    })
}

/// The keys that a table may have, from the error for one that it may not have.
fn known_keys(table: &str) -> Vec<String> {
    let refused = toml::from_str::<Settings>(&format!("{table}.'' = 0")).err();
    refused.map(|error| quoted(error.message()).split_off(1)).unwrap_or_default()
}

/// The names between backquotes.
fn quoted(message: &str) -> Vec<String> {
    message.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}
