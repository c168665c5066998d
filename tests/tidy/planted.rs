//! Keeps planted bugs out of the conditions of Raft, so that each rule can be read alone.

use crate::source::{Found, Source, text_of};
use crate::{check, lines_found};

/// Finds each use of a planted bug that does not begin an `if` whose block runs only with that bug.
fn mixed_conditions(source: &Source, found: &mut Found) {
    if !source.path.starts_with("src/crates/raft/") {
        return;
    }
    for (number, line) in source.product() {
        let Some((before, after)) = line.trim().split_once("planted.is(") else { continue };
        let is_first = before.strip_prefix("if ").is_some_and(|path| !path.contains([' ', '!']));
        if !is_first || after.contains("||") || !after.ends_with('{') {
            found.push(text_of(number, line));
        }
    }
}

#[test]
fn planted_bugs_of_raft_are_statements_of_their_own() {
    check("write `if config.planted.is(…) { … }` for the bug, and the rule without it", mixed_conditions);
}

#[test]
fn mixed_conditions_are_found() {
    let text = "if self.planted.is(A) {
if planted.is(A) && b {
if planted.is(A) || b {
if b && planted.is(A) {
if !planted.is(A) {
let a = planted.is(A);
if planted.is(A) { b } else { c }
";
    assert_eq!(lines_found("src/crates/raft/src/x.rs", text, mixed_conditions), [3, 4, 5, 6, 7]);
    assert_eq!(lines_found("src/host/x.rs", text, mixed_conditions), [0; 0]);
}
