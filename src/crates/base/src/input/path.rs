//! Paths that begin with `~`, for settings that no shell expands: `--data-dir=~/x`, files, variables.
//!
//! `~` and `~/dir` are in the home directory of the user who runs the program. `./~` is a file of that name.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

/// The parser of a clap argument that is a path.
#[cfg(feature = "clap")]
#[must_use]
pub fn parser() -> impl clap::builder::TypedValueParser<Value = PathBuf> {
    use clap::builder::{PathBufValueParser, TypedValueParser as _};
    PathBufValueParser::new().try_map(expand)
}

/// Replaces a leading `~` with the home directory.
///
/// # Errors
/// The path begins with `~user`, or there is no home directory.
pub fn expand(path: PathBuf) -> Result<PathBuf, String> {
    expand_in(path, std::env::home_dir().as_deref())
}

fn expand_in(path: PathBuf, home: Option<&Path>) -> Result<PathBuf, String> {
    let Some(rest) = path.as_os_str().as_bytes().strip_prefix(b"~") else { return Ok(path) };
    if !rest.is_empty() && !rest.starts_with(b"/") {
        let shown = path.display();
        return Err(format!(
            "{shown}: the home directory of another user is not looked up; write the full path, or ./{shown} \
             for a file with this name"
        ));
    }
    let home = home.filter(|home| !home.as_os_str().is_empty());
    let home = home.ok_or_else(|| format!("{}: HOME is not set; write the full path", path.display()))?;
    let below = path.strip_prefix("~").unwrap_or(Path::new(""));
    Ok(if below.as_os_str().is_empty() { home.to_path_buf() } else { home.join(below) })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    #[test]
    fn a_tilde_is_the_home_directory() {
        let home = Path::new("/home/ann");
        let expand = |path: &str| expand_in(path.into(), Some(home));
        for (path, want) in [
            ("~", "/home/ann"),
            ("~/", "/home/ann"),
            ("~/data/node-1", "/home/ann/data/node-1"),
            ("./~", "./~"),
            ("a/~/b", "a/~/b"),
            ("backup~", "backup~"),
            ("-", "-"),
            ("", ""),
        ] {
            assert_eq!(expand(path), Ok(PathBuf::from(want)), "{path}");
        }
        let error = expand("~bob/data").expect_err("another user");
        assert!(error.contains("./~bob/data"), "{error}");
        let not_text = PathBuf::from(OsStr::from_bytes(b"~/\xff"));
        assert_eq!(expand_in(not_text, Some(home)), Ok(home.join(OsStr::from_bytes(b"\xff"))));
    }

    #[test]
    fn without_a_home_directory_only_a_tilde_is_refused() {
        for home in [None, Some(Path::new(""))] {
            assert_eq!(expand_in("/data".into(), home), Ok("/data".into()));
            assert!(expand_in("~/data".into(), home).expect_err("no home").contains("HOME"));
        }
    }
}
