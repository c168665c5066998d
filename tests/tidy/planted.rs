//! Keeps planted bugs out of real conditions, so that each rule can be read alone.

use crate::source::{Found, Source, text_of};
use crate::{check, lines_found};

/// The directories to which the rule applies.
const DIRS: [&str; 4] =
    ["src/crates/raft/", "src/crates/state/", "src/crates/log/", "src/crates/cluster/src/admission/"];

/// Finds each use of a planted bug that does not begin an `if` whose block runs only with that bug.
fn mixed_conditions(source: &Source, found: &mut Found) {
    if !DIRS.iter().any(|dir| source.path.starts_with(dir)) {
        return;
    }
    for (number, line) in source.product() {
        let marks = ["planted.is(", "planted().is(", "PlantedBug::"];
        let Some(start) = marks.iter().find_map(|mark| line.find(mark)) else { continue };
        let before = line[..start].trim_start();
        let is_first = before.strip_prefix("if ").is_some_and(|path| !path.contains([' ', '!']));
        // A long condition continues on the next lines.
        let mut rest = source.code[number - 1..].iter();
        let end = rest.find(|line| line.contains("||") || line.ends_with(['{', '}', ';']));
        let opens_block = end.is_some_and(|line| line.ends_with('{') && !line.contains("||"));
        if !is_first || !opens_block {
            found.push(text_of(number, line));
        }
    }
}

#[test]
fn planted_bugs_are_statements_of_their_own() {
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
let a = b.planted().is(A);
let a = self.has(PlantedBug::A);
if planted.is(A)
    || b
{
if planted.is(A)
    && let Some(b) = c
{
";
    for dir in ["raft/src", "state/src", "log/src", "cluster/src/admission"] {
        let path = format!("src/crates/{dir}/x.rs");
        assert_eq!(lines_found(&path, text, mixed_conditions), [3, 4, 5, 6, 7, 8, 9, 10]);
    }
    assert_eq!(lines_found("src/host/x.rs", text, mixed_conditions), [0; 0]);
}
