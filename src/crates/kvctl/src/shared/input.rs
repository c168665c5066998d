//! Reads keys and values from arguments, files and standard input.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use distribkv_base::input::path;

use super::escape::unescape;
use super::failure::Failure;

/// The maximum size of a value or transaction that is read from a file or standard input: the size limit of
/// gRPC messages.
const INPUT_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The arguments of `export` and `import`.
#[derive(Debug, clap::Args)]
pub struct BulkArgs {
    /// The file of JSON lines; - is standard output for export, and standard input for import
    #[arg(value_parser = path::parser(), default_value = "-")]
    pub file: PathBuf,
    /// Only keys with this prefix
    #[arg(long, value_name = "KEY")]
    prefix: Option<OsString>,
    /// The key of --prefix is escaped as in the output of `kvctl scan`
    #[arg(long)]
    escaped: bool,
}

impl BulkArgs {
    pub fn prefix(&self) -> Result<Bytes, Failure> {
        bytes_of(self.prefix.clone().unwrap_or_default(), self.escaped)
    }

    /// The file, or `None` for a standard stream.
    pub fn path(&self) -> Option<&Path> {
        (self.file != Path::new("-")).then_some(&self.file)
    }
}

/// The flags that `get` and `scan` share.
#[derive(Debug, clap::Args)]
pub struct ReadArgs {
    /// Reads an etcd keyspace as it was at this revision; 0: the current one
    #[arg(long, alias = "rev", default_value_t = 0, value_parser = clap::value_parser!(i64).range(0..))]
    pub revision: i64,
    /// Reads without a quorum from any node that answers, which may return outdated keys and values
    #[arg(long)]
    pub stale: bool,
}

/// The arguments that `put` and `append` share.
#[derive(Debug, clap::Args)]
pub struct WriteArgs {
    /// The key
    key: OsString,
    /// Only if the key has this mod revision; 0: only if the key does not exist
    #[arg(long, value_name = "REVISION")]
    pub if_mod_revision: Option<u64>,
    /// KEY and VALUE are escaped as in the output of `kvctl scan`; - as VALUE still reads standard input
    #[arg(long)]
    escaped: bool,
}

impl WriteArgs {
    /// The key and the value. The value `-` is read from standard input.
    pub fn key_and_value(self, value: OsString) -> Result<(Bytes, Bytes), Failure> {
        let key = bytes_of(self.key, self.escaped)?;
        if value == "-" {
            return Ok((key, read_file(Path::new("-"))?.into()));
        }
        Ok((key, bytes_of(value, self.escaped)?))
    }
}

/// A key or value from the command line, unescaped if `--escaped` is given.
pub fn bytes_of(argument: OsString, escaped: bool) -> Result<Bytes, Failure> {
    if !escaped {
        return Ok(argument.into_vec().into());
    }
    let bytes = unescape(argument.as_bytes());
    bytes
        .map(Bytes::from)
        .map_err(|fault| Failure::usage(format!("--escaped {}: {fault}", argument.display())))
}

/// Reads a file, or standard input for `-`.
pub fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    if path == Path::new("-") {
        return read(io::stdin().lock(), Path::new("standard input"));
    }
    read(File::open(path).map_err(|error| Failure::Read(path.to_owned(), error))?, path)
}

/// Reads everything, up to [`INPUT_BYTES_MAX`].
fn read(from: impl Read, path: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    from.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|it| Failure::Read(path.into(), it))?;
    if bytes.len() as u64 > INPUT_BYTES_MAX {
        return Err(Failure::usage(format!("{} is longer than {INPUT_BYTES_MAX} bytes", path.display())));
    }
    Ok(bytes)
}
