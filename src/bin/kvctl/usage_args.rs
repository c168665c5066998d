//! The command line of `kvctl usage`. The doc comments are the help texts.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, value_parser};

use crate::escape::unescape;
use crate::values::duration;

#[derive(Debug, Args)]
pub struct UsageArgs {
    /// Only keys with this prefix [default: all keys]
    pub prefix: Option<OsString>,
    /// Levels of prefixes below PREFIX, at most 32
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = value_parser!(u8).range(..=32))]
    pub depth: u8,
    /// Maximum number of rows in each table; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    pub limit: usize,
    /// The character that ends a level
    #[arg(long, value_name = "CHAR", default_value = "/", value_parser = separator)]
    pub separator: u8,
    /// PREFIX is escaped as in the output
    #[arg(long)]
    pub escaped: bool,
    /// Keeps running, and prints the prefixes and keys with the most writes in each interval
    #[arg(long)]
    pub watch: bool,
    /// With --watch: time between two reports
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = duration, requires = "watch")]
    pub interval: Duration,
    /// With --watch: ends after this number of reports; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0, requires = "watch")]
    pub count: u64,
}

impl UsageArgs {
    pub fn rows_max(&self) -> usize {
        if self.limit == 0 { usize::MAX } else { self.limit }
    }
}

fn separator(text: &str) -> Result<u8, &'static str> {
    match unescape(text.as_bytes()).as_deref() {
        Ok([byte]) => Ok(*byte),
        _ => Err("expected one byte, such as : or \\x00"),
    }
}
