//! The command line of `kvctl auth`, `kvctl user` and `kvctl role`. The doc comments are the help texts.

use std::ffi::OsString;

use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// Turns access control on or off
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Manages users
    #[command(subcommand)]
    User(UserCommand),
    /// Manages roles and their permissions
    #[command(subcommand)]
    Role(RoleCommand),
}

#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Gives the role root to the user root, and turns access control on. All nodes must be running
    Enable,
    /// Turns access control off for all keyspaces. Users and roles are kept
    Disable {
        /// Does not ask at a terminal before it opens created keyspaces
        #[arg(long)]
        yes: bool,
    },
    /// Prints whether access control is on
    Status,
}

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Creates a user. Asks for the password, or reads it from standard input if that is not a terminal
    Add {
        /// The user, as NAME or NAME:PASSWORD
        name: String,
        /// The user logs in only by a client certificate with the common name NAME
        #[arg(long)]
        no_password: bool,
    },
    /// Deletes a user
    Delete(Named),
    /// Prints the roles of a user
    Get(Named),
    /// Prints all users
    List,
    /// Sets the password of a user as `user add` does, and invalidates the user's tokens
    Passwd(Named),
    /// Gives a role to a user
    GrantRole(Membership),
    /// Takes a role from a user
    RevokeRole(Membership),
}

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Creates a role without permissions
    Add(Named),
    /// Deletes a role, and takes it from all users
    Delete(Named),
    /// Prints the permissions of a role, with the keys escaped as by `kvctl scan`
    Get(Named),
    /// Prints all roles
    List,
    /// Permits reading or writing keys. A role of the keyspace etcd also applies to native keys
    GrantPermission {
        /// The role
        role: String,
        /// The permitted operations
        permission: Permission,
        #[command(flatten)]
        keys: Keys,
    },
    /// Removes a permission. The keys must be given as they were granted
    RevokePermission {
        /// The role
        role: String,
        #[command(flatten)]
        keys: Keys,
    },
}

#[derive(Debug, Args)]
pub struct Named {
    /// The name
    pub name: String,
}

#[derive(Debug, Args)]
pub struct Membership {
    /// The user
    pub name: String,
    /// The role
    pub role: String,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Permission {
    Read,
    Write,
    Readwrite,
}

#[derive(Debug, Args)]
pub struct Keys {
    /// The key, or the first key of the range
    #[arg(value_name = "KEY")]
    pub start: OsString,
    /// End of the range, exclusive
    #[arg(conflicts_with_all = ["prefix", "from_key"])]
    pub end: Option<OsString>,
    /// All keys that start with KEY; with an empty KEY, all keys
    #[arg(long, conflicts_with = "from_key")]
    pub prefix: bool,
    /// KEY and all keys after it
    #[arg(long)]
    pub from_key: bool,
    /// KEY and END are escaped as in the output of `kvctl role get`
    #[arg(long)]
    pub escaped: bool,
}
