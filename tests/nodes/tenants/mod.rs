//! Created etcd keyspaces.

mod backups;
mod commands;
mod isolation;
mod selection;
