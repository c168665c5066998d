//! Changes of members with real processes.

mod commands;
mod etcd_api;
mod fleet;
mod journey;
mod keyspace_load;
mod strays;
