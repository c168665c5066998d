//! `kvctl scan`.

use std::ffi::OsString;

use distribkv_client::range_of_prefix;
use distribkv_client::wire::v1;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use crate::shared::input::{ReadArgs, bytes_of};
use crate::shared::keys::consistency_of;
use crate::shared::print::print;
use crate::shared::scan::Scan;

/// Prints keys and their values in key order, separated by a tab
///
/// In both, a backslash is printed as \\, a tab as \t, a newline as \n, and a lone - and bytes that are
/// not printable UTF-8 as \xNN. The flag --escaped of get, put, append and delete accepts this form. The
/// keys are read in several requests, so the output is a consistent snapshot only in an etcd keyspace. If
/// a later request fails, the output is incomplete: the exit status is then not 0, and 3 after a
/// compaction.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only keys with this prefix
    #[arg(long, value_name = "KEY", conflicts_with_all = ["start", "end"])]
    pub prefix: Option<OsString>,
    /// First key of the range, inclusive
    #[arg(long, value_name = "KEY")]
    pub start: Option<OsString>,
    /// End of the range, exclusive
    #[arg(long, value_name = "KEY")]
    pub end: Option<OsString>,
    /// Maximum number of results; 0: no limit
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    pub limit: u64,
    /// Prints only the keys
    #[arg(long)]
    pub keys_only: bool,
    #[command(flatten)]
    pub read: ReadArgs,
    /// The keys of --prefix, --start and --end are escaped as in the output of this command
    #[arg(long)]
    pub escaped: bool,
}

pub async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    let Args { prefix, start, end, limit, keys_only, read: ReadArgs { revision, stale }, escaped } = args;
    let bytes = |key: Option<OsString>| bytes_of(key.unwrap_or_default(), escaped);
    let (start, end) = match prefix {
        Some(prefix) => range_of_prefix(&bytes(Some(prefix))?),
        None => (bytes(start)?, bytes(end)?),
    };
    let request = v1::ScanRequest { start, end, limit, keys_only, consistency: consistency_of(stale).into() };
    let scan = Scan { context, request, revision, format: context.format, with_times: false };
    scan.run(|lines, _| print(lines)).await.map(drop)
}
