//! The command line of `kvctl mirror`. The doc comments are the help texts.

use std::time::Duration;

use clap::Subcommand;
use distribkv_client::Clerk;

use crate::shared::failure::Failure;
use crate::shared::retries::WaitFlag;
use crate::shared::source::SourceFlags;

/// Makes an etcd keyspace follow an etcd or another cluster, and switches to it without an outage
///
/// A mirror has the keys, revisions, leases and users of its source. It serves only serializable reads
/// and watches until it is promoted. A move takes `run`, `fence` and `promote`. The commands need an
/// operator of the target, and a user with the role root in the source.
#[derive(Debug, Subcommand)]
pub enum MirrorCommand {
    /// Loads a keyspace from its source, and follows it until the promotion
    ///
    /// The keyspace must never have been written, or be a mirror of this source already. The source is only
    /// read. The command can be stopped and started again at any time. A load keeps a snapshot of the source
    /// in $TMPDIR, or else in /var/tmp. The exit status is 0 after a promotion or a signal, and 2 if the
    /// mirror cannot continue.
    Run(RunArgs),
    /// Prints the stage and the lag of a mirror, and the next command
    Status,
    /// Compares all keys of both sides at one revision, while writes continue. Exits with 1 if they differ
    Verify(SourceArgs),
    /// Makes the source refuse writes, and seals the mirror at its final revision
    ///
    /// An etcd gets a CORRUPT alarm. After a failure or Ctrl-C, the source takes writes again. --timeout
    /// limits the wait for the mirror.
    Fence(FenceArgs),
    /// Removes the seal, and lets the source take writes again
    Unfence(SourceArgs),
    /// Lets a sealed mirror serve clients
    Promote(PromoteArgs),
}

#[derive(Debug, clap::Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Copies the keys although the source needs a login or a certificate, and the target does not
    #[arg(long)]
    pub allow_public: bool,
    /// In the keyspace etcd: lets the source's users with the role root become operators of a target that has
    /// other keys, keyspaces or operators
    #[arg(long)]
    pub allow_operators: bool,
    /// Replaces the mirror's keys with those of a new snapshot, even if the source has lost writes
    #[arg(long)]
    pub reload: bool,
    #[command(flatten)]
    pub wait: WaitFlag,
}

#[derive(Debug, clap::Args)]
pub struct FenceArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Does not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// Fences an etcd before 3.6 that has access control, although any client may then change its users
    #[arg(long)]
    pub allow_user_changes: bool,
    /// As for `run`. The fence copies the users of etcd 3.4 once more
    #[arg(long)]
    pub allow_operators: bool,
}

#[derive(Debug, clap::Args)]
pub struct SourceArgs {
    /// Addresses of the members of the source, separated by commas: an etcd, or another distribKV cluster
    #[arg(value_name = "SOURCE")]
    pub source: String,
    #[command(flatten)]
    pub access: SourceAccess,
}

#[derive(Debug, clap::Args)]
pub struct SourceAccess {
    /// The keyspace in a source of distribKV [default: etcd]
    #[arg(long, value_name = "NAME")]
    pub source_keyspace: Option<String>,
    #[command(flatten)]
    pub flags: SourceFlags,
}

#[derive(Debug, clap::Args)]
pub struct PromoteArgs {
    /// Addresses of all members of the source, separated by commas
    #[arg(value_name = "SOURCE", required_unless_present = "force", conflicts_with = "force")]
    pub source: Option<String>,
    #[command(flatten)]
    pub access: SourceAccess,
    /// Promotes although a member of the source may still run, because no client can reach it any more.
    /// If this host still reaches members, SOURCE must lead to one, so that the fence is tested
    #[arg(long)]
    pub clients_moved: bool,
    /// Promotes without a seal, after the source is lost. Its last writes may be missing, so the revisions
    /// jump, and watchers read again
    #[arg(long)]
    pub force: bool,
    /// With --force: also promotes a mirror whose load was interrupted. Some keys are then missing or old
    #[arg(long, requires = "force", conflicts_with = "source")]
    pub incomplete: bool,
}

impl SourceAccess {
    pub fn connect(&self, source: &str, timeout: Duration) -> Result<Clerk, Failure> {
        self.flags.connect(source, self.source_keyspace.as_deref(), timeout)
    }

    /// The arguments that name the source in a later command, without a password.
    pub fn text(&self, source: &str) -> String {
        let SourceFlags { source_cacert, source_cert, source_key, source_user, source_connect_to } =
            &self.flags;
        let path = |path: &Option<std::path::PathBuf>| {
            let path = path.as_ref()?;
            Some(std::path::absolute(path).unwrap_or_else(|_| path.clone()).to_string_lossy().into_owned())
        };
        let user = source_user.as_ref().and_then(|user| user.split(':').next()).map(str::to_owned);
        let flags = [
            ("keyspace", self.source_keyspace.clone()),
            ("cacert", path(source_cacert)),
            ("cert", path(source_cert)),
            ("key", path(source_key)),
            ("user", user),
            ("connect-to", Some(source_connect_to.join(",")).filter(|pairs| !pairs.is_empty())),
        ];
        let flag =
            |(name, value): (&str, Option<String>)| Some(format!(" --source-{name} {}", quoted(&value?)));
        quoted(source) + &flags.into_iter().filter_map(flag).collect::<String>()
    }
}

/// One word of a shell.
pub fn quoted(text: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "_-+.,:/@".contains(letter);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.into();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_arguments_have_no_password_and_stay_words() {
        let flags = SourceFlags {
            source_cacert: Some("/a b/it's; rm.pem".into()),
            source_cert: None,
            source_key: None,
            source_connect_to: Vec::new(),
            source_user: Some("root:secret".into()),
        };
        let text = SourceAccess { source_keyspace: None, flags }.text("[::1]:2379");
        assert_eq!(text, r"'[::1]:2379' --source-cacert '/a b/it'\''s; rm.pem' --source-user root");
    }
}
