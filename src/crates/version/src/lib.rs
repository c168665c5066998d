//! The text of `--version`.
//!
//! A build script would rebuild the library and all tests of its package after each commit. A macro rebuilds
//! only the programs that call it.

use std::env;
use std::path::Path;

use proc_macro::TokenStream;

use crate::commit::Commit;

mod commit;

/// Overrides the commit at build time, unless it is empty. Git is then neither asked nor watched.
const VARIABLE: &str = "DISTRIBKV_COMMIT";
/// `git archive` writes the commit into this file.
const EXPORTED: &str = include_str!("../commit.txt");

/// A `&'static str` such as `0.7.0 (4f93bde3a1c0)`, or `0.7.0` if the commit is unknown.
#[proc_macro]
pub fn with_commit(_: TokenStream) -> TokenStream {
    let [given, package, mut text] =
        [VARIABLE, "CARGO_MANIFEST_DIR", "CARGO_PKG_VERSION"].map(|name| env::var(name).unwrap_or_default());
    // Cargo watches the variables and the files that a program includes. Unused constants are not linked.
    let mut inputs = format!("const _: Option<&str> = option_env!({VARIABLE:?});");
    if let Some(commit) = Commit::find(&given, EXPORTED, Path::new(&package)) {
        text += &format!(" ({})", commit.name);
        for file in commit.watched.iter().filter_map(|file| file.to_str()) {
            inputs += &format!("const _: &[u8] = include_bytes!({file:?});");
        }
    }
    format!("{{ {inputs} {text:?} }}").parse().expect("all strings are escaped")
}
