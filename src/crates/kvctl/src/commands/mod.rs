//! One module for each command, with its arguments, its work and its output. No command imports another.
//!
//! The doc comments of the arguments and of their types are the help texts.

pub mod alarm;
pub mod append;
pub mod archive;
pub mod auth;
pub mod backup;
pub mod cert;
pub mod cluster;
pub mod compact;
pub mod delete;
pub mod export;
pub mod get;
pub mod health;
pub mod import;
pub mod import_etcd;
pub mod increment;
pub mod keyspace;
pub mod member;
pub mod mirror;
pub mod placement;
pub mod put;
pub mod role;
pub mod scan;
pub mod shards;
pub mod snapshot;
pub mod stages;
pub mod status;
pub mod transfer;
pub mod ttl;
pub mod txn;
pub mod usage;
pub mod user;
pub mod watch;

use clap::Subcommand;

use crate::shared::context::Context;
use crate::shared::failure::Failure;
use archive::args::ArchiveCommand;

#[derive(Debug, Subcommand)]
pub enum Command {
    Put(put::Args),
    Get(get::Args),
    Append(append::Args),
    Increment(increment::Args),
    Ttl(ttl::Args),
    Delete(delete::Args),
    Scan(scan::Args),
    Export(export::Args),
    Import(import::Args),
    Watch(watch::Args),
    Usage(usage::Args),
    ImportEtcd(import_etcd::Args),
    #[command(subcommand)]
    Mirror(mirror::args::MirrorCommand),
    Txn(txn::Args),
    #[command(subcommand)]
    Alarm(alarm::AlarmCommand),
    Compact(compact::Args),
    Status(status::Args),
    Stages(stages::Args),
    Shards(shards::Args),
    Health(health::Args),
    Transfer(transfer::Args),
    Snapshot(snapshot::Args),
    Backup(backup::Args),
    #[command(subcommand)]
    Archive(ArchiveCommand),
    #[command(subcommand)]
    Member(member::args::MemberCommand),
    Placement(placement::Args),
    #[command(subcommand)]
    Keyspace(keyspace::args::KeyspaceCommand),
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    #[command(subcommand)]
    Auth(auth::AuthCommand),
    #[command(subcommand)]
    User(user::UserCommand),
    #[command(subcommand)]
    Role(role::RoleCommand),
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// etcdctl's names for `kvctl status` and `kvctl health`
    #[command(subcommand, hide = true)]
    Endpoint(EndpointCommand),
    /// Prints the version of kvctl; `kvctl status` prints those of the nodes
    #[command(hide = true)]
    Version,
}

#[derive(Clone, Copy, Debug, Subcommand)]
pub enum EndpointCommand {
    /// Runs `kvctl status`
    Status {
        /// Has no effect: the status always covers all nodes
        #[arg(long = "cluster")]
        _cluster: bool,
    },
    /// Runs `kvctl health`
    Health,
}

impl Command {
    /// Runs a command that needs a cluster.
    pub async fn run(self, context: &Context) -> Result<(), Failure> {
        match self {
            Self::Put(args) => put::run(context, args).await,
            Self::Get(args) => get::run(context, args).await,
            Self::Append(args) => append::run(context, args).await,
            Self::Increment(args) => increment::run(context, args).await,
            Self::Ttl(args) => ttl::run(context, args).await,
            Self::Delete(args) => delete::run(context, args).await,
            Self::Scan(args) => scan::run(context, args).await,
            Self::Export(args) => export::run(context, args).await,
            Self::Import(args) => import::run(context, args).await,
            Self::Watch(args) => watch::run(context, args).await,
            Self::Usage(args) => usage::run(context, args).await,
            Self::ImportEtcd(args) => import_etcd::run(context, args).await,
            Self::Mirror(args) => Box::pin(mirror::run(context, args)).await,
            Self::Txn(args) => txn::run(context, args).await,
            Self::Alarm(args) => alarm::run(context, args).await,
            Self::Compact(args) => compact::run(context, args).await,
            Self::Status(args) => status::run(context, args).await,
            Self::Stages(args) => stages::run(context, args).await,
            Self::Shards(_) => shards::run(context).await,
            Self::Health(args) => health::run(context, args).await,
            Self::Transfer(args) => transfer::run(context, args).await,
            Self::Snapshot(args) => snapshot::run(context, args).await,
            Self::Backup(args) => backup::run(context, args).await,
            Self::Archive(ArchiveCommand::Run(args)) => archive::run(context, args).await,
            Self::Archive(ArchiveCommand::Forget { url }) => archive::forget(context, url).await,
            Self::Member(args) => member::run(context, args).await,
            Self::Placement(args) => placement::run(context, args).await,
            Self::Keyspace(args) => keyspace::run(context, args).await,
            Self::Cluster(args) => cluster::run(context, args).await,
            Self::Auth(args) => auth::run(context, args).await,
            Self::User(args) => user::run(context, args).await,
            Self::Role(args) => role::run(context, args).await,
            Self::Archive(_) | Self::Cert(_) | Self::Endpoint(_) | Self::Version => {
                unreachable!("the caller runs it")
            }
        }
    }
}
