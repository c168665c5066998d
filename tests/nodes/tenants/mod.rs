//! Created etcd keyspaces.

mod backups;
mod bulk;
mod commands;
mod identities;
mod isolation;
mod moves;
mod rate_limits;
mod routing;
mod secure_cluster;
mod selection;
mod sharing;
mod upgrade;
