//! The modes of the simulator, as flags. Tests name a mode by the same flags as the `sim` program.

use std::fmt;

use clap::Parser;

use crate::run::{Options, Report, run};
use crate::trace::Text;
use crate::{lasting, storage};

/// The flags that select the workload and the faults of a run.
#[derive(Clone, Debug, Parser)]
pub struct Mode {
    /// Enable this planted bug in the product.
    #[arg(long)]
    planted_bug: Option<String>,
    /// Also inject full disks.
    #[arg(long)]
    full_disks: bool,
    /// Run many concurrent writers, so that the log's batches wait for more records.
    #[arg(long)]
    crowd: bool,
    /// Run Clerks with concurrent calls, which they combine into batches for the product's edge.
    #[arg(long, conflicts_with_all = ["crowd", "keyspace", "tenants", "mirrors", "access", "storage"])]
    batches: bool,
    /// With --batches or --expiry, send the batches of the Clerks on streams, which are cut or fall silent.
    #[arg(long)]
    streams: bool,
    /// Run Clerks with keys that expire, and with a shared counter; with --access, check how sessions end.
    #[arg(long, conflicts_with_all = ["crowd", "keyspace", "tenants", "mirrors", "storage"])]
    expiry: bool,
    /// Also run clients that wait for changes of keys.
    #[arg(long, conflicts_with_all = ["storage", "lasting", "mistakes"])]
    waits: bool,
    /// Also archive the logs of the shards, and restore from that archive.
    #[arg(long, conflicts_with_all = ["storage", "lasting", "mistakes"])]
    archive: bool,
    /// Use more shards and little memory, so that they have to flush for each other.
    #[arg(long)]
    many_shards: bool,
    /// Give each node another room for heads, which changes while it runs.
    #[arg(long, conflicts_with = "storage")]
    heads: bool,
    /// Change the pressure on the heap of each node while it runs.
    #[arg(long, conflicts_with = "lasting")]
    pressure: bool,
    /// Run the clients of the etcd keyspace, with watches and leases.
    #[arg(long)]
    keyspace: bool,
    /// Create, restore and delete further keyspaces, while clients use them.
    #[arg(long)]
    tenants: bool,
    /// Mirror the etcd keyspace into a created one, and switch between the two while clients use them.
    #[arg(long, conflicts_with_all = ["keyspace", "tenants", "access", "storage"])]
    mirrors: bool,
    /// Change the access policy, and check that every node obeys it.
    #[arg(long, conflicts_with = "keyspace")]
    access: bool,
    /// Add, promote, replace and remove members.
    #[arg(long)]
    members: bool,
    /// Place the shards on some of the members, and move them. Some seeds add expiry, access and full disks.
    #[arg(long, conflicts_with_all = ["crowd", "mirrors", "storage"])]
    placement: bool,
    /// Start stray nodes; with --members, also change addresses and copy directories [default: as --members].
    #[arg(long, num_args = 0..=1, default_missing_value = "true", conflicts_with = "storage")]
    mistakes: Option<bool>,
    /// Run one client against tiny runs and value files, instead of the other workloads.
    #[arg(long, conflicts_with_all = ["full_disks", "crowd", "keyspace", "tenants", "access", "members"])]
    storage: bool,
    /// Inject a few faults that do not end, instead of the other faults and workloads.
    #[arg(long, conflicts_with_all = ["storage", "placement", "keyspace", "tenants", "access", "members"])]
    lasting: bool,
}

impl Mode {
    /// Parses flags that are separated by spaces. Panics if they are invalid.
    #[must_use]
    pub fn of(flags: &str) -> Self {
        let words = std::iter::once("sim").chain(flags.split_whitespace());
        Self::try_parse_from(words).unwrap_or_else(|error| panic!("{flags}: {error}"))
    }

    /// The options of its runs.
    ///
    /// # Errors
    /// The bug cannot be planted; see [`crate::plant`].
    pub fn options(&self, text: Text) -> Result<Options, String> {
        let mut options = Options {
            text,
            disks_fill: self.full_disks,
            is_crowded: self.crowd,
            has_batches: self.batches,
            has_streams: self.streams,
            has_expiry: self.expiry,
            has_waits: self.waits,
            has_archive: self.archive,
            has_many_shards: self.many_shards,
            has_heads: self.heads,
            has_pressure: self.pressure,
            uses_keyspace: self.keyspace,
            has_tenants: self.tenants,
            has_mirrors: self.mirrors,
            changes_policy: self.access,
            changes_members: self.members,
            has_placement: self.placement,
            has_mistakes: self.mistakes.unwrap_or(self.members && !self.waits && !self.archive),
            ..Options::default()
        };
        if let Some(name) = &self.planted_bug {
            crate::plant(&mut options, name)?;
        }
        Ok(options)
    }

    /// Runs one seed.
    ///
    /// # Errors
    /// The failed check or assertion, followed by the command that repeats it.
    pub fn run(&self, seed: u64, text: Text) -> Result<Report, String> {
        let options = self.options(text)?;
        let outcome = std::panic::catch_unwind(|| {
            if self.storage {
                storage::run(seed, &options)
            } else if self.lasting {
                lasting::run(seed, &options)
            } else {
                run(seed, &options).map_err(|failure| failure.to_string())
            }
        });
        outcome.unwrap_or_else(|_| Err("an assertion failed".to_owned())).map_err(|failure| {
            format!("seed {seed}: {failure}\nreproduce with: {}", self.command(&format!("--seed {seed}")))
        })
    }

    /// The command that runs this mode with further arguments.
    #[must_use]
    pub fn command(&self, arguments: &str) -> String {
        format!("cargo run --profile sim -p sim -- {arguments}{self}")
    }
}

/// The flags, each after a space.
impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = &self.planted_bug {
            write!(f, " --planted-bug {name}")?;
        }
        let flags = [
            (self.full_disks, "full-disks"),
            (self.many_shards, "many-shards"),
            (self.heads, "heads"),
            (self.pressure, "pressure"),
            (self.crowd, "crowd"),
            (self.batches, "batches"),
            (self.streams, "streams"),
            (self.expiry, "expiry"),
            (self.waits, "waits"),
            (self.archive, "archive"),
            (self.keyspace, "keyspace"),
            (self.tenants, "tenants"),
            (self.mirrors, "mirrors"),
            (self.access, "access"),
            (self.members, "members"),
            (self.placement, "placement"),
            (self.storage, "storage"),
            (self.lasting, "lasting"),
        ];
        for (is_on, flag) in flags {
            if is_on {
                write!(f, " --{flag}")?;
            }
        }
        if let Some(is_on) = self.mistakes {
            write!(f, " --mistakes={is_on}")?;
        }
        Ok(())
    }
}
