//! The command line of `kvctl export` and `kvctl import`. The doc comments are the help texts.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use distribkv_base::input::path;

#[derive(Debug, clap::Args)]
pub struct BulkArgs {
    /// The file of JSON lines; - is standard output for export, and standard input for import
    #[arg(value_parser = path::parser(), default_value = "-")]
    pub file: PathBuf,
    /// Only keys with this prefix
    #[arg(long, value_name = "KEY")]
    pub prefix: Option<OsString>,
    /// The key of --prefix is escaped as in the output of `kvctl scan`
    #[arg(long)]
    pub escaped: bool,
}

impl BulkArgs {
    /// The file, or `None` for a standard stream.
    pub fn path(&self) -> Option<&Path> {
        (self.file != Path::new("-")).then_some(&self.file)
    }
}
