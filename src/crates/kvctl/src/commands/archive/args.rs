//! The command line of `kvctl archive`. The doc comments are the help texts.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use distribkv_archive::encryption::KeyArgs;
use distribkv_archive::native_age::Pace;
use distribkv_archive::thinning::Thinning;
use distribkv_base::input::{path, size};

use crate::shared::archivers::period;
use crate::shared::backup_target::URL_HELP;
use crate::shared::retries::WaitFlag;
use crate::shared::values;

/// Saves keyspaces and native keys continuously to S3 or a directory, and lists and verifies backups
#[derive(Debug, Subcommand)]
pub enum ArchiveCommand {
    /// Saves snapshots and all changes between them, until it is stopped
    ///
    /// `kvserver restore` and `kvctl keyspace restore` then restore any time or revision. A restarted command
    /// continues the archive, and several may write to it at once. It needs the role root. Users, roles and
    /// the settings of keyspaces are saved like keys. So are the native keys of a finalized cluster.
    /// Before the finalization, they only get whole backups.
    #[command(after_help = URL_HELP)]
    Run(RunArgs),
    /// Removes a retired archiver from `kvctl status` and the status page
    ///
    /// The archive itself stays. An archiver that still runs appears again. If the archiver ran with
    /// --keyspace, name the same keyspace. The exit status is 1 if no archiver has reported this URL.
    Forget {
        /// The archive, as `kvctl status` prints it
        url: String,
    },
    /// Prints the spans that can be restored, the gaps between them, and the backups; needs no cluster
    #[command(after_help = URL_HELP)]
    List {
        /// The archive
        #[arg(value_parser = path::parser())]
        url: PathBuf,
        /// Prints the backups of the native keys instead, and how far entries continue each
        #[arg(long)]
        native: bool,
    },
    /// Reads and checks an archive, a backup or a snapshot; needs no cluster
    ///
    /// The exit status is 1 if an object is damaged or the archive has a gap. TMPDIR, or else /var/tmp, needs
    /// space for one snapshot and the events after it, and for a backup and the entries of one shard.
    #[command(after_help = URL_HELP)]
    Verify(VerifyArgs),
}

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// The archive, or a single file or object
    #[arg(value_parser = path::parser())]
    pub url: PathBuf,
    #[command(flatten)]
    pub key: KeyArgs,
    /// Created keyspaces that need no objects, such as mirrors
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub without_keyspace: Vec<String>,
    /// Exits with status 1 if the last point of the native keys is older, or missing. Without it, an overdue
    /// point causes only a warning
    #[arg(long, value_parser = period, value_name = "TIME")]
    pub max_age: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct RunArgs {
    /// The archive. Each cluster needs its own
    #[arg(value_parser = path::parser())]
    pub url: PathBuf,
    /// Saves etcd and every created keyspace, also those that are created later
    #[arg(long)]
    pub all_keyspaces: bool,
    /// The longest time for which changes wait for their upload
    #[arg(long, value_parser = values::duration, default_value = "10s", value_name = "TIME")]
    pub interval: Duration,
    /// How far back a restore must reach. Older objects are deleted, except the last snapshot. The archive
    /// stores this time for all later runs [default: the stored one, or 7d for a new archive]
    #[arg(long, value_parser = period, value_name = "TIME")]
    pub retention: Option<Duration>,
    /// The longest time between two snapshots, and two regular backups of the native keys. A busy keyspace
    /// gets more
    #[arg(long, value_parser = period, default_value = "1d", value_name = "TIME")]
    pub snapshot_interval: Duration,
    /// Starts with snapshots and a backup of the native keys, even if none is due
    #[arg(long)]
    pub snapshot_now: bool,
    /// The shortest time between two further backups of the native keys. They follow a gap in their entries,
    /// or any change in a cluster that is not finalized. The next two flags lengthen it for many keys
    #[arg(long, value_parser = values::duration, default_value = "1m", value_name = "TIME")]
    pub native_interval: Duration,
    /// Those backups run for at most this percentage of the time
    #[arg(long, value_parser = percent, default_value_t = Pace::DEFAULT.time_share, value_name = "PERCENT")]
    pub native_time_share: u8,
    /// Those backups upload at most this much a second, on average
    #[arg(long, value_parser = rate, default_value = "2MiB", value_name = "SIZE")]
    pub native_rate: u64,
    /// Exits with status 3 if the last backup of the native keys is unfinished at a stop. Without it, that is
    /// only a warning if their backups take more than 6 s
    #[arg(long)]
    pub require_last_backup: bool,
    /// Which backups without entries stay: from each AGE on, the last of each PERIOD. The archive stores
    /// this rule for all later runs [default: the stored one, or 30m:10m,3h:1h,1d:1d]
    #[arg(long, value_parser = Thinning::parse, value_name = "AGE:PERIOD,...")]
    pub native_thinning: Option<Thinning>,
    /// Serves /metrics over HTTP on this address. 0.0.0.0 and an empty host include IPv6
    #[arg(long, value_name = "HOST:PORT")]
    pub listen_metrics: Option<String>,
    #[command(flatten)]
    pub key: KeyArgs,
    #[command(flatten)]
    pub wait: WaitFlag,
}

fn percent(text: &str) -> Result<u8, &'static str> {
    let number = text.trim().trim_end_matches('%').trim().parse().ok();
    number.filter(|it| (1..=100).contains(it)).ok_or("expected a whole number from 1 to 100")
}

fn rate(text: &str) -> Result<u64, String> {
    match size::parse(text.trim().trim_end_matches("/s")).map_err(|error| error.to_string())? {
        ..1024 => Err("expected at least 1KiB, such as 50MiB".into()),
        bytes => Ok(bytes),
    }
}
