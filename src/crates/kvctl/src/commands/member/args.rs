//! The command line of `kvctl member`. The doc comments are the help texts.

use clap::{Args, Subcommand};
use distribkv_cluster::members::placement::{ZONE_BYTES_MAX, is_valid_zone};

/// Lists, adds, replaces, moves and removes the nodes of the cluster while it serves
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// Prints the members, with the progress of those that fetch data
    List {
        /// First waits until no change is in progress, and shows its progress
        #[arg(long)]
        wait: bool,
    },
    /// Adds a member, and prints the command that starts it
    ///
    /// The member has no vote until it has started and caught up, and is then promoted automatically. So a
    /// mistyped address costs no availability: remove the member, or update its address.
    Add {
        #[command(flatten)]
        new: NewMember,
        /// It stays a learner, which serves clients but has no vote, until `kvctl member promote`
        #[arg(long)]
        learner: bool,
    },
    /// Gives a learner that has caught up a vote, and waits until it votes in every group
    Promote {
        /// The name or the id of the member
        member: String,
    },
    /// Removes a member, and waits until no group needs it
    ///
    /// Its process then exits with status 0. A removal that would cost the quorum is refused. With
    /// placement, its shards first move to other members, which need room for them.
    Remove {
        /// The name or the id of the member
        member: String,
        /// Prints the moves that would follow, or the refusal, and changes nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Keeps a member that is still leaving, and waits until it is a voter again
    ///
    /// It must be in sync, and no other member may have taken its name or its address.
    CancelRemoval {
        /// The name or the id of the member
        member: String,
    },
    /// Checks whether all groups of these members keep their quorum if they stop now
    ///
    /// Otherwise it names the groups, and the exit status is 1. A voter that is down, stalled, full or not
    /// caught up does not count. The answer reserves nothing, so stop one set of members at a time. --timeout
    /// must be over four election timeouts.
    CheckStop(CheckStop),
    /// Changes the address of a member; then restart its node at the new address
    ///
    /// The other nodes also try the old address until then.
    Update {
        /// The name or the id of the member
        member: String,
        #[command(flatten)]
        urls: PeerUrls,
    },
    /// Adds a member in place of another, which may be dead, and prints the command that starts it
    ///
    /// The old member is removed when the new one has caught up. If both have the same address, it is removed
    /// first.
    Replace {
        /// The name or the id of the old member
        old: String,
        #[command(flatten)]
        new: NewMember,
    },
}

#[derive(Debug, Args)]
pub struct CheckStop {
    /// The names or the ids of the members
    #[arg(value_name = "NAME", required_unless_present = "zone")]
    pub members: Vec<String>,
    /// All members of this zone stop too
    #[arg(long, value_parser = parse_zone)]
    pub zone: Option<String>,
    /// Waits until they may stop, without a time limit. It fails if only further members would help
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct NewMember {
    /// The name of the new member
    pub name: String,
    #[command(flatten)]
    pub urls: PeerUrls,
    /// Waits until the node has started and the change is complete, and shows its progress
    #[arg(long)]
    pub wait: bool,
    /// The zone in the printed command and in a dry run [default: that of the replaced member]
    #[arg(long, value_parser = parse_zone)]
    pub zone: Option<String>,
    /// Prints the moves that would follow, or the refusal, and changes nothing
    #[arg(long, conflicts_with = "wait")]
    pub dry_run: bool,
}

fn parse_zone(text: &str) -> Result<String, String> {
    if text.is_empty() || !is_valid_zone(text) {
        return Err(format!("a zone has 1 to {ZONE_BYTES_MAX} letters, digits, '-', '_' and '.'"));
    }
    Ok(text.to_owned())
}

#[derive(Debug, Args)]
pub struct PeerUrls {
    /// The address at which the other nodes reach the member: HOST:PORT, or a URL with http or https
    #[arg(long, value_name = "URL,...", value_delimiter = ',', required = true)]
    pub peer_urls: Vec<String>,
}
