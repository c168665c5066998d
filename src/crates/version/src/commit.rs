//! Finds the commit of the sources. Uncommitted changes are not detected.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const HASH_DIGITS_MIN: usize = 40;
const PRINTED_DIGITS: usize = 12;

pub struct Commit {
    pub name: String,
    /// One of these files changes or disappears with the next commit.
    pub watched: Vec<PathBuf>,
}

impl Commit {
    /// Git comes last, because an archive or a package may be unpacked inside another repository.
    pub fn find(given: &str, exported: &str, package: &Path) -> Option<Self> {
        let name = match given.trim() {
            "" => abbreviate(exported.trim()).or_else(|| packaged(package)),
            given => Some(abbreviate(given).unwrap_or_else(|| given.to_owned())),
        };
        match name {
            Some(name) => Some(Self { name, watched: Vec::new() }),
            None => Self::checked_out(package),
        }
    }

    fn checked_out(package: &Path) -> Option<Self> {
        git(package, "ls-files --error-unmatch Cargo.toml")?;
        let name = abbreviate(&git(package, "rev-parse HEAD")?)?;
        let branch = git(package, "rev-parse --symbolic-full-name HEAD")?;
        // A packed branch has no file, but the reflog grows.
        let watched = ["HEAD", &branch, "logs/HEAD", "reftable/tables.list"]
            .into_iter()
            .filter_map(|file| git(package, &format!("rev-parse --git-path {file}")))
            .map(|file| package.join(file))
            .filter(|file| file.is_file());
        Some(Self { name, watched: watched.collect() })
    }
}

/// `None` if the text is not a full hash.
fn abbreviate(text: &str) -> Option<String> {
    let is_hash = text.len() >= HASH_DIGITS_MIN && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash.then(|| text[..PRINTED_DIGITS].to_owned())
}

/// The commit that `cargo package` has recorded.
fn packaged(package: &Path) -> Option<String> {
    let json = fs::read_to_string(package.join(".cargo_vcs_info.json")).ok()?;
    abbreviate(json.split_once("\"sha1\"")?.1.split('"').nth(1)?)
}

fn git(dir: &Path, arguments: &str) -> Option<String> {
    let mut command = Command::new("git");
    // In a hook, these name the hook's repository.
    command.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    let output = command.args(arguments.split(' ')).current_dir(dir).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_precedes_an_archive_and_a_package() {
        let dir = tempfile::tempdir().expect("a directory");
        let find = |given, exported| Commit::find(given, exported, dir.path()).map(|commit| commit.name);
        let [packaged, exported, given] = ["a", "b", "c"].map(|digit| digit.repeat(40));
        assert_eq!(find("", "$Format:%H$\n"), None);

        let json = format!("{{\n  \"git\": {{\n    \"sha1\": \"{packaged}\"\n  }}\n}}");
        fs::write(dir.path().join(".cargo_vcs_info.json"), json).expect("the directory is writable");
        assert_eq!(find("", "$Format:%H$\n").as_deref(), Some("aaaaaaaaaaaa"));
        assert_eq!(find("", &exported).as_deref(), Some("bbbbbbbbbbbb"));
        assert_eq!(find(&given, &exported).as_deref(), Some("cccccccccccc"));
        assert_eq!(find("v0.3.0-2-g4f93bde3", &exported).as_deref(), Some("v0.3.0-2-g4f93bde3"));
    }
}
